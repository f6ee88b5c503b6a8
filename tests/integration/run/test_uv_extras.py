"""The real uv says whether a snapshot's job would lack a package. test_real_environments.py has more cases."""

import os
import re
import subprocess
import zipfile

import pytest

from tests.integration.run.repository import PYTHON, commit

pytestmark = pytest.mark.shared_daemon

PYPROJECT = """
[project]
name = "gpt"
version = "1"
requires-python = ">=3.11"
dependencies = []
optional-dependencies.fast = ["fast"]

[tool.uv]
no-index = true
find-links = ["."]
"""


def write_wheel(directory, version):
    info = f"fast-{version}.dist-info"
    with zipfile.ZipFile(directory / f"fast-{version}-py3-none-any.whl", "w") as wheel:
        wheel.writestr("fast.py", "")
        wheel.writestr(f"{info}/METADATA", f"Metadata-Version: 2.1\nName: fast\nVersion: {version}\n")
        wheel.writestr(f"{info}/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
        wheel.writestr(f"{info}/RECORD", "fast.py,,\n")


def test_a_missing_extra_or_dependency_is_refused_until_the_printed_command_has_run(project):
    root = project.directory
    project.env.pop("VIRTUAL_ENV", None)
    project.env |= {"PATH": f"{os.path.dirname(PYTHON)}:{project.env['PATH']}", "UV_NO_CACHE": "1"}
    project.env |= {"UV_PYTHON": os.path.realpath(PYTHON), "UV_OFFLINE": "1"}
    write_wheel(root, 1)
    commit(root, {"pyproject.toml": PYPROJECT, ".gitignore": ".venv/\n"})

    def shell(line):
        subprocess.run(["sh", "-c", line], cwd=root, env=project.env, check=True)

    with_extra = ("--snapshot", "env", "SEED=1", "uv", "run", "--extra", "fast", "python", "-c", "import fast")
    code, _, errors = project.run(*with_extra)
    assert (code, "warning: uv" in errors) == (0, False), errors  # without an environment, uv makes one

    shell("uv sync")
    code, _, refusal = project.run(*with_extra)
    assert code == 125, refusal

    commit(root, {"pyproject.toml": PYPROJECT.replace("dependencies = []", 'dependencies = ["fast"]')})
    code, _, errors = project.run("--snapshot", "uv", "run", "true")
    assert (code, "run `uv sync --inexact`" in errors) == (125, True), errors
    code, _, errors = project.run("--snapshot", "uv", "tool", "run", "--help")  # a tool has its own environment
    assert code == 0, errors

    shell(re.search("run `(.*)`", refusal)[1])
    code, _, errors = project.run(*with_extra)
    assert (code, "warning" in errors) == (0, False), errors

    write_wheel(root.parent, 2)  # as a build for another CUDA version, which is installed by hand
    shell("uv pip install --python .venv ../fast-2-py3-none-any.whl")
    assert "or set UV_NO_SYNC=1" in project.run(*with_extra)[2]
    code, _, errors = project.run(*with_extra, env={"UV_NO_SYNC": "1"})
    assert code == 0, errors

    shell("uv sync --no-install-package fast")
    code, _, errors = project.run("--setup", "uv sync --extra fast", *with_extra)
    assert code == 0, errors

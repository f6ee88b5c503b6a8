"""Real uv, pixi, Poetry, PDM and Hatch run a snapshot's code, and leave the project's environment as it is."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.integration.run.repository import blocker, commit, ended, write

pytestmark = [pytest.mark.full, pytest.mark.shared_daemon]

PYPROJECT = """
[project]
name = "gpt"
version = "1"
requires-python = ">=3.11"

[build-system]
requires = ["hatchling"]
build-backend = "hatchling.build"
"""
# Without a map of its own, pixi downloads one.
PIXI = """
[tool.pixi.workspace]
channels = ["conda-forge"]
platforms = ["linux-64", "linux-aarch64"]
conda-pypi-map = { conda-forge = "map.json" }

[tool.pixi.dependencies]
python = "3.11.*"

[tool.pixi.pypi-dependencies]
gpt = { path = ".", editable = true }
""".replace('"linux-64", "linux-aarch64"', '"linux-64"' if os.uname().machine == "x86_64" else '"linux-aarch64"')
HATCH = """
[tool.hatch.envs.default]
path = ".venv"
"""
INSTALL = {
    "uv": "uv sync",
    "pixi": "pixi install",
    "poetry": "poetry install",
    "pdm": "pdm install",
    "hatch": "hatch env create",
}
OPTIONAL = {
    "uv": """
[project.optional-dependencies]
fast = ["six"]
""",
    "pixi": """
[tool.pixi.feature.gpu]
dependencies = { six = "*" }
tasks = { train = "python -c 'import six'" }

[tool.pixi.environments]
gpu = ["gpu"]
""",
}
SHOW = "import gpt, os, sys; print(gpt.NAME, os.path.realpath(sys.prefix))"


class Installed:
    """A project with an editable install. `place` is its directory within the repository."""

    def __init__(self, project, tool, place, cache, more=""):
        path = os.pathsep.join(filter(None, [os.environ.get("GPULAYER_TEST_PYTHON_TOOLS"), project.env["PATH"]]))
        if shutil.which(tool, path=path) is None:
            pytest.skip(f"needs {tool}")
        self.project = project
        self.tool = tool
        inherited = {name: value for name, value in os.environ.items() if re.match("SSL_|PIP_|UV_.*INDEX", name)}
        project.env = {name: value for name, value in project.env.items() if name != "VIRTUAL_ENV"} | inherited
        project.env |= {"PATH": path, "XDG_CACHE_HOME": str(cache), "XDG_DATA_HOME": str(cache / "data")}
        project.env |= {"UV_PYTHON": os.path.realpath(sys.executable), "UV_SYSTEM_CERTS": "1"}
        project.env |= {"PIXI_TLS_ROOT_CERTS": "system", "PDM_CHECK_UPDATE": "0", "PYTHONDONTWRITEBYTECODE": "1"}

        self.root = project.directory
        project.directory = self.root / place
        files = {
            "pyproject.toml": PYPROJECT + {"pixi": PIXI, "hatch": HATCH}.get(tool, "") + more,
            "map.json": "{}",
            "show.py": SHOW,
        }
        write(project.directory, files | {"src/gpt/__init__.py": "NAME = 'frozen'"})
        self.shell(INSTALL[tool])
        commit(self.root, {".gitignore": ".venv/\n.pdm-python\ngo\n"})
        self.environment = Path(self.shown()[1])

    def shell(self, line):
        project = self.project
        done = subprocess.run(
            ["sh", "-c", line], cwd=project.directory, env=project.env, capture_output=True, text=True
        )
        assert done.returncode == 0, done.stderr
        return done.stdout

    def shown(self):
        return self.shell(f"{self.tool} run python show.py").split()

    def files(self):
        paths = (path for path in self.environment.rglob("*") if not path.is_dir())
        return {path: (path.lstat().st_mtime_ns, path.lstat().st_size) for path in paths}

    def edit(self):
        write(self.project.directory, {"src/gpt/__init__.py": "NAME = 'edited'"})


@pytest.fixture(scope="module")
def cache(tmp_path_factory):
    return tmp_path_factory.mktemp("cache")


@pytest.mark.parametrize(("place", "options"), [(".", "--snapshot"), ("sub", "--snapshot"), ("sub", "--private-copy")])
@pytest.mark.parametrize("tool", INSTALL)
def test_run_imports_the_snapshot_and_leaves_the_environment_unchanged(project, cache, tool, place, options):
    installed = Installed(project, tool, place, cache)
    before = installed.files()
    tasks = ["--completions", "1"] if options == "--private-copy" else []
    job = project.queue(*blocker(project), options, *tasks, tool, "run", "python", "show.py")
    installed.edit()
    project.go()
    assert "environment_changed" not in ended(project, job)[0]["warning_codes"]
    [used] = re.findall("frozen (/.*)$", project.cli("job", "logs", job)[1].decode(), re.MULTILINE)
    assert (used == str(installed.environment)) == (tool != "hatch")
    code, _, errors = project.cli("job", "prune", "--free", job)
    assert code == 0, errors
    after = installed.files()
    assert [path for path in before | after if before.get(path) != after.get(path)] == []
    assert installed.shown()[0] == "edited"


@pytest.mark.parametrize("tool", ["uv", "pixi", "poetry", "pdm"])
def test_after_an_explicit_install_the_printed_command_repairs_the_environment(project, cache, tool):
    installed = Installed(project, tool, "sub", cache)
    install = {"pixi": "pixi reinstall gpt"}.get(tool, INSTALL[tool])
    job = project.queue("--snapshot", "sh", "-c", install)
    [warning] = [each for each in ended(project, job)[0]["warnings"] if each["code"] == "environment_changed"]
    installed.edit()
    python = f"{installed.environment}/bin/python show.py"
    assert installed.shell(python).split()[0] == "frozen"
    assert "stays" in project.cli("job", "prune", "--free", "--dry-run", job)[2]

    installed.shell(warning["text"].partition("repair it with: ")[2])
    code, _, errors = project.cli("job", "prune", "--free", job)
    assert code == 0, errors
    assert installed.shell(python).split()[0] == "edited"


@pytest.mark.parametrize(
    ("tool", "command"),
    [
        ("uv", ["uv", "run", "--with", "idna", "--extra", "fast", "python", "-c", "import six"]),
        ("uv", ["sh", "-c", "uv run --all-extras python -c 'import six' > log"]),
        ("pixi", ["pixi", "run", "-e", "gpu", "python", "-c", "import six"]),
        ("pixi", ["pixi", "run", "train"]),
        ("pixi", ["env", "SEED=1", "pixi", "r", "-e", "gpu", "python", "-c", "import six"]),
    ],
)
def test_an_environment_that_is_not_installed_is_refused_with_the_command_that_installs_it(
    project, cache, tool, command
):
    installed = Installed(project, tool, "sub", cache, OPTIONAL[tool])
    before = installed.files()
    code, _, errors = project.run("--snapshot", *command)
    advice = re.search("run `(.*)`", errors)
    assert (code != 0, advice is not None) == (True, True), errors
    assert installed.files() == before
    # These options belong to the script.
    assert project.run("--snapshot", tool, "run", "python", "show.py", "--extra", "fast", "-e", "gpu")[0] == 0

    installed.shell(advice[1])
    code, _, errors = project.run("--snapshot", *command)
    assert (code, "warning" in errors) == (0, False), errors


def test_a_package_that_a_pull_has_added_to_pixis_lock_file_must_be_installed_first(project, cache):
    installed = Installed(project, "pixi", ".", cache)
    installed.shell("touch pixi.lock")
    assert project.run("--snapshot", "pixi", "run", "true")[0] == 0
    installed.shell("pixi add --no-install jq")
    command = ("--snapshot", "pixi", "run", "which", "jq")
    code, _, errors = project.run(*command)
    assert code == 125, errors
    installed.shell(re.search("run `(.*)`", errors)[1])
    assert b"/.pixi/envs/default/bin/jq" in project.run(*command)[1]

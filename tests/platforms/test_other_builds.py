"""gpulayer on conda-forge's Pythons, RHEL 8's SQLite and its oldest dependencies, and installed from git or by uv."""

import ast
import json
import re
import sys
from pathlib import Path

import pytest

import gpulayer
from tests.platforms.tools import REPOSITORY, conda_environment, passed_in_pytest, run

pytestmark = pytest.mark.full

SYSTEM_MODULES = ("errno", "fcntl", "mmap", "os", "resource", "select", "signal", "socket", "time")
ONLY_ON_WINDOWS = {("errno", "WSABASEERR"), ("os", "O_BINARY"), ("signal", "SIGBREAK")}
# pytest and the plugins that `addopts` in pyproject.toml loads.
TEST_PACKAGES = ("pytest", "pytest-trio", "pytest-xdist", "hypothesis", "syrupy")
CORE_TESTS = [
    "tests/integration/jobs/test_services.py",
    "tests/integration/node/test_supervision.py",
    "tests/integration/node/test_daemon_restart.py",
    "tests/integration/devices/test_gpu_locks.py",
    "tests/optional/local/test_local_run.py",
]
# They start daemons, and use the CLI, the gateway and the hub.
DEPENDENCY_TESTS = [
    "tests/serving/test_serve.py",
    "tests/serving/test_hub_ranges.py",
    "tests/optional/local/test_local_run.py",
]


def system_names_used():
    for path in (REPOSITORY / "gpulayer").rglob("*.py"):
        nodes = list(ast.walk(ast.parse(path.read_text())))
        imported = {alias.name for node in nodes if isinstance(node, ast.Import) for alias in node.names}
        for node in nodes:
            module = getattr(getattr(node, "value", None), "id", None)
            if isinstance(node, ast.Attribute) and module in SYSTEM_MODULES and module in imported:
                yield module, node.attr


def test_conda_python_has_every_system_name_that_the_source_uses():
    names = sorted(set(system_names_used()) - ONLY_ON_WINDOWS)
    assert ("os", "fork") in names
    program = (
        "import json, sys; print([each for each in json.load(sys.stdin) if not hasattr(__import__(each[0]), each[1])])"
    )
    python = conda_environment("python=3.15") / "bin/python"
    assert run(python, "-c", program, input=json.dumps(names)).stdout == "[]\n"


def test_the_core_integration_tests_pass_on_conda_python(tmp_path):
    run(conda_environment("python=3.15") / "bin/python", "-m", "venv", tmp_path / "venv")
    python = tmp_path / "venv/bin/python"
    run(python, "-m", "pip", "install", "-q", "-e", REPOSITORY, *TEST_PACKAGES)
    assert passed_in_pytest(*CORE_TESTS, python=python) > 30


def test_the_lowest_versions_of_the_dependencies_work(tmp_path):
    uv, python = Path(sys.executable).with_name("uv"), tmp_path / "venv/bin/python"
    run(uv, "venv", "--python", sys.executable, tmp_path / "venv")
    install = (uv, "pip", "install", "--python", python)
    run(*install, "--resolution", "lowest-direct", "--editable", REPOSITORY)
    # They leave the installed packages as they are.
    run(*install, *TEST_PACKAGES)
    hub_floor = re.search(r"huggingface-hub>=([0-9.]+)", (REPOSITORY / "pyproject.toml").read_text())[1]
    assert f"huggingface-hub=={hub_floor}" in run(uv, "pip", "freeze", "--python", python).stdout
    assert passed_in_pytest(*DEPENDENCY_TESTS, python=python) > 10


def test_storage_works_with_sqlite_3_26(tmp_path):
    libraries = tmp_path / "lib"
    libraries.mkdir()
    (libraries / "libsqlite3.so.0").symlink_to(conda_environment("sqlite=3.26") / "lib/libsqlite3.so.0")
    # Python's module was built against a newer SQLite and refers to these, but gpulayer calls neither.
    missing = "void sqlite3_serialize(void) {} void sqlite3_deserialize(void) {}"
    run("gcc", "-shared", "-xc", "-", "-o", libraries / "missing.so", input=missing)
    environment = {"LD_LIBRARY_PATH": libraries, "LD_PRELOAD": libraries / "missing.so"}
    version = run(sys.executable, "-c", "import sqlite3; print(sqlite3.sqlite_version)", env=environment, check=False)
    if not version.stdout.startswith("3.26."):
        pytest.skip(f"this Python cannot load another SQLite: {version.stdout}{version.stderr[-200:]}")
    tests = [f"tests/runtime/storage/test_{name}_store.py" for name in ("raft", "event")]
    assert passed_in_pytest(*tests, "tests/integration/node/test_daemon_restart.py", env=environment)


def test_pip_installs_from_git_and_uv_installs_a_tool(tmp_path):
    if not (REPOSITORY / ".git").exists():
        pytest.skip("needs a git checkout")
    run(sys.executable, "-m", "venv", tmp_path / "venv")
    run(tmp_path / "venv/bin/pip", "install", "-q", f"git+file://{REPOSITORY}", "uv")
    places = {"UV_TOOL_DIR": tmp_path / "tools", "UV_TOOL_BIN_DIR": tmp_path / "bin"}
    run(tmp_path / "venv/bin/uv", "tool", "install", "--python", sys.executable, REPOSITORY, env=places)
    assert list(tmp_path.glob("venv/lib/*/site-packages/gpulayer/ui/views/overview.js"))
    for program in (tmp_path / "venv/bin/gpulayer", tmp_path / "bin/gpulayer"):
        assert run(program, "--version", cwd=tmp_path).stdout.strip() == gpulayer.__version__
        local = ("submit", "--target", "local", "--data-dir", tmp_path / "data", "--", "echo", "hello")
        assert run(program, *local, cwd=tmp_path).stdout == "hello\n"


def test_an_older_python_is_refused_by_pip_and_in_a_clone(tmp_path):
    python = conda_environment("python=3.14") / "bin/python"
    in_clone = run(python, "-m", "gpulayer", "status", cwd=REPOSITORY, check=False)
    assert "gpulayer needs Python 3.15 or newer" in in_clone.stderr.splitlines()[-1]
    run(python, "-m", "venv", tmp_path / "venv")
    installed = run(tmp_path / "venv/bin/pip", "install", "-q", "--no-deps", REPOSITORY, check=False)
    assert "requires a different Python" in installed.stderr

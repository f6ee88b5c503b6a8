"""The gate's share of macOS and Windows: the client without Linux's names, Git's index, and the wheels."""

import signal
import subprocess
import sys

import pytest

from gpulayer.files.transfers import bundle_scan
from gpulayer.files.transfers.bundle_pack import PackedBundle
from gpulayer.model.jobs.replicas.signals import SIGNAL_NAMES
from gpulayer.system import files
from tests import authorities
from tests.integration.conftest import make_daemon  # noqa: F401
from tests.laptops.laptop import Laptop, write_tree
from tests.laptops.repository import clones
from tests.platforms.tools import REPOSITORY, run

IMPORTS = """
import importlib, pkgutil
import gpulayer.cli.commands as commands, gpulayer.client as client
names = [each.name for root in (commands, client) for each in pkgutil.iter_modules(root.__path__, f"{root.__name__}.")]
from gpulayer import Executor
from gpulayer.cli.command_tree import COMMANDS, function_at
assert all(function_at(where) for where, _ in COMMANDS.values())
print(len([importlib.import_module(name) for name in names]))
"""


def test_a_client_without_the_names_of_linux_logs_in_submits_and_executes(make_daemon, tmp_path):  # noqa: F811
    daemon, laptop = make_daemon().start("--bind", "0.0.0.0"), Laptop.pretending("darwin", tmp_path)
    assert b"gpulayer login" in laptop.run("submit", "--", "true", code=125).stderr
    assert b"needs a Linux host" in laptop.run("up", code=2).stderr
    laptop.log_in(daemon)
    project = write_tree(tmp_path / "project", {"data": b"data", ".DS_Store": b""})
    laptop.run("submit", "--detach", "--name", "box", "--bundle", ".", "--", "sleep", "600", cwd=project)
    daemon.wait_replica("box", lambda replica: replica["pid"])
    done = laptop.run("job", "exec", "box", "--", "sh", "-c", "cat - data; test ! -e .DS_Store", stdin=b"in ")
    assert done.stdout == b"in data"


def test_every_command_can_be_imported_without_the_modules_of_unix(tmp_path):
    (tmp_path / "imports.py").write_text(IMPORTS)
    laptop = Laptop.pretending("win32", tmp_path)
    assert int(laptop.run("imports.py", program=laptop.python).stdout) > 50


def digest_of(directory):
    return PackedBundle(str(directory), bundle_scan.scan(str(directory))).digest


def test_a_checkout_with_the_settings_of_windows_has_the_digest_of_one_on_linux(tmp_path, monkeypatch):
    linux, windows = clones(tmp_path)
    expected = digest_of(linux)
    assert digest_of(windows) != expected
    monkeypatch.setattr(bundle_scan, "IS_WINDOWS", True)
    assert digest_of(windows) == expected


def test_windows_stores_no_name_that_it_would_take_for_something_else(monkeypatch):
    monkeypatch.setattr(files, "IS_WINDOWS", True)
    refused = ("..\\up", "C:x", "file:stream", "nul", "COM1.txt", "aux .log", "dot.", ".. ", "a?", "a\n")
    assert [name for name in refused if not files.why_unstorable(name)] == []
    assert [name for name in ("null", "com10", ".env", "é 1.txt") if files.why_unstorable(name)] == []


def test_the_table_of_signals_is_that_of_linux():
    assert {each.value: each.name for each in signal.Signals} == SIGNAL_NAMES


@pytest.mark.parametrize("platform", ["aarch64-apple-darwin", "x86_64-apple-darwin", "x86_64-pc-windows-msvc"])
def test_the_dependencies_resolve_to_wheels(platform):
    authorities.trust(of_host=True)
    target = ("--python-platform", platform, "--python-version", "3.15", "--only-binary", ":all:")
    command = (sys.executable, "-m", "uv", "pip", "compile", *target, "--extra", "executor", "pyproject.toml")
    done = run(*command, cwd=REPOSITORY, check=False, stdin=subprocess.DEVNULL, env={"UV_PYTHON": sys.executable})
    if "Failed to fetch" in done.stderr:
        pytest.skip("needs a package index")
    assert "\nmsgspec==" in done.stdout, done.stderr

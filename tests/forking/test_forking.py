"""A forked command behaves like one that has started in the ordinary way."""

import importlib.util
import os
import signal
import subprocess
import sys

import pytest

from tests.configs import clean_environment
from tests.forking import starts
from tests.forking.process import ACCOUNT_HELPERS, ROOT, ROOT_TEST_VARIABLE, WITH_TERMINAL, ForkingPopen
from tests.integration.daemon import GPULAYER, children, environment, read, wait_for

PIPES = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)


@pytest.fixture(autouse=True)
def with_forking(pytestconfig):
    if pytestconfig.getoption("--real-starts"):
        pytest.skip("nothing is forked with --real-starts")


@pytest.mark.parametrize("is_forked", [True, pytest.param(False, marks=pytest.mark.real_start)])
def test_a_command_has_its_own_arguments_variables_session_and_exit_status(is_forked, tmp_path):
    command = [*GPULAYER, "secret", "set", "A", "--data-dir", "none"]  # it waits for its input
    env = clean_environment() | {"MARK": "é"}
    with subprocess.Popen(command, cwd=tmp_path, env=env, start_new_session=True, **PIPES) as started:
        pid = started.pid
        assert (pid not in children(os.getpid())) == is_forked
        assert wait_for(lambda: read(f"/proc/{pid}/cmdline")).rstrip(b"\0").decode().split("\0") == command
        wait_for(lambda: {os.fsdecode(each) for each in environment(pid) if each} == set(map("=".join, env.items())))
        assert (os.getsid(pid), os.readlink(f"/proc/{pid}/cwd")) == (pid, str(tmp_path))
        assert started.poll() is None
        started.kill()
        assert started.wait(60) == -signal.SIGKILL
        assert not os.path.exists(f"/proc/{pid}")
    done = subprocess.run(command, cwd=tmp_path, env=env, input="value", capture_output=True, text=True)
    assert (done.returncode, done.stdout, "no daemon" in done.stderr) == (3, "", True)


@pytest.fixture
def journal(tmp_path, monkeypatch):
    monkeypatch.setattr(ForkingPopen, "journal", tmp_path / "starts")
    return ForkingPopen.journal


@pytest.mark.parametrize(
    ("wrapper", "options", "cause"),
    [
        ((), {"umask": 0}, starts.OTHER_OPTIONS),
        ((), {"preexec_fn": int}, starts.OTHER_OPTIONS),
        ((), {"env": {"PYTHONIOENCODING": "ascii"}}, starts.OTHER_VARIABLES),
        (("nice",), {}, starts.OTHER_PROGRAM),
    ],
)
def test_a_command_that_a_fork_cannot_reproduce_is_really_started_and_counted(wrapper, options, cause, journal):
    with subprocess.Popen([*wrapper, *GPULAYER, "--version"], **PIPES, **options) as started:
        assert started.pid in children(os.getpid())
    assert starts.read(journal) == [(cause, "tests/forking/test_forking.py")]


@pytest.mark.parametrize(("file", "how"), [("json/data", starts.FORKED), ("this.py", starts.OTHER_DIRECTORY)])
def test_only_a_directory_that_hides_a_module_prevents_a_fork(file, how, journal, tmp_path):
    (tmp_path / file).parent.mkdir(exist_ok=True)
    (tmp_path / file).touch()
    subprocess.run([*GPULAYER, "--version"], cwd=tmp_path, check=True)
    assert [each for each, _ in starts.read(journal)] == [how]


def test_a_helper_that_inherits_only_the_locale_and_the_repositorys_path_is_forked(journal):
    env = {name: value for name, value in os.environ.items() if name.startswith(("LANG", "LC_"))}
    subprocess.run([*GPULAYER, "--version"], cwd="/", env=env | {"PYTHONPATH": str(ROOT)}, check=True)
    assert [how for how, _ in starts.read(journal)] == [starts.FORKED]


def test_a_helper_that_may_change_its_account_is_really_started_in_a_root_test(journal, monkeypatch):
    assert all(map(importlib.util.find_spec, ACCOUNT_HELPERS))
    monkeypatch.setenv(ROOT_TEST_VARIABLE, "1")
    with subprocess.Popen([sys.executable, "-P", "-m", ACCOUNT_HELPERS[0]], **PIPES) as started:
        started.kill()
    assert [how for how, _ in starts.read(journal)] == [starts.ACCOUNT_HELPER]


def test_a_forked_command_can_have_a_controlling_terminal(journal):
    ours, theirs = os.openpty()
    command = [*WITH_TERMINAL, *GPULAYER, "secret", "set", "A", "--data-dir", "none"]  # it waits for its input
    with open(ours), open(theirs), subprocess.Popen(command, stdin=theirs, stdout=theirs, stderr=theirs) as started:
        try:
            wait_for(lambda: os.tcgetpgrp(ours) == started.pid)
        finally:
            started.kill()
    assert [how for how, _ in starts.read(journal)] == [starts.FORKED]


def test_only_many_real_starts_that_no_test_has_asked_for_cause_a_warning():
    def started(count, how):
        return [(how, "tests/test_a.py")] * count

    assert starts.warning(started(20, starts.NO_SERVER)) is None
    assert starts.warning(started(100, starts.MARKED)) is None
    assert starts.warning(started(25, starts.OTHER_VARIABLES) + started(75, starts.FORKED)) is None
    assert starts.warning(started(26, starts.OTHER_VARIABLES) + started(74, starts.FORKED)) == (
        "26 of 100 starts could not be forked, which slows the tests down (tests/forking). "
        "Most were in: tests/test_a.py (26)."
    )


INNER_CONFTEST = """
from tests.forking import starts
from tests.forking.plugin import Forking

starts.REAL_STARTS_TOLERATED = 0

def pytest_configure(config):
    config.pluginmanager.register(Forking())
"""
INNER_TEST = """
import signal, subprocess, sys

def test_start():
    signal.signal(signal.SIGUSR1, signal.SIG_IGN)
    subprocess.run([sys.executable, "-m", "gpulayer", "--version"], check=True)
"""


def test_a_run_whose_workers_cannot_fork_says_so_in_its_summary(tmp_path):
    (tmp_path / "conftest.py").write_text(INNER_CONFTEST)
    (tmp_path / "test_inner.py").write_text(INNER_TEST)
    command = [sys.executable, "-m", "pytest", "-q", "--disable-plugin-autoload", "-p", "xdist", "-n", "1"]
    env = os.environ | {"PYTHONPATH": str(ROOT), "PYTEST_DEBUG_TEMPROOT": str(tmp_path)}
    lines = subprocess.check_output(command, cwd=tmp_path, env=env, text=True).splitlines()
    assert lines[-3:-1] == [
        "Starts of gpulayer: 0 forked, 1 real (1 without a fork server).",
        "1 of 1 starts could not be forked, which slows the tests down (tests/forking). "
        "Most were in: test_inner.py (1).",
    ]

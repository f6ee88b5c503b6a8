"""A forked command behaves like one that has started in the ordinary way."""

import os
import signal
import subprocess

import pytest

from tests.configs import clean_environment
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


@pytest.mark.parametrize("options", [{"umask": 0}, {"env": {"PYTHONIOENCODING": "ascii"}}, {"preexec_fn": int}])
def test_a_command_that_a_fork_cannot_reproduce_is_really_started(options):
    with subprocess.Popen([*GPULAYER, "--version"], **PIPES, **options) as started:
        assert started.pid in children(os.getpid())

"""What `submit` tells a person to do next: how to end a job that is in the way, and how to get a job's files."""

from contextlib import closing

import pytest

from tests.integration.daemon import Daemon
from tests.integration.terminals import Screen

GPU = '[[accelerators]]\nkind = "cuda"\nmodel = "Test"\nmemory = "24GiB"\ncount = 1\n'


@pytest.fixture(scope="module")
def daemon(tmp_path_factory):
    running = Daemon(tmp_path_factory.mktemp("steps"), config=GPU)
    try:
        yield running.start()
    finally:
        running.end()


def submit_on_terminal(daemon, *words):
    env = daemon.env | {"GPULAYER_DATA_DIR": str(daemon.data_dir)}
    return closing(Screen([*daemon.command, "submit", "--gpus", "1", *words], env, daemon.home))


def test_a_job_behind_one_that_ctrl_c_left_running_says_how_to_end_that(daemon):
    with submit_on_terminal(daemon, "--name", "wrong", "--", "sh", "-c", "echo be''gun; exec sleep 300") as first:
        first.expect("begun")
        first.type("\x03")
        assert first.exit_code() == 130
    with submit_on_terminal(daemon, "--", "true") as corrected:
        corrected.expect("gpulayer job cancel wrong")
        daemon.cli("job", "cancel", "wrong")
        assert corrected.exit_code() == 0

"""Any session keeps an interactive job, as a client of its terminal does."""

from contextlib import closing

import pytest

from gpulayer.client.sync_base import open_session
from tests.forking.process import with_constants
from tests.integration.daemon import Daemon, wait_for
from tests.integration.terminals import Screen

# The real daemon, with seconds in place of minutes.
IMPATIENT = """
from gpulayer.runtime.process import run_terminal, shim_link
run_terminal.VISIT_SECONDS, request = 0.1, shim_link.ShimLink.request
def hurried(self, op, **fields):
    return request(self, op, **fields, **({"unattended_seconds_max": 6} if fields.get("terminal") else {}))
shim_link.ShimLink.request = hurried
"""


@pytest.fixture
def node(tmp_path):
    node = Daemon(tmp_path, command=with_constants(IMPATIENT))
    try:
        node.start()
        yield node
    finally:
        node.end()


def test_a_job_is_kept_while_a_command_runs_in_it_and_its_client_stays_attached(node):
    client = node.client()

    def start(name):
        assert node.cli("submit", "-it", "--detach", "--name", name, "--cpus", "0.1", "--", "sh").returncode == 0
        wait_for(lambda: client.job(name).status()["replicas"][0]["pid"])
        return closing(open_session(client, name, "exec", {"command": ["sleep", "300"]}))

    env = node.env | {"GPULAYER_DATA_DIR": str(node.data_dir)}
    with start("busy"), start("watched"), closing(Screen([*node.command, "job", "attach", "watched"], env)) as screen:
        screen.type("before\n")
        screen.expect("before")
        with start("left"):
            pass
        assert client.job("left").wait(120)["state"] == "failed"
        assert node.job("busy")["state"] == "running"
        assert screen.process.poll() is None

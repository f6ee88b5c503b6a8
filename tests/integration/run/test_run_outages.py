"""The output of `gpulayer run` waits for a client that a daemon's outage keeps away, but not for one that has left."""

import time
from contextlib import ExitStack, closing

import pytest

from gpulayer.shim.stream_link import LEFT_SECONDS_MAX
from tests.integration.daemon import SECONDS_MAX, wait_for
from tests.integration.local_cluster import Hosts
from tests.integration.running import UNTIL_GO, Project

pytestmark = pytest.mark.full

# Several windows of output.
LINES = 1_000_000
SCRIPT = f"echo started >&2; {UNTIL_GO}; seq {LINES}; echo done >finished"


def start(stack, directory, client_node, job_node):
    """Start `run … > out`, and wait until its client is attached."""
    project = stack.enter_context(closing(Project(client_node, directory)))
    with open(directory / "out", "wb") as out:
        process = project.start("run", "--gpus", "0", "--node", job_node.name, "sh", "-c", SCRIPT, stdout=out)
    while process.stderr.readline() not in (b"started\n", b""):
        pass
    return project, process


def test_a_file_gets_every_line_after_a_long_outage_and_a_killed_client_holds_nothing_back(tmp_path):
    """All cases share one wait of more than a minute."""
    with ExitStack() as stack:
        stack.callback((hosts := Hosts(tmp_path, 3)).end)
        up, killed, stopped = hosts.start().all
        paths = [(killed, killed), (stopped, stopped), (up, killed), (up, stopped), (killed, up), (stopped, up)]
        waiting = [start(stack, tmp_path / f"waits-{number}", *path) for number, path in enumerate(paths)]
        left = [start(stack, tmp_path / f"left-{node.name}", node, up) for node in (up, killed)]
        for _, process in left:
            process.kill()
        time.sleep(2)  # nothing shows that the nodes have passed that on
        assert stopped.stop() == 0
        killed.kill9()
        for project, _ in (*waiting, *left):
            project.go()

        time.sleep(LEFT_SECONDS_MAX + 10)
        for project, _ in left:
            project.wait_file("finished")
        killed.start()
        stopped.start()

        expected = "".join(f"{number}\n" for number in range(1, LINES + 1))
        codes = [process.wait(2 * SECONDS_MAX) for _, process in waiting]
        is_exact = [(project.directory / "out").read_text() == expected for project, _ in waiting]
        assert (codes, is_exact) == ([0] * len(paths), [True] * len(paths))
        wait_for(lambda: not up.call("GET", "/v1/jobs?state=live")["jobs"])

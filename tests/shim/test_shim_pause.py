"""The shim freezes its run on request, and never leaves it frozen."""

from typing import Any

import pytest

from gpulayer.shim import tree
from tests.shim.conftest import wait_until

pytestmark = pytest.mark.root


def is_frozen(cgroup: str) -> bool:
    return b"frozen 1" in tree.read(f"{cgroup}/cgroup.events")


@pytest.mark.parametrize("end", ["resume", "bound", "daemon dies", "stop"])
def test_a_pause_ends(new_attempt: Any, cgroup: str, end: str) -> None:
    attempt = new_attempt(cgroup=cgroup)
    attempt.shell("sleep 600")
    assert attempt.client.ask("pause", seconds=0.05 if end == "bound" else 600)["ok"]
    assert end == "bound" or is_frozen(cgroup)
    if end == "resume":
        assert attempt.client.ask("pause", seconds=600)["error"]["code"] == "cannot_pause"
        assert attempt.client.ask("resume")["has_lasted"]
    elif end == "daemon dies":
        attempt.client.close()
    elif end == "stop":
        attempt.client.ask("stop", grace_seconds=600)
        attempt.client.wait_for("gone")
    wait_until(lambda: not is_frozen(cgroup))
    if end != "daemon dies":
        assert not attempt.client.ask("resume")["has_lasted"]


def test_a_process_that_has_left_the_cgroup_prevents_a_pause(new_attempt: Any, cgroup: str) -> None:
    attempt = new_attempt(cgroup=cgroup)
    pid = attempt.shell("exec sleep 600")["pid"]
    with open(f"{cgroup.rpartition('/')[0]}/cgroup.procs", "w") as procs:
        procs.write(str(pid))
    assert "outside its cgroup" in attempt.client.ask("pause", seconds=600)["error"]["message"]
    assert not is_frozen(cgroup)

"""Real daemons with the stable timing tolerate a stall that causes a failover in production."""

import time
from collections.abc import Callable

import pytest

from tests.integration.daemon import standing_still
from tests.integration.local_cluster import Hosts

# Longer than the production election timeout and the production suspicion timeout.
STALL_SECONDS = 4.5


@pytest.mark.full
def test_a_stalled_leader_keeps_its_term_and_is_not_declared_dead(cluster: Callable[[int], Hosts]) -> None:
    hosts = cluster(3)
    leader = hosts.leader()
    term = leader.by_leader()["term"]
    with standing_still({leader.pid}):
        time.sleep(STALL_SECONDS)
    for daemon in hosts.all:
        status = daemon.by_leader()
        assert (status["leader"], status["term"]) == (leader.name, term)
        assert "member.dead" not in daemon.log_path.read_text()

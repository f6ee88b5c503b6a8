"""Checkpoints move in both directions between a node of the previous release and a current one."""

import pytest

from gpulayer.model.state.features import SUPPORTED_LEVEL
from tests.compat.release import LATEST, upgrade
from tests.compat.versions import level_of
from tests.integration.checkpoint_copies import resume, wait_for_copy
from tests.integration.conftest import ONE_GPU
from tests.integration.counting import COUNTER, wait_line
from tests.integration.daemon import wait_for
from tests.integration.local_cluster import Hosts
from tests.integration.preempting import PREEMPTIBLE, preempt, running

pytestmark = [pytest.mark.parametrize("version", [LATEST]), pytest.mark.full]


@pytest.mark.parametrize("current", [1, 2], ids=["leader", "follower"])
def test_a_job_moves_between_the_releases_and_is_resumed_after_the_upgrade(release, tmp_path, current):
    hosts = Hosts(tmp_path, 2, config=ONE_GPU)
    for node in hosts.all:
        node.config_path.write_text(node.config_path.read_text().replace("GPU-a", f"GPU-{node.name}"))
        node.command = list(release.command)
    with running(hosts):
        upgrade(hosts[current])
        daemon = hosts.leader()
        job = daemon.batch(["sh", "-c", COUNTER], checkpoint_every_seconds=1, **PREEMPTIBLE)
        wait_line(daemon, job, "start 1")
        for start in (2, 3):
            wait_for_copy(hosts, job)
            urgent = preempt(daemon, job)
            assert wait_line(daemon, job, f"start {start}") == f"start {start} stopped={start - 1} files=n stopped"
            daemon.cancel(urgent)
            daemon.wait_ended(urgent)
        daemon.cancel(job)
        daemon.wait_ended(job)

        upgrade(hosts[3 - current])
        wait_for(lambda: level_of(hosts.leader()) == SUPPORTED_LEVEL)
        assert wait_line(daemon, resume(daemon, job), "start") == "start 4 stopped=3 files=n stopped"

"""Raft under power loss and partitions: the cluster has one leader, and committed changes survive."""

import os
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.hosts.chaos import DISK_MIB, play, wait_until_all_vote
from tests.hosts.conftest import ClusterMaker
from tests.hosts.hosts import Cluster
from tests.hosts.leaders import leader_of
from tests.integration.local_cluster import add, once_led
from tests.suite import SEED

pytestmark = pytest.mark.production_timing

# The chaos runs in CI are short. Run tests/hosts/chaos.py manually for half an hour.
CHAOS_SECONDS = float(os.environ.get("GPULAYER_TEST_CHAOS_SECONDS", "45"))


@pytest.fixture(scope="module")
def whole(make_cluster: ClusterMaker) -> Cluster:
    cluster = make_cluster(5, disk_mib=DISK_MIB).start()
    wait_until_all_vote(cluster)
    return cluster


@pytest.fixture
def cluster(whole: Cluster) -> Iterator[Cluster]:
    yield whole
    whole.mend()
    wait_until_all_vote(whole)


@pytest.mark.full
def test_when_the_leader_s_host_loses_power_the_others_go_on(cluster: Cluster) -> None:
    led = leader_of(cluster)
    before = add(led, "before")
    other = next(node for node in cluster.nodes if node is not led)
    led.host.power_off()
    led.kill9()
    after = add(other, "after")
    assert leader_of(cluster, by=other, but=led) is not led
    assert once_led(lambda: {other.job(before)["name"], other.job(after)["name"]}) == {"before", "after"}


@pytest.mark.full
def test_who_leads_next_tells_that_the_daemon_of_the_one_before_is_gone(cluster: Cluster) -> None:
    """The death is detected before a new leader exists to record it, and must still appear in the events."""
    led = leader_of(cluster)
    other = next(node for node in cluster.nodes if node is not led)
    led.kill9()

    def told() -> list[str]:
        events = leader_of(cluster, by=other, but=led).call("GET", "/v1/events?limit=1000")
        return [event["text"] for event in events if event["kind"] == "node.unsupervised" and event["node"] == led.name]

    [text] = cluster.wait_for(told, what="the old leader's death in the events")
    assert text.startswith(f"node {led.name} is unsupervised: "), text
    assert re.search(r"by n\d+:", text), "the reporter is given by name, not by id"


@pytest.mark.randomized
@pytest.mark.full
def test_what_clients_are_told_under_faults_is_true(cluster: Cluster, tmp_path: Path) -> None:
    runs = tmp_path / "runs"
    runs.mkdir()
    print(f"GPULAYER_TEST_SEED={SEED}")
    told = play(cluster, seconds=CHAOS_SECONDS, seed=SEED, runs=runs)
    assert not told.problems, told
    assert told.acknowledged > CHAOS_SECONDS / 5, told

"""Outages of the whole cluster or of its only voter: services continue, new work waits, and nothing runs twice."""

import json
import os
import re
import signal
import time
from collections.abc import Iterator
from functools import partial

import pytest

from tests.hosts.conftest import ClusterMaker
from tests.hosts.hosts import Cluster, Node, all_alive, stays_so
from tests.integration.daemon import is_alive
from tests.integration.programs import serve, sh

pytestmark = pytest.mark.production_timing

# A node's assignments become stale three seconds after the leader's last heartbeat.
NOT_CURRENT_SECONDS = 4.0


@pytest.fixture(scope="module")
def whole(make_cluster: ClusterMaker) -> Cluster:
    """Provide three nodes with a service on n2 and on n3. Only n1 votes, so stopping it leaves no leader."""
    cluster = make_cluster(3)
    for node in cluster.nodes[1:]:
        node.config_path.write_text(f'voter = "no"\n{node.config_path.read_text()}')
    return cluster.start()


@pytest.fixture(scope="module")
def services(whole: Cluster) -> dict[str, str]:
    return {node.name: whole.serve_on(node, name=f"on-{node.name}") for node in whole.nodes[1:]}


@pytest.fixture
def cluster(whole: Cluster, services: dict[str, str]) -> Iterator[Cluster]:
    yield whole
    whole.mend()


def pid_of(node: Node, job: str) -> int:
    return int(node.runs_of(job)[0]["pid"])


def runs_on_hosts(cluster: Cluster) -> set[int]:
    return {pid for node in cluster.nodes for pid in node.runs_on_host()}


# Whole-cluster outages


@pytest.mark.full
def test_a_cluster_whose_daemons_were_all_killed_comes_back_in_another_order_with_all_that_ran(
    cluster: Cluster, services: dict[str, str]
) -> None:
    running = runs_on_hosts(cluster)
    pids = {name: pid_of(cluster[int(name[1:])], job) for name, job in services.items()}
    assert set(pids.values()) <= running
    for node in cluster.nodes:
        node.process.send_signal(signal.SIGKILL)  # type: ignore[union-attr]
    for node in cluster.nodes:
        node.kill9()
    for node in (cluster[3], cluster[1], cluster[2]):
        node.up()
        time.sleep(0.3)
    for node in cluster.nodes:
        node.wait_until_ready()
    cluster.wait_for_one_view()
    for job in services.values():
        cluster[1].wait_ready(job)
    assert {name: pid_of(cluster[int(name[1:])], job) for name, job in services.items()} == pids
    assert runs_on_hosts(cluster) == running, "no run may start or end"


@pytest.mark.full
def test_a_cluster_that_was_switched_off_comes_back_with_its_services(
    cluster: Cluster, services: dict[str, str]
) -> None:
    for node in cluster.nodes:
        node.host.power_off()
    for node in cluster.nodes:
        node.process.wait(60)  # type: ignore[union-attr]
        node.host.power_on()
    for node in reversed(cluster.nodes):
        node.up()
    for node in cluster.nodes:
        node.wait_until_ready()
    cluster.wait_for_one_view()
    for name, job in services.items():
        cluster[1].wait_ready(job)
        assert len(cluster[int(name[1:])].runs_of(job)) == 1


# Without the voter


@pytest.mark.full
def test_without_the_voter_services_go_on_and_every_node_lists_where_they_are(
    cluster: Cluster, services: dict[str, str]
) -> None:
    pids = {name: pid_of(cluster[int(name[1:])], job) for name, job in services.items()}
    voter, others = cluster[1], cluster.nodes[1:]
    endpoints = {}
    for job in services.values():
        for node in others:  # every node knows the endpoints
            endpoints[job] = [each["endpoint"] for each in cluster.wait_for(partial(node.endpoints, job))]
    voter.kill9()
    cluster.wait_until_seen(voter, "unsupervised", by=others)
    for node in others:
        for job, listed in endpoints.items():
            assert [each["endpoint"] for each in node.endpoints(job)] == listed
            assert node.fetch(listed[0]) == "hello"
    refused = cluster[3].cli("job", "list")
    assert refused.returncode == 3
    assert re.search(r"quorum: 1 of 1 voter .*\(n1 is unsupervised", refused.stderr), refused.stderr
    assert json.loads(cluster[3].request("GET", "/v1/jobs")[1])["code"] == "no_leader"
    assert cluster[2].cli("node", "list").returncode == 0
    assert cluster[2].cli("status").returncode == 0
    assert all_alive(pids.values())


@pytest.mark.full
def test_without_the_voter_a_service_that_dies_is_started_again(cluster: Cluster, services: dict[str, str]) -> None:
    node, job = cluster[2], services["n2"]
    pid = pid_of(node, job)
    cluster[1].kill9()
    time.sleep(NOT_CURRENT_SECONDS)
    os.kill(pid, signal.SIGKILL)
    cluster.wait_for(lambda: [each for each in node.runs_of(job) if each["pid"] not in (pid, None)])
    assert len(node.attempts_of(job)) == 1, "another run of the same attempt"


@pytest.mark.full
def test_a_node_restarted_without_the_voter_keeps_what_runs_and_begins_nothing(
    cluster: Cluster, services: dict[str, str]
) -> None:
    node, job = cluster[3], services["n3"]
    pid, running = pid_of(node, job), node.runs_on_host()
    begun = sorted(path.name for path in (node.data_dir / "sandboxes").iterdir())
    # The batch job is meant for this node, which can learn of it only from a voter once it is back.
    node.kill9()
    batch = cluster[1].batch(sh("echo ran >> ran.txt; exec sleep 0.1"), labels={"host": "n3"})
    cluster[1].kill9()
    node.up()
    node.wait_until_ready()
    assert stays_so(lambda: node.runs_on_host() == running and is_alive(pid), NOT_CURRENT_SECONDS)
    assert sorted(path.name for path in (node.data_dir / "sandboxes").iterdir()) == begun
    assert pid_of(node, job) == pid

    cluster[1].up()
    cluster[1].wait_until_ready()
    assert cluster[1].wait_ended(batch)["state"] == "succeeded"
    assert len(node.attempts_of(batch)) == 1
    assert pid_of(node, job) == pid


# Assignments and partitions


@pytest.mark.full
def test_what_was_submitted_for_a_node_while_it_was_cut_off_runs_on_it_once(
    cluster: Cluster, services: dict[str, str]
) -> None:
    node = cluster[3]
    cluster.lan.cut([node.host], [other.host for other in cluster.nodes if other is not node])
    # Submit immediately, while the leader still considers the node alive and places jobs on it.
    early = cluster[1].batch(sh("echo once; exec sleep 0.2"), labels={"host": "n3"})
    cluster.wait_until_seen(node, "silent", by=[cluster[1], cluster[2]])
    late = cluster[1].batch(sh("echo once; exec sleep 0.2"), labels={"host": "n3"})
    time.sleep(6)  # longer than the timeout of an unaccepted assignment
    assert node.attempts_of(early) == []
    assert cluster[1].job(late)["state"] == "waiting"

    cluster.lan.heal()
    for batch in (early, late):
        assert cluster[1].wait_ended(batch)["state"] == "succeeded"
        assert len(node.attempts_of(batch)) == 1
        assert cluster[1].output(batch) == ["once"]


@pytest.mark.full
def test_a_node_that_was_cut_off_ends_what_was_cancelled_meanwhile(cluster: Cluster) -> None:
    node = cluster[3]
    job = cluster[1].submit(serve(), labels={"host": "n3"})
    cluster[1].wait_ready(job)
    pid = pid_of(node, job)
    cluster.lan.cut([node.host], [other.host for other in cluster.nodes if other is not node])
    cluster[1].cancel(job)
    cluster.wait_until_seen(node, "silent", by=[cluster[1]])
    # The node is declared lost, along with the replica that it has to stop.
    assert cluster[1].wait_ended(job)["state"] == "cancelled"
    assert is_alive(pid), "the cancel cannot reach the partitioned node"
    cluster.lan.heal()
    cluster.wait_for(lambda: not is_alive(pid), what="the run to stop after the partition heals")


@pytest.mark.full
def test_after_a_power_cut_the_work_of_a_host_that_stays_off_moves_well_before_lost_after(
    make_cluster: ClusterMaker,
) -> None:
    cluster = make_cluster(3).start()
    job = cluster[1].submit(serve(), name="web", lost_after_seconds=600.0)
    cluster[1].wait_ready(job)
    cluster.wait_for(lambda: len(cluster[1].call("GET", "/v1/cluster")["voters"]) == 3)
    off = cluster.wait_for(lambda: next((node for node in cluster.nodes if node.runs_of(job)), None))
    back = [node for node in cluster.nodes if node is not off]
    for node in cluster.nodes:
        node.host.power_off()
    for node in back:
        node.process.wait(60)  # type: ignore[union-attr]
        node.host.power_on()
        node.up()
    for node in back:
        node.wait_until_ready()
    cluster.wait_for(lambda: any(node.runs_of(job) for node in back), what="the replica to move")

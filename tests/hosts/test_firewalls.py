"""Failover when a firewall blocks only one direction or one protocol. tests/sim/test_firewalls.py has every case."""

import time

import pytest

from tests.hosts.conftest import ClusterMaker
from tests.hosts.hosts import Cluster, Node
from tests.integration.programs import serve

pytestmark = [pytest.mark.production_timing, pytest.mark.full]


def followers(cluster: Cluster) -> list[Node]:
    leader = cluster[1].by_leader()["leader"]
    return [node for node in cluster.nodes[1:] if node.name != leader]


def wait_until_moved(cluster: Cluster, job: str, blocked: Node) -> None:
    """Wait until every other node lists one verified endpoint, which is not on the blocked node."""
    others = [node for node in cluster.nodes if node is not blocked]

    def has_moved(node: Node) -> bool:
        return [(each["node"] != blocked.name, each["verified"]) for each in node.endpoints(job)] == [(True, True)]

    cluster.wait_for(lambda: all(map(has_moved, others)), f"{job} to leave {blocked.name}")
    assert {node.states()[blocked.name] for node in others} == {"silent"}


def wait_until_returned(cluster: Cluster, job: str, blocked: Node) -> None:
    cluster.mend()
    cluster.wait_for(lambda: not (seen := cluster[1].nodes()[blocked.name])["marks"] and not seen["conditions"])
    cluster[1].cancel(job)
    cluster[1].wait_ended(job)


def test_a_service_moves_off_a_host_that_sends_but_does_not_receive(make_cluster: ClusterMaker) -> None:
    cluster = make_cluster(5).start()
    blocked, *_ = followers(cluster)
    job = submit_to(cluster, blocked)
    cluster[1].wait_ready(job)
    began = time.monotonic()
    blocked.host.rule("incoming drop")
    wait_until_moved(cluster, job, blocked)
    print(f"moved and unlisted after {time.monotonic() - began:.1f} s")
    wait_until_returned(cluster, job, blocked)
    cluster.close()


def test_a_service_that_is_assigned_to_a_host_without_tcp_is_placed_elsewhere(make_cluster: ClusterMaker) -> None:
    cluster = make_cluster(3).start()
    cluster.wait_for(lambda: len(cluster[1].call("GET", "/v1/cluster")["voters"]) == 3)
    blocked, *_ = followers(cluster)
    began = time.monotonic()
    blocked.host.rule("incoming meta l4proto tcp drop", "outgoing meta l4proto tcp drop")
    job = submit_to(cluster, blocked)
    wait_until_moved(cluster, job, blocked)
    print(f"placed elsewhere after {time.monotonic() - began:.1f} s")
    wait_until_returned(cluster, job, blocked)
    cluster.close()


def submit_to(cluster: Cluster, node: Node) -> str:
    """Submit a service that is placed on the node, but may run anywhere."""
    others = [each.name for each in cluster.nodes if each is not node]
    for name in others:
        cluster[1].cli("node", "cordon", name)
    job = cluster[1].submit(serve(), name="web", gpus=1)
    cluster.wait_for(lambda: cluster[1].replica(job)["node"] == node.name)
    for name in others:
        cluster[1].cli("node", "uncordon", name)
    return job

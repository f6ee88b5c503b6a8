"""Forming a cluster from a shared secret and host names, and finding it again after every address has changed."""

import shutil

import pytest

from tests.hosts.hosts import Node, stays_so
from tests.integration.daemon import GPULAYER, wait_for

pytestmark = [pytest.mark.full, pytest.mark.production_timing]

SECRET = "0123456789abcdef" * 2


class Fleet:
    """Hosts with one configuration, in which the name `all` resolves to the addresses that the test publishes."""

    def __init__(self, cluster):
        self.cluster, self.nodes = cluster, cluster.nodes
        self._names, resolver = cluster.directory / "hosts", cluster.directory / "resolv.conf"
        resolver.write_text("")
        self.publish(self.nodes)
        for node in self.nodes:
            files = {"/etc/hosts": self._names, "/etc/resolv.conf": resolver, "/etc/host.conf": node.home / "multi"}
            files["/etc/host.conf"].write_text("multi on\n")
            node.command = node.host.inside_with(files, *GPULAYER)
            (node.home / "secret").write_text(SECRET + "\n")

    def publish(self, nodes):
        self._names.write_text("".join(f"{node.address} all\n" for node in nodes))

    def up(self, *nodes: Node):
        for node in nodes:
            bootstrap = ("--bootstrap=n1", "--bootstrap=n2", "--bootstrap=n3")
            node.up("--bind", "0.0.0.0", "--join=all", "--join-secret-file", str(node.home / "secret"), *bootstrap)

    def wait_for_one_cluster(self):
        """Return the cluster's id, once every running node sees the others and can commit."""
        running = [node.wait_until_ready() for node in self.cluster.running()]
        self.cluster.wait_for_one_view()
        for node in running:
            wait_for(lambda node=node: node.cli("token", "create", "--role", "read").returncode == 0)
        (cluster_id,) = {node.status()["cluster_id"] for node in running}
        return cluster_id

    def wait_for_voters(self, count):
        self.cluster.wait_for(lambda: len(self.nodes[0].cli_json("cluster", "status")["voters"]) == count)

    def move(self, addresses):
        """Stop every node, and give the hosts these addresses."""
        for node in self.nodes:
            node.kill9()
        for node, address in zip(self.nodes, addresses, strict=True):
            node.host.run("ip", "address", "flush", "dev", "eth0")
            node.host.run("ip", "neighbour", "flush", "all")
            node.host.add_address(address)
            node.host.address = address


def keeps_waiting(node):
    """Return whether the node reports a failed round, and creates or joins no cluster in the next one either."""
    since = node.log_end()
    wait_for(lambda: node.log_events("join.no_answer", since=since), what=node.log_tail)
    return stays_new(node)


def stays_new(node):
    return stays_so(lambda: node.is_running and not (node.data_dir / "cluster.json").exists(), 9)


def test_the_cluster_is_created_once_even_if_the_first_node_loses_its_data(make_cluster):
    fleet = Fleet(make_cluster(3))
    first, second, third = fleet.nodes
    fleet.up(second, first)
    assert keeps_waiting(first)
    fleet.up(third)
    cluster_id = fleet.wait_for_one_cluster()
    fleet.wait_for_voters(3)

    for node in fleet.nodes:
        node.kill9()
    shutil.rmtree(first.data_dir)
    fleet.up(first)
    assert keeps_waiting(first)
    fleet.up(second, third)
    # The name is explicit here, so the lost node must give it up.
    wait_for(lambda: second.cli("node", "remove", "n1", "--abandon-replicas", "--yes").returncode == 0)
    assert fleet.wait_for_one_cluster() == cluster_id
    assert not any(SECRET in node.log_path.read_text() for node in fleet.nodes)


def test_a_member_prevents_a_second_cluster_when_all_bootstrap_nodes_are_empty(make_cluster):
    fleet = Fleet(make_cluster(4))
    *initial, member = fleet.nodes
    member.up()  # a cluster without the secret, which admits none of them
    member.wait_until_ready()
    fleet.up(*reversed(initial))
    assert keeps_waiting(initial[0])
    assert "another join secret" in initial[0].log_tail()
    member.stop()
    assert stays_new(initial[0]), "it remembers the cluster"
    initial[0].kill9()
    fleet.up(initial[0])
    assert keeps_waiting(initial[0]), "the other two remember the cluster"
    fleet.up(member)
    assert fleet.wait_for_one_cluster() == member.status()["cluster_id"]


def test_nodes_find_each_other_after_swapping_addresses_and_after_forming_islands(make_cluster):
    fleet = Fleet(make_cluster(4))
    nodes = fleet.nodes
    fleet.up(*nodes)
    cluster_id = fleet.wait_for_one_cluster()
    fleet.wait_for_voters(3)
    ids = {node.name: node.id for node in nodes}

    def is_current():
        seen = nodes[0].nodes()
        wanted = {node.name: (ids[node.name], node.address, []) for node in nodes}
        return {name: (each["id"], each["address"], each["conditions"]) for name, each in seen.items()} == wanted

    fleet.move([node.address for node in (*nodes[1:], nodes[0])])
    fleet.up(*nodes)
    assert fleet.wait_for_one_cluster() == cluster_id
    fleet.cluster.wait_for(is_current)

    # DNS lags, so that two pairs form, neither of which is isolated.
    fleet.move([f"10.77.9.{number}" for number in range(1, 5)])
    for pair in (nodes[:2], nodes[2:]):
        fleet.publish(pair)
        fleet.up(*pair)
        for node, other in (pair, pair[::-1]):
            node.wait_until_ready()
            fleet.cluster.wait_for(lambda node=node, other=other: node.states().get(other.name) == "alive")
    fleet.publish(nodes)
    assert fleet.wait_for_one_cluster() == cluster_id
    fleet.cluster.wait_for(is_current)


def test_a_member_without_a_certificate_gets_a_new_one_with_the_secret(make_cluster):
    fleet = Fleet(make_cluster(3))
    fleet.up(*fleet.nodes)
    cluster_id = fleet.wait_for_one_cluster()
    fleet.wait_for_voters(3)
    third = fleet.nodes[2]
    third.stop()
    (third.data_dir / "trust/node.pem").unlink()
    fleet.up(third)
    assert fleet.wait_for_one_cluster() == cluster_id
    assert third.nodes()["n3"]["id"] == third.id

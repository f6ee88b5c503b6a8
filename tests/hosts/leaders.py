"""Find the leader among real hosts."""

from tests.hosts.hosts import Cluster, Node


def leader_of(cluster: Cluster, *, by: Node | None = None, but: Node | None = None) -> Node:
    def found() -> Node | None:
        asked = by or next(node for node in cluster.running() if node is not but)
        name = asked.call("GET", "/v1/cluster")["leader"]
        return next((node for node in cluster.nodes if node.name == name and node is not but), None)

    return cluster.wait_for(found, what="a leader")

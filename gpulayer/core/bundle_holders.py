"""Decide which bundles must be kept, how many nodes must hold each, and which nodes are asked first. Pure."""

from collections.abc import Collection
from hashlib import sha256

from gpulayer.model.ids import NodeId
from gpulayer.model.nodes.node_view import NodeView, Table
from gpulayer.model.state.cluster import ClusterState

COPIES = 2


def needed_bundles(state: ClusterState) -> list[str]:
    """Return the bundles of every retained revision of every live job, and those of schedules."""
    specs = (spec for job in state.jobs.values() if job.is_live for spec in (job.spec, *(p.spec for p in job.past)))
    scheduled = (each.spec for each in state.schedules.values())
    return sorted({spec.bundle for spec in (*specs, *scheduled) if spec.bundle is not None})


def copies_required(table: Table, leaving: Collection[NodeId] = ()) -> int:
    """Return the number of holders that a submit needs."""
    staying = (node for node in table.nodes.values() if node.id not in leaving)
    members = [node for node in staying if node.is_member and node.state not in ("left", "lost")]
    if len(members) == COPIES and any(map(_is_switched_off, members)):
        return 1  # the job's log entry has only one copy too
    return max(1, min(COPIES, len(members)))


def _is_switched_off(node: NodeView) -> bool:
    has_announced_stop = node.state == "unsupervised" and "restarting" in node.conditions
    return has_announced_stop or node.state == "silent"


def ranked_nodes(table: Table, digest: str) -> list[NodeId]:
    """Return the reachable nodes in rendezvous order, so that every node looks for a bundle where it was copied."""
    nodes = [
        node for node in table.nodes.values() if node.is_self or (node.is_member and node.state in ("alive", "suspect"))
    ]
    nodes.sort(key=lambda node: (node.state != "alive", sha256(f"{digest}{node.id}".encode()).digest()))
    return [node.id for node in nodes]

"""Choose the nodes of one gang, or of one group of a service. Pure.

With `--same`, all nodes have one value of that label. Among the possible sets of nodes, the order of preference is:

1. the ranks return to their previous nodes, which have their files and weights;
2. the nodes are those that are claimed for the job, and not those on which it has failed;
3. they have one GPU model and one rack, or else one model, or else one rack;
4. they have the best scores.
"""

from collections.abc import Hashable, Iterable, Mapping, Sequence
from typing import NamedTuple

from gpulayer.model.ids import NodeId
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.nodes.node import Node
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.state.stored_job import Claim

RACK_LABEL = "rack"


class Candidate(NamedTuple):
    """A node that has room for a rank."""

    reluctance: tuple[bool, ...]
    """Reasons to prefer another node, the strongest first."""
    position: int
    """Its place in the order of the scores."""
    node: NodeId
    gpu_model: str


def label_of(node: Node, key: str) -> str | None:
    return dict(node.capabilities.labels).get(key)


def domains(state: ClusterState, spec: JobSpec, nodes: Iterable[NodeId]) -> list[list[NodeId]]:
    """Split nodes into the sets within which a gang may be placed. The order is kept."""
    if (key := spec.same) is None:
        return [list(nodes)]
    labelled = ((label_of(state.nodes[node], key), node) for node in nodes)
    return _split((value, node) for value, node in labelled if value is not None)


def _split[T](keyed: Iterable[tuple[Hashable, T]]) -> list[list[T]]:
    found: dict[Hashable, list[T]] = {}
    for key, each in keyed:
        found.setdefault(key, []).append(each)
    return list(found.values())


def choose(
    state: ClusterState, job: Job, candidates: Sequence[Candidate], homes: Sequence[NodeId | None]
) -> list[NodeId]:
    """Return a node for each rank, or nothing if too few have room. `homes` has each rank's previous node."""
    size = len(homes)
    by_node = {each.node: each for each in candidates}
    ranked = sorted(by_node, key=lambda node: (node not in homes, by_node[node]))
    options = []
    for domain in domains(state, job.spec, ranked):
        traits = {node: (by_node[node].gpu_model, label_of(state.nodes[node], RACK_LABEL)) for node in domain}
        for mixing, kept in enumerate((slice(0, 2), slice(0, 1), slice(1, 2), slice(0, 0))):
            for nodes in (each[:size] for each in _split((traits[node][kept], node) for node in domain)):
                if len(nodes) == size:
                    reluctance = tuple(map(sum, zip(*(by_node[node].reluctance for node in nodes), strict=True)))
                    moved = len({*nodes} - {*homes})
                    positions = sum(by_node[node].position for node in nodes)
                    options.append((moved, reluctance, mixing, positions, nodes))
    return _by_rank(min(options)[-1], homes) if options else []


def _by_rank(nodes: list[NodeId], homes: Sequence[NodeId | None]) -> list[NodeId]:
    staying: Mapping[int, NodeId] = {homes.index(node): node for node in nodes if node in homes}
    others = (node for node in nodes if node not in homes)
    return [staying.get(rank) or next(others) for rank in range(len(homes))]


def whole_claims(state: ClusterState, job: Job, claims: Sequence[Claim]) -> list[Claim]:
    """Return the newest claims that add up to whole gangs. Two gangs could otherwise each keep half of their room."""
    by_node = {each.node: each for each in claims}
    found = domains(state, job.spec, by_node)
    return [by_node[node] for nodes in found for node in nodes[len(nodes) % job.at_once :]]

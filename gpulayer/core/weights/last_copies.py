"""Choose the copy of each live service's weights that no node may delete. Pure; runs on the leader.

Counting the copies would not do: two full nodes would each take their own for the spare one.
"""

from collections.abc import Iterable, Iterator

from gpulayer.core.weights.wants import Want
from gpulayer.model.ids import NodeId
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.trees.weights import key_of


def last_copies(state: ClusterState, live_jobs: Iterable[Job], wants: Iterable[Want], node: NodeId) -> frozenset[str]:
    """Return the keys of the weights and engines whose last copy is the one on `node`."""
    wanted = {(want.reference, want.node) for want in wants}
    # Many jobs may have the same weights.
    running_on: dict[tuple[str, ...], set[NodeId]] = {}
    for job in live_jobs:
        if job.spec.kind == "service":
            nodes = running_on.setdefault(job.spec.requirements.weights, set())
            nodes.update(instance.node for replica in job.replicas for instance in replica.instances)

    found = set()
    for references, running in running_on.items():
        for reference, holders in _ranked_holders(state, references, running):
            # The first holder may be closed, or unable to run the job. It keeps its copy too, because a full disk
            # closes a node for a moment, and the other copies may just have gone.
            usable = [holder for holder in holders if (reference, holder) in wanted]
            if not holders or node in holders[:1] + usable[:1]:
                found.add(key_of(reference))
    return frozenset(found)


def _ranked_holders(
    state: ClusterState, references: Iterable[str], running: set[NodeId]
) -> Iterator[tuple[str, list[NodeId]]]:
    """Prefer a node that runs the job, and then one that has both its weights and its engine."""
    keys = {key_of(reference): reference for reference in references}
    held = {id: keys.keys() & node.capabilities.weights for id, node in state.nodes.items() if node.lost_at_utc is None}
    ranked = sorted(held, key=lambda id: (id not in running, -len(held[id]), id))
    for key, reference in keys.items():
        yield reference, [id for id in ranked if key in held[id]]

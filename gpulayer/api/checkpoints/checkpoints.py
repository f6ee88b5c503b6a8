"""Tell a node which of its checkpoints are still needed and where to copy them, and record its copies."""

from contextlib import suppress

from msgspec import Struct
from msgspec.structs import replace

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.http.peer_calls import peer_call
from gpulayer.core.cluster.checkpoints import checkpoints, resumption
from gpulayer.core.cluster.commands import CheckpointCopied
from gpulayer.core.placement.cluster.allowed_nodes import is_allowed
from gpulayer.core.placement.fitting.fit import suits, without_weights
from gpulayer.core.replica.checkpoint_fate import Standing
from gpulayer.model.errors import Refused
from gpulayer.model.ids import JobId, NodeId
from gpulayer.model.jobs.replicas.replica import Saved
from gpulayer.model.nodes.node import Node
from gpulayer.model.state.cluster import ClusterState, Job

REPLICAS_MAX = 1000
TARGETS_MAX = 3


class Query(Struct, frozen=True):
    replicas: tuple[tuple[JobId, int], ...]
    copy: Saved | None = None
    """A new copy for the first of the replicas."""
    progress: dict[JobId, str] = {}
    """Of the copies that the asking node is sending."""


@peer_call("checkpoints", is_for_leader=True)
async def checkpoint_standings(node: NodeFacade, query: Query) -> list[Standing]:
    """Record a copy of a checkpoint, and describe the checkpoints of each replica."""
    for job, index in query.replicas[:1] if query.copy is not None else ():
        assert query.copy is not None
        with suppress(Refused):  # the answer shows that it was not recorded
            await node.cluster.propose(CheckpointCopied(job=job, replica=index, copy=query.copy))
    if query.progress:
        node.prefetching.report(query.progress)
        node.changes.notify()
    await node.cluster.read()
    alive = {id for id, each in node.peers.table().nodes.items() if each.state == "alive"}
    state = node.cluster.state
    heirs = resumption.heirs(node.cluster.state)
    return [_standing(state, key, heirs.get(key), alive) for key in query.replicas[:REPLICAS_MAX]]


def _standing(state: ClusterState, key: tuple[JobId, int], heir: Job | None, alive: set[NodeId]) -> Standing:
    job = state.jobs.get(key[0])
    index = key[1]
    standing = Standing() if heir is None else replace(_needs(state, heir, index, alive), heir=heir.id)
    if job is None or (replica := job.find_replica(index)) is None:
        return standing
    standing = _needs(state, job, index, alive) if heir is None else standing
    standing = replace(standing, latest_attempt=checkpoints.latest_attempt(replica), attempts=replica.attempts)
    ended_with = checkpoints.ended_with(job, replica)
    if ended_with and replica.instances:  # it may still be saving, so its sandbox cannot be judged yet
        return replace(standing, needed=ended_with)
    return replace(standing, ended_with=ended_with)


def _needs(state: ClusterState, job: Job, index: int, alive: set[NodeId]) -> Standing:
    if (replica := job.find_replica(index)) is None or not (needed := checkpoints.needed(job, replica)):
        return Standing()

    def could_run_on(node: Node) -> bool:
        return is_allowed(state, job.spec, job.owner, node) and suits(without_weights(job.spec).requirements, node)

    is_handed_over = checkpoints.needs_hand_over(state, job, replica, could_run_on)
    is_final = is_handed_over or checkpoints.needs_final_copy(state, job, replica)
    is_copied = is_final or job.spec.checkpoint_every_seconds is not None
    targets = [each for each in checkpoints.targets(state, job, replica) if each in alive] if is_copied else []
    return Standing(
        replica.checkpoints,
        tuple(needed),
        is_final,
        tuple(targets[:TARGETS_MAX]),
        checkpoints.sole_place(state, job, replica),
        is_being_restored=checkpoints.is_being_restored(state, replica),
    )

"""Track which nodes have each replica's checkpoint, and decide what happens when none can provide it.

A replica's checkpoint is in the sandbox of its latest attempt that passed its gate (gates.py), and may have one copy on
another node. A replica that has a checkpoint never starts without it: it waits, or it fails.

A *sandbox* is an attempt's directory on its node. An attempt passes its *gate* when its files are in place and its
command may start. `Replica.checkpoints` is (sandbox,) or (sandbox, copy). Each entry's *writer* is the attempt that
wrote the files. A copy is *final* if it was made after its writer had ended, so it is as new as the sandbox.

For example, attempt 1 of train.0 is preempted on gpu1, and gpu2 stores a final copy. `sources` sends attempt 2 on gpu3
to that copy first, and then to gpu1. If gpu3 cannot fetch either, it refuses the attempt, and `after_refusal` retries
later or fails the replica.
"""

import zlib
from collections.abc import Callable, Iterator, Mapping

from msgspec.structs import replace

from gpulayer.core.cluster.applied import Applied, rejected
from gpulayer.core.cluster.commands import CheckpointCopied
from gpulayer.core.cluster.instances import failed_on, with_instance, with_replica
from gpulayer.core.cluster.jobs.termination import by_policy, finish
from gpulayer.model import history
from gpulayer.model.ids import NodeId
from gpulayer.model.jobs.replicas.replica import Assignment, Outcome, Saved
from gpulayer.model.nodes.node import Node
from gpulayer.model.reasons.checkpoints import CHECKPOINT_LOST, CHECKPOINT_UNAVAILABLE
from gpulayer.model.reasons.kind import codes_of
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.state.event import Event
from gpulayer.model.state.replicas import Replica

REFUSALS = codes_of(CHECKPOINT_UNAVAILABLE, CHECKPOINT_LOST)
# By the number of recent failures. The first is short, because another node may have the disk space.
RETRY_SECONDS = (1.0, 5.0, 15.0, 60.0)


def sources(state: ClusterState, replica: Replica, node: NodeId) -> tuple[Saved, ...]:
    """Return where an attempt on `node` looks for its checkpoint. An older copy comes first only after a loss."""
    if len(replica.checkpoints) < 2:
        return replica.checkpoints
    sandbox, copy = replica.checkpoints
    is_same = copy.is_final and copy.writer == sandbox.writer
    if not _is_present(state.nodes, sandbox.node) or (is_same and sandbox.node != node):
        return copy, sandbox
    return sandbox, copy


def first_rank_source(state: ClusterState, job: Job, index: int, node: NodeId) -> Saved | None:
    """Return where a later rank of a gang finds the files that rank 0 is going to restore."""
    is_later_rank = job.spec.nodes is not None and index > 0
    return next(iter(sources(state, job.replica(0), node)), None) if is_later_rank else None


def is_stranded(nodes: Mapping[NodeId, Node], replica: Replica) -> bool:
    """Return whether only lost nodes have the checkpoint, so that another attempt would be of no use."""
    members = [each.node for each in replica.checkpoints if each.node in nodes]
    return bool(members) and not any(_is_present(nodes, node) for node in members)


def _is_present(nodes: Mapping[NodeId, Node], node: NodeId) -> bool:
    return node in nodes and nodes[node].lost_at_utc is None


def copied(state: ClusterState, command: CheckpointCopied) -> Applied:
    """Record a node's new copy of a checkpoint, unless the replica has a newer one or no longer needs any."""
    job = state.jobs.get(command.job)
    copy = command.copy
    replica = job.find_replica(command.replica) if job is not None and job.stopping is None else None
    if job is None or replica is None or replica.outcome is not None or not replica.checkpoints:
        return rejected(state, "refused", f"{command.job}.{command.replica} needs no checkpoint any more")
    sandbox, *older = replica.checkpoints
    if history.keeps_the_attempt_with_work(state):  # a later attempt may have been stopped for this one
        older = [each for each in older if each.writer == copy.writer]
    has_newer = any(e.job == copy.job and (e.attempt, e.serial) > (copy.attempt, copy.serial) for e in older)
    if copy.writer != sandbox.writer or has_newer:
        return rejected(state, "refused", f"{job.name}.{replica.index} has a newer checkpoint")
    replica = replace(replica, checkpoints=(sandbox, copy))
    if copy.is_final and history.awaits_files(state):
        # The sandbox's host may now be switched off. An attempt that is still starting must not use an older copy then.
        for instance in replica.instances:
            if instance.gate == "closed" and instance.checkpoints[:1] == (sandbox,):
                replica = with_instance(replica, replace(instance, checkpoints=replica.checkpoints))
    return finish(state, with_replica(job, replica), ())


def after_refusal(state: ClusterState, job: Job, instance: Assignment, reason: Reason) -> tuple[Job, tuple[Event, ...]]:
    """Delay or fail a replica whose node could not restore its checkpoint. `job` no longer has `instance`."""
    replica = job.replica(instance.replica.index)
    if job.stopping is not None or instance.withdrawn is not None or replica.outcome is not None or replica.assignment:
        return job, ()
    if replica.checkpoints and not any(each.node in state.nodes for each in replica.checkpoints):
        reason = CHECKPOINT_LOST.reason("the only node that had its checkpoint has been removed from the cluster")
    if reason.code == CHECKPOINT_LOST.code and replica.checkpoints in (
        instance.checkpoints,
        instance.checkpoints[::-1],
    ):
        outcome = Outcome(result="failed", reason=reason)
        job = with_replica(job, replace(replica, outcome=outcome, retries=job.spec.retries))
        return by_policy(state, job, replica.index, outcome)
    delay = RETRY_SECONDS[min(len(replica.failed_nodes(state.time_utc)), len(RETRY_SECONDS) - 1)]
    waiting = replace(
        replica, retry_at_utc=state.time_utc + delay, last_failure=replace(reason, code=CHECKPOINT_UNAVAILABLE.code)
    )
    return with_replica(job, failed_on(waiting, instance.node, state.time_utc)), ()


def needed(job: Job, replica: Replica) -> set[Saved]:
    """Return the sandboxes and copies that the nodes must keep."""
    if job.stopping is not None or (replica.outcome is not None and job.spec.nodes is None):
        return set()
    restoring = (instance for instance in replica.instances if instance.gate == "closed")
    return {*replica.checkpoints, *(each for instance in restoring for each in instance.checkpoints)}


def latest_attempt(replica: Replica) -> int:
    """Return the attempt whose sandbox has, or ended with, the replica's checkpoint. 0 if there is none to name."""
    if replica.checkpoints:
        return replica.checkpoints[0].attempt if replica.checkpoints[0].job is None else 0
    # The record of a task that has succeeded has no checkpoints. Without a record, `attempts` is only a bound.
    has_succeeded = replica.outcome is not None and replica.outcome.result == "succeeded"
    return replica.shown_attempt if has_succeeded and replica.last_node is not None else 0


def ended_with(job: Job, replica: Replica) -> tuple[Saved, ...]:
    """Return the sandbox and the copy of a replica that no longer needs them, but that another job may resume."""
    outcome = job.stopping if job.tasks is None else replica.outcome or job.stopping
    has_succeeded = outcome is not None and outcome.result == "succeeded"
    return () if has_succeeded or needed(job, replica) else replica.checkpoints


def needs_final_copy(state: ClusterState, job: Job, replica: Replica) -> bool:
    """Return whether a waiting replica's checkpoint is to be copied: its job asks for copies, or its node drains."""
    if (only := sole_place(state, job, replica)) is None or (node := state.nodes.get(only.node)) is None:
        return False
    return (job.spec.checkpoint_every_seconds is not None and not only.serial) or "draining" in node.marks


def needs_hand_over(state: ClusterState, job: Job, replica: Replica, could_run_on: Callable[[Node], bool]) -> bool:
    """Return whether the only host with a checkpoint is shutting down, and a copy would let the job resume."""
    only = sole_place(state, job, replica)
    if only is None or only.node not in state.nodes or state.nodes[only.node].shutdown is None:
        return False
    suitable = [id for id in targets(state, job, replica) if could_run_on(state.nodes[id])]
    return len(suitable) >= (job.spec.nodes or 1)


def is_being_restored(state: ClusterState, replica: Replica) -> bool:
    """Return whether an attempt on a node that stays up is fetching the checkpoint, and knows of no final copy."""
    for instance in replica.instances:
        if instance.gate != "closed" or instance.withdrawn is not None or not instance.checkpoints:
            continue
        stays_up = _is_present(state.nodes, instance.node) and state.nodes[instance.node].shutdown is None
        if stays_up and not instance.checkpoints[0].is_final:
            return True
    return False


def sole_place(state: ClusterState, job: Job, replica: Replica) -> Saved | None:
    """Return the only place with a waiting replica's latest checkpoint: a sandbox, or a copy that has outlived it."""
    if len(replica.checkpoints) > 1 and not _is_present(state.nodes, replica.checkpoints[0].node):
        is_waiting = needed(job, replica) and not replica.instances
        if is_waiting and replica.checkpoints[1].writer == replica.checkpoints[0].writer:
            return replica.checkpoints[1]
    return replica.checkpoints[0] if depends_on_sandbox(job, replica) else None


def depends_on_sandbox(job: Job, replica: Replica) -> bool:
    """Return whether the sandbox of an ended attempt is the only place with a replica's latest checkpoint."""
    if not replica.checkpoints or not needed(job, replica):
        return False
    sandbox = replica.checkpoints[0]
    last = replica.checkpoints[-1]
    is_running = sandbox.job is None and replica.instance(sandbox.attempt) is not None
    return not is_running and not (last.is_final and last.writer == sandbox.writer)


def left_on(state: ClusterState, node: NodeId) -> Iterator[tuple[Job, Replica]]:
    """Yield the replicas that would lose progress if the node, on which they no longer run, were gone."""
    for job in state.live_jobs():
        for replica in job.replicas if job.spec.checkpoint is not None else ():
            if (only := sole_place(state, job, replica)) is not None and only.node == node:
                yield job, replica


def drain_awaits_copy(state: ClusterState | None, node: Node) -> bool:
    """Return whether a draining node has the only copy of a checkpoint that another node could take."""
    if state is None or "draining" not in node.marks:
        return False
    return any(targets(state, job, replica) for job, replica in left_on(state, node.id))


def promised_nodes(job: Job) -> list[NodeId]:
    """Return the node of each room that a waiting job has claimed or reserved."""
    rooms = job.claims or (() if job.reservation is None else job.reservation.rooms)
    return [each.node for each in rooms]


def targets(state: ClusterState, job: Job, replica: Replica) -> list[NodeId]:
    """Return the nodes that may take a copy, best first. The last copy's node needs only the files that changed."""
    own = replica.checkpoints[0].node
    last = replica.checkpoints[-1].node
    if (only := sole_place(state, job, replica)) is not None:
        own = only.node
    usable = (id for id, node in state.nodes.items() if id != own and node.lost_at_utc is None)
    key = f"{job.id}.{replica.index}"
    others = (id for id in usable if "draining" not in state.nodes[id].marks and state.nodes[id].shutdown is None)
    # A node that is to run it needs the files anyway.
    next_nodes = [*(each.node for each in replica.instances), *promised_nodes(job)] if only else []
    return sorted(others, key=lambda id: (id not in next_nodes, id != last, zlib.crc32(f"{key} {id}".encode()), id))

"""Choose the nodes that fetch a job's inputs and checkpoints while it waits in the queue. Pure; runs on the leader.

It is only a guess at where the job will run. It restricts no placement, and the nodes remove no result for it. A job
that is placed elsewhere fetches its files there (core/cluster/jobs/gates.py).
"""

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping
from heapq import nsmallest

from msgspec import Struct

from gpulayer.core.cluster.checkpoints import checkpoints
from gpulayer.core.placement.cluster.allowed_nodes import is_allowed
from gpulayer.core.placement.fitting.fit import suits, without_weights
from gpulayer.model.ids import JobId, NodeId
from gpulayer.model.jobs.files.inputs import WantedInputs
from gpulayer.model.jobs.replicas.replica import Saved
from gpulayer.model.scheduling.guests import tenure_of
from gpulayer.model.state.cluster import ClusterState, Job

JOBS_MAX = 8
NODES_MAX = 8
CHECKPOINTS_PER_JOB_MAX = 4
# A checkpoint is of use to one replica only, so it goes to fewer nodes. Those that have it count.
CHECKPOINT_NODES = 2


class Prefetch(Struct, frozen=True, kw_only=True):
    """A job's inputs, or else the checkpoint of one of its replicas."""

    job: JobId
    inputs: WantedInputs | None = None
    replica: int = 0
    places: tuple[Saved, ...] = ()


def prefetches(
    state: ClusterState, waiting: Iterable[Job], closed: Mapping[NodeId, str], earlier: Collection[tuple[JobId, NodeId]]
) -> dict[NodeId, list[Prefetch]]:
    """Return each node's transfers, the most urgent first. A job stays with its `earlier` nodes."""
    jobs = nsmallest(JOBS_MAX, filter(_has_files, waiting), key=_urgency)
    if not jobs:
        return {}
    ending = Counter(each.node for each in state.instances() if state.jobs[each.replica.job].spec.kind == "batch")
    found: dict[NodeId, list[Prefetch]] = {}
    for job in jobs:
        promised = checkpoints.promised_nodes(job)
        nodes = list(_suitable(state, job, closed))
        nodes.sort(key=lambda node: ((job.id, node) not in earlier, -ending[node], node))
        nodes.sort(key=lambda node: (node not in promised, tenure_of(state, job, state.nodes[node].name)))
        if len(promised) >= job.queueing.unplaced:
            nodes = [node for node in nodes if node in promised]
        for node, prefetch in _of_job(state, job, nodes):
            found.setdefault(node, []).append(prefetch)
    return found


def _has_files(job: Job) -> bool:
    if job.spec.kind != "batch" or not job.spec.requirements.gpus_milli:
        return False
    return bool(job.spec.inputs) or (job.spec.checkpoint is not None and any(each.checkpoints for each in job.replicas))


def _urgency(job: Job) -> tuple[bool, int, int]:
    return not checkpoints.promised_nodes(job), -job.spec.priority, job.submitted_at_index


def _suitable(state: ClusterState, job: Job, closed: Mapping[NodeId, str]) -> Iterator[NodeId]:
    needs = without_weights(job.spec).requirements
    for node in state.nodes.values():
        is_open = not (closed.get(node.id) or node.closed or node.lost_at_utc)
        if is_open and is_allowed(state, job.spec, job.owner, node) and suits(needs, node):
            yield node.id


def _of_job(state: ClusterState, job: Job, nodes: list[NodeId]) -> Iterator[tuple[NodeId, Prefetch]]:
    if job.spec.inputs:
        for node in nodes[: min(NODES_MAX, job.queueing.unplaced + 1)]:
            yield node, Prefetch(job=job.id, inputs=job.spec.wanted_inputs(job.id))
    if job.spec.nodes is not None:
        return  # nobody knows yet which rank gets which node
    stopped = [each for each in job.replicas if each.checkpoints and not each.instances and each.outcome is None]
    for replica in stopped[:CHECKPOINTS_PER_JOB_MAX]:
        if checkpoints.needs_final_copy(state, job, replica):
            continue  # that copy is more urgent, and may go to the same node
        places = {node: checkpoints.sources(state, replica, node) for node in nodes}
        lacking = [node for node in nodes if places[node][0].node != node]
        holders = len(nodes) - len(lacking)
        for node in lacking[: max(0, CHECKPOINT_NODES - holders)]:
            yield node, Prefetch(job=job.id, replica=replica.index, places=places[node])

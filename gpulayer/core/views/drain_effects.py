"""Say what a drain would do to each replica on a node, by applying it to a copy of the state and making a plan. Pure.

For example, gpu2 runs alice's notebook and the service web. In the copy, the drain has stopped the notebook, and the
plan cannot place it, so it `stays_down`. It has left web running, and the plan places a replacement, so web `moves`.

The plan is one for this moment. A replica that it cannot place may still move later, and its text says so.
"""

from collections.abc import Iterator, Mapping
from typing import Literal, NamedTuple, TypeAlias

from msgspec.structs import replace

from gpulayer.core.cluster.commands import DrainNode
from gpulayer.core.cluster.nodes.maintenance import drain
from gpulayer.core.placement.explaining.waiting_reason import waiting_reason
from gpulayer.core.placement.plan import Planner
from gpulayer.model.ids import NodeId
from gpulayer.model.serving.notebooks import is_notebook
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.state.replicas import Replica

# The first two stop at once. The others keep running for now.
Effect: TypeAlias = Literal["stays_down", "restarts", "stays", "moves", "finishes"]


class DrainEffect(NamedTuple):
    job: Job
    replica: int
    effect: Effect
    text: str


def drain_effects(
    state: ClusterState, node: NodeId, planner: Planner, closed_nodes: Mapping[NodeId, str]
) -> list[DrainEffect]:
    """Return the effect on each replica that runs on the node or has its files there, by name."""
    affected = list(_replicas_on(state, node))
    after = _released(drain(state, DrainNode(node=node)).state)
    plan = planner.plan(after, closed_nodes, why_of={job.id for job, _ in affected})
    targets = {(each.job, each.replica): state.nodes[each.node].name for each in plan.placements}

    effects = []
    for job, before in affected:
        key = (job.id, before.index)
        refusals = plan.refusals.get(key)
        obstacle = f": {waiting_reason(refusals).text}" if refusals else ""
        if _runs_on(after.jobs[job.id].replica(before.index), node):
            effect, text = _of_running(job, targets.get(key), obstacle)
        else:
            effect, text = _of_stopped(job, before, targets.get(key), obstacle)
        effects.append(DrainEffect(job, before.index, effect, text))
    return sorted(effects, key=lambda each: (each.job.name, each.replica))


def _replicas_on(state: ClusterState, node: NodeId) -> Iterator[tuple[Job, Replica]]:
    for job in state.live_jobs():
        for replica in job.replicas if job.stopping is None else ():
            has_files_here = job.spec.stateful and replica.directory is not None and replica.directory.node == node
            if _runs_on(replica, node) or (has_files_here and replica.assignment is None):
                yield job, replica


def _runs_on(replica: Replica, node: NodeId) -> bool:
    return replica.outcome is None and any(each.node == node and each.withdrawn is None for each in replica.instances)


def _released(state: ClusterState) -> ClusterState:
    """Drop the instances that are stopping. Their replicas would not be placed before those have ended."""
    jobs = []
    for job in state.live_jobs():
        replicas = tuple(
            replace(replica, others=tuple(each for each in replica.others if each.withdrawn is None))
            for replica in job.replicas
        )
        if job.spec.is_at_most_once and replicas != job.replicas:
            jobs.append(replace(job, replicas=replicas))
    return replace(state, jobs=state.job_table.with_jobs(jobs))


def _of_running(job: Job, target: str | None, obstacle: str) -> tuple[Effect, str]:
    if job.spec.kind == "batch":
        return "finishes", "runs to its end"
    if obstacle:
        return "stays", f"keeps running here until it can start elsewhere{obstacle}"
    return "moves", f"keeps running until its replacement is ready on {target or 'another node'}"


def _of_stopped(job: Job, before: Replica, target: str | None, obstacle: str) -> tuple[Effect, str]:
    if before.assignment is None:
        stops = "is not running"
    elif is_notebook(job):
        stops = "stops now, which ends its kernels"
    else:
        stops = "saves its checkpoint and stops now" if job.spec.can_resume else "stops now"
    if target is not None:
        return "restarts", f"{stops}, and starts again on {target}"
    if job.spec.stateful:
        return "stays_down", f"{stops}, and stays down until the uncordon or a move; its files are kept"
    return "stays_down", f"{stops}, and stays down until it can start elsewhere{obstacle}"

"""Apply cordon, drain and uncordon.

A drain marks service instances as `leaving`, so each keeps running until its replacement is ready (KeepInstance). One
that must not run twice is stopped first. A batch runs to completion or to the drain's deadline, unless it has a
checkpoint: then it is stopped at once, so that it has the time to save. None of this counts as a loss.
"""

from collections.abc import Collection

from msgspec.structs import replace

from gpulayer.core.cluster.applied import Accepted, Applied, event_of, rejected
from gpulayer.core.cluster.commands import CordonNode, DrainNode, StopDrained, UncordonNode
from gpulayer.core.cluster.instances import stopped_there, with_grace_limit, with_replica, without_drain
from gpulayer.core.cluster.jobs.shared_directory import is_shared
from gpulayer.core.cluster.jobs.termination import by_policy, finish, with_instances_on
from gpulayer.core.cluster.nodes.eviction import with_leaving
from gpulayer.model.ids import NodeId
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.replicas.replica import Assignment, Outcome
from gpulayer.model.nodes.node import Node
from gpulayer.model.reasons.nodes import NODE_DRAINED
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.state.cluster import ClusterState
from gpulayer.model.state.event import Event
from gpulayer.model.units import counted, format_duration

CORDONED = "cordoned"
DRAINING = "draining"
# The time from a drain's deadline to SIGKILL. It equals the default --stop-grace.
DEADLINE_GRACE_SECONDS = 10.0


def cordon(state: ClusterState, command: CordonNode) -> Applied:
    node = state.nodes.get(command.node)
    if node is None:
        return _no_such_node(state, command.node)
    if CORDONED in node.marks:
        return Applied(state=state, result=Accepted(name=node.name))
    marked = replace(node, marks=tuple(sorted({*node.marks, CORDONED})))
    return _marked(state, marked, "node.cordoned", f"node {node.name} cordoned: no new replicas are placed on it")


def drain(state: ClusterState, command: DrainNode) -> Applied:
    node = state.nodes.get(command.node)
    if node is None:
        return _no_such_node(state, command.node)
    # Repeating a drain without a deadline, to check its progress, keeps the existing deadline.
    by_utc = command.by_utc if command.by_utc is not None else node.drained_by_utc
    marked = replace(node, marks=tuple(sorted({*node.marks, DRAINING})), drained_by_utc=by_utc)
    if marked == node:
        return Applied(state=state, result=Accepted(name=node.name))
    until = ""
    if command.by_utc is not None:
        until = f"; remaining replicas are stopped in {format_duration(max(0.0, command.by_utc - state.time_utc))}"
    saving = [
        instance for instance in _live_instances(state, (node.id,)) if state.jobs[instance.replica.job].spec.can_resume
    ]
    why = NODE_DRAINED.reason(f"node {node.name} is draining")
    state = with_instances_on(
        state,
        (node.id,),
        lambda _, replica, instance: stopped_there(replica, instance, why) if instance in saving else replica,
    )
    done = _marked(state, marked, "node.draining", f"node {node.name} is draining{until}")
    return replace(done, events=(*done.events, *(_drained_event(state, instance, node) for instance in saving)))


def stop_drained(state: ClusterState, command: StopDrained) -> Applied:
    node = state.nodes.get(command.node)
    if node is None:
        return _no_such_node(state, command.node)
    if DRAINING not in node.marks:
        return rejected(state, "refused", f"node {node.name} is not draining")
    if command.by_utc not in (None, node.drained_by_utc):
        return rejected(state, "refused", f"the drain deadline of node {node.name} has changed")
    going_on = _live_instances(state, (node.id,))
    why = NODE_DRAINED.reason(f"the drain deadline of node {node.name} has passed")
    batches = [instance for instance in going_on if state.jobs[instance.replica.job].spec.kind == "batch"]
    failing = [each for each in batches if command.ends_unrepeatable and _runs_once(state.jobs[each.replica.job].spec)]
    events = tuple(_drained_event(state, instance, node) for instance in batches if instance not in failing)
    state = with_instances_on(
        state,
        (node.id,),
        lambda job, replica, instance: without_drain(job, stopped_there(replica, instance, why), instance, why),
    )
    if (seconds := command.grace_seconds_max) is not None:
        state = with_instances_on(
            state, (node.id,), lambda _, replica, instance: with_grace_limit(replica, instance.attempt, seconds)
        )
    for instance in failing:
        applied = _failed(state, instance, replace(why, hint="run it again, or give such a job --retries"))
        state = applied.state
        events += applied.events
    text = f"the drain deadline of node {node.name} has passed: stopping {counted(len(going_on), 'replica')}"
    done = _marked(state, node, "node.drain_ended", text)
    return replace(done, events=(*done.events, *events))


def _runs_once(spec: JobSpec) -> bool:
    may_repeat = spec.retries or spec.retry_max_attempts or spec.preemptible or spec.can_resume
    return is_shared(spec) and not may_repeat


def _failed(state: ClusterState, instance: Assignment, why: Reason) -> Applied:
    job = state.jobs[instance.replica.job]
    outcome = Outcome(result="failed", reason=why)
    replica = job.replica(instance.replica.index)
    job = with_replica(job, replace(replica, outcome=replica.outcome or outcome))
    return finish(state, *by_policy(state, job, replica.index, outcome))


def _live_instances(state: ClusterState, nodes: Collection[NodeId]) -> list[Assignment]:
    """Return the instances on these nodes that are draining, or are neither withdrawn nor ended."""
    return [
        instance
        for job in state.job_table.active.values()
        for replica in job.replicas
        for instance in replica.instances
        if instance.node in nodes
        and (job.revisions.is_draining(instance) or (instance.withdrawn is None and replica.outcome is None))
    ]


def _drained_event(state: ClusterState, instance: Assignment, node: Node) -> Event:
    job = state.jobs[instance.replica.job]
    index = instance.replica.index
    then = "gets its checkpoint" if job.spec.can_resume else "starts over"
    return event_of(
        state,
        "replica.drained",
        f"{job.name}.{index} stopped by the drain of {node.name}; it {then} when rescheduled",
        job=job.id,
        replica=index,
        node=node.name,
        data=(("attempt", str(instance.attempt)),),
    )


def uncordon(state: ClusterState, command: UncordonNode) -> Applied:
    node = state.nodes.get(command.node)
    if node is None:
        return _no_such_node(state, command.node)
    if not node.marks:
        return Applied(state=state, result=Accepted(name=node.name))
    text = f"node {node.name} uncordoned (was {' and '.join(node.marks)})"
    return _marked(state, replace(node, marks=(), drained_by_utc=None), "node.uncordoned", text)


def overdue_drains(state: ClusterState, now_utc: float) -> list[StopDrained]:
    """Return the StopDrained commands that are due. One recurs if a node returns after its deadline."""
    due = {
        node.id for node in state.nodes.values() if node.drained_by_utc is not None and node.drained_by_utc <= now_utc
    }
    if not due:
        return []
    left = {instance.node for instance in _live_instances(state, due)}
    grace = DEADLINE_GRACE_SECONDS
    instances = (
        instance for job in state.job_table.active.values() for each in job.replicas for instance in each.instances
    )
    left |= {instance.node for instance in instances if instance.node in due and _outlasts_deadline(instance)}
    return [
        StopDrained(node=node, by_utc=state.nodes[node].drained_by_utc, grace_seconds_max=grace, ends_unrepeatable=True)
        for node in sorted(left)
    ]


def _outlasts_deadline(instance: Assignment) -> bool:
    return instance.grace_seconds_max is None or instance.grace_seconds_max > DEADLINE_GRACE_SECONDS


def _marked(state: ClusterState, node: Node, kind: str, text: str) -> Applied:
    marked = with_leaving(replace(state, nodes={**state.nodes, node.id: node}), (node.id,))
    event = event_of(marked, kind, text, node=node.name, data=(("id", node.id),))
    return Applied(state=marked, result=Accepted(name=node.name), events=(event,))


def _no_such_node(state: ClusterState, node: NodeId) -> Applied:
    return rejected(state, "not_found", f"node {node} not found", "see gpulayer node list")

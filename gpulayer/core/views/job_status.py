"""Build a job's user-facing status from the replicated state and the nodes' reports.

Every unhealthy state has a reason and, where something happens automatically, a description of the next step (P9).
Pure: the caller provides the replica statuses, the waiting reasons (placement/plan.py) and the time.
replica_status.py builds the status of each replica, from which this module derives the job's state and reason.

The API calls `job_view` to show a job. For example, web has three replicas, of which two are ready and one is backing
off. Its state is `degraded`, and its reason is "2 of 3 replicas ready", followed by the reason of the worst replica
(`_urgency`). A service at zero replicas is `parked` if it stays there until it is scaled up, and `idle` if a request
wakes it. A replica's *successor* is the new instance that is to replace its current one.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from types import MappingProxyType

from msgspec.structs import replace

from gpulayer.core.cluster.jobs.shared_directory import overlaps_with_retries
from gpulayer.core.cluster.jobs.start_holds import can_move
from gpulayer.core.serving.llama_conda import conda_build_in
from gpulayer.core.views.away_nodes import with_node_warning
from gpulayer.core.views.batches import reason_not_queued, reason_of_budget, shown_replicas, tasks_view
from gpulayer.core.views.directories import left_behind
from gpulayer.core.views.groups import UNREACHED, as_listed
from gpulayer.core.views.hints import for_user, hint_of, with_hint, with_job_hint
from gpulayer.core.views.needed_files import has_ended_on_former_node
from gpulayer.core.views.releases import reason_of_canary, reason_of_probation, rollback_target
from gpulayer.core.views.replica_status import (
    WaitingReasons,
    as_shown,
    reason_of_failed_start,
    reason_of_outcome,
    replica_view,
)
from gpulayer.core.views.stateful import reason_of_parked
from gpulayer.core.views.status_types import (
    JobState,
    JobView,
    ReplicaView,
    RolledBack,
    Successor,
    has_started,
    without_other_ranks,
)
from gpulayer.model.ids import AttemptId, JobId, NodeId
from gpulayer.model.jobs.replicas.replica import ReplicaStatus
from gpulayer.model.nodes.node import Node
from gpulayer.model.nodes.node_view import NodeView
from gpulayer.model.reasons.commands import CANCELLED, held_at_start
from gpulayer.model.reasons.engines import BUILD_REPLACED
from gpulayer.model.reasons.files import SYNCING
from gpulayer.model.reasons.health import NOT_LISTENING, hold_instead_of_update
from gpulayer.model.reasons.nodes import NODE_AWAY_REASONS
from gpulayer.model.reasons.queue import NEVER_FITS, NO_CAPACITY, QUOTA
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.reasons.service_files import AWAITS_HOST
from gpulayer.model.reasons.services import IDLE, UPDATING
from gpulayer.model.reasons.starts import STARTING
from gpulayer.model.scheduling.pool import measured_start
from gpulayer.model.serving.conda_title import title_in
from gpulayer.model.state.cluster import Job
from gpulayer.model.state.replicas import Replica
from gpulayer.model.units import format_duration


def job_view(
    job: Job,
    statuses: Mapping[AttemptId, ReplicaStatus],
    waiting_reasons: WaitingReasons | Mapping[tuple[JobId, int], Reason],
    *,
    node_names: Mapping[NodeId, str],
    nodes: Mapping[NodeId, Node] = MappingProxyType({}),
    seen: Mapping[NodeId, NodeView] = MappingProxyType({}),
    now_utc: float,
    suggest_explain: bool = True,
    also: Iterable[int] = (),
) -> JobView:
    """Return the status of a job.

    Nodes missing from `node_names` are shown by id, and replicas missing from `waiting_reasons` as queued. `nodes` has
    the current capabilities and `seen` the liveness. `suggest_explain` adds a pointer to `job explain` to placement
    hints. `also` names tasks of an array that must be among the replicas.
    """

    def given_reason(index: int) -> Reason | None:
        return waiting_reasons.get((job.id, index)) if isinstance(waiting_reasons, Mapping) else waiting_reasons(index)

    def waiting_reason(index: int) -> Reason | None:
        if (found := given_reason(index)) is None:
            return None
        found = _with_stand_in(found, job)
        return _with_pointer_to_explain(found) if suggest_explain else found

    def view_of(replica: Replica) -> ReplicaView:
        view = replica_view(job, replica, statuses, waiting_reason, node_names, nodes, now_utc)
        return with_node_warning(view, job, replica, seen, now_utc)

    if job.spec.has_groups:
        statuses = _with_whole_groups(job, statuses, seen)
    shown = filter(None, map(as_shown, shown_replicas(job, also)))
    replicas = tuple(_replica_views(job, shown, view_of, given_reason))

    # A replica that is left over from a larger size says nothing about the job's state.
    wanted = without_other_ranks(job.spec.kind, (view for view in replicas if not view.is_surplus))
    state = _job_state(job, wanted)
    reason = _job_reason(job, state, wanted)
    return JobView(
        id=job.id,
        name=job.name,
        number=job.number,
        owner=job.owner,
        kind=job.spec.kind,
        revision=job.revision,
        state=state,
        reason=None if reason is None else _with_hint_of_job(reason, job, replicas),
        replicas=replicas,
        restarts=sum(replica.restarts for replica in replicas),
        submitted_at_utc=job.submitted_at_utc,
        ended_at_utc=job.ended_at_utc,
        rollout=job.rollout if job.stopping is None else None,
        rolled_back=_rolled_back(job),
        probation=reason_of_probation(job),
        rollback_target=rollback_target(job),
        is_on_cpu=job.serving.stand_in_job is not None,
        pending_weights=job.pending.reason if job.pending and job.stopping is None else None,
        dropped_update=job.dropped_update,
        missing_update=job.missing_update if job.stopping is None else None,
        weight_sources=job.revisions.sources_of(job.revision) if job.weight_sources else (),
        got_revisions=job.got_revisions,
        tasks=tasks_view(job),
        failed_start=reason_of_failed_start(job) if state in ("idle", "waiting") else None,
        retention=job.retention,
        ended_on_former_node=has_ended_on_former_node(job, node_names),
        set_aside=job.set_aside,
        interruptions=job.interruptions,
        overlaps=tuple(overlaps_with_retries(job)),
        warnings=job.warnings,
        engine_builds=_engine_builds(job),
        left_files=left_behind(job, node_names),
        use=job.use,
        agent=job.agent,
        spent_budget=job.spent_budget,
        held_for=job.start_hold.cause if job.start_hold and not job.is_on_hold and not job.stopping else None,
        reservation=job.reservation if job.reservation is not None and job.queueing.waiting_replicas() else None,
    )


def _replica_views(
    job: Job, replicas: Iterable[Replica], view_of: Callable[[Replica], ReplicaView], reason_of: WaitingReasons
) -> Iterator[ReplicaView]:
    """Thousands of replicas may never have been placed. Those with one reason differ only in their index."""
    may_share = job.size > 1 and job.tasks is None and job.spec.nodes is None
    shared: dict[Reason | None, ReplicaView] = {}
    for replica in replicas:
        if may_share and replica == Replica(index=replica.index):
            why = reason_not_queued(job, replica) or reason_of(replica.index)
            if why not in shared:
                shared[why] = view_of(replica)
            yield replace(shared[why], index=replica.index)
        else:
            yield view_of(replica)


def _with_stand_in(reason: Reason, job: Job) -> Reason:
    """Say whether a model that waits for GPUs answers on a CPU until then."""
    if job.stand_in is None:
        return reason
    meanwhile = "answers on a CPU" if job.serving.stand_in_job else f"cannot use a CPU: {job.stand_in.problem}"
    return replace(reason, text=f"{reason.text}; meanwhile it {meanwhile}")


def _with_pointer_to_explain(reason: Reason) -> Reason:
    is_about_room = NO_CAPACITY.matches(reason) or NEVER_FITS.matches(reason)
    if not is_about_room:
        return reason
    return replace(reason, hint=f"{hint_of(reason)}; `gpulayer job explain JOB` has details")


def _with_hint_of_job(reason: Reason, job: Job, replicas: Iterable[ReplicaView]) -> Reason:
    """Add the job's hint. A cancelled job that waits only for unreachable nodes gets the hint of such a replica."""
    stopping = [view for view in replicas if view.state == "stopping"]
    is_stuck = all(view.warning is not None and view.warning.code in NODE_AWAY_REASONS for view in stopping)
    if reason.code == CANCELLED.code and stopping and is_stuck and stopping[0].reason is not None:
        return with_hint(replace(reason, hint=stopping[0].reason.hint), job.name)
    return with_job_hint(reason, job)


def _with_whole_groups(
    job: Job, statuses: Mapping[AttemptId, ReplicaStatus], seen: Mapping[NodeId, NodeView]
) -> dict[AttemptId, ReplicaStatus]:
    instances = [instance for replica in job.replicas for instance in replica.instances if instance.id in statuses]
    reached = {e.id: statuses[e.id] for e in instances if e.node not in seen or seen[e.node].state not in UNREACHED}
    return {instance.id: as_listed(statuses[instance.id], job.spec.ranks, reached.get) for instance in instances}


def with_hints_for_user(view: JobView, *, is_owner: bool) -> JobView:
    """Replace the hints that a caller with the role `user` cannot follow."""

    def fitted(reason: Reason | None) -> Reason | None:
        return None if reason is None else for_user(reason, view.owner, is_owner=is_owner)

    replicas = (
        replace(each, reason=fitted(each.reason), warning=fitted(each.warning), crash_loop=fitted(each.crash_loop))
        for each in view.replicas
    )
    return replace(view, reason=fitted(view.reason), replicas=tuple(replicas))


def _rolled_back(job: Job) -> RolledBack | None:
    last = job.past[-1] if job.past else None
    if last is None or last.failed is None or last.failed.code == BUILD_REPLACED.code:
        return None
    return RolledBack(revision=last.number, restored=job.revisions.restored_by(job.revision), reason=last.failed)


def is_waiting(job: Job) -> bool:
    """Return whether no replica of the job is placed, without building a view."""
    is_unplaced = all(each.assignment is None and each.outcome is None and each.outage is None for each in job.wanted)
    return job.stopping is None and is_unplaced and (job.tasks is not None or job.size > 0)


def is_running_array(job: Job) -> bool:
    """Return whether an array is `running` whatever its tasks report, without building a view."""
    return job.tasks is not None and _job_state(job, replicas=()) == "running"


def _job_state(job: Job, replicas: tuple[ReplicaView, ...]) -> JobState:
    if job.outcome is not None:
        return job.outcome.result
    if job.stopping is not None:
        return "stopping"
    if (scale := job.scaling.state) != "sized":
        return scale
    if job.rollout is not None:
        return "updating"
    if is_waiting(job):
        return "waiting"
    if job.spec.kind == "batch":
        return _batch_state(job, replicas)
    return _service_state(job, replicas)


def _service_state(job: Job, replicas: tuple[ReplicaView, ...]) -> JobState:
    """Return the state of a service that has replicas. It is `starting` only while nothing has gone wrong."""
    has_ended = any(replica.outcome is not None for replica in job.wanted)
    ready = sum(view.state == "ready" for view in replicas)
    if has_ended or any(replica.is_held for replica in job.wanted):
        return "degraded"
    if ready == len(replicas):
        return "running"
    is_failing = any(view.check is not None and view.check.stage == "unhealthy" for view in replicas)
    is_failing |= any(view.last_exit is not None and view.last_exit.ended_by == "stop:unhealthy" for view in replicas)
    has_silent_host = any(AWAITS_HOST.matches(view.warning) for view in replicas)
    is_out_of_reach = any(view.state == "unready" and not view.is_verified and view.endpoint for view in replicas)
    return "degraded" if ready or is_failing or has_silent_host or is_out_of_reach else "starting"


def _batch_state(job: Job, replicas: tuple[ReplicaView, ...]) -> JobState:
    """Return the state of a live batch, which is running once every replica has started, ready or not."""
    if job.tasks is not None:
        return "running" if job.tasks.attempts or any(map(has_started, replicas)) else "starting"
    if any(replica.outcome is not None and replica.outcome.result != "succeeded" for replica in job.replicas):
        return "degraded"
    if _reason_of_sync(replicas) is not None:
        return "stopping"
    return "running" if all(has_started(view) for view in replicas) else "starting"


def _reason_of_sync(replicas: tuple[ReplicaView, ...]) -> Reason | None:
    """Return the reason of the replicas that have not ended, if they all wait only for their disks."""
    reasons = [view.reason for view in replicas if view.state != "ended"]
    if reasons and all(SYNCING.matches(reason) for reason in reasons):
        return reasons[0]
    return None


def _job_reason(job: Job, state: JobState, replicas: tuple[ReplicaView, ...]) -> Reason | None:
    if job.outcome is not None:
        return reason_of_outcome(job.spec, job.outcome)
    if job.stopping is not None:
        return job.stopping.reason
    if state == "running":
        # These are about the further tasks of an array.
        hold = job.start_hold
        return reason_of_budget(job) if hold is None else held_at_start(hold, can_move=can_move(job))
    if state == "stopping":
        return _reason_of_sync(replicas)
    if state == "parked":
        return reason_of_parked(job)
    if state == "idle":
        return _reason_of_idle(job)
    if state == "updating":
        return reason_of_canary(job) or _reason_of_update(job, replicas)
    worst = min((view for view in replicas if _holds_job_back(job, view)), key=_urgency, default=None)
    if worst is None or worst.reason is None:
        return STARTING.reason("no status reported yet")
    waits_as_a_whole = state == "waiting" and (job.queueing.is_kept_out or job.models_wait or job.spec.nodes)
    if len(replicas) == 1 or job.tasks is not None or waits_as_a_whole:
        return worst.reason
    summary = f"{_ready_of(job, replicas)}; replica {worst.index}: {worst.reason.text or worst.reason.code}"
    return replace(worst.reason, text=summary)


def _reason_of_idle(job: Job) -> Reason:
    decision = None if job.autoscaling is None else job.autoscaling.decision
    if (failed := reason_of_failed_start(job)) is not None:
        return replace(failed, code=IDLE.code, text=f"scaled to zero; {failed.text}")
    until = "the next request" if job.spec.backlog is None else "its backlog has a task"
    if decision is not None and decision.cause == "yielded":
        never = "; it has never been ready" if measured_start(job) is None else ""
        return IDLE.reason(f"{decision.detail}{never}; at zero until {until}")
    return IDLE.reason(f"scaled to zero until {until}")


def _reason_of_update(job: Job, replicas: tuple[ReplicaView, ...]) -> Reason:
    done = sum(view.revision == job.revision and view.state == "ready" for view in replicas)
    progress = f"{done} of {len(replicas)} replicas updated to revision {job.revision}"
    pending = _pending_instances(replicas)
    for instance in pending:
        if instance.reason is not None:
            text = f"{progress}; {_what_delays_update(instance, instance.reason)}"
            return UPDATING.reason(text, hint=_hint_of_update(job, replicas, instance.reason))
    min_healthy = job.rollout.healthy_seconds if job.rollout is not None else 0.0
    has_begun = bool(done or pending)
    if min_healthy and has_begun and all(instance.state == "ready" for instance in pending):
        progress += f"; new replicas must stay ready for {format_duration(min_healthy)} (--min-healthy)"
    return UPDATING.reason(progress)


def _pending_instances(replicas: Iterable[ReplicaView]) -> list[Successor | ReplicaView]:
    """Return the instances that an update is waiting for."""
    pending: list[Successor | ReplicaView] = []
    for view in replicas:
        if view.successor is not None:
            pending.append(view.successor)
        elif view.state != "ready":
            pending.append(view)  # a replica that was stopped first has no successor and is itself waiting
    return pending


def _what_delays_update(instance: Successor | ReplicaView, reason: Reason) -> str:
    why = reason.text or reason.code
    if isinstance(instance, Successor) and reason.code in (NO_CAPACITY.code, QUOTA.code):
        return f"the old instance keeps running while its replacement waits for room ({why})"
    return f"the next one is {instance.state.replace('_', ' ')}: {why}"


def _hint_of_update(job: Job, replicas: tuple[ReplicaView, ...], delay: Reason) -> str:
    if delay.code == NEVER_FITS.code:
        return f"{delay.hint}; `gpulayer job rollback JOB` rolls back"
    has_new_command = job.rollout and job.rollout.back_to and job.spec_of(job.rollout.back_to).argv != job.spec.argv
    if NOT_LISTENING.matches(delay) and has_new_command and not job.spec.has_groups:
        return f"{UPDATING.hint}; {hold_instead_of_update(job.name)}"
    missing = sum(view.state == "waiting" for view in replicas)
    has_old_ones = any(view.state != "waiting" and view.revision != job.revision for view in replicas)
    if delay.code == NO_CAPACITY.code and missing and has_old_ones:
        return (
            "the update continues when capacity is free; `gpulayer job update JOB --renew --max-unavailable "
            f"{missing + 1}` also lets the next replica stop before its replacement starts"
        )
    return ""  # the default hint applies


def _holds_job_back(job: Job, view: ReplicaView) -> bool:
    if job.tasks is not None:
        return not has_started(view)
    if job.spec.kind == "batch":
        outcome = job.replica(view.index).outcome
        return not has_started(view) or (outcome is not None and outcome.result != "succeeded")
    return view.state != "ready"


def _urgency(view: ReplicaView) -> tuple[int, int]:
    """Sort failures before normal progress, then by index."""
    order = ("ended", "backing_off", "unready", "stopping", "waiting", "starting", "assigned", "ready")
    return (order.index(view.state), view.index)


def _ready_of(job: Job, replicas: tuple[ReplicaView, ...]) -> str:
    if job.spec.kind == "batch":
        return f"{sum(map(has_started, replicas))} of {len(replicas)} replicas started"
    return f"{sum(view.state == 'ready' for view in replicas)} of {len(replicas)} replicas ready"


def _engine_builds(job: Job) -> tuple[str, ...]:
    """Return the builds from conda-forge that the job has started, unless it has another engine by now."""
    if not job.warnings or not any(map(conda_build_in, job.spec.requirements.weights)):
        return ()
    return tuple(each.text for each in job.warnings if each.code == "conda_build" and title_in([each.text]))

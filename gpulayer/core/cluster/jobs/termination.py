"""Apply the effect of a replica's end on its job, and of a job's end on the jobs that wait for it."""

from collections.abc import Callable, Collection

from msgspec.structs import replace

from gpulayer.core.cluster.applied import Accepted, Applied, event_of
from gpulayer.core.cluster.instances import describe_outcome, with_job, withdraw_all
from gpulayer.core.cluster.jobs import arrays, protection
from gpulayer.core.cluster.jobs.dependencies import behind_next_predecessor, following, keep_pending_ahead, outcome_for
from gpulayer.core.cluster.jobs.gangs import regrouped
from gpulayer.core.cluster.jobs.retries import retried
from gpulayer.core.cluster.scheduling.claims import inheriting, trimmed
from gpulayer.model.ids import JobId, NodeId
from gpulayer.model.jobs.files.retention import PROTECTED_DAYS
from gpulayer.model.jobs.replicas.replica import Assignment, Outcome
from gpulayer.model.reasons.batches import DEPENDENCY_FAILED, REPLICA_ENDED
from gpulayer.model.reasons.exits import EXIT_ZERO
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.state.event import Event
from gpulayer.model.state.replicas import Replica


def with_instances_on(
    state: ClusterState, nodes: Collection[NodeId], change: Callable[[Job, Replica, Assignment], Replica]
) -> ClusterState:
    """Apply `change` to every instance of a live job on these nodes."""
    jobs = []
    for job in state.job_table.active.values():
        if not any(instance.node in nodes for replica in job.replicas for instance in replica.instances):
            continue
        replicas = []
        for replica in job.replicas:
            for instance in replica.instances:
                if instance.node in nodes:
                    replica = change(job, replica, instance)
            replicas.append(replica)
        if any(new is not old for new, old in zip(replicas, job.replicas, strict=True)):
            jobs.append(regrouped(replace(job, replicas=tuple(replicas))))
    return replace(state, jobs=state.job_table.with_jobs(jobs)) if jobs else state


def by_policy(state: ClusterState, job: Job, index: int, outcome: Outcome) -> tuple[Job, tuple[Event, ...]]:
    """Retry a replica that has ended, or apply the on_replica_end policy. A job that is stopping keeps its outcome."""
    if job.stopping is not None:
        return job, ()
    job = regrouped(job) if job.spec.has_groups else job
    job, events = retried(state, job) if job.spec.retries else (job, ())
    if job.tasks is not None or job.replica(index).outcome is None:
        return job, events
    job, more = _by_on_replica_end(state, job, index, outcome)
    return job, events + more


def _by_on_replica_end(state: ClusterState, job: Job, index: int, outcome: Outcome) -> tuple[Job, tuple[Event, ...]]:
    if _ends_the_job(job, outcome):
        summary = _describe_end(index, outcome)
        whole = replace(outcome, reason=replace(outcome.reason, text=summary))
        if all(replica.outcome is not None for replica in job.replicas):
            return replace(job, stopping=whole), ()  # nothing is left to stop
        is_gang = job.spec.kind == "batch" and job.spec.nodes is not None
        hint = "check the replica that ended first; --retries starts a failed gang again" if is_gang else ""
        return withdraw_all(state, job, whole, REPLICA_ENDED.reason(summary, hint=hint))
    if all(replica.outcome is not None for replica in job.replicas):
        return replace(job, stopping=overall(job)), ()
    return job, ()


def _ends_the_job(job: Job, outcome: Outcome) -> bool:
    if job.spec.on_replica_end == "keep":
        return False
    return job.spec.kind == "service" or outcome.result != "succeeded"


def overall(job: Job) -> Outcome:
    """Return the outcome of a job whose replicas have all ended: the first failure, else cancellation, else success."""
    outcomes = [(replica.index, replica.outcome) for replica in job.wanted if replica.outcome is not None]
    for results in (("failed", "lost"), ("cancelled",)):
        for index, outcome in outcomes:
            if outcome.result in results:
                return replace(outcome, reason=replace(outcome.reason, text=_describe_end(index, outcome)))
    if len(outcomes) == 1:
        return outcomes[0][1]
    reason = EXIT_ZERO.reason(f"all {len(outcomes)} replicas exited with code 0")
    return Outcome(result="succeeded", reason=reason)


def finish(state: ClusterState, job: Job, events: tuple[Event, ...]) -> Applied:
    """Store the changed job, and end it if it is stopping and holds no resources."""
    result = Accepted(job=job.id, name=job.name)
    state, job = keep_pending_ahead(state, job)
    collected = list(events)
    changed: dict[JobId, None] = {}
    while True:  # not recursive, because a chain of dependencies may be thousands of jobs long
        job, more = arrays.settled(state, regrouped(job))
        job = trimmed(inheriting(state, job) if job.spec.has_groups and job.id in state.jobs else job)
        collected += more
        if job.stopping is not None and not any(replica.instances for replica in job.replicas):
            job, event = _ended(state, job, job.stopping)
            collected.append(event)
        state = with_job(state, job)
        for id in job.dependents if job.tasks is not None or not job.is_live else ():
            if (dependent := state.jobs.get(id)) is not None and dependent.stopping is None:
                state, more = _told(state, job, dependent)
                collected += more
                if state.jobs[id].stopping is not None or state.jobs[id].tasks is not dependent.tasks:
                    changed[id] = None
        if not changed:
            return Applied(state=state, result=result, events=tuple(collected))
        job = state.jobs[changed.popitem()[0]]


def _ended(state: ClusterState, job: Job, stopping: Outcome) -> tuple[Job, Event]:
    restarts = sum(replica.outcome.restarts for replica in job.replicas if replica.outcome is not None)
    outcome = replace(stopping, restarts=restarts)
    text = f"{job.name} {outcome.result}: {describe_outcome(stopping)}"
    if protection.is_protected_at_end(state, job):
        job = protection.protected(state, job)
        text += "" if job.results.is_kept else f"; its files are kept for {PROTECTED_DAYS} days"
    data = (("result", outcome.result), ("reason", outcome.reason.code))
    event = event_of(state, "job.ended", text, job=job.id, data=data)
    return replace(job, outcome=outcome, ended_at_utc=state.time_utc), event


def _told(state: ClusterState, job: Job, dependent: Job) -> tuple[ClusterState, tuple[Event, ...]]:
    """Apply the progress or the end of a job to one that waits for it."""
    told = following(job, dependent)
    events = tuple[Event, ...]()
    if job.id in dict(told.awaited) and outcome_for(told.spec, job) is not None:
        told, events = after_end_of(state, job, told)
        if told.stopping is None:
            state, told = behind_next_predecessor(state, job, told)
    return state if told is dependent else with_job(state, told), events


def after_end_of(state: ClusterState, ended: Job, dependent: Job) -> tuple[Job, tuple[Event, ...]]:
    """Stop waiting for a job whose awaited part has ended, or fail the job that needed it to succeed."""
    outcome = outcome_for(dependent.spec, ended)
    assert outcome is not None
    if dependent.pending is not None and dependent.serving.is_placeholder and ended.id in dependent.pending.sources:
        return dependent, ()  # SettleWeights ends this wait
    if outcome.result == "succeeded" or ended.id not in dependent.spec.after:
        return replace(dependent, awaited=tuple(each for each in dependent.awaited if each[0] != ended.id)), ()
    how = "failed" if outcome.result == "failed" else f"was {outcome.result}"
    # Quoting each link of a chain would make the text grow with it.
    is_chain = outcome.reason.code == DEPENDENCY_FAILED.code
    cause = "a job that it waited for did not succeed" if is_chain else describe_outcome(outcome)
    why = DEPENDENCY_FAILED.reason(f"never started, because {ended.name} {how}: {cause}")
    return withdraw_all(state, dependent, Outcome(result="failed", reason=why), why)


def _describe_end(index: int, outcome: Outcome) -> str:
    return f"replica {index} ended: {describe_outcome(outcome)}"

"""Apply the commands that stop, restart and forget jobs."""

from msgspec.structs import replace

from gpulayer.core.cluster import commands as cmd
from gpulayer.core.cluster.applied import Accepted, Applied, Rejected, event_of, rejected
from gpulayer.core.cluster.instances import (
    describe_outcome,
    killed,
    reset_replica,
    stopped_there,
    withdraw_all,
    without_drains,
)
from gpulayer.core.cluster.jobs import retries
from gpulayer.core.cluster.jobs.retention import with_shortened_jobs
from gpulayer.core.cluster.jobs.termination import finish
from gpulayer.core.cluster.nodes import outages, registry
from gpulayer.core.cluster.services import scaling
from gpulayer.model.ids import JobId
from gpulayer.model.jobs.replicas.replica import Outcome
from gpulayer.model.reasons.commands import CANCELLED, RESTART_REQUESTED
from gpulayer.model.reasons.services import REPLACED
from gpulayer.model.shared_map import shared
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.state.event import Event
from gpulayer.model.state.replicas import Replica
from gpulayer.model.units import counted, format_duration


def end_backoff(state: ClusterState, command: cmd.EndBackoff) -> Applied:
    applied = retries.end_backoff(state, command)
    job = applied.state.jobs.get(command.job)
    if job is None or isinstance(applied.result, Rejected) or not any(each.awaited_instance for each in job.replicas):
        return applied
    return outages.end_waits(applied.state, job, lambda each: not each.retry_at_utc, "did not return in time")


def stop_jobs(state: ClusterState, command: cmd.StopJobs) -> Applied:
    events: list[Event] = []
    for id in command.jobs:
        stopped = stop_job(state, cmd.StopJob(job=id, reason=command.reason, force=command.force))
        state = stopped.state
        events += stopped.events
    return Applied(state=state, result=Accepted(), events=tuple(events))


def stop_replaced(state: ClusterState, id: JobId) -> Applied:
    """Cancel a service. Unlike StopJob, let its replicas finish their requests."""
    job = scaling.changeable(state, id)
    if isinstance(job, Rejected):
        return Applied(state=state, result=job)
    text = "removed by gpulayer apply --prune"
    outcome = Outcome(result="cancelled", reason=CANCELLED.reason(text))
    return finish(state, *withdraw_all(state, replace(job, is_replaced=True), outcome, REPLACED.reason(text)))


def stop_job(state: ClusterState, command: cmd.StopJob) -> Applied:
    job = state.jobs.get(command.job)
    if job is None:
        return _no_such_job(state, command.job)
    if job.outcome is not None:
        ago = format_duration(max(0.0, state.time_utc - (job.ended_at_utc or 0.0)))
        return rejected(
            state,
            "refused",
            f"job {job.name} has already ended ({job.outcome.result} {ago} ago: {describe_outcome(job.outcome)})",
            "",
        )
    outcome = Outcome(result="cancelled", reason=command.reason)
    if command.force:
        job, events = (job, ()) if job.stopping is not None else withdraw_all(state, job, outcome, command.reason)
        event = event_of(state, "job.killed", f"{job.name}: killing its processes: {command.reason.text}", job=job.id)
        return finish(state, killed(job), (*events, event))
    if job.stopping is not None and any(
        job.revisions.is_draining(instance) for each in job.replicas for instance in each.instances
    ):
        return finish(state, without_drains(job, command.reason), ())
    if job.stopping is not None and all(replica.outcome is not None for replica in job.replicas):
        return rejected(
            state,
            "refused",
            f"job {job.name} is already stopping ({job.stopping.result}: {describe_outcome(job.stopping)})",
            f"wait for its last processes to exit, or kill them with gpulayer job cancel --force {job.name}",
        )
    if job.stopping is not None:
        return Applied(state=state, result=Accepted(job=job.id, name=job.name))
    return finish(state, *withdraw_all(state, job, outcome, command.reason))


def restart_replicas(state: ClusterState, command: cmd.RestartReplicas) -> Applied:
    job = state.jobs.get(command.job)
    if job is None:
        return _no_such_job(state, command.job)
    if job.tasks is not None:
        return rejected(state, "refused", f"{job.name} is an array, whose tasks cannot be restarted")
    named = sorted(set(command.replicas)) or list(range(len(job.replicas)))
    obstacles = {index: obstacle_to_restart(job, index) for index in named}
    skipped = tuple(words for words in obstacles.values() if words)
    chosen = [index for index, words in obstacles.items() if not words]
    if not chosen:
        # Limit the message to what is readable in a terminal.
        return rejected(
            state, "refused", "; ".join(skipped[:5]), "restart a running replica, or an ended replica of a live service"
        )
    replicas = list(job.replicas)
    for index in chosen:
        has_ended = replicas[index].outcome is not None
        if job.spec.has_groups:
            for rank in job.gang_of(index):
                replicas[rank.index] = reset_replica(rank) if has_ended else _stopped_to_restart(rank)
        else:
            replicas[index] = reset_replica(replicas[index]) if has_ended else _with_new_serial(replicas[index])
    restarted = replace(job, replicas=tuple(replicas))
    events = tuple(
        event_of(
            state,
            "replica.restart_requested",
            f"{job.name}.{index}: restart requested",
            job=job.id,
            replica=index,
            data=(("restart_serial", str(replicas[index].restart_serial)),),
        )
        for index in chosen
    )
    return replace(finish(state, restarted, events), result=Accepted(job=job.id, name=job.name, skipped=skipped))


def _stopped_to_restart(rank: Replica) -> Replica:
    assert rank.assignment is not None
    return stopped_there(rank, rank.assignment, RESTART_REQUESTED.reason("a user restarted its group"))


def _with_new_serial(replica: Replica) -> Replica:
    assert replica.assignment is not None
    serial = max(replica.restart_serial, replica.assignment.restart_serial) + 1
    return replace(replica, restart_serial=serial, assignment=replace(replica.assignment, restart_serial=serial))


def obstacle_to_restart(job: Job, index: int) -> str:
    """Return why a replica cannot be restarted, or an empty string."""
    if job.outcome is not None:
        return f"job {job.name} has ended ({job.outcome.result})"
    if job.stopping is not None:
        return f"job {job.name} is stopping"
    if not 0 <= index < len(job.replicas):
        return f"job {job.name} has no replica {index}"
    replica = job.replicas[index]
    if replica.outcome is not None:
        # Replicas that start together must be placed together, and a batch runs only once.
        is_one = job.spec.kind == "service" and not replica.retired and not job.starts_together
        return "" if is_one else f"{job.name}.{index} has ended ({describe_outcome(replica.outcome)})"
    if replica.assignment is None:
        return f"{job.name}.{index} is waiting for placement, so there is nothing to restart"
    if replica.is_held:
        return f"{job.name}.{index} is held; start it with gpulayer job release {job.name}.{index}"
    return ""


def forget_jobs(state: ClusterState, command: cmd.ForgetJobs) -> Applied:
    """Garbage-collect the named items that have ended or expired. A live job (P1) or a kept or protected one stays."""
    named = (state.jobs[id] for id in command.jobs if id in state.jobs)
    gone = {job.id for job in named if not (job.is_live or job.results.is_kept or job.results.is_protected)}
    answers = {key for key in command.answers if key in state.answers}
    tokens = {
        id
        for id in command.join_tokens
        if id in state.join_tokens and state.join_tokens[id].expires_at_utc <= state.time_utc
    }
    before = state
    state, removed = registry.forget_nodes(state, command.nodes)
    state = with_shortened_jobs(state, command.shortened)
    if not gone and not answers and not tokens and state is before:
        return rejected(
            state, "refused", "nothing to remove: no ended job, idempotency key, expired join token or lost node"
        )
    kept = replace(
        state,
        jobs=state.job_table.without(sorted(gone)),
        answers=shared(state.answers).changed(dict.fromkeys(sorted(answers))),
        join_tokens={id: token for id, token in state.join_tokens.items() if id not in tokens},
    )
    if gone:
        text = f"removed {counted(len(gone), 'ended job')}"
        removed = (event_of(kept, "jobs.forgotten", text), *removed)
    return Applied(state=kept, result=Accepted(), events=removed)


def _no_such_job(state: ClusterState, job: JobId) -> Applied:
    return Applied(state=state, result=unknown_job(job))


def unknown_job(job: JobId) -> Rejected:
    return Rejected(code="not_found", message=f"job {job} not found", hint="see gpulayer job list")

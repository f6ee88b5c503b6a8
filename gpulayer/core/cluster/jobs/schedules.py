"""Apply changes to schedules, submit their runs, and queue deferred jobs.

core/leader/jobs/timetable.py decides when.
"""

from msgspec.structs import replace

from gpulayer.core.cluster import commands as cmd
from gpulayer.core.cluster.applied import Accepted, Applied, Rejected, event_of, has_rights_over, rejected
from gpulayer.core.cluster.instances import with_job
from gpulayer.core.cluster.jobs.submission import admitted, submit_job
from gpulayer.model.access.owners import share_names
from gpulayer.model.access.standing import record_of
from gpulayer.model.jobs.schedule import PER_OWNER_MAX, SCHEDULES_MAX, Schedule
from gpulayer.model.state.cluster import ClusterState
from gpulayer.model.state.event import Event


def begin_job(state: ClusterState, command: cmd.BeginJob) -> Applied:
    job = state.jobs.get(command.job)
    if job is None or not job.begin_utc or not job.is_live:
        return rejected(state, "refused", f"job {command.job} is not deferred")
    return Applied(state=with_job(state, replace(job, begin_utc=0.0)), result=Accepted(job=job.id, name=job.name))


def schedule_named(state: ClusterState, name: str, owner: str) -> Schedule | None:
    """Return the schedule that keeps an owner from using a name."""
    named = (each for each in state.schedules.values() if each.name == name and share_names(owner, each.owner))
    return state.schedules.get(f"{owner}/{name}") or next(named, None)


def set_schedule(state: ClusterState, command: cmd.SetSchedule) -> Applied:
    new = command.schedule
    if new.spec.kind != "batch" or new.spec.dependencies or new.spec.interactive:
        message = "cron: a schedule runs a batch job that is neither interactive nor waits for other jobs"
        return rejected(state, "invalid_request", message, "remove --service, --after or -it", field="cron")
    if isinstance(refusal := admitted(state, new.owner, new.spec), Rejected):
        return Applied(state=state, result=refusal)
    if (old := schedule_named(state, new.name, new.owner)) is None:
        own = sum(each.owner == new.owner for each in state.schedules.values())
        if own >= PER_OWNER_MAX or len(state.schedules) >= SCHEDULES_MAX:
            message = f"an owner can have {PER_OWNER_MAX} schedules, and the cluster {SCHEDULES_MAX}"
            return rejected(state, "refused", message, "remove one with gpulayer schedule remove")
    elif not command.replaces or old.key != new.key:
        hint = "choose another --name"
        if has_rights_over(new.spec, old.spec):
            hint += f", or run gpulayer schedule remove {old.name}"
        return rejected(state, "refused", f"{old.owner} already has a schedule {old.name}", hint)
    else:
        is_same = (old.cron, old.timezone, old.begin_utc) == (new.cron, new.timezone, new.begin_utc)
        next_utc = old.next_utc if is_same else new.next_utc
        new = replace(
            new, next_utc=next_utc, is_paused=old.is_paused, last_job=old.last_job, served=old.served if is_same else ()
        )
    return _changed(state, new, _event(state, new, "schedule.set", f"set to {new.cron} ({new.timezone})"))


def remove_schedule(state: ClusterState, command: cmd.RemoveSchedule) -> Applied:
    if (found := state.schedules.get(command.key)) is None:
        return _missing(state, command.key)
    after = replace(state, schedules={key: each for key, each in state.schedules.items() if key != command.key})
    return Applied(
        state=after, result=Accepted(name=found.name), events=(_event(state, found, "schedule.removed", "removed"),)
    )


def time_schedule(state: ClusterState, command: cmd.TimeSchedule) -> Applied:
    found = state.schedules.get(command.key)
    if found is None or command.was_utc not in (None, found.next_utc):
        return _missing(state, command.key)
    if command.is_paused is None:
        return _changed(state, replace(found, next_utc=command.next_utc))
    if command.is_paused == found.is_paused:
        return _changed(state, found)
    verb = "paused" if command.is_paused else "resumed"
    changed = replace(found, next_utc=command.next_utc, is_paused=command.is_paused)
    return _changed(state, changed, _event(state, found, f"schedule.{verb}", verb))


def run_schedule(state: ClusterState, command: cmd.RunSchedule) -> Applied:
    """A due time is used up by the entry that submits its job, so no second leader can run it again."""
    if (found := state.schedules.get(command.key)) is None:
        return _missing(state, command.key)
    if command.due_utc is not None:
        if found.is_paused or command.due_utc != found.next_utc:
            return rejected(state, "refused", f"that time of schedule {found.name} is not due")
        found = replace(found, next_utc=command.next_utc, served=command.served)
    if record_of(state, found.owner).is_barred:
        message = f"the access of {found.owner} was suspended or had ended"
        if command.due_utc is None:
            return rejected(state, "refused", message, f"see gpulayer cluster people {found.owner}")
        # An admin has wanted this, so it needs no event, which would notify them at every due time.
        return _changed(state, replace(found, problem=message))
    if found.last_job is not None and (last := state.jobs.get(found.last_job)) is not None and last.is_live:
        message = f"the previous run of {found.name}, {last.id}, has not ended"
        run = rejected(state, "refused", message, f"wait for it, or run gpulayer job cancel {last.id}")
    else:
        run = submit_job(
            state, cmd.SubmitJob(job=command.job, spec=found.spec, name_is_derived=True, owner=found.owner)
        )
    if not isinstance(run.result, Rejected):
        ran = _changed(run.state, replace(found, last_job=command.job, problem=""))
        return replace(run, state=ran.state)
    if command.due_utc is None:
        return run
    event = _event(state, found, "schedule.skipped", f"skipped a run: {run.result.message}")
    return _changed(state, replace(found, problem=run.result.message), event)


def _changed(state: ClusterState, schedule: Schedule, *events: Event) -> Applied:
    after = replace(state, schedules={**state.schedules, schedule.key: schedule})
    return Applied(state=after, result=Accepted(name=schedule.name), events=events)


def _event(state: ClusterState, schedule: Schedule, kind: str, what: str) -> Event:
    text = f"schedule {schedule.name} of {schedule.owner} {what}"
    return event_of(state, kind, text, data=(("schedule", schedule.key),))


def _missing(state: ClusterState, key: str) -> Applied:
    return rejected(state, "not_found", f"schedule {key} was changed or removed", "see gpulayer schedule list")

"""Show the result, the events and the changes of each command about a schedule."""

from msgspec.structs import replace

from gpulayer.core.cluster import commands as cmd
from gpulayer.core.cluster.jobs import schedules
from gpulayer.model.jobs.schedule import PER_OWNER_MAX, Schedule
from tests.core.case_texts import check_cases, effects
from tests.core.cluster.states import batch, service
from tests.core.sketch import ENDED, job, state

KEY = "ann/train"
DAILY = Schedule(owner="ann", spec=batch(), cron="0 3 * * *", timezone="UTC", next_utc=100.0)


def having(*listed, jobs=()):
    return state(*jobs, schedules={each.key: each for each in listed})


def test_setting_a_schedule_keeps_the_history_of_the_one_it_replaces(snapshot):
    def set_to(new, *old, replaces=True):
        return effects(schedules.set_schedule, having(*old), cmd.SetSchedule(schedule=new, replaces=replaces))

    used = replace(DAILY, next_utc=50.0, is_paused=True, last_job="j-1")
    many = [replace(DAILY, spec=batch(f"s{n}")) for n in range(PER_OWNER_MAX)]
    check_cases(
        snapshot,
        {
            "new": set_to(DAILY),
            "a service": set_to(replace(DAILY, spec=service())),
            "with a dependency": set_to(replace(DAILY, spec=batch(after=("j-1",)))),
            "exists": set_to(DAILY, used, replaces=False),
            "same times": set_to(DAILY, used),
            "other times": set_to(replace(DAILY, cron="0 4 * * *"), used),
            "too many": set_to(DAILY, *many),
            "many of another owner": set_to(replace(DAILY, owner="bob"), DAILY, *many)[:2],
        },
    )


def test_a_schedule_is_timed_paused_and_removed(snapshot):
    def timed(old=DAILY, key=KEY, **fields):
        return effects(schedules.time_schedule, having(old), cmd.TimeSchedule(key=key, next_utc=200.0, **fields))

    def begun(*jobs):
        return effects(schedules.begin_job, state(*jobs), cmd.BeginJob(job="j-train"))

    other = replace(DAILY, owner="bob")
    check_cases(
        snapshot,
        {
            "next time": timed(was_utc=100.0),
            "changed meanwhile": timed(was_utc=99.0),
            "unknown": timed(key="ann/x"),
            "pause": timed(is_paused=True),
            "resume": timed(replace(DAILY, is_paused=True), is_paused=False),
            "resume an active one": timed(is_paused=False),
            "remove": effects(schedules.remove_schedule, having(DAILY, other), cmd.RemoveSchedule(key=KEY)),
            "remove an unknown one": effects(schedules.remove_schedule, having(other), cmd.RemoveSchedule(key=KEY)),
            "begin a deferred job": begun(job(batch(), begin_utc=5.0)),
            "begin a queued job": begun(job(batch())),
            "begin an ended job": begun(job(batch(), begin_utc=5.0, **ENDED)),
            "begin an unknown job": begun(),
        },
    )


def test_a_due_time_runs_once_and_never_beside_the_previous_run(snapshot):
    def run(before, due_utc=100.0):
        command = cmd.RunSchedule(key=KEY, job="j-new", due_utc=due_utc, next_utc=200.0)
        new = schedules.run_schedule(before, command).state.jobs.get("j-new")
        lines = [
            each
            for each in effects(schedules.run_schedule, before, command)
            if not str(each).startswith(("jobs.", "event: job.", "next_job"))
        ]
        return [*lines, f"submitted: {new and (new.name, new.owner)}"]

    again = replace(DAILY, last_job="j-train", problem="earlier")
    check_cases(
        snapshot,
        {
            "due": run(having(DAILY)),
            "on request while paused": run(having(replace(DAILY, is_paused=True)), None),
            "paused": run(having(replace(DAILY, is_paused=True))),
            "another time": run(having(DAILY), 99.0),
            "unknown": run(having()),
            "previous has ended": run(having(again, jobs=[job(batch(), **ENDED)])),
            "previous runs": run(having(again, jobs=[job(batch())])),
            "on request while the previous runs": run(having(again, jobs=[job(batch())]), None),
        },
    )

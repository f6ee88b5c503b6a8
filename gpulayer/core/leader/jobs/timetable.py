"""Run schedules and begin deferred jobs when their time comes. Pure; runs on the leader, by its wall clock.

Cluster time may keep the error of a clock that was wrong once. The wall clock may go back: a schedule then returns
to the due times that it has not served.
"""

from collections.abc import Callable

from msgspec.structs import replace

from gpulayer.core.cluster.commands import BeginJob, RunSchedule, TimeSchedule
from gpulayer.model.ids import JobId
from gpulayer.model.jobs.schedule import Schedule
from gpulayer.model.shared_map import differences
from gpulayer.model.state.cluster import ClusterState

SPANS_MAX = 8
# The commands of one round. The next round continues.
COMMANDS_MAX = 100
After = Callable[[str, str, float], float]
"""Return the first time of a cron expression, in a time zone, that is later than a given one; 0 if there is none."""


def next_due(schedule: Schedule, now_utc: float, after: After) -> float:
    """Return the first due time after now that has not been served."""
    due = after(schedule.cron, schedule.timezone, max(now_utc, schedule.begin_utc - 1))
    for first, last in sorted(schedule.served):
        if first <= due <= last:
            due = after(schedule.cron, schedule.timezone, last)
    return due


class Timetable:
    def __init__(self, after: After, new_job_id: Callable[[], JobId]) -> None:
        self._after = after
        self._new_job_id = new_job_id
        self._state = ClusterState()
        self._deferred: dict[JobId, float] = {}
        self._checked: dict[str, float] = {}
        """The next times that this leader has found to be right, since its clock last went back."""
        self._last_utc = 0.0

    def due(self, state: ClusterState, now_utc: float) -> list[BeginJob | RunSchedule | TimeSchedule]:
        """Return the commands to propose now. They may be repeated."""
        for old, job in differences(self._state.jobs, state.jobs):
            if job is not None and job.begin_utc and job.is_live:
                self._deferred[job.id] = job.begin_utc
            elif old is not None:
                self._deferred.pop(old.id, None)
        checked = self._checked if now_utc >= self._last_utc else {}
        self._state = state
        self._last_utc = now_utc
        self._checked = {key: at for key, at in checked.items() if key in state.schedules}
        commands: list[BeginJob | RunSchedule | TimeSchedule] = []
        budget = COMMANDS_MAX
        for schedule in sorted(state.schedules.values(), key=lambda each: (each.next_utc, each.key)):
            is_due = 0 < schedule.next_utc <= now_utc
            if (
                schedule.is_paused
                or not budget
                or (self._checked.get(schedule.key) == schedule.next_utc and not is_due)
            ):
                continue
            budget -= 1
            if is_due:
                commands.append(self._run(schedule, now_utc))
            elif 0 < (earlier := next_due(schedule, now_utc, self._after)) != schedule.next_utc:
                commands.append(TimeSchedule(key=schedule.key, next_utc=earlier, was_utc=schedule.next_utc))
            else:
                self._checked[schedule.key] = schedule.next_utc
        return commands + [BeginJob(job=id) for id, at in self._deferred.items() if at <= now_utc][:COMMANDS_MAX]

    def _run(self, schedule: Schedule, now_utc: float) -> RunSchedule:
        """One run stands for all the due times that have passed."""
        due = schedule.next_utc
        spans = list(schedule.served)
        is_unbroken = spans and self._after(schedule.cron, schedule.timezone, spans[-1][1]) == due
        served = (*spans[:-1], (spans[-1][0], due)) if is_unbroken else (*spans, (due, due))[-SPANS_MAX:]
        next_utc = next_due(replace(schedule, served=served), now_utc, self._after)
        return RunSchedule(key=schedule.key, job=self._new_job_id(), due_utc=due, next_utc=next_utc, served=served)

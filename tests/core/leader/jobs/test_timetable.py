"""Schedules and deferred jobs, with real cron expressions and a clock that the test sets."""

import itertools
import random
from datetime import UTC, datetime
from zoneinfo import ZoneInfo

import pytest
from msgspec.structs import replace

from gpulayer.core.bundle_holders import needed_bundles
from gpulayer.core.cluster.applied import Rejected
from gpulayer.core.cluster.commands import RunSchedule, SetOwnerLimits, SetSchedule, StopJob, TimeSchedule
from gpulayer.core.leader.jobs.timetable import Timetable, next_due
from gpulayer.model.errors import InvalidRequest
from gpulayer.model.jobs.schedule import Schedule
from gpulayer.model.reasons.reason import Reason
from gpulayer.runtime.cron import first_after, portable
from tests.core.cluster.states import batch, submit
from tests.core.placement.shared_cluster import Shared

HOUR = 3600
START = datetime(2027, 1, 1, 0, 10, tzinfo=UTC).timestamp()


class Clocked(Shared):
    def __init__(self, cron="@hourly", zone="UTC", now=START, **more):
        super().__init__(1)
        made = Schedule(owner="ann", spec=batch(**more), cron=cron, timezone=zone, next_utc=0.0)
        self.do(SetSchedule(schedule=replace(made, next_utc=next_due(made, now, first_after))))
        self.ran, self._ids = [], (f"j-{number}" for number in itertools.count())
        self.elect()

    def elect(self):
        self.leader = Timetable(first_after, lambda: next(self._ids))

    def commit(self, commands, *, ends=True):
        for command in commands:
            self.do(command)
            if isinstance(command, RunSchedule) and command.job in self.state.jobs:
                self.ran.append(command.due_utc)
                if ends:
                    self.do(StopJob(job=command.job, reason=Reason(code="cancelled")))

    def live(self, since, until, step=600, **more):
        for now in range(int(since), int(until), step):
            self.commit(self.leader.due(self.state, now), **more)

    def hours(self):
        return [round((each - START + 600) / HOUR) for each in self.ran]


def test_a_due_time_runs_once_when_two_leaders_propose_it():
    cluster = Clocked()
    old = cluster.leader.due(cluster.state, START + HOUR)
    cluster.elect()
    cluster.commit(cluster.leader.due(cluster.state, START + HOUR) + old)
    assert (len(old), cluster.hours()) == (1, [1])


def test_the_times_of_an_outage_run_once_and_those_of_a_pause_not_at_all():
    cluster = Clocked()
    cluster.live(START + 5 * HOUR, START + 6 * HOUR)
    cluster.do(TimeSchedule(key="ann/train", next_utc=0.0, is_paused=True))
    cluster.live(START + 6 * HOUR, START + 9 * HOUR)
    cluster.do(TimeSchedule(key="ann/train", next_utc=first_after("@hourly", "UTC", START + 9 * HOUR), is_paused=False))
    cluster.live(START + 9 * HOUR, START + 10 * HOUR)
    assert cluster.hours() == [1, 6, 10]


def test_a_time_is_skipped_while_the_previous_run_is_live_or_a_limit_refuses_it():
    cluster = Clocked()
    cluster.live(START, START + 3 * HOUR, ends=False)
    assert (cluster.hours(), cluster.kinds) == ([1], ["schedule.skipped"])
    assert isinstance(cluster.do(RunSchedule(key="ann/train", job="j-now")).result, Rejected)
    cluster.do(
        StopJob(job="j-0", reason=Reason(code="cancelled")), SetOwnerLimits(owner="", changes={"max_queued_jobs": 0})
    )
    cluster.live(START + 3 * HOUR, START + 4 * HOUR)
    assert "limit of queued jobs" in cluster.state.schedules["ann/train"].problem


def test_a_clock_that_jumps_ahead_and_back_repeats_nothing_and_stalls_nothing():
    cluster = Clocked()
    cluster.live(START + 8 * HOUR, START + 10 * HOUR)
    cluster.live(START + 600, START + 12 * HOUR)
    assert cluster.hours() == [1, 9, 10, 2, 3, 4, 5, 6, 7, 8, 11, 12]


@pytest.mark.parametrize("seed", range(20))
def test_no_time_runs_twice_through_elections_late_entries_and_clock_steps(seed):
    cluster, chance, now, late = Clocked("*/20 * * * *"), random.Random(seed), START, []
    steps = chance.sample(range(200), 4)
    for number in range(200):
        now += chance.choice((-8, -1, 1, 8)) * HOUR if number in steps else 300
        commands = cluster.leader.due(cluster.state, now)
        if chance.random() < 0.1:
            cluster.elect()
            commands, late = late, commands
        cluster.commit(commands)
    assert len(set(cluster.ran)) == len(cluster.ran) > 10


@pytest.mark.parametrize(
    ("day", "cron", "times"),
    [
        ((3, 27), "30 2 * * *", ["27 02:30", "28 03:00", "29 02:30"]),
        ((10, 30), "30 2 * * *", ["30 02:30", "31 02:30", "01 02:30"]),
        ((10, 31), "30 * 31 * *", ["31 00:30", "31 01:30", "31 02:30", "31 02:30", "31 03:30"]),
    ],
)
def test_daylight_saving_neither_drops_nor_repeats_a_time_of_day(day, cron, times):
    zone = ZoneInfo("Europe/Berlin")
    start = datetime(2027, *day, tzinfo=zone).timestamp()
    cluster = Clocked(cron, "Europe/Berlin", start)
    for now in range(int(start), int(start) + 72 * HOUR, 1200):
        cluster.elect()
        cluster.live(now, now + 1)
    assert [f"{datetime.fromtimestamp(each, zone):%d %H:%M}" for each in cluster.ran][:5] == times


@pytest.mark.parametrize(
    ("cron", "zone"),
    [
        ("* * * * * *", "UTC"),
        ("61 * * * *", "UTC"),
        ("0 0 31 2 *", "UTC"),
        ("@daily", "../x"),
        ("@daily", "Europe"),
        ("@daily", "\0"),
    ],
)
def test_bad_times_are_named(cron, zone):
    with pytest.raises(InvalidRequest, match="^cron: " if zone == "UTC" else "^timezone: "):
        first_after(cron, zone, START)


def test_a_deferred_job_takes_no_room_before_its_time():
    cluster = Clocked("@yearly", bundle="a" * 64)
    cluster.do(submit(batch("later", gpus=1, completions=2), begin_utc=START + HOUR))
    cluster.live(START, START + HOUR)
    assert (cluster.planned(), needed_bundles(cluster.state)) == ([], ["a" * 64])
    cluster.elect()
    cluster.live(START + HOUR, START + HOUR + 1)
    assert cluster.planned() == ["later"]


@pytest.mark.parametrize(
    ("written", "stored"),
    [
        ("@midnight", "@daily"),
        ("@annually", "@yearly"),
        ("0  9 * * sat-sun", "0 9 * * sat,sun"),
        ("0 9 * * wed,FRI-Mon", "0 9 * * wed,fri,sat,sun,mon"),
        ("0 9 * * 6-0", "0 9 * * 6,0"),
        ("0 9 * * 7-1", "0 9 * * 0,1"),
        ("0 9 * * 7-0", "0 9 * * 0"),
        ("58-1 22-4/2 30-2 nov-feb *", "58,59,0,1 22,0,2,4 30,31,1,2 nov,dec,jan,feb *"),
        *((each, each) for each in ("0 9 * * 5-7", "0 9 * * 7", "*/100 007 * * mon-fri/2", "*,5 * * * sun-sun")),
    ],
)
def test_what_debians_crontab_accepts_is_stored_in_a_form_that_every_release_reads(written, stored):
    """`crontab -n` of Debian's cron 3.0pl1-162 accepts each form."""
    assert portable(written) == stored
    assert first_after(written, "UTC", START) == first_after(stored, "UTC", START) > START


@pytest.mark.parametrize(
    "cron", ["@reboot", "@Daily", "0 0 * * 8-1", "0 0 * * sat-sun/0", "0 0 * * sat-jan", "60-1 * * * *"]
)
def test_other_expressions_are_refused(cron):
    with pytest.raises(InvalidRequest) as refusal:
        first_after(cron, "UTC", START)
    assert ("--service" in refusal.value.hint) == (cron == "@reboot")

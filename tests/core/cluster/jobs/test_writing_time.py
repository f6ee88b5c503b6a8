"""A file that has changed while a job or its predecessors ran may be their output, and so holds no job."""

import pytest
from msgspec.structs import replace

from gpulayer.core.cluster.jobs.start_holds import writing_utc
from gpulayer.model.jobs.run.job_end import NOT_YET_UTC
from tests.core.cluster.jobs.runs import run, state_of

ALWAYS = (1.0, NOT_YET_UTC)


def ran(job, from_utc, until_utc, **fields):
    times = {"submitted_at_utc": 5.0, "turn_at_utc": from_utc, "ended_at_utc": until_utc}
    replica = replace(job.replicas[0], **{"attempts": 1} | fields)
    return replace(job, replicas=(replica,), **times)


def test_a_job_writes_from_its_first_real_start():
    job = run("a")
    started = replace(ran(job, 10.0, None), submitted_at_utc=1.0)
    assert writing_utc(state_of(job), job) is None
    assert writing_utc(state_of(started), started) == ALWAYS
    assert writing_utc(state_of(started), started, starting=1) is None
    refused = ran(job, 10.0, None, unstarted_attempts=(1,))
    assert writing_utc(state_of(refused), refused) is None


@pytest.mark.parametrize(
    ("until_utc", "fields", "span"),
    [
        (20.0, {}, (10.0, 20.0)),
        (None, {}, (10.0, NOT_YET_UTC)),
        (20.0, {"attempts": 2}, (5.0, 20.0)),
        (20.0, {"preemptions": 1}, (5.0, 20.0)),
        (20.0, {"attempts": 0}, None),
        (20.0, {"unstarted_attempts": (1,)}, None),
    ],
)
def test_a_predecessor_writes_while_it_may_have_run(until_utc, fields, span):
    job = run("b", after=("a",))
    assert writing_utc(state_of(ran(run("a"), 10.0, until_utc, **fields), job), job) == span


def test_the_predecessors_of_a_predecessor_count_unless_they_are_pruned():
    first = ran(run("a", after=("gone",)), 10.0, 20.0)
    second = ran(run("b", after=("a",)), 30.0, 40.0)
    job = run("c", after=("b",))
    assert writing_utc(state_of(first, second, job), job) == (10.0, 40.0)
    assert writing_utc(state_of(first, job), job) == ALWAYS

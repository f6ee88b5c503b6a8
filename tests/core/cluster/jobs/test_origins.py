"""A node keeps the variables of a `run` for as long as a job may need them."""

from msgspec.structs import replace

from gpulayer.core.cluster.jobs.origins import UNKNOWN_SECONDS_MAX, is_needless, uses_of
from tests.core.cluster.jobs.runs import run, state_of
from tests.core.cluster.states import batch

LIVE, ENDED, UNKNOWN = (digit * 32 for digit in "123")


def from_origin(id, job):
    return replace(job, spec=replace(job.spec, origin=replace(job.spec.origin, id=id)))


def test_one_live_job_keeps_an_origin_in_use():
    ended = [from_origin(id, run(f"old{id[0]}", has_ended=True)) for id in (LIVE, ENDED)]
    state = state_of(from_origin(LIVE, run("a")), replace(run("plain"), spec=batch()), *ended)
    assert uses_of(state, [LIVE, ENDED, UNKNOWN]) == {LIVE: "live", ENDED: "ended", UNKNOWN: "unknown"}
    assert uses_of(state, [LIVE]) == {LIVE: "live"}


def test_an_unknown_origin_may_belong_to_a_submit_that_is_under_way():
    times = (UNKNOWN_SECONDS_MAX, UNKNOWN_SECONDS_MAX + 1)
    found = {use: [is_needless(use, seconds) for seconds in times] for use in ("live", "ended", "unknown")}
    assert found == {"live": [False, False], "ended": [True, True], "unknown": [False, True]}

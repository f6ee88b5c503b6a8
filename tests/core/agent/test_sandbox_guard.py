"""Which sandbox is stopped when a disk fills."""

import pytest

from gpulayer.core.agent.sandbox_guard import MIB, SandboxGuard
from gpulayer.model.ids import ReplicaId
from gpulayer.model.jobs.replicas.replica import Assignment


def stopped(rates, *, foreign=0, free=20_000, seconds=2000, busy_seconds=lambda now: now, **fields):
    """Run sandboxes that grow by `rates` MiB a second. Return the one that is stopped, the free MiB, and the walks.

    `busy_seconds` says for how long they have written by a given time.
    """
    copy = Assignment(replica=ReplicaId("j", 0), attempt=1, node="n", revision=1, devices=(), **fields)
    guard, live, walks = SandboxGuard(1000 * MIB), dict.fromkeys(rates, copy), 0
    now = 0
    while now < seconds:
        busy = busy_seconds(now)
        left = max(0, free - now * foreign - busy * sum(rates.values()))
        due = guard.to_measure(live, left * MIB, now)
        walks += len(due)
        for name in guard.to_stop(live, {each: (500 + rates[each] * busy) * MIB for each in due}, now):
            return name, left, walks
        now += guard.poll_seconds(now)
    return None, left, walks


@pytest.mark.parametrize("rate", [10, 200, 2000])
def test_the_sandbox_that_grows_most_is_stopped_above_the_floor(rate):
    name, left, _ = stopped({"still": 0, "slow": 1, "fast": rate})
    assert (name, 1000 <= left <= 1000 + rate / 2) == ("fast", True)


@pytest.mark.parametrize("rate", [100, 400, 1500])
@pytest.mark.parametrize("start", [0.1, 0.5, 0.9])
def test_a_save_that_fits_is_not_stopped(rate, start):
    def busy_seconds(now):
        return min(max(0, now - start), 500 / rate)

    assert stopped({"saver": rate}, free=2100, seconds=20, busy_seconds=busy_seconds)[0] is None


def test_a_writer_that_pauses_is_stopped_above_the_floor():
    def busy_seconds(now):
        return now // 1 * 0.05 + min(now % 1, 0.05)

    name, left, _ = stopped({"bursts": 2000}, busy_seconds=busy_seconds)
    assert (name, left >= 1000) == ("bursts", True)


def test_no_job_is_stopped_for_another_program_or_within_its_reservation():
    assert stopped({"slow": 1}, foreign=100, seconds=210)[0] is None
    assert stopped({"fast": 100}, seconds=199, disk_mib=30_000)[0] is None


def test_a_limit_is_noticed_at_once_without_constant_walks():
    name, left, walks = stopped({"a": 10}, sandbox_mib_max=2000)
    assert (name, left, walks <= 7) == ("a", 20_000 - 1510, True)
    assert stopped({"a": 1})[2] == 0

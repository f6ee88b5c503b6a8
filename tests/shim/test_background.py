"""The rule that tells background work from an idle leftover."""

import pytest

from gpulayer.shim.background import Background


def idle_after(cpu_seconds_at, *, waits_for_disk=False, daemon_from=0.0):
    """Return the second at which the processes count as idle, or None if they compute for ten minutes."""
    background = Background(0.0, 0.0)
    while (now := background.poll_at) < 600:
        background.sample(now, cpu_seconds_at(now), waits_for_disk=waits_for_disk, has_daemon=now >= daemon_from)
        if background.why_stop(now):
            return now
    return None


def test_only_processes_that_compute_keep_a_job():
    assert idle_after(lambda now: 0.0) == pytest.approx(5, abs=0.2)
    assert idle_after(lambda now: 0.02 * now) == pytest.approx(5, abs=0.2)
    assert idle_after(lambda now: 0.1 * now) is None
    server_that_loads_for_30_seconds = idle_after(lambda now: min(now, 30) + 0.02 * now)
    assert server_that_loads_for_30_seconds == pytest.approx(90, abs=2)


def test_a_slow_disk_and_a_missing_daemon_only_postpone_the_end():
    assert idle_after(lambda now: 0.0, waits_for_disk=True) == pytest.approx(65, abs=2)
    assert idle_after(lambda now: 0.0, daemon_from=100) == pytest.approx(105, abs=1)

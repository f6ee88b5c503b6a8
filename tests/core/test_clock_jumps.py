"""The steady clock believes a jump ahead only after ten minutes."""

import pytest

from gpulayer.core.steady_clock import SteadyClock


def test_a_jump_ahead_is_believed_after_ten_minutes():
    clock = SteadyClock(1000, 10)
    assert clock.read(5010, 20, 0) == 1010
    assert clock.read(5609, 619, 0) == 1609
    assert not clock.has_jumped
    assert clock.read(5610, 620, 0) == 5610
    assert clock.has_jumped
    assert clock.read(9000, 621, 0) == 5611


@pytest.mark.parametrize(("wall", "cluster"), [(1060, 0), (5, 0), (5000, 4990)])
def test_a_small_step_a_step_back_and_catching_up_are_believed_at_once(wall, cluster):
    clock = SteadyClock(1000, 10)
    assert clock.read(wall, 10, cluster) == wall
    assert not clock.has_jumped

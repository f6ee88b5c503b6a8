"""Test the reported host load and disk space."""

from pathlib import Path

import pytest

from gpulayer.runtime.host.load import LoadMeter, ReservableSpace, in_steps


@pytest.mark.parametrize(("measured", "told", "then"), [(24, 20, 20), (26, 20, 20), (27.9, 20, 20), (28, 20, 30)])
def test_a_load_between_two_steps_is_not_told_anew_at_every_look(measured: float, told: int, then: int) -> None:
    assert in_steps(measured, 100, told) == then


@pytest.mark.parametrize(("part", "whole", "percent"), [(0, 100, 0), (55, 100, 60), (100, 100, 100), (130, 100, 100)])
def test_a_load_far_from_what_was_told_is_told_as_the_nearest_step(part: float, whole: float, percent: int) -> None:
    assert in_steps(part, whole, 20) == percent


def test_the_first_look_is_told_as_the_nearest_step() -> None:
    assert in_steps(4, 100, None) == 0
    assert in_steps(6, 100, None) == 10


def test_where_nobody_knows_no_load_is_told() -> None:
    assert in_steps(0, 0, 70) == 0


def test_what_replicas_write_is_not_taken_twice_from_the_disk() -> None:
    room = ReservableSpace(1000)
    assert room.mib == 960, "rounded down, so that it is not told with every file"
    assert room.update(free_mib=970, held_mib=0) == 960
    assert room.update(free_mib=200, held_mib=800) == 960, "they hold it, written or not"
    assert room.update(free_mib=700, held_mib=0) == 704 - 64
    assert room.update(free_mib=2000, held_mib=0) == 1920


def test_a_daemon_that_finds_its_replicas_at_work_offers_no_more_than_there_is() -> None:
    """A replica holds 600 of 1000 MiB, and wrote 500 of them before the daemon restarted."""
    assert ReservableSpace(500).update(free_mib=500, held_mib=600) == 600


def test_this_host_has_a_load(tmp_path: Path) -> None:
    meter = LoadMeter(tmp_path)
    load = meter.measure()
    for percent in (load.cpu_percent, load.memory_percent, load.disk_percent):
        assert percent in range(0, 101, 10)
    assert meter.measure().disk_percent == load.disk_percent

"""The routines of a year never fail, and nothing grows that the manual does not bound."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.forking.process import lend_server

ROUTINES = ("update", "save", "resume", "reboot", "rotate", "schedule", "flap")


def repeat(times, *routines):
    command = [sys.executable, "-m", "tests.virtual.routines", str(times), *routines]
    env = os.environ | lend_server()
    done = subprocess.run(command, cwd=Path(__file__).parents[2], env=env, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr[-3000:]
    return done.stdout


def test_a_week_of_every_routine_succeeds():
    repeat(1, *ROUTINES)


@pytest.mark.full
@pytest.mark.parametrize("routine", ROUTINES)
def test_a_year_of_a_routine_leaves_only_what_the_manual_bounds(routine):
    report = repeat(50, routine)
    if routine == "update":
        assert "grows: files sandboxes" in report  # so the gauges do see growth


@pytest.mark.full
@pytest.mark.parametrize("period", [(), ("retention",)], ids=["without a period", "with a period"])
def test_a_year_on_a_small_disk_is_refused_only_without_a_retention_period(period):
    report = repeat(50, "update", "schedule", "train", "cramped", *period)
    assert ("is refused: gpulayer job prune" in report) == (not period)

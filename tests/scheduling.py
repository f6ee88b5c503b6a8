"""Distribute test files over pytest-xdist workers (`--dist loadfile`), so that two cores stay busy until the end.

Process tests mostly wait, so more of them run than there are cores. Each worker takes one file at a time, and long
files start first. Pure tests only compute. They all run on one worker, which shares their caches, and which takes
files of process tests afterwards.
"""

import math

import pytest
from xdist.remote import Producer
from xdist.scheduler import LoadFileScheduling
from xdist.workermanage import WorkerController

from tests import suite
from tests.executed import concerns

PURE_FOLDERS = ("tests/house/", "tests/model/", "tests/core/", "tests/wire/", "tests/sim/")
PURE_SCOPE = "pure"


def is_pure(nodeid: str) -> bool:
    """Return whether a test only computes, without daemons, sockets or real-time waits."""
    return nodeid.startswith(PURE_FOLDERS)


class Scheduler(LoadFileScheduling):
    """Assign all pure tests to one worker, and each file of process tests to the next free worker."""

    def __init__(self, config: pytest.Config, log: Producer) -> None:
        super().__init__(config, log)
        # These are the gate's durations, which say nothing about the full suite.
        self._seconds = {} if suite.IS_FULL else concerns.read().seconds

    def _split_scope(self, nodeid: str) -> str:
        if not is_pure(nodeid):
            return super()._split_scope(nodeid)
        # A part of the full suite may have only pure tests, which one worker would run on one core.
        return nodeid.partition("[")[0] if suite.IS_FULL else PURE_SCOPE

    def _expected_seconds(self, scope: str) -> float:
        """A file that has no recorded duration may be long, so it starts early."""
        return self._seconds.get(scope, math.inf)

    def _assign_work_unit(self, node: WorkerController) -> None:
        scope = PURE_SCOPE if PURE_SCOPE in self.workqueue else max(self.workqueue, key=self._expected_seconds)
        self.workqueue.move_to_end(scope, last=False)
        super()._assign_work_unit(node)

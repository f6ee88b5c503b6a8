"""Distribute test files over pytest-xdist workers (`--dist loadfile`), so that two cores stay busy until the end.

Process tests mostly wait. They run on at most three workers, one file at a time, slow files first. Pure tests only
compute. They all run on one more worker, which takes no process tests afterwards.
"""

from __future__ import annotations

import pytest
from xdist.remote import Producer
from xdist.scheduler import LoadFileScheduling
from xdist.workermanage import WorkerController

from tests import suite

PROCESS_WORKERS_MAX = 3
PURE_FOLDERS = ("tests/house/", "tests/model/", "tests/core/", "tests/wire/", "tests/sim/")
PURE_SCOPE = "pure"
# Process tests start in this order. A folder that is not listed starts first, because its duration is unknown.
START_ORDER = (
    "tests/journeys/",
    "tests/hosts/",
    "tests/cli/",
    "tests/integration/",
    "tests/virtual/",
    "tests/api/",
    "tests/runtime/",
    "tests/client/",
    "tests/gateway/",
    "tests/shim/",
    "tests/node/",
)


def is_pure(nodeid: str) -> bool:
    """Return whether a test only computes, without daemons, sockets or real-time waits."""
    return nodeid.startswith(PURE_FOLDERS)


def start_rank(scope: str) -> int:
    """Return the position of a unit of work in the start order; lower starts earlier."""
    if scope == PURE_SCOPE:
        return -2
    return next((rank for rank, prefix in enumerate(START_ORDER) if scope.startswith(prefix)), -1)


class Scheduler(LoadFileScheduling):
    """Assign all pure tests to one worker and each file of process tests to one of three others."""

    def __init__(self, config: pytest.Config, log: Producer) -> None:
        super().__init__(config, log)
        self._process_workers: set[WorkerController] = set()

    def _split_scope(self, nodeid: str) -> str:
        if not is_pure(nodeid):
            return super()._split_scope(nodeid)
        # A part of the full suite may have only pure tests, which one worker would run on one core.
        return nodeid.partition("[")[0] if suite.IS_FULL else PURE_SCOPE

    def _assign_work_unit(self, node: WorkerController) -> None:
        scope = min(self.workqueue, key=start_rank)
        if scope != PURE_SCOPE:
            others = self._process_workers.intersection(self.nodes) - {node}
            if len(others) >= PROCESS_WORKERS_MAX:
                # The worker first finishes the tests that it already has.
                node.shutdown()
                return
            self._process_workers.add(node)
        self.workqueue.move_to_end(scope, last=False)
        super()._assign_work_unit(node)

"""Add up the history of a job across nodes, fetching each step from each node only once. Pure.

Nodes share no clock. A request says how long ago its newest step ended, and a node responds with its own steps that are
nearest to that, so rows are misaligned by at most half a step, whatever the wall clocks say.
"""

from array import array
from collections.abc import Iterator, Mapping
from itertools import chain
from operator import add
from typing import Annotated, Final, TypeAlias

from msgspec import Meta, Struct

from gpulayer.core.activity.history import STEP_SECONDS, STEPS_MAX, History
from gpulayer.core.activity.rows import NO_REPLICAS, NO_TRAFFIC, Row, Series, job_series
from gpulayer.model.ids import JobId, NodeId

# Another node's nearest step ends up to half a step later, and the node needs a moment to record and announce it.
DELAY_SECONDS: Final = STEP_SECONDS / 2 + 1
JOBS_MAX: Final = 32
# Over which the targets of a route are compared.
RECENT_STEPS: Final = 60

_Steps: TypeAlias = Annotated[int, Meta(ge=0, le=STEPS_MAX)]
_Replicas: TypeAlias = Annotated[list[float], Meta(min_length=len(NO_REPLICAS), max_length=len(NO_REPLICAS))]
_Traffic: TypeAlias = Annotated[list[float], Meta(min_length=len(NO_TRAFFIC), max_length=len(NO_TRAFFIC))]


class RowsWanted(Struct, frozen=True, kw_only=True):
    end_seconds_ago: Annotated[float, Meta(ge=0, le=STEPS_MAX * STEP_SECONDS)]
    """When the newest step ended."""
    steps: Annotated[dict[JobId, _Steps], Meta(max_length=JOBS_MAX)]
    """How many steps are wanted of each job."""


class JobRows(Struct, frozen=True, kw_only=True):
    """Each row comes with its age in steps, which is 0 for the newest step that was wanted."""

    replicas: list[tuple[_Steps, _Replicas]]
    traffic: list[tuple[_Steps, _Traffic]]


class RowsGiven(Struct, frozen=True, kw_only=True):
    jobs: dict[JobId, JobRows]
    pending: _Steps = 0
    """How many of the newest steps a stalled node has not recorded yet."""


def newest_common_step(now: float) -> int:
    """Return the newest step for which every node has recorded its nearest step."""
    return int((now - DELAY_SECONDS) // STEP_SECONDS) - 1


def rows_for(wanted: RowsWanted, history: History, now: float) -> RowsGiven:
    """Respond to a request from a node's own history."""
    end = round((now - wanted.end_seconds_ago) / STEP_SECONDS) - 1

    def aged(rows: Iterator[tuple[int, list[float]]]) -> list[tuple[int, list[float]]]:
        return [(end - step, row) for step, row in rows]

    jobs = {}
    for job, count in wanted.steps.items():
        steps = range(end - count + 1, end + 1)
        replicas = chain(history.services.rows(job, steps), history.batches.rows(job, steps))
        jobs[job] = JobRows(replicas=aged(replicas), traffic=aged(history.traffic.rows(job, steps)))
    return RowsGiven(jobs=jobs, pending=min(STEPS_MAX, max(0, end - history.last_step)))


class JobTotals:
    """The sums of one job's rows, by step of the merging node."""

    def __init__(self) -> None:
        self._replicas: dict[int, Row] = {}
        self._traffic: dict[int, Row] = {}
        self._fetched: dict[NodeId, int] = {}
        """The newest step that each node has contributed."""

    def steps_lacking(self, node: NodeId, end: int) -> int:
        return min(STEPS_MAX, max(0, end - self._fetched[node])) if node in self._fetched else STEPS_MAX

    def add(self, node: NodeId, rows: JobRows, end: int, pending: int) -> None:
        """Add a node's response to a request for its `steps_lacking` up to `end`."""
        lacking = self.steps_lacking(node, end)
        for totals, given in ((self._replicas, rows.replicas), (self._traffic, rows.traffic)):
            for age, row in given:
                if pending <= age < lacking:
                    before = totals.get(end - age)
                    totals[end - age] = array("d", row if before is None else list(map(add, before, row, strict=False)))
        self._fetched[node] = end - min(pending, lacking)

    def recent_traffic(self, end: int) -> Row:
        """Return the sum of the RECENT_STEPS steps up to `end`."""
        rows = [row for step, row in self._traffic.items() if end - RECENT_STEPS < step <= end]
        return [sum(column) for column in zip(NO_TRAFFIC, *rows, strict=True)]

    def forget_old(self, end: int) -> None:
        """Keep only the STEPS_MAX steps up to `end`."""
        first = end - STEPS_MAX + 1
        self._replicas = {step: row for step, row in self._replicas.items() if step >= first}
        self._traffic = {step: row for step, row in self._traffic.items() if step >= first}
        self._fetched = {node: step for node, step in self._fetched.items() if step >= first}

    def series(self, end: int, *, known: range, is_exposed: bool) -> Mapping[str, Series]:
        """Return the STEPS_MAX steps up to `end`, and forget older ones.

        In the `known` steps, the lack of a row means that the job had no replica. Elsewhere it is a gap.
        """
        steps = range(end - STEPS_MAX + 1, end + 1)
        self.forget_old(end)
        replicas = [self._replicas.get(step, NO_REPLICAS if step in known else None) for step in steps]
        traffic = [
            self._traffic.get(step, NO_TRAFFIC if is_exposed and row else None)
            for step, row in zip(steps, replicas, strict=True)
        ]
        return job_series(replicas, traffic)

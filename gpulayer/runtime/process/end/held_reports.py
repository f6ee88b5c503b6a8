"""Hold back the report of an attempt's end until its last steps have been taken.

The agent reports an end in the same way whether the run has just exited, was adopted, or had ended while no daemon ran.
So this one place covers all three.
"""

from collections.abc import Awaitable, Callable, Container, Sequence
from dataclasses import dataclass, field

import trio

from gpulayer.core.cluster.commands import ReplicaEnded, ReplicaReleased, WarnJob
from gpulayer.core.orders.reports import LogReport, readable_at
from gpulayer.core.replica.messages import Order
from gpulayer.model.ids import AttemptId
from gpulayer.model.jobs.warnings import TEXT_LENGTH_MAX
from gpulayer.runtime.process.end.ended import Finding
from gpulayer.runtime.process.end.steps import has_end_steps


@dataclass(slots=True)
class _Ending:
    held: dict[type, ReplicaEnded | ReplicaReleased] = field(default_factory=dict)
    """The latest report of each kind, since the agent repeats them."""
    warnings: list[LogReport] | None = None
    """None while the steps are being taken."""


class HeldReports:
    def __init__(
        self,
        take_steps: Callable[[Order], Awaitable[Sequence[Finding]]],
        send: Callable[[LogReport], None],
        assigned: Callable[[], Container[AttemptId]],
        feature_level: Callable[[], int],
    ) -> None:
        self._feature_level = feature_level
        self._take_steps = take_steps
        self._send = send
        self._assigned = assigned
        self._endings: dict[AttemptId, _Ending] = {}

    def report(self, nursery: trio.Nursery, order: Order | None, report: ReplicaEnded | ReplicaReleased) -> None:
        """Send the report, now or after the steps. The reports of one attempt keep their order."""
        if order is None or not has_end_steps(order):
            self._send(report)
            return
        ending = self._endings.get(order.assignment.id)
        if ending is None:
            assigned = self._assigned()
            self._endings = {id: each for id, each in self._endings.items() if id in assigned}
            ending = self._endings[order.assignment.id] = _Ending()
            nursery.start_soon(self._finish, order, ending)
        ending.held[type(report)] = report
        self._pass_on(ending)

    async def _finish(self, order: Order, ending: _Ending) -> None:
        ending.warnings = [self._warning(order.assignment.id, each) for each in await self._take_steps(order)]
        self._pass_on(ending)

    def _warning(self, id: AttemptId, finding: Finding) -> LogReport:
        text = finding.text[:TEXT_LENGTH_MAX]
        report = WarnJob(
            job=id.replica.job,
            replica=id.replica.index,
            attempt=id.attempt,
            code=finding.code,
            text=text,
            holds=finding.holds,
        )
        return readable_at(self._feature_level(), report)

    def _pass_on(self, ending: _Ending) -> None:
        if ending.warnings is None:
            return
        # The warnings precede each repetition of the end, so that the end is never committed without them.
        warnings = ending.warnings if ReplicaEnded in ending.held else []
        for report in (*warnings, *ending.held.values()):
            self._send(report)
        ending.held.clear()

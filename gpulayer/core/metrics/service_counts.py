"""Count the restarts and health checks of a node's services, by job name, since the daemon started. Pure."""

from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Literal, TypeAlias, get_args

from gpulayer.core.replica.messages import Announce, Order
from gpulayer.model.ids import AttemptId
from gpulayer.model.reasons.exits import EXIT_NONZERO, EXIT_ZERO, INTERRUPTED, OUT_OF_MEMORY, SIGNAL
from gpulayer.model.reasons.health import NEVER_READY, UNHEALTHY
from gpulayer.model.reasons.kind import codes_of

CheckOutcome: TypeAlias = Literal["passed", "failed", "starting"]
"""starting: it failed before the run's first pass, as it does while a model loads."""
CHECK_OUTCOMES: tuple[CheckOutcome, ...] = get_args(CheckOutcome)
RESTART_CAUSES = (
    *codes_of(EXIT_NONZERO, EXIT_ZERO, SIGNAL, OUT_OF_MEMORY, UNHEALTHY, NEVER_READY, INTERRUPTED),
    *("requested", "other"),
)

OTHER = "_other"
"""The name under which jobs beyond a limit are summed. No job can have it."""
NAMES_MAX = 256


@dataclass(slots=True)
class Counts:
    restarts: Counter[str] = field(default_factory=Counter)
    checks: Counter[CheckOutcome] = field(default_factory=Counter)


class ServiceCounts:
    """Keeps NAMES_MAX names and OTHER. A name is forgotten only to make room, and never while it has a replica here."""

    def __init__(self, orders: Callable[[], Mapping[AttemptId, Order]]) -> None:
        self._orders = orders
        self._by_name: dict[str, Counts] = {}
        self._other: Counts | None = None
        self._full_for: Mapping[AttemptId, Order] | None = None
        """The assignments under which no name could be forgotten."""

    def announced(self, attempt: AttemptId, event: Announce) -> None:
        """Count a restart when it is decided, which is before its backoff."""
        if event.kind == "replica.backing_off":
            reason = dict(event.data)["reason"]
            self._of(attempt).restarts[reason if reason in RESTART_CAUSES else "other"] += 1
        elif event.kind == "replica.exited" and ("ended_by", "stop:restart_requested") in event.data:
            self._of(attempt).restarts["requested"] += 1

    def checked(self, attempt: AttemptId, outcome: CheckOutcome) -> None:
        self._of(attempt).checks[outcome] += 1

    def by_name(self) -> Mapping[str, Counts]:
        """Return the counts. Every service here starts at zero, because a rate misses a series' first value."""
        for attempt, order in self._orders().items():
            if order.spec.kind == "service":
                self._of(attempt)
        return self._by_name if self._other is None else {**self._by_name, OTHER: self._other}

    def _of(self, attempt: AttemptId) -> Counts:
        orders = self._orders()
        if (order := orders.get(attempt)) is None:
            return Counts()  # a leftover that is being stopped
        if order.job_name not in self._by_name and self._make_room(orders):
            self._by_name[order.job_name] = Counts()
        if order.job_name in self._by_name:
            return self._by_name[order.job_name]
        self._other = self._other or Counts()
        return self._other

    def _make_room(self, orders: Mapping[AttemptId, Order]) -> bool:
        if len(self._by_name) >= NAMES_MAX and orders is not self._full_for:
            here = {order.job_name for order in orders.values()}
            if (oldest := next((name for name in self._by_name if name not in here), None)) is None:
                self._full_for = orders
            else:
                del self._by_name[oldest]
        return len(self._by_name) < NAMES_MAX

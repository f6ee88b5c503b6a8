"""The replicas on this host, as handlers inspect and enter them."""

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from typing import Protocol

import trio
from msgspec import Struct

from gpulayer.core.agent.core import Agent
from gpulayer.core.replica.messages import Order
from gpulayer.model.ids import AttemptId
from gpulayer.runtime.process.supervisor import Supervisor


class Difference(Struct, frozen=True, kw_only=True):
    """A difference between the host and its assignments."""

    kind: str
    text: str
    pids: tuple[int, ...] = ()
    job: str = ""
    replica: int | None = None
    hint: str = ""


class AuditReport(Struct, frozen=True, kw_only=True):
    checked_at_utc: float
    differences: tuple[Difference, ...]
    replicas_checked: int
    processes_seen: int


class ReportAccess(Protocol):
    def __call__(self, attempt: AttemptId, kind: str, text: str, *, by: str, is_frequent: bool) -> None:
        """Add an event about an attempt. With `is_frequent`, repetitions within a minute are dropped."""


@dataclass(frozen=True, kw_only=True)
class LocalReplicas:
    agent: Agent
    supervisor: Supervisor
    """Knows each attempt's sandbox, log, port and health check."""
    orders: Callable[[], Mapping[AttemptId, Order]]
    """Returns this node's assignments."""
    audit: Callable[[], Awaitable[AuditReport]]
    report_access: ReportAccess

    @property
    def running(self) -> int:
        """The number of replicas that have not ended."""
        return sum(status.state != "ended" for status in self.agent.statuses().values())

    def history(self, attempt: AttemptId) -> tuple[tuple[float, str], ...]:
        """Return an attempt's recent lifecycle events as (seconds ago, text), oldest first."""
        now = trio.current_time()
        return tuple((now - at, text) for at, text in self.agent.history(attempt))

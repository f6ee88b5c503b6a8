"""What a node knows of the inputs and checkpoints that move while their jobs wait (node/prefetch.py)."""

from gpulayer.core.leader.jobs.prefetch import Prefetch
from gpulayer.model.ids import JobId
from gpulayer.runtime.drive import now

# Orders and reports are repeated every few seconds. An election must not end a transfer.
ORDER_SECONDS = 30.0
REPORT_SECONDS = 4.0


class Prefetching:
    def __init__(self) -> None:
        self.progress: dict[JobId, str] = {}
        """Of the transfer that this node is receiving."""
        self._orders: list[Prefetch] = []
        self._ordered_at = 0.0
        self._reported: dict[JobId, tuple[float, str]] = {}

    def order(self, orders: list[Prefetch]) -> dict[JobId, str]:
        self._orders = orders
        self._ordered_at = now()
        return self.progress

    @property
    def orders(self) -> list[Prefetch]:
        return self._orders if now() < self._ordered_at + ORDER_SECONDS else []

    def report(self, progress: dict[JobId, str]) -> None:
        """On the leader: note how far a node's transfers have got."""
        current = {job: each for job, each in self._reported.items() if self.reported(job)}
        self._reported = current | {job: (now() + REPORT_SECONDS, text) for job, text in progress.items()}

    def reported(self, job: JobId) -> str:
        until, text = self._reported.get(job, (0.0, ""))
        return text if text and now() < until else ""

"""Choose when a waiting command prints the progress of inputs and checkpoints."""

import time
from collections.abc import Iterable

from gpulayer.cli.render import reason_sentence
from gpulayer.model.meter import transfer_in
lazy from gpulayer.wire.api.jobs import JobStatusJson

PAUSE_SECONDS_MIN, PAUSE_SECONDS_MAX = 2.0, 30.0


class TransferNews:
    """A short transfer gets no line, and a long one gets them at growing intervals."""

    def __init__(self) -> None:
        self._pause = PAUSE_SECONDS_MIN
        self._due_at: float | None = None

    def of_job(self, status: JobStatusJson) -> str:
        reasons = (status["reason"], *(replica["reason"] for replica in status["replicas"]))
        return self.line((status["name"], reason_sentence(reason)) for reason in reasons)

    def line(self, reasons: Iterable[tuple[str, str]]) -> str:
        """Return a line for the first transfer among pairs of a name and a reason's text, if a line is due."""
        line = next((f"{name}: {transfer}" for name, text in reasons if (transfer := transfer_in(text))), "")
        now = time.monotonic()
        if not line:
            self._due_at = None
        elif self._due_at is None:
            self._due_at = now + PAUSE_SECONDS_MIN
        elif now >= self._due_at:
            self._pause = min(2 * self._pause, PAUSE_SECONDS_MAX)
            self._due_at = now + self._pause
            return line
        return ""

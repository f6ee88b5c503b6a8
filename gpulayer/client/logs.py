"""The log lines that `Job.logs` yields."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from msgspec import Struct


class LogLine(Struct, frozen=True, kw_only=True):
    """One line of a replica's output, or a note from its shim. `str(line)` is the text."""

    at_utc: float
    replica: int
    attempt: int
    run: int
    stream: str
    """stdout, stderr, or supervisor for the shim's notes."""
    kind: str
    """output, run_started, run_ended, supervisor, gap (lines were lost), rotated."""
    text: str
    offset: str
    """Pass this as `logs(after=…)` to resume after this line."""
    revision: int | None = None
    """The job revision that wrote the line; None if it is no longer known."""

    def __str__(self) -> str:
        return self.text


def log_line(document: Mapping[str, Any]) -> LogLine:
    """Convert a log line from the API."""
    return LogLine(
        at_utc=document["at_utc"],
        replica=document["replica"],
        attempt=document["attempt"],
        run=document["run"],
        stream=document["stream"],
        kind=document["kind"],
        text=document["text"],
        offset=document["offset"],
        revision=document.get("revision"),
    )

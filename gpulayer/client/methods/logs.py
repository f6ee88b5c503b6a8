"""The log lines that `Job.logs` yields."""

from binascii import a2b_base64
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
    partial: bool = False
    """No newline follows: the line is longer than 64 KiB, or is not terminated."""
    base64: str | None = None
    """The exact bytes, if they are not UTF-8. `content` decodes them."""
    unfinished_at: int | None = None
    """With `logs(unfinished=True)`: this previews a line from this byte on. The whole line follows later."""
    unavailable: str | None = None
    """On a gap, why the rest of this attempt's log cannot be read: unreachable (its node) or pruned."""

    @property
    def content(self) -> bytes:
        """The bytes that the replica wrote, without the newline."""
        return self.text.encode() if self.base64 is None else a2b_base64(self.base64)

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
        partial=document.get("partial", False),
        base64=document.get("base64"),
        unfinished_at=document.get("unfinished_at"),
        unavailable=document.get("unavailable"),
    )

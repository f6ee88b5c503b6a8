"""Buffer the fetched lines of a log on another node, so that the merge can read it like a file.

This module does no I/O. It builds the next request for for_peers.py and consumes the response.
"""

from base64 import b64decode, b64encode
from collections import deque
from typing import Annotated, TypedDict

from msgspec import Meta, Struct, convert

from gpulayer.model.ids import AttemptId, NodeId
from gpulayer.runtime.process.sandbox.replica_logs import Cursor, LogLine, Unavailable
from gpulayer.wire.api.fields import Json
from gpulayer.wire.api.schema import doc


class ExactnessJson(TypedDict, total=False):
    partial: Annotated[bool, doc("No newline follows: the line is longer than 64 KiB, or is not terminated.")]
    base64: Annotated[str, doc("The exact bytes, if they are not UTF-8. `text` then has U+FFFD in their place.")]


def exactness(line: LogLine) -> ExactnessJson:
    """Return the keys that are needed, besides the text, to restore a line's bytes. Most lines need none."""
    keys: ExactnessJson = {"partial": True} if line.partial else {}
    if line.raw is not None:
        keys["base64"] = b64encode(line.raw).decode()
    return keys


def _exact(lines: list[LogLine], keys: list[ExactnessJson]) -> list[LogLine]:
    """Apply the results of `exactness`."""
    return [
        line._replace(partial=bool(each.get("partial")), raw=b64decode(each["base64"]) if "base64" in each else None)
        for line, each in zip(lines, keys, strict=True)
    ]


type Place = tuple[int, int]
"""A segment of a log, and an offset in it."""


class LogRequest(Struct, frozen=True, kw_only=True):
    """A request for the next lines of one log."""

    attempt: str
    run: int | None
    since: float | None
    tail: int | None
    after: Annotated[str, Meta(pattern=r"^[0-9]{1,20}\.[0-9]{1,20}\.[0-9]{1,20}$")] | None
    """A Cursor."""
    seen: Place | None
    until: Place | None
    is_until_now: bool


class RemoteLog:
    """Call `begin` once, then `next_request` and `consume` in turn."""

    def __init__(self, attempt: AttemptId, node: NodeId) -> None:
        self.attempt = attempt
        self.node = node
        self.is_behind = True
        """Whether the node may have lines that have not been fetched."""
        self.cursor = Cursor(0, 0, 0)
        """The position after the last consumed line."""
        self._fetched: Cursor | None = None
        """The position after the last fetched line. None means the start, or the position that `tail` selects."""
        self._lines: deque[tuple[LogLine, Cursor]] = deque()
        self._begun: list[LogLine] = []
        self._since_utc: float | None = None
        self._run: int | None = None
        self._tail: int | None = None
        self._seen: Place | None = None
        self._until: Place | None = None
        self._is_until_now = False
        self._missing: Unavailable | None = None

    def begin(self, *, since_utc: float | None, run: int | None, cursor: Cursor | None, tail: int | None) -> None:
        self._since_utc = since_utc
        self._run = run
        self._tail = tail
        self._fetched = cursor
        self.cursor = cursor or Cursor(0, 0, 0)

    @property
    def has_room(self) -> bool:
        """Whether all fetched lines have been consumed."""
        return not self._lines

    @property
    def should_poll(self) -> bool:
        """Whether the log should be polled for new lines."""
        return not self._lines and not self._is_until_now and self._missing != "pruned"

    def next_request(self) -> LogRequest:
        return LogRequest(
            attempt=str(self.attempt),
            run=self._run,
            since=self._since_utc,
            tail=self._tail,
            after=None if self._fetched is None else str(self._fetched),
            seen=self._seen,
            until=self._until,
            is_until_now=self._is_until_now,
        )

    def consume(self, answer: Json) -> None:
        """Consume a response. Raises LookupError, TypeError or ValueError if it is malformed."""
        self._missing = None
        if answer["lines"] is not None:
            lines = [
                LogLine(float(at_utc), stream, int(run), str(text), kind)
                for at_utc, stream, run, text, kind, _ in answer["lines"]
            ]
            cursors = [Cursor.parse(each[-1]) for each in answer["lines"]]
            self._lines.extend(zip(_exact(lines, answer["exact_lines"]), cursors, strict=True))
            begun = [
                LogLine(float(at_utc), stream, int(run), str(text), "output", True)
                for at_utc, stream, run, text in answer["begun"]
            ]
            # Before the end, complete lines that have not been fetched precede these.
            self._begun = _exact(begun, answer["exact_begun"]) if answer["is_at_end"] else []
            self._fetched = Cursor.parse(answer["after"])
        self._seen = convert(answer["seen"], Place | None)
        self._until = convert(answer["until"], Place | None)
        self.is_behind = not answer["is_at_end"]

    def missing(self, why: Unavailable, text: str, at_utc: float) -> None:
        """Report once, as a line, that the log is unavailable. A pruned log is not fetched again."""
        if self._missing is None:
            self._missing = why
            place = self._lines[-1][1] if self._lines else self.cursor
            self._lines.append((LogLine(at_utc, "supervisor", self._run or 0, text, "gap", unavailable=why), place))
        self.is_behind = False

    def next_line(self) -> LogLine | None:
        if not self._lines:
            return None
        line, self.cursor = self._lines.popleft()
        return line

    def unfinished(self) -> list[LogLine]:
        return self._begun

    def has_grown(self) -> bool:
        return bool(self._lines) or self.is_behind

    def poll(self) -> None:
        pass

    def was_read(self) -> None:
        pass

    def stop_at_present_end(self) -> None:
        """Stop at the log's current end, which the next response reports."""
        self._is_until_now, self._until, self.is_behind = True, None, self._missing != "pruned"

    def go_on(self) -> None:
        self._is_until_now = False
        self._until = None
        self._seen = None

    def close(self) -> None:
        pass

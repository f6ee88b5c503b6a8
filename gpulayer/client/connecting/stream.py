"""Split a stream into documents, and decide how long to wait and when to reconnect.

A stream survives a daemon restart by resuming from its last offset. Pure: the transports do the reading and sleeping,
and supply the time.
"""

import json
import threading
from collections.abc import Callable, Iterator
from typing import Any

from gpulayer.client.connecting.http_common import NoResponse
from gpulayer.client.methods.calls import Feed
from gpulayer.model.errors import GpulayerError, Unreachable, WaitTimeout

# The daemon sends a keepalive every 15 s. Three missed ones mean that it is gone.
IDLE_SECONDS_MAX = 45.0
LINE_BYTES_MAX = 16 * 2**20

# Even a timeout of zero gets the first document, for which a busy daemon may need seconds.
FIRST_SECONDS_LEAST = 5.0
# A restart or an upgrade takes seconds. A daemon that is gone for a minute needs an operator.
RECONNECT_SECONDS_MAX = 60.0
# A connection that lasted this long does not count as a failed attempt.
_LASTED_SECONDS = 1.0
_RECONNECT_DELAY_SECONDS = 0.1
_RECONNECT_DELAY_SECONDS_MAX = 2.0
# A timeout of zero would make the socket non-blocking.
_READ_TIMEOUT_SECONDS_MIN = 0.001

# A daemon restart takes about a second, so only longer outages are reported.
OUTAGE_REPORTED_AFTER_SECONDS = 2.0


class OutageReporter:
    """Reports a daemon's outage and its return, once each for all streams of a client."""

    def __init__(self, notify: Callable[[bool], None]) -> None:
        """`notify` gets True for an outage and False for the return, in the thread of the stream that notices."""
        self._notify = notify
        self._is_reported = False
        self._lock = threading.Lock()

    def lasts(self, seconds: float) -> None:
        with self._lock:
            if seconds >= OUTAGE_REPORTED_AFTER_SECONDS and not self._is_reported:
                self._is_reported = True
                self._notify(True)

    def is_over(self) -> None:
        with self._lock:
            if self._is_reported:
                self._is_reported = False
                self._notify(False)


class StreamLost(Unreachable):
    """The connection ended before the stream did."""

    def __init__(self, message: str = "the connection to the daemon was lost") -> None:
        super().__init__(message, hint="see its log")


class Lines:
    """Splits the bytes of one connection into documents. Empty lines are keepalives."""

    def __init__(self) -> None:
        self._pending = b""

    def documents(self, chunk: bytes) -> Iterator[Any]:
        """Yield the documents that this chunk completes."""
        *lines, self._pending = (self._pending + chunk).split(b"\n")
        for line in lines:
            if line.strip():
                yield _document(line)
        if len(self._pending) > LINE_BYTES_MAX:
            raise GpulayerError(f"a line of the stream exceeds {LINE_BYTES_MAX} bytes", hint="report this as a bug")

    def rest(self) -> Iterator[Any]:
        """Yield a last document that has no newline."""
        if self._pending.strip():
            yield _document(self._pending)


def _document(line: bytes) -> Any:
    try:
        return json.loads(line)
    except ValueError as error:
        raise GpulayerError(f"a line of the stream is not JSON ({line[:60]!r})", hint="check --url") from error


class StreamState:
    """Tracks one feed across reconnections.

    The first connection is tried once, so that a missing daemon is reported immediately. Later ones are retried for a
    minute. WaitTimeout is raised after `seconds`, but not before the first document has had time to arrive. `now` must
    always come from the same monotonic clock.
    """

    def __init__(self, feed: Feed[Any], seconds: float, now: float, absence: OutageReporter | None) -> None:
        self._feed = feed
        self._absence = absence
        self._deadline = now + seconds
        self._first_by = max(self._deadline, now + FIRST_SECONDS_LEAST)
        self._last: Any = None
        self._opened_at: float | None = None
        self._lost_at: float | None = None
        self._delay_seconds = _RECONNECT_DELAY_SECONDS

    def path(self) -> str:
        """Return the path for the next connection."""
        self._opened_at = None
        return self._feed.path_after(self._last)

    def opened(self, now: float) -> None:
        self._opened_at = now
        if self._absence is not None:
            self._absence.is_over()

    def got(self, document: Any) -> None:
        self._last = document
        self._lost_at = None
        self._delay_seconds = _RECONNECT_DELAY_SECONDS

    def read_timeout(self, now: float) -> float:
        """Return the timeout for the next read. Raises WaitTimeout if the deadline has passed."""
        if now >= self._until and self._opened_at is not None:
            raise _timeout_error()
        return max(_READ_TIMEOUT_SECONDS_MIN, min(IDLE_SECONDS_MAX, self._feed.idle_seconds, self._until - now))

    def silence(self, now: float) -> GpulayerError:
        """Return the error for a read that timed out."""
        return _timeout_error() if now >= self._until else StreamLost("the daemon has sent nothing for too long")

    def pause_after(self, error: Unreachable, now: float) -> float:
        """Return the seconds until the next try. Raises `error` if there is none, or WaitTimeout after the deadline."""
        if isinstance(error, NoResponse) and now >= self._until:
            raise _timeout_error() from None
        was_open = self._opened_at is not None
        is_first = self._lost_at is None and self._last is None
        if not self._feed.is_resumed or (is_first and not was_open):
            raise error
        if self._lost_at is None or (self._opened_at is not None and now - self._opened_at > _LASTED_SECONDS):
            # The connection worked for a while, so this is a new outage.
            self._lost_at = now
            self._delay_seconds = _RECONNECT_DELAY_SECONDS
        away_seconds = now - self._lost_at
        if away_seconds > RECONNECT_SECONDS_MAX:
            raise error
        if now >= self._deadline:
            raise _timeout_error() from None
        if self._absence is not None:
            self._absence.lasts(away_seconds)
        pause_seconds = min(_until_report(self._delay_seconds, away_seconds), self._deadline - now)
        self._delay_seconds = min(self._delay_seconds * 2, _RECONNECT_DELAY_SECONDS_MAX)
        return pause_seconds

    @property
    def _until(self) -> float:
        return self._first_by if self._last is None else self._deadline


def _until_report(delay_seconds: float, away_seconds: float) -> float:
    """Shorten a delay so that it ends when the outage is due to be reported."""
    left_seconds = OUTAGE_REPORTED_AFTER_SECONDS - away_seconds
    return min(delay_seconds, left_seconds) if left_seconds > 0 else delay_seconds


def _timeout_error() -> WaitTimeout:
    return WaitTimeout("the timeout expired", hint="the job is not affected")

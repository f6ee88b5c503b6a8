"""Repeat the sessions of one copy while it makes progress, and report that progress. Blocks."""

import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing
from typing import Protocol

from gpulayer.client.connecting.session import Session
from gpulayer.model.errors import NotFound, Refused, Unreachable
from gpulayer.model.jobs.replicas.session import CopyProgress, Frame
from gpulayer.model.meter import Meter, MeterReader

type OnTransfer = Callable[[CopyProgress], None] | None

# Long enough for a daemon to restart and to find the leader.
RETRY_SECONDS_MAX = 60.0
PAUSE_SECONDS_MIN, PAUSE_SECONDS_MAX = 0.1, 4.0
REPORT_SECONDS = 0.2


class Opener(Protocol):
    def __call__(self, kind: str, body: Mapping[str, object], resume_key: str = "") -> Session:
        """Open a session of one job, given the last part of its path."""
        ...


class Transfer:
    def __init__(self, on_transfer: OnTransfer) -> None:
        self.meter = Meter()
        self.source = ""
        """The attempt that the first session has reached. Empty if a daemon on the path cannot continue a copy."""
        self.may_repeat = True
        self._on_transfer = on_transfer
        self._reported_at = time.monotonic()
        self._reader = MeterReader(self.meter, self._reported_at)

    def run[T](self, connect: Callable[[], Session], copy: Callable[[Session], T]) -> T:
        """Call `copy` with new sessions until it is not interrupted, or has got no further for RETRY_SECONDS_MAX."""
        furthest = -1
        deadline = 0.0
        pause = PAUSE_SECONDS_MIN
        while True:
            session = None
            try:
                with closing(session := connect()):
                    self.source = self.source or session.source
                    result = copy(session)
            except (Unreachable, NotFound, Refused) as error:
                # A daemon that has just started may not know the replica yet.
                is_passing = session is None or isinstance(error, Unreachable)
                if self.meter.done_bytes > furthest:
                    furthest = self.meter.done_bytes
                    deadline = time.monotonic() + RETRY_SECONDS_MAX
                    pause = PAUSE_SECONDS_MIN
                if not (is_passing and self.source and self.may_repeat) or time.monotonic() >= deadline:
                    raise
                self._report(f"; reconnecting: {error.message}")
                time.sleep(pause)
                pause = min(2 * pause, PAUSE_SECONDS_MAX)
            else:
                self._report()
                return result

    def poll(self, session: Session) -> list[Frame]:
        if time.monotonic() - self._reported_at >= REPORT_SECONDS:
            self._report()
        return session.poll(seconds=REPORT_SECONDS)[0]

    def frames(self, session: Session) -> Iterator[Frame]:
        while session.result is None:
            yield from self.poll(session)

    def _report(self, remark: str = "") -> None:
        self._reported_at = time.monotonic()
        if self._on_transfer is not None:
            text = self._reader.text(self._reported_at) + remark
            total_bytes = self.meter.total_bytes + self.meter.expected_bytes
            self._on_transfer({"done_bytes": self.meter.done_bytes, "total_bytes": total_bytes, "text": text})

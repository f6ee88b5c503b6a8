"""Structured logs of the daemon: one line per thing that happened, on stderr.

Lines are `time level event key=value`, or JSON where no person reads them. Under systemd the journal stamps the time.
"""

from __future__ import annotations

import logging
import math
import os
import sys
import threading
import time
from typing import NoReturn

import structlog
from structlog.typing import EventDict, Processor, WrappedLogger

# trio says ten times a second that it cannot take a connection, with a traceback each time.
REFUSED_TOLD_SECONDS = 60.0


def configure_logs(log_format: str, *, least: int = logging.INFO) -> None:
    """`text`, `json`, or `auto`: text on a terminal and in the journal alike. `least`: the lowest level that is
    logged."""
    renderer: Processor
    if log_format == "json":
        renderer = structlog.processors.JSONRenderer()
    else:
        renderer = structlog.processors.LogfmtRenderer(key_order=["timestamp", "level", "event"], bool_as_flag=False)
    structlog.configure(
        processors=[
            structlog.contextvars.merge_contextvars,
            structlog.processors.add_log_level,
            structlog.processors.TimeStamper(fmt="iso", utc=True),
            structlog.processors.format_exc_info,
            _Lines(renderer),
        ],
        wrapper_class=structlog.make_filtering_bound_logger(least),
        cache_logger_on_first_use=True,
    )
    refused = logging.getLogger("trio.serve_listeners")
    refused.handlers, refused.propagate = [_Refused()], False


class _Lines:
    """The last processor, which writes. A line that cannot be written (a full disk, a pipe that nobody reads any more)
    is no error of whoever had something to say: the next one that can has their number in `lines_lost`."""

    def __init__(self, render: Processor) -> None:
        self._render = render
        self._writing = threading.RLock()
        self._lost = 0
        self._is_cut = False

    def __call__(self, logger: WrappedLogger, method: str, event: EventDict) -> NoReturn:
        with self._writing:
            if self._lost:
                event["lines_lost"] = self._lost
            line = f"{self._render(logger, method, event)!s}\n".encode(errors="backslashreplace")
            rest = b"\n" + line if self._is_cut else line
            try:
                while rest:
                    # Not through the buffer, which would keep what was refused and fail again as the process ends.
                    rest = rest[os.write(sys.stderr.fileno(), rest) :]
                    self._is_cut = bool(rest)
            except OSError:
                self._lost += 1
            else:
                self._lost = 0
        raise structlog.DropEvent


class _Refused(logging.Handler):
    """Connections that wait, since this process has no descriptor left for them."""

    def __init__(self) -> None:
        super().__init__()
        self._told_at = -math.inf

    def emit(self, record: logging.LogRecord) -> None:
        if time.monotonic() - self._told_at < REFUSED_TOLD_SECONDS:
            return
        self._told_at = time.monotonic()
        hint = "see who has so many open (ss -xp, ss -tp), or raise the limit: ulimit -n, LimitNOFILE in the unit"
        structlog.get_logger().warning("connections.wait", reason=record.getMessage(), hint=hint)

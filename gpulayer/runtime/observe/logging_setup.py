"""Configure the daemon's structured log on stderr, as `time level event key=value` lines or as JSON."""

import logging
import math
import os
import sys
import threading
import time
from collections import deque
from collections.abc import Callable
from typing import NoReturn

import structlog
from structlog.typing import EventDict, Processor, WrappedLogger

from gpulayer.model.errors import escaped
lazy from gpulayer.wire.api.responses.diagnosis import LoggedError

# Rate-limits trio's accept errors, which it logs ten times per second with a traceback.
ACCEPT_ERROR_LOG_SECONDS = 60.0
RECENT_MAX = 20
REASON_CHARS_MAX = 300
_recent: deque[LoggedError] = deque(maxlen=RECENT_MAX)

Summarizer = Callable[[EventDict], list[str]]


def configure_logs(log_format: str, *, least: int = logging.INFO, summarize: Summarizer | None = None) -> None:
    """Set up logging at level `least` and above. `log_format` is `json`, `text` or `auto` (the same as `text`).

    With `summarize`, the lines that it returns replace each record of the level info.
    """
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
            _remembered,
            _LineWriter(renderer, summarize),
        ],
        wrapper_class=structlog.make_filtering_bound_logger(least),
        cache_logger_on_first_use=True,
    )
    refused = logging.getLogger("trio.serve_listeners")
    refused.handlers = [_AcceptErrorHandler()]
    refused.propagate = False


def recent_errors() -> list[LoggedError]:
    return list(_recent)


def _remembered(logger: WrappedLogger, method: str, event: EventDict) -> EventDict:
    if event["level"] in ("warning", "error"):
        reason = escaped(str(event.get("reason") or event.get("text") or ""))[:REASON_CHARS_MAX]
        _recent.append({"timestamp": event["timestamp"], "event": event["event"], "reason": reason})
    return event


class _LineWriter:
    """The final processor, which writes the line.

    Write errors (a full disk, a closed pipe) are not raised; the next line reports their count in `lines_lost`.
    """

    def __init__(self, render: Processor, summarize: Summarizer | None) -> None:
        self._summarize = summarize
        self._render = render
        self._writing = threading.RLock()
        self._lost = 0
        self._is_cut = False

    def __call__(self, logger: WrappedLogger, method: str, event: EventDict) -> NoReturn:
        with self._writing:
            if self._lost:
                event["lines_lost"] = self._lost
            if self._summarize is not None and event["level"] == "info":
                lines = self._summarize(event)
            else:
                lines = [str(self._render(logger, method, event))]
            text = "".join(f"{escaped(line)}\n" for line in lines).encode()
            rest = b"\n" + text if self._is_cut else text
            try:
                while rest:
                    # Bypass the buffer, which would keep the rejected data and fail again at exit.
                    rest = rest[os.write(sys.stderr.fileno(), rest) :]
                    self._is_cut = bool(rest)
            except OSError:
                self._lost += 1
            else:
                self._lost = 0
        raise structlog.DropEvent


class _AcceptErrorHandler(logging.Handler):
    """Logs that connections cannot be accepted because the process is out of file descriptors."""

    def __init__(self) -> None:
        super().__init__()
        self._logged_at = -math.inf

    def emit(self, record: logging.LogRecord) -> None:
        if time.monotonic() - self._logged_at < ACCEPT_ERROR_LOG_SECONDS:
            return
        self._logged_at = time.monotonic()
        hint = (
            "find the clients with ss -xp or ss -tp, or raise the limit with ulimit -n or LimitNOFILE= in the "
            "systemd unit"
        )
        structlog.get_logger().warning("connections.wait", reason=record.getMessage(), hint=hint)

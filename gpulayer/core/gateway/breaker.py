"""Remember that a server outside the cluster is failing, so that requests with an alternative do not wait for it. Pure.

    working ── it is unreachable or silent, or FAILURES_MAX in a row ──> paused ── PAUSE_SECONDS ──> on trial
       ^                                                                   ^── the trial fails ─────────┤
       └────────────────────────────────────── any request succeeds ────────────────────────────────────┘

A request without an alternative is sent in every state.
"""

import math

FAILURES_MAX = 5
PAUSE_SECONDS = 10.0


class Breaker:
    def __init__(self) -> None:
        self._failures = 0
        self._paused_until: float | None = None
        self._succeeded_at = -math.inf

    def is_available(self, now: float, in_flight: int) -> bool:
        """A trial is one request at a time, because each may wait for the whole timeout."""
        return self._paused_until is None or (now >= self._paused_until and not in_flight)

    def succeeded(self, now: float) -> bool:
        """Return whether the server was paused or on trial."""
        was_paused = self._paused_until is not None
        self._paused_until = None
        self._failures = 0
        self._succeeded_at = now
        return was_paused

    def failed(self, now: float, *, silent_since: float | None = None) -> bool:
        """Return whether this pauses a working server. `silent_since` is set if the request got no response at all."""
        self._failures += 1
        # One slow request says nothing about a server that has answered others meanwhile.
        is_down = silent_since is not None and self._succeeded_at < silent_since
        was_working = self._paused_until is None
        if is_down or self._failures >= FAILURES_MAX or not was_working:
            self._paused_until = now + PAUSE_SECONDS
        return was_working and self._paused_until is not None

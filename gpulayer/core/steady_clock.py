"""A wall clock that is slow to believe a jump ahead.

A wrong jump would expire tokens and end waits, which setting the time back does not undo.
"""

from gpulayer.model.units import NEVER, Instant

JUMP_SECONDS_MIN = 60.0
# Time daemons correct a wrong step within a few of their polls.
DOUBT_SECONDS = 600.0


class SteadyClock:
    def __init__(self, wall_utc: float, now: Instant) -> None:
        self._offset = wall_utc - now
        self._ahead_since = NEVER
        self.has_jumped = False
        """Set when a jump is accepted. The caller resets it."""

    def read(self, wall_utc: float, now: Instant, cluster_utc: float) -> float:
        """A jump that only catches up with cluster time is believed at once."""
        if wall_utc - max(now + self._offset, cluster_utc) > JUMP_SECONDS_MIN:
            self._ahead_since = min(self._ahead_since, now)
            if now - self._ahead_since < DOUBT_SECONDS:
                return now + self._offset
            self.has_jumped = True
        self._offset = wall_utc - now
        self._ahead_since = NEVER
        return wall_utc

"""Decide when a node surveys its disks. Pure.

Reading the free space costs nothing, but a survey lists every item and asks the leader.
"""

import math
from collections.abc import Mapping

from gpulayer.core.disk.levels import Space
from gpulayer.model.units import Instant

# Between two surveys: at most, after a change, and while a shortage stays as it is.
IDLE_SECONDS, CHANGED_SECONDS, SHORT_SECONDS = 300.0, 2.0, 5.0
# A replica writes its files after it has started. Surveys therefore follow a change, at growing pauses.
SETTLING_SECONDS, SETTLING_FACTOR = 10.0, 4
# Such surveys take at most a fiftieth of the time.
PAUSE_PER_SECOND_OF_WORK = 50
# A disk that would be short within this time is surveyed ahead, so that the disk guard knows what can be freed.
FORECAST_SECONDS = 10.0
# Smaller changes of the free space are noise, such as the Raft log's.
NOISE_BYTES, NOISE_INODES = 2**20, 100


class Schedule:
    def __init__(self) -> None:
        self.is_filling = False
        """A disk is losing space, and is short or about to be. The caller should then read it more often."""
        self._latest: Mapping[str, Space] = {}
        self._latest_at = -math.inf
        self._around_survey: tuple[Mapping[str, Space], ...] = ()
        """The readings before and after the latest survey."""
        self._surveyed_at = -math.inf
        self._pause = 0.0
        self._surveyed_for: object = None
        self._idle_seconds = IDLE_SECONDS

    def is_due(self, spaces: Mapping[str, Space], changes: object, now: Instant) -> bool:
        """Take a reading of each disk. `changes` differs whenever the node has gained or lost an item."""
        seconds = max(now - self._latest_at, 0.01)
        self.is_filling = False
        for name, space in spaces.items():
            lost = self._latest.get(name, space).free_bytes - space.free_bytes
            self.is_filling |= lost > NOISE_BYTES and space.is_short(int(lost / seconds * FORECAST_SECONDS))
        self._latest = spaces
        self._latest_at = now

        short = {name: space for name, space in spaces.items() if space.is_short()}
        if any(_differ(then.get(name), space) for name, space in short.items() for then in self._around_survey):
            wait = 0.0
        elif self.is_filling:
            wait = CHANGED_SECONDS
        elif changes != self._surveyed_for:
            wait = max(CHANGED_SECONDS, self._pause)
        elif short or self._was_short():
            wait = max(SHORT_SECONDS, self._pause)
        else:
            wait = max(self._idle_seconds, self._pause)
        return now >= self._surveyed_at + wait

    def surveyed(self, spaces: Mapping[str, Space], changes: object, now: Instant, *, work_seconds: float) -> None:
        """Take the reading after a survey, and the `changes` from before it."""
        self._around_survey = self._latest, spaces
        is_first = self._surveyed_for is None
        if changes != self._surveyed_for and not is_first:
            self._idle_seconds = SETTLING_SECONDS
        else:
            self._idle_seconds = min(IDLE_SECONDS, self._idle_seconds * SETTLING_FACTOR)
        self._surveyed_at = now
        self._surveyed_for = changes
        self._pause = PAUSE_PER_SECOND_OF_WORK * work_seconds

    def _was_short(self) -> bool:
        return any(space.is_short() for then in self._around_survey for space in then.values())


def _differ(before: Space | None, after: Space) -> bool:
    if before is None:
        return True
    has_other_bytes = abs(before.free_bytes - after.free_bytes) > NOISE_BYTES
    return has_other_bytes or abs(before.free_inodes - after.free_inodes) > NOISE_INODES

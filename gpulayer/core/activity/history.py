"""Keep about an hour of one node's measurements in bounded memory. Pure.

Time is counted in steps of the node's monotonic clock. A track holds one row of 32-bit floats for each step in which
its subject was measured, so a short job takes little room. Each kind of subject has its own limit, so batch jobs cannot
displace services.
"""

from array import array
from bisect import bisect_left
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from gpulayer.model.ids import JobId
from gpulayer.model.serving.gateway import EXPOSED_MAX

STEP_SECONDS: Final = 10
STEPS_MAX: Final = 360
# A job's series ends up to two steps in the past.
STEPS_KEPT: Final = STEPS_MAX + 3
TRACKS_MAX: Final = 256


class Track:
    """One subject's rows, which all have the same length, in order of their steps."""

    __slots__ = ("_values", "_width", "steps")

    def __init__(self, width: int) -> None:
        self.steps = array("i")
        self._values = array("f")
        self._width = width

    def append(self, step: int, row: Sequence[float]) -> None:
        assert len(row) == self._width
        self.steps.append(step)
        self._values.extend(row)

    def drop_before(self, step: int) -> None:
        if count := bisect_left(self.steps, step):
            del self.steps[:count], self._values[: count * self._width]

    def rows(self, steps: range) -> Iterator[tuple[int, list[float]]]:
        for place in range(bisect_left(self.steps, steps.start), bisect_left(self.steps, steps.stop)):
            yield self.steps[place], self._values[place * self._width : (place + 1) * self._width].tolist()


class Tracks[K]:
    """A bounded number of tracks. A new subject displaces the one that has gone longest without a row."""

    def __init__(self, count_max: int = TRACKS_MAX) -> None:
        self.by_key: dict[K, Track] = {}
        """The least recently written first."""
        self.complete_from = 0
        """No row of this or a later step has been dropped for lack of room."""
        self._count_max = count_max

    def record(self, step: int, rows: Mapping[K, Sequence[float]]) -> None:
        """Add the rows of a step, which must be later than all earlier ones, and drop expired rows."""
        for key, track in list(self.by_key.items()):
            track.drop_before(step - STEPS_KEPT + 1)
            if not track.steps:
                del self.by_key[key]
        # Known subjects go first, so that a crowd of new ones cannot displace a subject that is still measured.
        for key in sorted(rows, key=lambda key: key not in self.by_key):
            if key in self.by_key or self._make_room(step):
                self.by_key[key] = self.by_key.pop(key) if key in self.by_key else Track(len(rows[key]))
                self.by_key[key].append(step, rows[key])

    def _make_room(self, step: int) -> bool:
        if len(self.by_key) < self._count_max:
            return True
        key, oldest = next(iter(self.by_key.items()))
        self.complete_from = max(self.complete_from, oldest.steps[-1] + 1)
        if oldest.steps[-1] == step:
            return False
        del self.by_key[key]
        return True

    def rows(self, key: K, steps: range) -> Iterator[tuple[int, list[float]]]:
        return self.by_key[key].rows(steps) if key in self.by_key else iter(())


class History:
    """All tracks of a node. rows.py defines their columns."""

    def __init__(self, first_step: int) -> None:
        self.last_step = first_step - 1
        """The newest step that has been recorded."""
        self.host: Tracks[None] = Tracks()
        self.gpus: Tracks[str] = Tracks()
        self.services: Tracks[JobId] = Tracks()
        self.batches: Tracks[JobId] = Tracks()
        self.traffic: Tracks[JobId] = Tracks(EXPOSED_MAX)
        self._first_step = first_step

    @property
    def jobs(self) -> frozenset[JobId]:
        return frozenset((*self.services.by_key, *self.batches.by_key, *self.traffic.by_key))

    @property
    def complete_from(self) -> int:
        """The step from which a service without a row had no replica on this node."""
        return max(self._first_step, self.services.complete_from)

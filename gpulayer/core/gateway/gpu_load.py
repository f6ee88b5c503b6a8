"""Turn samples of a replica's GPU utilization into a figure that changes rarely enough for gossip. Pure."""

from collections.abc import Mapping, Sequence
from typing import Final

from gpulayer.model.ids import AttemptId

SAMPLE_SECONDS: Final = 1.0
SAMPLES_PER_REPORT: Final = 3
STEP_PERCENT: Final = 10


class GpuLoadMeter:
    """Reports each attempt's mean utilization in steps, once it has moved a whole step from the last report."""

    def __init__(self) -> None:
        self.percents: dict[AttemptId, int] = {}
        self._samples: dict[AttemptId, list[int]] = {}
        self._count = 0

    def sample(self, busy: Mapping[AttemptId, Sequence[int | None]]) -> bool:
        """Take the utilization of each attempt's GPUs (None if unknown), and return whether `percents` has changed."""
        for attempt, values in busy.items():
            self._samples.setdefault(attempt, []).extend(value for value in values if value is not None)
        self._count += 1
        if self._count % SAMPLES_PER_REPORT:
            return False
        before = self.percents
        self.percents = {}
        for attempt, samples in self._samples.items():
            if samples:
                mean = sum(samples) / len(samples)
                last = before.get(attempt)
                is_close = last is not None and abs(mean - last) < STEP_PERCENT
                self.percents[attempt] = before[attempt] if is_close else STEP_PERCENT * round(mean / STEP_PERCENT)
        self._samples = {}
        return self.percents != before

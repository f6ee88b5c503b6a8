"""Average the readings of a node's GPUs, and track since when each held GPU has been idle. Pure."""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from msgspec import Struct

from gpulayer.model.ids import AttemptId
from gpulayer.model.nodes.activity import IDLE_BELOW_PERCENT, GpuUse

# A smaller difference between the two clocks is noise, which must not make an idle GPU's figures change.
CLOCK_STEP_SECONDS_MIN: Final = 2.0


class GpuSample(Struct, frozen=True, kw_only=True):
    """One reading of a device, and the attempts that hold it."""

    uuid: str
    percent: int | None
    memory_used_mib: int | None
    holders: frozenset[AttemptId] = frozenset()


@dataclass(slots=True)
class _Gpu:
    latest: GpuSample
    percent_sum: int = 0
    count: int = 0
    idle_since: float | None = None


class GpuMeter:
    def __init__(self) -> None:
        self._gpus: dict[str, _Gpu] = {}
        self._utc_offset = 0.0

    def sample(self, samples: Iterable[GpuSample], now: float) -> None:
        """Take a reading of every device. `now` is monotonic."""
        before = self._gpus
        self._gpus = {}
        for sample in samples:
            gpu = self._gpus[sample.uuid] = before.get(sample.uuid) or _Gpu(sample)
            if sample.percent is None or sample.percent >= IDLE_BELOW_PERCENT or not sample.holders:
                gpu.idle_since = None
            elif gpu.idle_since is None or sample.holders.isdisjoint(gpu.latest.holders):
                gpu.idle_since = now
            if sample.percent is not None:
                gpu.percent_sum += sample.percent
                gpu.count += 1
            gpu.latest = sample

    def take(self, now: float, now_utc: float) -> tuple[GpuUse, ...]:
        """Return each device's use since the previous call. `sample` must have been called in between."""
        if abs(now_utc - now - self._utc_offset) >= CLOCK_STEP_SECONDS_MIN:
            self._utc_offset = now_utc - now
        uses = tuple(
            GpuUse(
                uuid=uuid,
                percent=None if gpu.latest.percent is None else round(gpu.percent_sum / gpu.count),
                memory_used_mib=gpu.latest.memory_used_mib,
                idle_since_utc=None if gpu.idle_since is None else gpu.idle_since + self._utc_offset,
            )
            for uuid, gpu in self._gpus.items()
        )
        for gpu in self._gpus.values():
            gpu.percent_sum = gpu.count = 0
        return uses

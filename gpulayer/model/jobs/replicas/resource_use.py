"""What the attempts of a batch job have used, as their nodes have sampled it."""

from msgspec import Struct


class ResourceUse(Struct, frozen=True, kw_only=True):
    """A figure of 0 was not measured."""

    gpu_samples: int = 0
    gpu_percent_sum: int = 0
    gpu_memory_peak_mib: int = 0
    """On the fullest GPU."""
    memory_peak_mib: int = 0
    """Of the largest process."""

    @property
    def gpu_percent(self) -> int | None:
        return round(self.gpu_percent_sum / self.gpu_samples) if self.gpu_samples else None

    def __add__(self, other: ResourceUse) -> ResourceUse:
        return ResourceUse(
            gpu_samples=self.gpu_samples + other.gpu_samples,
            gpu_percent_sum=self.gpu_percent_sum + other.gpu_percent_sum,
            gpu_memory_peak_mib=max(self.gpu_memory_peak_mib, other.gpu_memory_peak_mib),
            memory_peak_mib=max(self.memory_peak_mib, other.memory_peak_mib),
        )

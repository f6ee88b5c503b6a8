"""Account for GPU memory that a job shares with a desktop, with the host, or with another MIG instance. Pure."""

from collections.abc import Iterable
from typing import NamedTuple

from gpulayer.model.nodes.inventory import DeviceReading
from gpulayer.model.units import Instant, format_size

STEP_MIB = 256
SHRINK_AFTER_SECONDS = 300.0


class DesktopReserve(NamedTuple):
    """The memory that placement sets aside for a desktop.

    Each change is an entry in the Raft log. So it grows in steps, and shrinks only after a long time of lower use.
    """

    mib: int = 0
    needed_at: Instant = Instant(0.0)
    """The last time at which the desktop used about that much."""

    def after(self, used_mib: int, now: Instant) -> DesktopReserve:
        rounded_mib = -(-used_mib // STEP_MIB) * STEP_MIB
        if used_mib and rounded_mib + STEP_MIB >= self.mib:
            return DesktopReserve(max(self.mib, rounded_mib), now)
        if now - self.needed_at >= SHRINK_AFTER_SECONDS:
            return DesktopReserve(rounded_mib, now)
        return self


def sharing_variables(devices: Iterable[DeviceReading]) -> dict[str, str]:
    """Tell a run which part of the total that CUDA reports is left for jobs, on the fullest of its GPUs."""
    percents = [100 * _left_mib(each) // (each.visible_mib or each.memory_mib) for each in devices if _neighbour(each)]
    return {"GPULAYER_GPU_MEMORY_PERCENT": str(min(100, *percents))} if percents else {}


def sharing_notes(devices: Iterable[DeviceReading]) -> list[str]:
    """Return a line for a run's log about each GPU whose memory is shared."""
    return [
        f"GPU {each.index} shares its memory with {_neighbour(each)}, which leaves {format_size(_left_mib(each))}"
        for each in devices
        if _neighbour(each)
    ]


def _left_mib(device: DeviceReading) -> int:
    return max(0, device.memory_mib - device.desktop_mib - device.notebook_mib)


def _neighbour(device: DeviceReading) -> str:
    if device.notebook_mib:
        return "an idle process of yours"
    if device.visible_mib:
        return "the host" if device.shares_host_memory else "another MIG instance"
    return "a desktop" if device.desktop_mib and device.memory_mib else ""

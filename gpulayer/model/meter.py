"""Count the bytes of a transfer, and describe its progress in the same words everywhere."""

import re
from collections import deque

from msgspec import Struct

from gpulayer.model.units import format_bytes, format_duration

# The rate is the mean over about this long.
RATE_SECONDS = 10.0
_TRANSFER = re.compile(
    r"(?:^|; )((?:copying|fetching|restoring) its (?:inputs|checkpoint)[^:;]*: (?:\d|starting)[^;]*)"
)


class Meter(Struct):
    """One thread writes it, and others may read it."""

    done_bytes: int = 0
    total_bytes: int = 0
    resumed_bytes: int = 0
    """The part of `done_bytes` that an earlier transfer has brought, which says nothing about the rate."""
    expected_bytes: int = 0
    """An estimate for the parts that `total_bytes` does not have yet."""

    def add(self, count: int) -> None:
        self.done_bytes += count

    def add_resumed(self, count: int) -> None:
        self.resumed_bytes += count
        self.done_bytes += count

    def become(self, other: Meter) -> None:
        self.done_bytes = other.done_bytes
        self.total_bytes = other.total_bytes
        self.resumed_bytes = other.resumed_bytes
        self.expected_bytes = other.expected_bytes


class MeterReader:
    def __init__(self, meter: Meter, now: float) -> None:
        self.meter = meter
        self._readings = deque([(now, meter.done_bytes - meter.resumed_bytes)], maxlen=1000)

    def text(self, now: float) -> str:
        meter = self.meter
        readings = self._readings
        moved = meter.done_bytes - meter.resumed_bytes
        if moved < readings[-1][1]:  # another try has begun
            readings.clear()
        readings.append((now, moved))
        while len(readings) > 2 and readings[1][0] <= now - RATE_SECONDS:
            readings.popleft()
        since, moved_then = readings[0]
        rate = (moved - moved_then) / (now - since) if now > since else 0.0
        return progress_text(meter.done_bytes, meter.total_bytes + meter.expected_bytes, rate)


def transfer_in(text: str) -> str:
    """Return the clause with the progress of inputs or a checkpoint, if a reason's text has one."""
    return found[1] if (found := _TRANSFER.search(text)) else ""


def without_transfer(text: str) -> str:
    return _TRANSFER.sub("", text)


def progress_text(done_bytes: int, total_bytes: int, bytes_per_second: float) -> str:
    """`total_bytes` is 0 if it is unknown."""
    if not done_bytes and not total_bytes:
        return "starting"
    has_total = total_bytes >= done_bytes
    text = (
        f"{100 * done_bytes // total_bytes}% of {format_bytes(total_bytes)}" if has_total else format_bytes(done_bytes)
    )
    if bytes_per_second <= 1:
        return text
    text += f", {format_bytes(int(bytes_per_second))}/s"
    seconds_left = (total_bytes - done_bytes) / bytes_per_second
    return f"{text}, {format_duration(max(1, round(seconds_left)))} left" if has_total else text

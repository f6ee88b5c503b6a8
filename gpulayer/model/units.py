"""Parse and format quantities. Internally, durations are seconds, sizes are MiB and GPUs are thousandths.

Every parser raises an InvalidRequest that names the value and gives a valid example.
"""

import math
import re
from datetime import UTC, datetime, timedelta
from typing import NewType

from gpulayer.model.errors import InvalidRequest

Instant = NewType("Instant", float)
"""Seconds on a monotonic clock of the process; comparable only within it."""
Duration = NewType("Duration", float)
"""Seconds."""
Mib = NewType("Mib", int)

NEVER = Instant(math.inf)
MILLI = 1000
"""Milli-GPUs in a whole GPU."""

_SECONDS = {
    **dict.fromkeys(("ms", "msec"), 0.001),
    **dict.fromkeys(("s", "sec", "secs", "second", "seconds"), 1.0),
    **dict.fromkeys(("m", "min", "mins", "minute", "minutes"), 60.0),
    **dict.fromkeys(("h", "hr", "hrs", "hour", "hours"), 3600.0),
    **dict.fromkeys(("d", "day", "days"), 86400.0),
}
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_LAST_UTC = datetime(9999, 12, 31, tzinfo=UTC).timestamp()
_MIB = {
    **dict.fromkeys(("k", "ki", "kib"), 1 / 1024),
    **dict.fromkeys(("m", "mi", "mib"), 1.0),
    **dict.fromkeys(("g", "gi", "gib"), 1024.0),
    **dict.fromkeys(("t", "ti", "tib"), 1024.0**2),
    "kb": 1e3 / 2**20,
    "mb": 1e6 / 2**20,
    "gb": 1e9 / 2**20,
    "tb": 1e12 / 2**20,
}
DURATION_MAX = Duration(10 * 365 * 86400.0)
MIB_MAX = Mib(2**40)


def parse_duration(text: str, what: str = "duration") -> Duration:
    """Parse `90s`, `1h30m`, `30 min` or Slurm's `[D-]HH:MM:SS`. A bare number other than 0 is rejected."""
    cleaned = text.strip().lower()
    if cleaned == "0":
        return Duration(0.0)
    if clock := re.fullmatch(r"(?:(\d+)-)?(\d+):([0-5]\d):([0-5]\d)", cleaned):
        cleaned = "{}d{}h{}m{}s".format(*clock.groups("0"))
    elif clock := re.fullmatch(r"(\d+):([0-5]\d)", cleaned):
        raise InvalidRequest(
            f"{what}: {text!r} is ambiguous: it may be hours and minutes, or minutes and seconds",
            hint="use {0}h{1}m or {0}m{1}s".format(*clock.groups()),
            field=what,
        )
    part = r"(\d+(?:\.\d+)?)\s*([a-z]+)\s*"
    parts = re.findall(part, cleaned) if re.fullmatch(f"(?:{part})+", cleaned) else []
    if not parts or any(unit not in _SECONDS for _, unit in parts):
        raise InvalidRequest(
            f"{what}: {text!r} is not a duration",
            hint="use a form such as 90s, 15m, 24h or 1h30m; the units are ms, s, m, h and d",
            field=what,
        )
    seconds = sum(float(number) * _SECONDS[unit] for number, unit in parts)
    if seconds > DURATION_MAX:
        raise InvalidRequest(
            f"{what}: {text!r} is longer than ten years", hint="use a form such as 90s, 15m or 24h", field=what
        )
    return Duration(seconds)


def format_duration(seconds: float) -> str:
    """Format a duration with at most two units: `0.5s`, `90s`, `15m`, `1h30m`."""
    if seconds < 0:
        return "-" + format_duration(-seconds)
    if seconds < 10 and seconds != int(seconds):
        return f"{seconds:.1f}s"
    whole = round(seconds)
    if whole < 120:
        return f"{whole}s"
    days, rest = divmod(whole, 86400)
    hours, rest = divmod(rest, 3600)
    minutes, secs = divmod(rest, 60)
    parts = [(days, "d"), (hours, "h"), (minutes, "m"), (secs, "s")]
    shown = [f"{number}{unit}" for number, unit in parts if number]
    return "".join(shown[:2])


def format_exact_duration(seconds: float) -> str:
    """Format a duration so that `parse_duration` returns it unchanged."""
    short = format_duration(seconds)
    if parse_duration(short) == seconds:
        return short
    return (repr(seconds) if "e" not in repr(seconds) else f"{seconds:.30f}").removesuffix(".0") + "s"


def format_time(at_utc: float, *, seen_from_utc: float) -> str:
    """Format a time as `14:02 UTC`, with the date if it is on another day than `seen_from_utc`."""
    at = time_of(at_utc)
    is_same_day = at.date() == time_of(seen_from_utc).date()
    return at.strftime("%H:%M UTC" if is_same_day else "%Y-%m-%d %H:%M UTC")


def time_of(at_utc: float) -> datetime:
    """Return a time in UTC. A later one than `datetime` can hold is its last, because `apply` must not raise."""
    return _EPOCH + timedelta(seconds=int(min(at_utc, _LAST_UTC)))


def parse_size(text: str, what: str = "size") -> Mib:
    """Parse `24GiB`, `512MiB` or `80GB` as MiB, rounded up. A bare number is rejected."""
    match = re.fullmatch(r"(\d+(?:\.\d+)?)\s*([a-z]+)", text.strip().lower())
    factor = _MIB.get(match[2]) if match else None
    if match is None or factor is None:
        raise InvalidRequest(
            f"{what}: {text!r} is not a size",
            hint="use a form such as 24GiB, 512MiB or 80GB; the units are KiB, MiB, GiB, TiB, KB, MB, GB and TB",
            field=what,
        )
    mib = float(match[1]) * factor
    if mib > MIB_MAX:  # check first, because infinity cannot be rounded
        raise InvalidRequest(f"{what}: {text!r:.80} is more than 1 EiB", hint="use a size such as 24GiB", field=what)
    return Mib(math.ceil(mib))


def format_size(mib: int) -> str:
    """Format a size as `24GiB`, `1.5GiB` or `512MiB`, rounded down so that the displayed amount can be requested."""
    if mib >= 1024 and mib % 1024 == 0:
        return f"{mib // 1024}GiB"
    if mib >= 1024:
        tenths = mib * 10 // 1024
        return f"{tenths // 10}.{tenths % 10}GiB"
    return f"{mib}MiB"


def format_bytes(count: int) -> str:
    """Return an approximate size, such as 512 B or 1.5 MiB."""
    for unit, size in (("GiB", 2**30), ("MiB", 2**20), ("KiB", 2**10)):
        if count >= size:
            return f"{count / size:.1f} {unit}"
    return f"{count} B"


def parse_gpus(value: str | int | float, what: str = "gpus") -> int:
    """Parse GPUs per replica as thousandths. The value must be a share below 1 or a whole number."""
    try:
        number = float(value)
    except ValueError, OverflowError:
        raise InvalidRequest(
            f"{what}: {value!r:.80} is not a number", hint="use 1, 2, or a share such as 0.5", field=what
        ) from None
    if not math.isfinite(number) or number < 0 or number > 1024:
        raise InvalidRequest(
            f"{what}: {value} is not between 0 and 1024", hint="use 1, 2, or a share such as 0.5", field=what
        )
    if number == 0 and isinstance(value, str) and "." in value:
        raise InvalidRequest(
            f"{what}: {value} is an empty share", hint="use 0 for no GPU, or a share such as 0.5", field=what
        )
    milli = round(number * MILLI)
    if abs(milli - number * MILLI) > 1e-6 or (milli == 0 and number > 0):
        raise InvalidRequest(
            f"{what}: {value} is finer than a thousandth of a GPU",
            hint="use a number such as 0.5, 0.25 or 0.125",
            field=what,
        )
    if number > 1 and not number.is_integer():
        raise InvalidRequest(
            f"{what}: {value} is above 1 and not a whole number",
            hint="use a whole number, or a share below 1",
            field=what,
        )
    return milli


def parse_cpus(value: str | int | float, what: str = "cpus") -> int:
    """Return a number of CPUs in thousandths. `500m` is 0.5, as in Kubernetes."""
    in_milli = re.fullmatch(r"\s*(\d+)m\s*", value) if isinstance(value, str) else None
    try:
        number = float(in_milli[1]) / MILLI if in_milli else float(value)
    except ValueError, OverflowError:
        raise InvalidRequest(
            f"{what}: {value!r:.80} is not a number", hint="use a number such as 4 or 0.5", field=what
        ) from None
    if not 0 <= number <= 100_000:
        raise InvalidRequest(
            f"{what}: {value} is not between 0 and 100000", hint="use a number such as 4 or 0.5", field=what
        )
    milli = round(number * MILLI)
    if abs(milli - number * MILLI) > 1e-6 or (milli == 0 and number > 0):
        raise InvalidRequest(
            f"{what}: {value} is finer than a thousandth", hint="use a number such as 4 or 0.5", field=what
        )
    return milli


def format_gpus(milli: int) -> str:
    return str(milli // MILLI) if milli % MILLI == 0 else f"{milli / MILLI:g}"


def parse_count(value: str | int, what: str, *, least: int = 0, most: int = 1_000_000) -> int:
    """Parse a whole number within bounds."""
    try:
        number = int(str(value).strip())
    except ValueError:
        raise InvalidRequest(
            f"{what}: {value!r} is not a whole number", hint=f"use a number from {least} to {most}", field=what
        ) from None
    if not least <= number <= most:
        raise InvalidRequest(
            f"{what}: {number} is not between {least} and {most}",
            hint=f"use a number from {least} to {most}",
            field=what,
        )
    return number


def counted(count: int, one: str, several: str = "") -> str:
    """Format a count: `1 replica`, `2 replicas`."""
    return f"{count} {one if count == 1 else several or one + 's'}"


def format_latency(seconds: float) -> str:
    """Format a short time with three digits: `12.5ms`, `1.25s`."""
    return f"{seconds * 1000:.3g}ms" if seconds < 0.9995 else f"{seconds:.3g}s"


def share(milli: int) -> int | float:
    """Return thousandths as a plain number: 2, 0.5."""
    return milli // MILLI if milli % MILLI == 0 else milli / MILLI

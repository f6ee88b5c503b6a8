"""The owners' limits as the command line and files write them."""

from __future__ import annotations

from collections.abc import Callable

from gpulayer.model.errors import InvalidRequest
from gpulayer.model.owner_limits import LIFTED, LIMITS
from gpulayer.model.units import MILLI, format_exact_duration, parse_count, parse_cpus, parse_duration, parse_size

KEY_OF_OPTION = {limit.option: key for key, limit in LIMITS.items()}


def limit_of(option: str, value: str | int | float) -> float | str | None:
    """Return a limit's value in JSON."""
    limit, text = LIMITS[KEY_OF_OPTION[option]], str(value)
    if text in ("unlimited", "default"):
        return text if text == "unlimited" else None
    parsers: dict[str, Callable[[str, str], float]] = {
        "seconds": parse_duration,
        "size": parse_size,
        "count": parse_count,
    }
    number = parse_cpus(text, option) / MILLI if limit.kind == "cpus" else parsers[limit.kind](text, option)
    if not limit.least <= number <= limit.most:
        message = f"{option}: {text} is not between {limit.shown(limit.least)} and {limit.shown(limit.most)}"
        raise InvalidRequest(message, hint="use such a value, or unlimited", field=option)
    return number


def written_limit(key: str, value: float | str) -> float | str:
    """The inverse of `limit_of`."""
    if isinstance(value, str) or value == LIFTED:
        return "unlimited"
    if (kind := LIMITS[key].kind) == "size":
        return f"{value // 1024}GiB" if value and value % 1024 == 0 else f"{value}MiB"
    return format_exact_duration(value) if kind == "seconds" else value

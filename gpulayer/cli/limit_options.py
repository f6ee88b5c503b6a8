"""The owners' limits as the command line and files write them."""

from __future__ import annotations

from collections.abc import Callable

from gpulayer.model.errors import InvalidRequest
from gpulayer.model.owner_limits import LIFTED, LIMITS
from gpulayer.model.units import MILLI, parse_count, parse_cpus, parse_duration, parse_size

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
        "cpus": lambda text, option: parse_cpus(text, option) / MILLI,
        "gpus": _parse_total_gpus,
    }
    number = parsers[limit.kind](text, option)
    if not limit.least <= number <= limit.most:
        message = f"{option}: {text} is not between {limit.shown(limit.least)} and {limit.shown(limit.most)}"
        raise InvalidRequest(message, hint="use such a value, or unlimited", field=option)
    return number


def _parse_total_gpus(text: str, option: str) -> float:
    """Unlike the GPUs of one replica, a sum may be any number, such as 2.5."""
    try:
        return float(text)
    except ValueError:
        hint = "use a number of GPUs, such as 4 or 0.5, or unlimited"
        raise InvalidRequest(f"{option}: {text!r:.80} is not a number", hint=hint, field=option) from None


def written_limit(key: str, value: float | str) -> float | str:
    """The inverse of `limit_of`."""
    if isinstance(value, str) or value == LIFTED:
        return "unlimited"
    limit = LIMITS[key]
    return limit.exact(value) if limit.kind in ("size", "seconds") else value

"""The owners' limits as the command line and files write them."""

import re
from collections.abc import Callable
from decimal import Decimal

from gpulayer.model.errors import InvalidRequest
from gpulayer.model.scheduling.owner_limits import LIFTED, LIMITS
from gpulayer.model.units import MILLI, parse_count, parse_cpus, parse_duration, parse_size

_FACTORS = {"": 1, "k": 10**3, "m": 10**6, "b": 10**9, "g": 10**9}
KEY_OF_OPTION = {limit.option: key for key, limit in LIMITS.items()}


def limit_of(option: str, value: str | int | float) -> float | str | None:
    """Return a limit's value in JSON."""
    limit = LIMITS[KEY_OF_OPTION[option]]
    text = str(value)
    if text in ("unlimited", "default"):
        return text if text == "unlimited" else None
    parsers: dict[str, Callable[[str, str], float]] = {
        "seconds": parse_duration,
        "size": parse_size,
        "count": parse_count,
        "cpus": lambda text, option: parse_cpus(text, option) / MILLI,
        "gpus": _parse_total_gpus,
        "hours": _parse_monthly_hours,
        "amount": lambda text, option: parse_amount(option, text, without_limit="unlimited"),
    }
    number = parsers[limit.kind](text, option)
    if not limit.least <= number <= limit.most:
        message = f"{option}: {text} is not between {limit.shown(limit.least)} and {limit.shown(limit.most)}"
        raise InvalidRequest(message, hint="use such a value, or unlimited", field=option)
    return number


def parse_amount(option: str, text: str, *, without_limit: str = "0 for no limit") -> int:
    """Parse a whole number that may have a suffix, such as 50k or 1.5M."""
    found = re.fullmatch(r"([0-9]{1,15}(?:\.[0-9]{1,9}(?=[kmbg]))?)([kmbg]?)", text.strip().lower())
    value = Decimal(found[1]) * _FACTORS[found[2]] if found else None
    if value is None or value % 1:
        problem = "cannot be negative" if text.startswith("-") else "is not a whole number"
        hint = f"use a number such as 60, 50k or 2M, or {without_limit}"
        raise InvalidRequest(f"{option} {text:.40} {problem}", hint=hint, field=option)
    return int(value)


def _parse_total_gpus(text: str, option: str) -> float:
    """Unlike the GPUs of one replica, a sum may be any number, such as 2.5."""
    try:
        return float(text)
    except ValueError:
        hint = "use a number of GPUs, such as 4 or 0.5, or unlimited"
        raise InvalidRequest(f"{option}: {text!r:.80} is not a number", hint=hint, field=option) from None


def _parse_monthly_hours(text: str, option: str) -> float:
    try:
        return float(text.removesuffix("/month"))
    except ValueError:
        message = f"{option}: {text!r:.80} is not a number of GPU-hours per month"
        raise InvalidRequest(message, hint="use a value such as 200/month, or unlimited", field=option) from None


def written_limit(key: str, value: float | str) -> float | str:
    """The inverse of `limit_of`."""
    if isinstance(value, str) or value == LIFTED:
        return "unlimited"
    limit = LIMITS[key]
    return limit.exact(value) if limit.kind in ("size", "seconds", "hours") else value

"""Parse the times of --begin. Pure."""

import re
from datetime import date, datetime, time, timedelta

from gpulayer.optional.slurm.cli.options import Given

_SECONDS = {"": 1, "second": 1, "minute": 60, "hour": 3600, "day": 86400, "week": 7 * 86400}
_HOURS = {"midnight": 0, "elevenses": 11, "noon": 12, "fika": 15, "teatime": 16}
_DAY = (
    r"(?P<word>today|tomorrow)|(?P<iso>[0-9]{4}-[0-9]{1,2}-[0-9]{1,2})"
    r"|(?P<month>[0-9]{2})[/.]?(?P<day>[0-9]{2})(?:[/.]?(?P<year>[0-9]{2}))?"
)
_TIME = (
    rf"(?P<named>{'|'.join(_HOURS)})"
    r"|(?P<hour>[0-9]{1,2})(?=:| ?[ap]m)(?::(?P<minute>[0-9]{2})(?::(?P<second>[0-9]{2}))?)? ?(?P<half>[ap]m)?"
)


def start_time(given: Given, now: datetime) -> datetime | None:
    """Return when a job may start, or None for at once. Both times are local, and have no zone."""
    text = given.value.strip().lower()
    if found := re.fullmatch(r"now(?:\+([0-9]{1,9}) ?(?:(second|minute|hour|day|week)s?)?)?", text):
        seconds = int(found[1] or 0) * _SECONDS[found[2] or ""]
    else:
        seconds = None
    try:
        # A change of the clocks must not lengthen or shorten an interval.
        start = _on_calendar(text, now) if seconds is None else datetime.fromtimestamp(now.timestamp() + seconds)
    except ValueError, OverflowError, OSError:
        hint = "use a value such as now+2hours, 16:00, tomorrow or 2030-01-20T12:34"
        raise given.invalid("is not a time", hint) from None
    return start if start > now else None


def _on_calendar(text: str, now: datetime) -> datetime:
    found = re.fullmatch(rf"(?:{_DAY})?[t -]?(?:{_TIME})?", text) or re.fullmatch(rf"(?:{_TIME}) (?:{_DAY})", text)
    if found is None or not any(found.groups()):
        raise ValueError(text)
    hour = _HOURS[found["named"]] if found["named"] else int(found["hour"] or 0)
    if found["half"]:
        hour = hour % 12 + (12 if found["half"] == "pm" else 0)
    clock = time(hour, int(found["minute"] or 0), int(found["second"] or 0))
    if found["iso"]:
        return datetime.combine(date(*map(int, found["iso"].split("-"))), clock)
    if found["month"]:
        year = 2000 + int(found["year"]) if found["year"] else now.year
        start = datetime.combine(date(year, int(found["month"]), int(found["day"])), clock)
        return start if found["year"] or start > now else start.replace(year=year + 1)
    start = datetime.combine(now.date(), clock)
    is_next_day = found["word"] == "tomorrow" or (not found["word"] and start <= now)
    return start + timedelta(days=1 if is_next_day else 0)

"""Read a time that a user has typed, such as that at which a job begins."""

import re
from datetime import datetime, time, timedelta
from zoneinfo import ZoneInfo

from gpulayer.model.errors import InvalidRequest
from gpulayer.model.units import parse_duration

_HINT = "use a form such as 22:00, 2027-03-01T06:00 or +2h"


def utc_of(begin: datetime | str, timezone: str | None = None, *, what: str = "begin") -> float:
    """Return a time in seconds. One without an offset is in `timezone`, or else in this machine's time zone."""
    try:
        zone = None if timezone is None else ZoneInfo(timezone)
    except KeyError, ValueError, OSError:
        hint = "use a name such as Europe/Berlin or UTC"
        raise InvalidRequest(f"timezone: {timezone!r:.80} is unknown", hint=hint, field="timezone") from None
    now = datetime.now(zone)
    try:
        if isinstance(begin, str) and begin.startswith(("+", "now+")):
            return now.timestamp() + parse_duration(begin.partition("+")[2], what)
        if isinstance(begin, str) and re.fullmatch(r"\d\d?:\d\d(:\d\d)?", begin):
            today = datetime.combine(now.date(), time(*map(int, begin.split(":"))), zone)  # type: ignore[arg-type]
            return (today if today > now else today + timedelta(days=1)).timestamp()
        at = begin if isinstance(begin, datetime) else datetime.fromisoformat(begin)
        if 2000 <= at.year < 2200:
            return (at if at.tzinfo else at.replace(tzinfo=zone)).timestamp()
    except ValueError, TypeError:
        pass
    raise InvalidRequest(f"{what}: {begin!r:.80} is not a time between 2000 and 2200", hint=_HINT, field=what)


def end_utc_of(end: datetime | str, what: str) -> float:
    """Return the time at which something ends. A date alone includes that day, as in "until 30 June"."""
    if isinstance(end, str) and re.fullmatch(r"\d{4}-\d\d-\d\d", end):
        utc_of(end, what=what)  # an error should quote what the user has typed
        end += " 23:59:59"
    return utc_of(end, what=what)

"""The times of cron expressions, as Debian's cron reads them, including its rules for daylight saving."""

import re
from datetime import datetime
from zoneinfo import ZoneInfo

from cronsim import CronSim, CronSimError

from gpulayer.model.errors import InvalidRequest
from gpulayer.wire.api.fields import shown

_ALIASES = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
}
_SYNONYMS = {"@midnight": "@daily", "@annually": "@yearly"}
_MONTHS = ("jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec")
_WEEKDAYS = ("sun", "mon", "tue", "wed", "thu", "fri", "sat")
# For each field: its values in order, and their names.
_FIELDS = ((range(60), ()), (range(24), ()), (range(1, 32), ()), (range(1, 13), _MONTHS), (range(7), _WEEKDAYS))
_RANGE = re.compile(r"([a-z]{3}|[0-9]{1,9})-([a-z]{3}|[0-9]{1,9})(?:/([0-9]{1,9}))?")
_HINT = 'give the minute, hour, day, month and weekday, such as "30 2 * * mon-fri", or @daily'


def portable(cron: str) -> str:
    """Return an expression in the form that is stored, which the leaders of every release can read.

    A range that ends before it begins, such as sat-sun or 22-2, becomes the list of the values on the way round.
    Debian's cron accepts such a range too, but never matches it. Invalid parts stay as they are.
    """
    fields = cron.split()
    if len(fields) != len(_FIELDS):
        text = " ".join(fields)
        return _SYNONYMS.get(text, text)
    return " ".join(
        ",".join(_unwrapped(term, values, names) for term in field.split(","))
        for field, (values, names) in zip(fields, _FIELDS, strict=True)
    )


def _unwrapped(term: str, values: range, names: tuple[str, ...]) -> str:
    if (match := _RANGE.fullmatch(term.lower())) is None:
        return term
    first = _number(match[1], values, names)
    last = _number(match[2], values, names)
    step = int(match[3] or 1)
    if first is None or last is None or first <= last or step == 0:
        return term
    count = (last - first) % len(values) + 1
    places = [(first - values.start + offset) % len(values) for offset in range(0, count, step)]
    return ",".join(names[place] if match[1] in names else str(values[place]) for place in places)


def _number(text: str, values: range, names: tuple[str, ...]) -> int | None:
    if text in names:
        return values[names.index(text)]
    if not text.isdigit():
        return None
    is_second_sunday = names is _WEEKDAYS and int(text) == 7
    return int(text) if int(text) in values or is_second_sunday else None


def first_after(cron: str, timezone: str, at_utc: float) -> float:
    """Return the first time after `at_utc`, or 0 if there is none. Raises InvalidRequest."""
    try:
        zone = ZoneInfo(timezone)
    except KeyError, ValueError, OSError:
        hint = "use a name such as Europe/Berlin or UTC"
        raise InvalidRequest(f"timezone: {shown(timezone)} is unknown", hint=hint, field="timezone") from None
    text = portable(cron)
    text = _ALIASES.get(text, text)
    if text == "@reboot":
        hint = "to keep a program running, also after a restart, submit it with --service instead of --cron"
        raise InvalidRequest("cron: @reboot is not supported, because a cluster has no boot", hint=hint, field="cron")
    if text.startswith("@"):
        hint = "use one of " + ", ".join((*_ALIASES, *_SYNONYMS))
        raise InvalidRequest(f"cron: {shown(cron)} is unknown", hint=hint, field="cron")
    if len(text.split()) != len(_FIELDS):
        raise InvalidRequest(f"cron: {shown(cron)} does not have five fields", hint=_HINT, field="cron")
    try:
        # In the hour that is repeated in autumn, a fixed time of day may come from the first pass.
        times = (each.timestamp() for each in CronSim(text, datetime.fromtimestamp(at_utc, zone)))
        return next((each for each in times if each > at_utc), 0.0)
    except (CronSimError, ValueError, OverflowError) as error:
        raise InvalidRequest(
            f"cron: {shown(cron)} is invalid: {str(error).lower()}", hint=_HINT, field="cron"
        ) from None

"""The times of cron expressions, as Debian's cron reads them, including its rules for daylight saving."""

from __future__ import annotations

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
_HINT = 'give the minute, hour, day, month and weekday, such as "30 2 * * mon-fri", or @daily'


def first_after(cron: str, timezone: str, at_utc: float) -> float:
    """Return the first time after `at_utc`, or 0 if there is none. Raises InvalidRequest."""
    try:
        zone = ZoneInfo(timezone)
    except (KeyError, ValueError, OSError):
        hint = "use a name such as Europe/Berlin or UTC"
        raise InvalidRequest(f"timezone: {shown(timezone)} is unknown", hint=hint, field="timezone") from None
    if len((text := _ALIASES.get(cron, cron)).split()) != 5:
        raise InvalidRequest(f"cron: {shown(cron)} does not have five fields", hint=_HINT, field="cron")
    try:
        # In the hour that is repeated in autumn, a fixed time of day may come from the first pass.
        times = (each.timestamp() for each in CronSim(text, datetime.fromtimestamp(at_utc, zone)))
        return next((each for each in times if each > at_utc), 0.0)
    except (CronSimError, ValueError, OverflowError) as error:
        raise InvalidRequest(
            f"cron: {shown(cron)} is invalid: {str(error).lower()}", hint=_HINT, field="cron"
        ) from None

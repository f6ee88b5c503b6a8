"""The UTC days and months of token budgets. A day is a number of days since 1970."""

from gpulayer.model.access.keys import BudgetPeriod
from gpulayer.model.access.token_counts import Spent
from gpulayer.model.units import time_of

DAY_SECONDS = 86400


def day_of(at_utc: float) -> int:
    return int(at_utc // DAY_SECONDS)


def month_start(day: int) -> int:
    """Return the first day of a day's month."""
    return day - time_of(day * DAY_SECONDS).day + 1


def renews_at_utc(period: BudgetPeriod, day: int) -> int:
    return DAY_SECONDS * (day + 1 if period == "day" else month_start(month_start(day) + 31))


def spent_in(spent: Spent, period: BudgetPeriod, day: int) -> int:
    """Return the tokens of the day or the month of `day`."""
    if period == "day":
        return spent.day_tokens if spent.day >= day else 0
    return spent.month_tokens if spent.day >= month_start(day) else 0


def with_more(spent: Spent, tokens: int, day: int) -> Spent:
    return Spent(day, spent_in(spent, "day", day) + tokens, spent_in(spent, "month", day) + tokens)

"""The replicated counts of the models' tokens. Times are in hours since 1970.

See docs/contributing/decisions/0053-token-counts.md.

Accounts and counts are plain tuples, because a snapshot may hold many thousands.
"""

from collections.abc import Iterable, Mapping
from operator import add
from typing import TypeAlias

from msgspec import Struct

from gpulayer.model.serving.url_target import URL_ID_PREFIX

Account: TypeAlias = tuple[str, str, str, str]
"""The key's id, its owner, the model and the job's id. The first two are empty for a request without a key."""
Counts: TypeAlias = tuple[int, ...]
"""In the order of COUNTS."""

COUNTS = ("requests", "input_tokens", "cached_tokens", "output_tokens", "estimated_requests")
HOUR_SECONDS = 3600
DAY_HOURS = 24


class Period(Struct, frozen=True):
    since_hour: int
    until_hour: int
    rows: Mapping[Account, Counts]


class Spent(Struct, frozen=True):
    """The tokens of a key or an owner on the UTC day on which it was last used, and in that month."""

    day: int = 0
    day_tokens: int = 0
    month_tokens: int = 0


class TokenLedger(Struct, frozen=True, kw_only=True):
    periods: tuple[Period, ...] = ()
    """In order. Recent ones are hours, and older ones are days or months."""
    spent: Mapping[str, Spent] = {}
    """By the id of a key that exists."""
    workers: Mapping[str, tuple[int, int]] = {}
    """By gateway worker: the number of its last batch, and the hour in which that was counted."""
    users: Mapping[str, tuple[str, int]] = {}
    """By live job: the key that used it last, and the hour until which it counts as shared between keys."""
    spent_by_owner: Mapping[str, Spent] = {}
    """For those who have used a model this month, whether or not their keys still exist."""
    spent_outside: Mapping[str, Spent] = {}
    """The part of `spent_by_owner` that was used at URLs."""
    used_at_utc: Mapping[str, float] = {}
    """By key id: its last use. A revoked key goes when the next use of any key is recorded."""
    labels: Mapping[str, str] = {}
    """By key id: its label at its last use. It stays for as long as `periods` name the key."""


def is_outside(account: Account) -> bool:
    return account[3].startswith(URL_ID_PREFIX)


def tokens_of(counts: Counts) -> int:
    """Return what limits and budgets count: the input, which includes the cached tokens, and the output."""
    return counts[1] + counts[3]


def add_rows(totals: dict[Account, Counts], rows: Iterable[tuple[Account, Counts]]) -> dict[Account, Counts]:
    for account, counts in rows:
        totals[account] = tuple(map(add, totals[account], counts, strict=False)) if account in totals else counts
    return totals

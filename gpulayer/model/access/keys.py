"""The rules of a gateway key, and the messages with which gateways enforce its limits together.

worker ── UseReport ──> daemon ──> leader ── UseUpdate ──> every daemon ──> workers
"""

from collections.abc import Mapping
from typing import Literal, TypeAlias

from msgspec import Struct

from gpulayer.model.access.token_counts import Account, Counts, Spent

BudgetPeriod: TypeAlias = Literal["day", "month"]

KEY_MODELS_MAX = 16
# The keys that one owner may create without an admin.
OWN_KEYS_MAX = 100
LIMIT_MAX = 10**15


class UseLimits(Struct, frozen=True, kw_only=True):
    """How much one key may use, or all keys of one owner together. 0 means no limit."""

    requests_per_minute: int = 0
    tokens_per_minute: int = 0
    concurrent_requests: int = 0
    tokens_per_day: int = 0
    tokens_per_month: int = 0

    @property
    def has_rates(self) -> bool:
        return bool(self.requests_per_minute or self.tokens_per_minute or self.concurrent_requests)

    @property
    def budgets(self) -> tuple[tuple[BudgetPeriod, int], ...]:
        """The budgets that are set, the longer period first."""
        both: tuple[tuple[BudgetPeriod, int], ...] = (("month", self.tokens_per_month), ("day", self.tokens_per_day))
        return tuple(each for each in both if each[1])


NO_USE_LIMITS = UseLimits()
OWNER_METER_PREFIX = "owner:"
OUTSIDE_METER_PREFIX = "outside:"


def owner_meter(owner: str) -> str:
    """Return the name that stands for all keys of an owner in UseReport and UseUpdate. No key's id has a colon."""
    return OWNER_METER_PREFIX + owner


def outside_meter(owner: str) -> str:
    """Return the name that stands for what all keys of an owner use at URLs."""
    return OUTSIDE_METER_PREFIX + owner


class Limits(Struct, frozen=True, kw_only=True):
    """What one key may use, at all gateways together. 0 and () mean no limit."""

    requests_per_minute: int = 0
    tokens_per_minute: int = 0
    concurrent_requests: int = 0
    budget_tokens: int = 0
    budget_period: BudgetPeriod = "month"
    models: tuple[str, ...] = ()
    background: bool = False

    @property
    def use_limits(self) -> UseLimits:
        return UseLimits(
            requests_per_minute=self.requests_per_minute,
            tokens_per_minute=self.tokens_per_minute,
            concurrent_requests=self.concurrent_requests,
            tokens_per_day=self.budget_tokens if self.budget_period == "day" else 0,
            tokens_per_month=self.budget_tokens if self.budget_period == "month" else 0,
        )


Suspender: TypeAlias = Literal["owner", "admin"]
KeyScope: TypeAlias = Literal["own_models", "shared_models"]
# No owner has this name.
FIRST_OWNER = "?"


class KeyRules(Struct, frozen=True, kw_only=True):
    """A key's owner, scope and limits. The oldest keys have none."""

    owner: str = ""
    is_own_only: bool = False
    """Its owner has created it, so it reaches only that owner's services, and what is shared with all users."""
    limits: Limits = Limits()
    manages: bool = False
    """It opens the management paths of an engine, such as those that replace its weights."""
    scope: KeyScope | None = None
    """The only kind of service that it opens. Such a key names no service."""
    job_owner: str | None = None
    """Whose service it names: FIRST_OWNER until one has that name. With None, it opens anybody's."""
    given_away: tuple[str, ...] = ()
    """With the scope own_models: the ids of its owner's former models, which it opens while they are shared."""

    @property
    def bound_owner(self) -> str | None:
        return None if self.job_owner == FIRST_OWNER else self.job_owner


class KeyUse(Struct, frozen=True):
    """What a key or an owner with rate limits has used at one worker since the previous report."""

    key: str
    in_flight: int
    requests: int
    tokens: int


class Batch(Struct, frozen=True):
    """Counts that a worker sends until they are acknowledged. It then continues with the next number."""

    worker: str
    number: int
    rows: Mapping[Account, Counts]
    used_at_utc: Mapping[str, float] = {}
    """By key id, also for requests without tokens (core/gateway/key_uses.py)."""


class UseReport(Struct, frozen=True, kw_only=True):
    worker: str
    """A random id, which lasts as long as the process."""
    keys: tuple[KeyUse, ...] = ()
    batch: Batch | None = None
    demand: Mapping[str, int] = {}
    """The requests for a shared model that are in flight or waiting, by its job's id, or by `ID background`."""
    wants_all: bool = False
    """The worker lacks the levels of some meters."""
    wanted: tuple[str, ...] = ()
    """With `wants_all`: those meters, if they are few."""


class KeyLevel(Struct, frozen=True, kw_only=True):
    """What the leader knows of one key or owner with limits."""

    requests_left: float | None = None
    tokens_left: float | None = None
    in_flight: Mapping[str, int] = {}
    """By worker."""
    spent: Spent = Spent()


class UseUpdate(Struct, frozen=True, kw_only=True):
    keys: Mapping[str, KeyLevel] = {}
    counted: Mapping[str, int] = {}
    """By worker: the number of its last batch that is committed, and so included in `spent`."""
    demand: Mapping[str, Mapping[str, int]] = {}
    """As in UseReport, then by worker."""
    is_complete: bool = False
    """It has every key with limits. Only a worker that has outlived several upgrades reads this."""

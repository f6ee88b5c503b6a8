"""Enforce the limits of keys and their owners at one gateway worker, and collect its counts for the leader. Pure.

A worker decides by itself, from its own use and from the leader's latest levels (shared_limits.py). Without a leader it
continues from the levels that it knew last, so each worker then allows the whole limit.

Invariant: every count is in `_pending`, in `_batch`, or committed. A batch keeps its number until it is acknowledged.
"""

import math
from collections.abc import Iterable, Iterator, Mapping

from msgspec import Struct

from gpulayer.core.gateway.key_uses import KeyUses
from gpulayer.model.access.calendar import day_of, renews_at_utc, spent_in
from gpulayer.model.access.keys import (
    NO_USE_LIMITS,
    Batch,
    BudgetPeriod,
    KeyLevel,
    KeyUse,
    UseLimits,
    UseReport,
    UseUpdate,
    outside_meter,
    owner_meter,
)
from gpulayer.model.access.token_counts import Account, Spent, is_outside, tokens_of
from gpulayer.model.serving.gateway import GatewayKey

REPORT_SECONDS = 0.25
# How often counts that no budget is waiting for are committed.
BATCH_SECONDS = 2.0
RESEND_SECONDS = 1.0
# Requests in flight elsewhere are forgotten if they are not reported again within this time.
STALE_SECONDS = 3.0
BATCH_ROWS_MAX = 1000
PENDING_ROWS_MAX = 50_000
# A worker that lacks the levels of more meters than this asks for all.
WANTED_MAX = 200
KEYLESS_OWNERS_MAX = 10_000


class Bucket:
    """A token bucket that holds one minute's allowance. What is taken beyond it is a debt."""

    __slots__ = ("_at", "_level", "per_minute")

    def __init__(self, per_minute: int, now: float) -> None:
        self.per_minute = per_minute
        self._level = float(per_minute)
        self._at = now

    def left(self, now: float) -> float:
        level = self._level + (now - self._at) * self.per_minute / 60
        return level if level < self.per_minute else self.per_minute

    def take(self, amount: int, now: float) -> None:
        self._level = self.left(now) - amount
        self._at = now

    def lower_to(self, level: float, now: float) -> None:
        self._level = min(self.left(now), level)
        self._at = now

    def seconds_until(self, level: float, now: float) -> int:
        return math.ceil(max(0.0, level - self.left(now)) * 60 / self.per_minute)


def bucket_for(per_minute: int, before: Bucket | None, now: float) -> Bucket | None:
    """Return the bucket for a limit. A limit that has changed starts with a full one."""
    if before is not None and before.per_minute == per_minute:
        return before
    return Bucket(per_minute, now) if per_minute else None


class Exceeded(Struct, frozen=True):
    meter: Meter
    limit: str
    """The field of `UseLimits`."""
    retry_seconds: int


class Budget(Struct, frozen=True):
    period: BudgetPeriod
    tokens: int
    left: int
    renews_at_utc: int


def tightest_budget(limits: UseLimits, spent: Spent, day: int, uncounted: int = 0) -> Budget | None:
    """Return the budget that has the least left. Of two that are spent, it is the one that is renewed later."""
    budgets = (
        Budget(period, tokens, max(0, tokens - spent_in(spent, period, day) - uncounted), renews_at_utc(period, day))
        for period, tokens in limits.budgets
    )
    return min(budgets, key=lambda budget: budget.left, default=None)


class Meter:
    """One key with limits, or all keys of one owner with limits."""

    __slots__ = (
        *("_others", "_others_at", "_smallest_budget", "in_flight", "is_reported", "limits"),
        *("new_requests", "new_tokens", "owner", "requests", "spent", "tokens", "uncounted"),
    )

    def __init__(self, owner: str = "") -> None:
        self.owner = owner
        """Empty for a key."""
        self.limits = NO_USE_LIMITS
        self.requests: Bucket | None = None
        self.tokens: Bucket | None = None
        self.in_flight = self.new_requests = self.new_tokens = 0
        self.spent = Spent()
        self.uncounted = 0
        """Its tokens at this worker that are not committed yet."""
        self.is_reported = False
        """The last report had requests in flight."""
        self._others = 0
        self._others_at = -math.inf
        self._smallest_budget = math.inf

    def set_limits(self, limits: UseLimits, now: float) -> None:
        self.limits = limits
        self.requests = bucket_for(limits.requests_per_minute, self.requests, now)
        self.tokens = bucket_for(limits.tokens_per_minute, self.tokens, now)
        self._smallest_budget = min((tokens for _, tokens in limits.budgets), default=math.inf)

    def budget(self, now_utc: float) -> Budget | None:
        return tightest_budget(self.limits, self.spent, day_of(now_utc), self.uncounted)

    def out_of_tokens(self, now: float, now_utc: float) -> Exceeded | None:
        """Return the limit on tokens that allows no further request."""
        # The first condition spares most requests the calendar.
        may_be_spent = self.spent.month_tokens + self.uncounted >= self._smallest_budget
        if may_be_spent and (budget := self.budget(now_utc)) is not None and not budget.left:
            return Exceeded(self, f"tokens_per_{budget.period}", math.ceil(budget.renews_at_utc - now_utc))
        if self.tokens is not None and self.tokens.left(now) < 1:
            return Exceeded(self, "tokens_per_minute", self.tokens.seconds_until(1, now))
        return None

    def out_of_requests(self, now: float) -> Exceeded | None:
        """Return the limit on requests that allows no further one."""
        if (most := self.limits.concurrent_requests) and self._all_in_flight(now) >= most:
            return Exceeded(self, "concurrent_requests", 1)
        if self.requests is not None and self.requests.left(now) < 1:
            return Exceeded(self, "requests_per_minute", self.requests.seconds_until(1, now))
        return None

    def remaining(self, now: float, now_utc: float) -> Iterator[tuple[str, int, float]]:
        """Yield the name of each limit that is set, its value, and what is left of it."""
        for name, bucket in (("requests_per_minute", self.requests), ("tokens_per_minute", self.tokens)):
            if bucket is not None:
                yield name, bucket.per_minute, bucket.left(now)
        if most := self.limits.concurrent_requests:
            yield "concurrent_requests", most, most - self._all_in_flight(now)
        for period, most in self.limits.budgets:
            yield f"tokens_per_{period}", most, most - spent_in(self.spent, period, day_of(now_utc)) - self.uncounted

    def _all_in_flight(self, now: float) -> int:
        return self.in_flight + (self._others if now - self._others_at < STALE_SECONDS else 0)

    def learn(self, level: KeyLevel, worker: str, now: float) -> None:
        """Take what the leader knows. `worker` is this one."""
        self._others = sum(level.in_flight.values()) - level.in_flight.get(worker, 0)
        self._others_at = now
        self.spent = level.spent
        # The leader lacks this worker's latest use, and this worker that of the others.
        for bucket, left in ((self.requests, level.requests_left), (self.tokens, level.tokens_left)):
            if bucket is not None and left is not None:
                bucket.lower_to(left, now)


class KeyMeters:
    """The meters that a key's requests count against: its own, its owner's, or both."""

    __slots__ = ("meters",)

    def __init__(self, meters: tuple[Meter, ...]) -> None:
        self.meters = meters

    def admit(self, now: float, now_utc: float, *, uses_tokens: bool) -> Exceeded | None:
        """Count a new request against every meter, or against none if it exceeds a limit. `release` must follow."""
        for meter in self.meters:
            if (uses_tokens and meter.out_of_tokens(now, now_utc)) or meter.out_of_requests(now):
                return self.exceeded(now, now_utc, uses_tokens)
        for meter in self.meters:
            if meter.requests is not None:
                meter.requests.take(1, now)
            meter.in_flight += 1
            meter.new_requests += 1
        return None

    def release(self) -> None:
        for meter in self.meters:
            meter.in_flight -= 1

    def exceeded(self, now: float, now_utc: float, uses_tokens: bool) -> Exceeded | None:
        """Return a limit that a new request would exceed."""
        if uses_tokens and (exceeded := self.out_of_tokens(now, now_utc)) is not None:
            return exceeded
        for meter in self.meters:
            if (exceeded := meter.out_of_requests(now)) is not None:
                return exceeded
        return None

    def out_of_tokens(self, now: float, now_utc: float) -> Exceeded | None:
        """Return the limit on tokens that blocks the key for longest."""
        longest = None
        for meter in self.meters:
            exceeded = meter.out_of_tokens(now, now_utc)
            if exceeded is not None and (longest is None or exceeded.retry_seconds > longest.retry_seconds):
                longest = exceeded
        return longest


class Limiter:
    def __init__(self, worker: str) -> None:
        self.meters: dict[str, Meter] = {}
        """By key id, `owner_meter` or `outside_meter`."""
        self.of_key: dict[str, KeyMeters] = {}
        """By the id of each key to which any limit applies."""
        self.of_key_for_apps: dict[str, KeyMeters] = {}
        """The same for a service without models, to which only the key's own limits apply."""
        self._without_keys: dict[str, Meter] = {}
        """Those meters whose owners have no key now. Otherwise, a new key would be free until the leader answers."""
        self._unknown: set[str] = set()
        """The meters whose level the leader has yet to send."""
        self.key_uses = KeyUses()
        self._worker = worker
        self._pending: dict[Account, list[int]] = {}
        self._batch: Batch | None = None
        self._number = 0
        self._demand: Mapping[str, int] = {}
        self._others_demand: dict[str, tuple[int, float]] = {}
        self._is_urgent = False
        self._cut_at = self._sent_at = self._asked_at = -math.inf

    @property
    def has_counts(self) -> bool:
        return bool(self._pending) or (self._batch is not None and bool(self._batch.rows))

    def ask_for_all(self) -> None:
        """Get every level again, because updates may have been missed."""
        self._unknown = self.meters.keys() - self._without_keys.keys()

    def set_keys(self, keys: Iterable[GatewayKey], now: float) -> None:
        before = self.meters
        self.meters = {}
        self.of_key = {}
        self.of_key_for_apps = {}
        had_keys = before.keys() - self._without_keys.keys()
        owners = set()
        for key in keys:
            owner = key.rules.owner
            meters = []
            owners.add(owner)
            for id, whose, limits in (
                (key.id, "", key.rules.limits.use_limits),
                (owner_meter(owner), owner, key.owner_limits),
                (outside_meter(owner), owner, UseLimits(tokens_per_month=key.outside_budget)),
            ):
                if limits != NO_USE_LIMITS:
                    meter = self.meters[id] = self.meters.get(id) or before.get(id) or Meter(whose)
                    if id != outside_meter(owner):  # which applies to only some of a key's requests
                        meters.append(meter)
                    if meter.limits != limits or id not in had_keys:
                        meter.set_limits(limits, now)
                        self._unknown.add(id)
            if meters:
                self.of_key[key.id] = KeyMeters(tuple(meters))
            if key.id in self.meters:
                self.of_key_for_apps[key.id] = KeyMeters((self.meters[key.id],))
        self._unknown &= self.meters.keys()
        keyless = [(id, meter) for id, meter in before.items() if meter.owner and meter.owner not in owners]
        self._without_keys = dict(keyless[-KEYLESS_OWNERS_MAX:])
        self.meters |= self._without_keys
        self._count_uncommitted()

    def _count_uncommitted(self) -> None:
        """Set each meter's `uncounted`. A meter that is new may have tokens from before its limit was set."""
        for meter in self.meters.values():
            meter.uncounted = 0
        for rows in (self._pending, {} if self._batch is None else self._batch.rows):
            for account, counts in rows.items():
                for meter in self._meters_of(account):
                    meter.uncounted += tokens_of(tuple(counts))

    def _meters_of(self, account: Account) -> tuple[Meter, ...]:
        if (of_key := self.of_key.get(account[0])) is not None:
            meters = of_key.meters
        else:
            # The key may have been revoked since the request began. Its owner still pays.
            of_owner = self.meters.get(owner_meter(account[1]))
            meters = () if of_owner is None else (of_owner,)
        if is_outside(account) and (outside := self.outside_of(account[1])) is not None:
            return *meters, outside
        return meters

    def outside_of(self, owner: str) -> Meter | None:
        """Return the meter of an owner's budget for URLs, if there is such a budget."""
        return self.meters.get(outside_meter(owner))

    def count(self, account: Account, input: int, cached: int, output: int, is_estimate: bool, now: float) -> None:
        """Charge one request."""
        if (row := self._pending.get(account)) is None:
            kept = account if len(self._pending) < PENDING_ROWS_MAX else (account[0], account[1], "", "")
            row = self._pending.setdefault(kept, [0, 0, 0, 0, 0])
        row[0] += 1
        row[1] += input
        row[2] += cached
        row[3] += output
        if is_estimate:
            row[4] += 1
        for meter in self._meters_of(account) if self.meters else ():
            meter.uncounted += input + output
            meter.new_tokens += input + output
            self._is_urgent |= meter.limits.tokens_per_day > 0 or meter.limits.tokens_per_month > 0
            if meter.tokens is not None:
                meter.tokens.take(input + output, now)

    def report(self, now: float, demand: Mapping[str, int] | None = None, *, is_last: bool = False) -> UseReport | None:
        """Return what to send to the leader, if anything. Call this every REPORT_SECONDS."""
        uses = self._take_uses()
        if self._is_batch_due(now, is_last=is_last):
            self._cut_batch(now)
        batch = self._take_batch_to_send(now)
        asks_for_levels = bool(self._unknown) and now - self._asked_at >= RESEND_SECONDS
        if asks_for_levels:
            self._asked_at = now
        demand_to_send = self._take_demand(demand or {})
        self._forget_stale_demand(now)
        if not (uses or batch or asks_for_levels or demand_to_send):
            return None
        names_meters = asks_for_levels and len(self._unknown) <= WANTED_MAX
        return UseReport(
            worker=self._worker,
            keys=uses,
            batch=batch,
            demand=demand_to_send,
            wants_all=asks_for_levels,
            wanted=tuple(sorted(self._unknown)) if names_meters else (),
        )

    def _take_uses(self) -> tuple[KeyUse, ...]:
        """Return the use of each meter with a rate limit since the last report, and start counting again."""
        uses = []
        for id, meter in self.meters.items():
            # `is_reported` causes one more report, from which the leader learns that nothing is in flight now.
            has_news = meter.in_flight or meter.is_reported or meter.new_requests or meter.new_tokens
            if not has_news:
                continue
            if meter.limits.has_rates:
                uses.append(KeyUse(id, meter.in_flight, meter.new_requests, meter.new_tokens))
            meter.is_reported = meter.in_flight > 0
            meter.new_requests = meter.new_tokens = 0
        return tuple(uses)

    def _is_batch_due(self, now: float, *, is_last: bool) -> bool:
        if self._batch is not None:  # only one is unacknowledged at a time
            return False
        if not self._pending:
            return bool(self.key_uses.unsent) and (is_last or now >= self.key_uses.due_at)
        return self._is_urgent or is_last or now - self._cut_at >= BATCH_SECONDS

    def _cut_batch(self, now: float) -> None:
        """Move the oldest pending rows into the next batch."""
        accounts = list(self._pending)[:BATCH_ROWS_MAX]
        rows = {account: tuple(self._pending.pop(account)) for account in accounts}
        self._number += 1
        self._batch = Batch(self._worker, self._number, rows, self.key_uses.take(BATCH_ROWS_MAX))
        self._cut_at = now
        self._sent_at = -math.inf  # so that it is sent at once
        self._is_urgent = bool(self._pending)  # rows that did not fit follow as soon as this batch is acknowledged

    def _take_batch_to_send(self, now: float) -> Batch | None:
        """Return the unacknowledged batch if it is new or due to be sent again, and record that it is sent."""
        if self._batch is None or now - self._sent_at < RESEND_SECONDS:
            return None
        self._sent_at = now
        return self._batch

    def _take_demand(self, demand: Mapping[str, int]) -> dict[str, int]:
        """Return the demand to send. A job that had some in the last report and has none now is sent once, with 0."""
        to_send = dict.fromkeys(self._demand, 0)
        to_send.update(demand)
        self._demand = demand
        return to_send

    def _forget_stale_demand(self, now: float) -> None:
        self._others_demand = {
            job: (count, at) for job, (count, at) in self._others_demand.items() if now - at < STALE_SECONDS
        }

    def demand_elsewhere(self, job: str, now: float) -> int:
        """Return the requests for a shared model that the other workers have."""
        count, at = self._others_demand.get(job, (0, now))
        return count if now - at < STALE_SECONDS else 0

    def update(self, update: UseUpdate, now: float) -> None:
        self._unknown.difference_update(update.keys)
        if self._batch is not None and update.counted.get(self._worker, 0) >= self._batch.number:
            for account, counts in self._batch.rows.items():
                for meter in self._meters_of(account):
                    meter.uncounted = max(0, meter.uncounted - tokens_of(counts))
            self._batch = None
        for job, counts_by_worker in update.demand.items():
            self._others_demand[job] = sum(counts_by_worker.values()) - counts_by_worker.get(self._worker, 0), now
        for id, level in update.keys.items():
            if id in self.meters:
                self.meters[id].learn(level, self._worker, now)

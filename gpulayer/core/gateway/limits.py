"""Enforce the keys' limits at one gateway worker, and collect its counts for the leader. Pure.

A worker decides by itself, from its own use and from the leader's latest levels (shared_limits.py). Without a leader it
continues from the levels that it knew last, so each worker then allows the whole limit.

Invariant: every count is in `_pending`, in `_batch`, or committed. A batch keeps its number until it is acknowledged.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping

from msgspec import Struct

from gpulayer.model.calendar import day_of, renews_at_utc, spent_in
from gpulayer.model.gateway import GatewayKey
from gpulayer.model.keys import Batch, KeyUse, Limits, UseReport, UseUpdate
from gpulayer.model.token_counts import Account, Spent, tokens_of

REPORT_SECONDS = 0.25
# How often counts that no budget is waiting for are committed.
BATCH_SECONDS = 2.0
RESEND_SECONDS = 1.0
# Requests in flight elsewhere are forgotten if they are not reported again within this time.
STALE_SECONDS = 3.0
BATCH_ROWS_MAX = 1000
PENDING_ROWS_MAX = 50_000


class Bucket:
    """A token bucket that holds one minute's allowance. What is taken beyond it is a debt."""

    __slots__ = ("_at", "_level", "per_minute")

    def __init__(self, per_minute: int, now: float) -> None:
        self.per_minute, self._level, self._at = per_minute, float(per_minute), now

    def left(self, now: float) -> float:
        level = self._level + (now - self._at) * self.per_minute / 60
        return level if level < self.per_minute else self.per_minute

    def take(self, amount: int, now: float) -> None:
        self._level, self._at = self.left(now) - amount, now

    def lower_to(self, level: float, now: float) -> None:
        self._level, self._at = min(self.left(now), level), now

    def seconds_until(self, level: float, now: float) -> int:
        return math.ceil(max(0.0, level - self.left(now)) * 60 / self.per_minute)


def bucket_for(per_minute: int, before: Bucket | None, now: float) -> Bucket | None:
    """Return the bucket for a limit. A limit that has changed starts with a full one."""
    if before is not None and before.per_minute == per_minute:
        return before
    return Bucket(per_minute, now) if per_minute else None


class Exceeded(Struct, frozen=True):
    limit: str
    """The field of `Limits`."""
    retry_seconds: int


class Meter:
    """One key with limits."""

    __slots__ = (
        *("_others", "_others_at", "_spent", "in_flight", "is_reported", "limits"),
        *("new_requests", "new_tokens", "requests", "tokens", "uncounted"),
    )

    def __init__(self) -> None:
        self.limits = Limits()
        self.requests: Bucket | None = None
        self.tokens: Bucket | None = None
        self.in_flight = self.new_requests = self.new_tokens = 0
        self.uncounted = 0
        """Its tokens at this worker that are not committed yet."""
        self.is_reported = False
        """The last report had requests in flight."""
        self._others, self._others_at, self._spent = 0, -math.inf, Spent()

    def admit(self, now: float, now_utc: float, *, uses_tokens: bool) -> Exceeded | None:
        """Count a new request, unless it exceeds a limit. The caller later decrements `in_flight`."""
        if (exceeded := self.exceeded(now, now_utc, uses_tokens)) is not None:
            return exceeded
        if self.requests is not None:
            self.requests.take(1, now)
        self.in_flight += 1
        self.new_requests += 1
        return None

    def exceeded(self, now: float, now_utc: float, uses_tokens: bool) -> Exceeded | None:
        """Return the limit that a new request would exceed."""
        limits, requests, tokens = self.limits, self.requests, self.tokens
        if uses_tokens and (left := limits.budget_tokens) and self._spent.month_tokens + self.uncounted >= left:
            day = day_of(now_utc)
            if spent_in(self._spent, limits.budget_period, day) + self.uncounted >= left:
                return Exceeded("budget_tokens", math.ceil(renews_at_utc(limits.budget_period, day) - now_utc))
        if uses_tokens and tokens is not None and tokens.left(now) < 1:
            return Exceeded("tokens_per_minute", tokens.seconds_until(1, now))
        if limits.concurrent_requests:
            others = self._others if now - self._others_at < STALE_SECONDS else 0
            if self.in_flight + others >= limits.concurrent_requests:
                return Exceeded("concurrent_requests", 1)
        if requests is not None and requests.left(now) < 1:
            return Exceeded("requests_per_minute", requests.seconds_until(1, now))
        return None

    def learn(self, others: int, spent: Spent, now: float) -> None:
        self._others, self._others_at, self._spent = others, now, spent


class Limiter:
    def __init__(self, worker: str) -> None:
        self.meters: dict[str, Meter] = {}
        """By key id."""
        self.wants_all = True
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
        return bool(self._pending) or self._batch is not None

    def set_keys(self, keys: Iterable[GatewayKey], now: float) -> None:
        before, self.meters = self.meters, {}
        for key in keys:
            if (limits := key.rules.limits).has_rates or limits.budget_tokens:
                meter = self.meters[key.id] = before.get(key.id) or Meter()
                self.wants_all |= limits != meter.limits
                meter.limits = limits
                meter.requests = bucket_for(limits.requests_per_minute, meter.requests, now)
                meter.tokens = bucket_for(limits.tokens_per_minute, meter.tokens, now)

    def count(self, account: Account, input: int, cached: int, output: int, is_estimate: bool, now: float) -> None:
        """Charge one request."""
        if (row := self._pending.get(account)) is None:
            kept = account if len(self._pending) < PENDING_ROWS_MAX else (account[0], account[1], "", "")
            row = self._pending.setdefault(kept, [0, 0, 0, 0, 0])
        row[0] += 1
        row[1] += input
        row[2] += cached
        row[3] += output
        row[4] += is_estimate
        if (meter := self.meters.get(account[0])) is not None:
            meter.uncounted += input + output
            meter.new_tokens += input + output
            self._is_urgent |= meter.limits.budget_tokens > 0
            if meter.tokens is not None:
                meter.tokens.take(input + output, now)

    def report(self, now: float, demand: Mapping[str, int] | None = None, *, is_last: bool = False) -> UseReport | None:
        """Return what to send to the leader, if anything. Call this every REPORT_SECONDS."""
        uses = []
        for id, meter in self.meters.items():
            if meter.limits.has_rates and (
                meter.in_flight or meter.is_reported or meter.new_requests or meter.new_tokens
            ):
                uses.append(KeyUse(id, meter.in_flight, meter.new_requests, meter.new_tokens))
                meter.is_reported = meter.in_flight > 0
            meter.new_requests = meter.new_tokens = 0
        if (
            self._batch is None
            and self._pending
            and (self._is_urgent or is_last or now - self._cut_at >= BATCH_SECONDS)
        ):
            rows = {account: tuple(self._pending.pop(account)) for account in list(self._pending)[:BATCH_ROWS_MAX]}
            self._number += 1
            self._batch, self._cut_at, self._sent_at = Batch(self._worker, self._number, rows), now, -math.inf
            self._is_urgent = bool(self._pending)
        batch = None
        if self._batch is not None and now - self._sent_at >= RESEND_SECONDS:
            batch, self._sent_at = self._batch, now
        if asks := bool(self.wants_all and self.meters and now - self._asked_at >= RESEND_SECONDS):
            self._asked_at = now
        changed, self._demand = {**dict.fromkeys(self._demand, 0), **(demand or {})}, demand or {}
        self._others_demand = {job: each for job, each in self._others_demand.items() if now - each[1] < STALE_SECONDS}
        if not (uses or batch or asks or changed):
            return None
        return UseReport(worker=self._worker, keys=tuple(uses), batch=batch, demand=changed, wants_all=asks)

    def demand_elsewhere(self, job: str, now: float) -> int:
        """Return the requests for a shared model that the other workers have."""
        count, at = self._others_demand.get(job, (0, now))
        return count if now - at < STALE_SECONDS else 0

    def update(self, update: UseUpdate, now: float) -> None:
        self.wants_all &= not (update.is_complete and self.meters.keys() <= update.keys.keys())
        if self._batch is not None and update.counted.get(self._worker, 0) >= self._batch.number:
            for account, counts in self._batch.rows.items():
                if (meter := self.meters.get(account[0])) is not None:
                    meter.uncounted = max(0, meter.uncounted - tokens_of(counts))
            self._batch = None
        for job, counts_by_worker in update.demand.items():
            self._others_demand[job] = sum(counts_by_worker.values()) - counts_by_worker.get(self._worker, 0), now
        for id, level in update.keys.items():
            if (meter := self.meters.get(id)) is not None:
                meter.learn(sum(level.in_flight.values()) - level.in_flight.get(self._worker, 0), level.spent, now)
                # The leader lacks this worker's latest use, and this worker that of the others.
                for bucket, left in ((meter.requests, level.requests_left), (meter.tokens, level.tokens_left)):
                    if bucket is not None and left is not None:
                        bucket.lower_to(left, now)

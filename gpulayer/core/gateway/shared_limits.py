"""Add up the gateways' reports at the leader: the levels of the meters, and the batches to commit. Pure.

Rates are kept in memory only. After an election, a worker keeps its own lower level, so the new leader's full buckets
allow no burst. Budgets come from the committed counts.
"""

from dataclasses import dataclass, field

from gpulayer.core.cluster.serving.model_access import calling_owners
from gpulayer.core.gateway.limits import BATCH_ROWS_MAX, STALE_SECONDS, Bucket, bucket_for
from gpulayer.model.access.keys import (
    NO_USE_LIMITS,
    OUTSIDE_METER_PREFIX,
    OWNER_METER_PREFIX,
    Batch,
    KeyLevel,
    UseLimits,
    UseReport,
    UseUpdate,
    outside_meter,
    owner_meter,
)
from gpulayer.model.access.token_counts import Spent
from gpulayer.model.ids import NodeId, TokenId
from gpulayer.model.state.cluster import ClusterState

# Keeps a log entry below 1 MB.
ENTRY_ROWS_MAX = 2 * BATCH_ROWS_MAX
# Keeps an update within a frame.
UPDATE_LEVELS_MAX = 2000
# If more nodes than this ask for all levels, as after an election, one broadcast is cheaper.
ASKING_NODES_MAX = 4


@dataclass(slots=True)
class _Key:
    requests: Bucket | None = None
    tokens: Bucket | None = None
    in_flight: dict[str, tuple[int, float]] = field(default_factory=dict)
    """By worker, with the time of its report."""

    def is_at_rest(self, now: float) -> bool:
        """Return whether a new entry would be the same."""
        is_full = all(each is None or each.left(now) >= each.per_minute for each in (self.requests, self.tokens))
        return is_full and not any(count and now - at < STALE_SECONDS for count, at in self.in_flight.values())


class SharedLimits:
    def __init__(self) -> None:
        self._keys: dict[str, _Key] = {}
        self._changed: set[str] = set()
        self._batches: dict[str, tuple[NodeId, Batch]] = {}
        """By worker, until the batch is committed."""
        self._asking: set[NodeId] = set()
        """The nodes that want all levels."""
        self._demand: dict[tuple[str, str], tuple[int, float]] = {}
        """By job and worker, with the time of its report."""

    def receive(self, state: ClusterState, node: NodeId, report: UseReport, now: float) -> None:
        if (batch := report.batch) is not None:
            self._batches[report.worker] = node, batch
        if report.wanted:
            self._changed.update(report.wanted)
        elif report.wants_all:
            self._asking.add(node)
        self._demand.update({(job, report.worker): (count, now) for job, count in report.demand.items()})
        for use in report.keys:
            if (limits := _limits_of(state, use.key)) is not None:
                key = self._keys.setdefault(use.key, _Key())
                key.requests = bucket_for(limits.requests_per_minute, key.requests, now)
                key.tokens = bucket_for(limits.tokens_per_minute, key.tokens, now)
                for bucket, amount in ((key.requests, use.requests), (key.tokens, use.tokens)):
                    if bucket is not None:
                        bucket.take(amount, now)
                key.in_flight[report.worker] = use.in_flight if limits.concurrent_requests else 0, now
                self._changed.add(use.key)

    def to_commit(self, state: ClusterState) -> tuple[Batch, ...]:
        """Return the oldest batches that are not in the ledger yet."""
        batches = list[Batch]()
        rows = 0
        for _, batch in self._batches.values():
            size = len(batch.rows) + len(batch.used_at_utc)
            if not _is_counted(state, batch) and (not batches or rows + size <= ENTRY_ROWS_MAX):
                batches.append(batch)
                rows += size
        return tuple(batches)

    def updates(self, state: ClusterState, now: float) -> list[tuple[NodeId | None, UseUpdate]]:
        """Return what to send to each node, where None stands for all."""
        counted = self._take_counted(state)
        levels = self._levels(state, sorted(self._changed), now)
        self._changed.clear()
        demand = self._take_demand(now)
        updates: list[tuple[NodeId | None, UseUpdate]]
        if levels or demand:
            # The acknowledgements come last, so that no worker forgets its own counts before it has the new totals.
            numbers = {id: batch.number for id, (_, batch) in counted.items()}
            *first, last = _in_parts(levels)
            updates = [(None, UseUpdate(keys=part)) for part in first]
            updates.append((None, UseUpdate(keys=last, counted=numbers, demand=demand)))
        else:
            updates = [(node, UseUpdate(counted={id: batch.number})) for id, (node, batch) in counted.items()]
        updates += self._answer_asking_nodes(state, now)
        # An owner's rates outlast their keys, so that a new key does not refill them.
        self._keys = {id: key for id, key in self._keys.items() if id in state.tokens or not key.is_at_rest(now)}
        return updates

    def _take_counted(self, state: ClusterState) -> dict[str, tuple[NodeId, Batch]]:
        """Remove and return the batches that have been committed, and note the meters that they have changed."""
        counted = {id: each for id, each in self._batches.items() if _is_counted(state, each[1])}
        for id, (_, batch) in counted.items():
            del self._batches[id]
            for key_id, owner, _, _ in batch.rows:
                self._changed.update((key_id, owner_meter(owner), outside_meter(owner)))
        return counted

    def _take_demand(self, now: float) -> dict[str, dict[str, int]]:
        """Return the demand by job and worker. One that is zero or stale is sent once as zero, and then forgotten."""
        demand: dict[str, dict[str, int]] = {}
        for (job, worker), (count, at) in list(self._demand.items()):
            current = count if now - at < STALE_SECONDS else 0
            demand.setdefault(job, {})[worker] = current
            if not current:
                del self._demand[job, worker]
        return demand

    def _answer_asking_nodes(self, state: ClusterState, now: float) -> list[tuple[NodeId | None, UseUpdate]]:
        if not self._asking:
            return []
        parts = _in_parts(self._levels(state, _all_meters(state), now))
        nodes = sorted(self._asking) if len(self._asking) <= ASKING_NODES_MAX else [None]
        self._asking.clear()
        return [(node, UseUpdate(keys=part, is_complete=len(parts) == 1)) for node in nodes for part in parts]

    def _levels(self, state: ClusterState, ids: list[str], now: float) -> dict[str, KeyLevel]:
        levels = {}
        for id in ids:
            if (limits := _limits_of(state, id)) is not None:
                key = self._keys.get(id) or _Key()
                key.requests = bucket_for(limits.requests_per_minute, key.requests, now)
                key.tokens = bucket_for(limits.tokens_per_minute, key.tokens, now)
                key.in_flight = {
                    worker: (count, at)
                    for worker, (count, at) in key.in_flight.items()
                    if count and now - at < STALE_SECONDS
                }
                levels[id] = KeyLevel(
                    requests_left=None if key.requests is None else float(key.requests.left(now)),
                    tokens_left=None if key.tokens is None else float(key.tokens.left(now)),
                    in_flight={worker: count for worker, (count, _) in key.in_flight.items()},
                    spent=_spent_of(state, id),
                )
        return levels


def _all_meters(state: ClusterState) -> list[str]:
    owners = {token.rules.owner for token in state.tokens.values() if token.rules is not None}
    owners.update(calling_owners(state))
    return [*state.tokens, *map(owner_meter, sorted(owners)), *map(outside_meter, sorted(owners))]


def _in_parts(levels: dict[str, KeyLevel]) -> list[dict[str, KeyLevel]]:
    """Split levels into at least one update."""
    items = list(levels.items())
    return [dict(items[at : at + UPDATE_LEVELS_MAX]) for at in range(0, max(1, len(items)), UPDATE_LEVELS_MAX)]


def _limits_of(state: ClusterState, id: str) -> UseLimits | None:
    if id.startswith(OWNER_METER_PREFIX):
        limits = state.policy.use_limits(id.removeprefix(OWNER_METER_PREFIX))
    elif id.startswith(OUTSIDE_METER_PREFIX):
        limits = UseLimits(tokens_per_month=state.policy.outside_budget(id.removeprefix(OUTSIDE_METER_PREFIX)))
    else:
        token = state.tokens.get(TokenId(id))
        limits = NO_USE_LIMITS if token is None or token.rules is None else token.rules.limits.use_limits
    return None if limits == NO_USE_LIMITS else limits


def _spent_of(state: ClusterState, id: str) -> Spent:
    if id.startswith(OWNER_METER_PREFIX):
        return state.token_ledger.spent_by_owner.get(id.removeprefix(OWNER_METER_PREFIX), Spent())
    if id.startswith(OUTSIDE_METER_PREFIX):
        return state.token_ledger.spent_outside.get(id.removeprefix(OUTSIDE_METER_PREFIX), Spent())
    return state.token_ledger.spent.get(id, Spent())


def _is_counted(state: ClusterState, batch: Batch) -> bool:
    return state.token_ledger.workers.get(batch.worker, (0, 0))[0] >= batch.number

"""Add the gateways' batches to the token ledger, each exactly once, and keep the ledger small.

Tokens here are those of a model's input and output. A gateway's *worker* counts them, and sends numbered *batches* of
*rows*. A row has the counts of one *account*, which is (key id, owner, model, id of the serving job).

For example, batch 7 of a worker has 500 tokens of alice's key at llm. They are added to this hour's *period*, from
which usage is reported, and to what the key and alice have *spent*, which their budgets limit. If the worker sends
batch 7 again, it is ignored. Old hours are later merged into days, and days into months.

Tokens are spent *outside* if a route has sent the request to a URL instead of a job. The ledger's `users` are not
people: for each job, they record the last key that has called it. core/gateway/catalog.py reads there whether several
keys share a model.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import chain, groupby

from msgspec.structs import replace

from gpulayer.core.cluster.applied import Accepted, Applied, event_of
from gpulayer.core.cluster.commands import CountTokens
from gpulayer.model import history
from gpulayer.model.access.calendar import day_of, month_start, spent_in, with_more
from gpulayer.model.access.token_counts import (
    COUNTS,
    DAY_HOURS,
    HOUR_SECONDS,
    Account,
    Counts,
    Period,
    Spent,
    TokenLedger,
    add_rows,
    is_outside,
    tokens_of,
)
from gpulayer.model.ids import TokenId
from gpulayer.model.state.cluster import ClusterState
from gpulayer.model.state.event import Event

HOURLY_DAYS = 2
RETENTION_DAYS = 400
# About 2 MB of a snapshot. The current hour comes on top.
ROWS_MAX = 20_000
HOUR_ROWS_MAX = 5000
# A worker that is silent for longer than this, with a batch that was counted but not acknowledged, counts it twice.
WORKER_HOURS = 7 * DAY_HOURS
WORKERS_MAX = 5000
# Covers a flood that begins on a Friday night.
SHARED_HOURS = 3 * DAY_HOURS


def count_tokens(state: ClusterState, command: CountTokens) -> Applied:
    day = day_of(state.time_utc)
    hour = int(state.time_utc // HOUR_SECONDS)
    rows, workers = _new_rows(state.token_ledger, command, hour)
    by_key, key_events = _charge_keys(state, rows, day)
    by_owner, owner_events = _charge_owners(state, rows, day)
    outside, outside_events = _charge_outside(state, rows, day)
    certain_hour = int(state.certain_time_utc // HOUR_SECONDS)
    periods = _with_rows(state.token_ledger.periods, hour, rows, certain_hour=certain_hour)
    ledger = TokenLedger(
        periods=periods,
        spent=by_key,
        workers=workers,
        users=_last_keys_of_jobs(state, rows, hour),
        spent_by_owner=by_owner,
        spent_outside=outside,
        used_at_utc=_with_uses(state, command),
        labels=_labels_for(periods, state, rows),
    )
    events = (*key_events, *owner_events, *outside_events)
    return Applied(state=replace(state, token_ledger=ledger), result=Accepted(), events=events)


def _labels_for(periods: Sequence[Period], state: ClusterState, rows: Iterable[Account]) -> dict[str, str]:
    """Return the ledger's new `labels`. Old rows go only when an hour begins, so their labels go then too."""
    if not history.keeps_labels_of_keys(state):
        return {}
    used = (state.tokens.get(TokenId(account[0])) for account in rows)
    labels = {**state.token_ledger.labels, **{str(key.id): key.label for key in used if key is not None}}
    before = state.token_ledger.periods
    if before and before[-1].since_hour == periods[-1].since_hour:
        return labels
    named = {account[0] for period in periods for account in period.rows}
    return {id: label for id, label in labels.items() if id in named}


def _new_rows(
    ledger: TokenLedger, command: CountTokens, hour: int
) -> tuple[dict[Account, Counts], dict[str, tuple[int, int]]]:
    """Return the sum of the batches that have not been counted yet, and the ledger's new `workers`."""
    workers = dict(ledger.workers)
    rows = dict[Account, Counts]()
    for batch in command.batches:
        last_number, _ = workers.get(batch.worker, (0, 0))
        if batch.number > last_number:
            workers[batch.worker] = batch.number, hour
            add_rows(rows, (row for row in batch.rows.items() if len(row[1]) == len(COUNTS) and min(row[1]) >= 0))
    if len(workers) > len(ledger.workers):  # only a new worker makes the table grow
        newest = sorted(workers.items(), key=lambda item: (-item[1][1], item[0]))[:WORKERS_MAX]
        workers = {id: (number, last_hour) for id, (number, last_hour) in newest if hour - last_hour <= WORKER_HOURS}
    return rows, workers


def _charge_keys(state: ClusterState, rows: dict[Account, Counts], day: int) -> tuple[dict[str, Spent], list[Event]]:
    """Return what each existing key has spent, and an event for each budget that these rows have used up."""
    by_key: Counter[str] = Counter()
    for account, counts in rows.items():
        by_key[account[0]] += tokens_of(counts)
    spent = {id: each for id, each in state.token_ledger.spent.items() if id in state.tokens}
    events = []
    for id, tokens in sorted(by_key.items()):
        if (key := state.tokens.get(TokenId(id))) is None:
            continue
        spent[id] = with_more(spent.get(id, Spent()), tokens, day)
        if key.rules is not None and (budget := key.rules.limits.budget_tokens):
            period = key.rules.limits.budget_period
            total = spent_in(spent[id], period, day)
            if total - tokens < budget <= total:
                text = f"key {id} of {key.rules.owner} has spent its budget of {budget} tokens per {period}"
                events.append(event_of(state, "key.budget_spent", text, data=(("key", id),)))
    return spent, events


def _last_keys_of_jobs(state: ClusterState, rows: dict[Account, Counts], hour: int) -> dict[str, tuple[str, int]]:
    """Return the ledger's new `users`. A job counts as shared for a while after a different key has used it."""
    users = {job: each for job, each in state.token_ledger.users.items() if job in state.job_table.active}
    for key, _, _, job in sorted(rows):
        last_key, until_hour = users.get(job, (key, 0))
        users[job] = key, until_hour if key == last_key else hour + SHARED_HOURS
    return users


def last_use_of_key(state: ClusterState, token_id: str) -> float | None:
    """Return when a gateway last accepted a key, to within five minutes, or None if no use is recorded."""
    ledger = state.token_ledger
    if token_id in ledger.used_at_utc:
        return ledger.used_at_utc[token_id]
    # An old ledger has only the day on which a key last called a model.
    spent = ledger.spent.get(token_id)
    return None if spent is None else float(spent.day * DAY_HOURS * HOUR_SECONDS)


def _with_uses(state: ClusterState, command: CountTokens) -> Mapping[str, float]:
    uses = [use for batch in command.batches for use in batch.used_at_utc.items()]
    if not uses:
        return state.token_ledger.used_at_utc
    latest = dict(state.token_ledger.used_at_utc)
    for id, at_utc in uses:
        # A gateway's clock may be ahead, and one that was cut off reports late.
        latest[id] = max(latest.get(id, 0.0), min(state.time_utc, at_utc))
    return {id: at_utc for id, at_utc in latest.items() if id in state.tokens}


def _charge_owners(state: ClusterState, rows: dict[Account, Counts], day: int) -> tuple[dict[str, Spent], list[Event]]:
    """Return what the owners have spent with these rows, and an event for each budget that they use up."""
    if not history.counts_tokens_by_owner(state):
        return {}, []
    by_owner: Counter[str] = Counter()
    for (_, owner, _, _), counts in rows.items():
        if owner:
            by_owner[owner] += tokens_of(counts)
    first_day = month_start(day)
    events = []
    spent = {owner: each for owner, each in state.token_ledger.spent_by_owner.items() if each.day >= first_day}
    for owner, tokens in sorted(by_owner.items()):
        spent[owner] = with_more(spent.get(owner, Spent()), tokens, day)
        for period, budget in state.policy.use_limits(owner).budgets:
            if 0 <= spent_in(spent[owner], period, day) - budget < tokens:
                text = f"the keys of {owner} have spent their budget of {budget} tokens per {period}"
                events.append(event_of(state, "key.budget_spent", text, data=(("owner", owner),)))
    return spent, events


def _charge_outside(state: ClusterState, rows: dict[Account, Counts], day: int) -> tuple[dict[str, Spent], list[Event]]:
    """Return what the owners have spent at URLs with these rows, and an event for each budget that they use up."""
    if not history.counts_outside_tokens(state):
        return {}, []
    first_day = month_start(day)
    spent = {owner: each for owner, each in state.token_ledger.spent_outside.items() if each.day >= first_day}
    events = []
    for account, counts in sorted(rows.items()):
        owner = account[1]
        if not owner or not is_outside(account):
            continue
        spent[owner] = with_more(spent.get(owner, Spent()), tokens_of(counts), day)
        budget = state.policy.outside_budget(owner)
        if budget and 0 <= spent[owner].month_tokens - budget < tokens_of(counts):
            text = f"the keys of {owner} have spent their budget of {budget} tokens per month outside the cluster"
            events.append(event_of(state, "key.budget_spent", text, data=(("owner", owner),)))
    return spent, events


def _with_rows(
    periods: tuple[Period, ...], hour: int, rows: dict[Account, Counts], *, certain_hour: int
) -> tuple[Period, ...]:
    if periods and periods[-1].since_hour == hour:
        earlier = periods[:-1]
        totals = dict(periods[-1].rows)
    else:
        earlier = compacted(periods, certain_hour)
        totals = {}
    for account, counts in sorted(rows.items()):
        has_room = account in totals or len(totals) < HOUR_ROWS_MAX
        add_rows(totals, [(account if has_room else ("", account[1], "", ""), counts)])
    return (*earlier, Period(hour, hour + 1, totals))


def compacted(periods: Sequence[Period], hour: int, rows_max: int = ROWS_MAX) -> tuple[Period, ...]:
    """Merge old hours into days. Above `rows_max`, give up the oldest hours, then days, then keys, then periods."""
    today = hour // DAY_HOURS
    kept = [each for each in periods if each.until_hour > (today - RETENTION_DAYS) * DAY_HOURS]
    old = [each for each in kept if _day(each) < today - HOURLY_DAYS]
    kept = [*(_merged(list(group)) for _, group in groupby(old, _day)), *kept[len(old) :]]
    steps: tuple[tuple[Callable[[Period], int], Callable[[list[Period]], list[Period]]], ...] = (
        (_day, lambda group: [_merged(group)]),
        (_month, lambda group: [_merged(group)]),
        (_month, lambda group: [replace(each, rows=add_rows({}, _without_keys(each))) for each in group]),
        (_month, lambda _: []),
    )
    for group_of, reduce in steps:
        excess = _size(kept) - rows_max
        groups = [list(group) for _, group in groupby(kept, group_of)]
        kept = []
        for group in groups:
            kept += (reduced := reduce(group) if excess > 0 else group)
            excess -= _size(group) - _size(reduced)
    return tuple(kept)


def _day(period: Period) -> int:
    return period.since_hour // DAY_HOURS


def _month(period: Period) -> int:
    return month_start(_day(period))


def _size(periods: Sequence[Period]) -> int:
    return sum(len(each.rows) for each in periods)


def _merged(group: Sequence[Period]) -> Period:
    if len(group) == 1:
        return group[0]
    rows = add_rows({}, chain.from_iterable(each.rows.items() for each in group))
    return Period(group[0].since_hour, group[-1].until_hour, rows)


def _without_keys(period: Period) -> Iterator[tuple[Account, Counts]]:
    return ((("", *account[1:]), counts) for account, counts in period.rows.items())

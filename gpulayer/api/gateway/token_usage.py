"""Report the models' tokens, with the GPU time that they took."""

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Annotated

import trio
from msgspec import Meta, Struct
from starlette.requests import Request

from gpulayer.api.access.token_rights import may_list
from gpulayer.api.http.caller import Caller
from gpulayer.api.http.operations import operation
from gpulayer.api.http.request_context import caller_of_request, node_of
from gpulayer.api.scheduling.usage import Time, window_of
from gpulayer.core.usage.spans import to_ms
from gpulayer.model.access.token_counts import COUNTS, DAY_HOURS, HOUR_SECONDS, Counts, Period, tokens_of
from gpulayer.model.state.cluster import ClusterState
from gpulayer.model.units import MILLI
from gpulayer.runtime.storage.usage_db import HOUR_MS
from gpulayer.wire.api.request_structs import hint
from gpulayer.wire.api.responses.inference import TokenCounts, TokenRow, TokenUsageJson
from gpulayer.wire.api.schema import doc

DIMENSIONS = ("key", "owner", "model", "hour", "day")
_DIMENSION = f"(?:{'|'.join(DIMENSIONS)})"
type _Group = tuple[str | None, str | None, str | None, int | None]


class _Query(Struct, frozen=True):
    since_utc: Annotated[Time, doc("Default: 7 days before the end.")] | None = None
    until_utc: Annotated[Time, doc("Default and limit: now.")] | None = None
    by: Annotated[
        str,
        Meta(pattern=f"^{_DIMENSION}(?:,{_DIMENSION})*$", description="Dimensions, separated by commas."),
        hint(f"use one or more of {', '.join(DIMENSIONS)}, separated by commas"),
    ] = "owner,model"


@operation("GET", "/v1/usage/tokens", role="read", users="all", consumers=True)
async def token_usage(request: Request, query: _Query) -> TokenUsageJson:
    """Report the tokens of the models in a window of time. A consumer gets only their own."""
    node = node_of(request)
    caller = caller_of_request(request)
    state = node.cluster.state
    now_utc = node.cluster.time_utc()
    since_utc, until_utc = window_of(query.since_utc, query.until_utc, now_utc)
    first = math.floor(since_utc / HOUR_SECONDS)
    end = math.ceil(until_utc / HOUR_SECONDS)
    periods = [each for each in state.token_ledger.periods if each.until_hour > first and each.since_hour < end]
    if periods:
        first = min(first, periods[0].since_hour)
        end = max(end, periods[-1].until_hour)
    since_utc = first * HOUR_SECONDS
    until_utc = min(now_utc, end * HOUR_SECONDS)
    held = await node.usage.totals((to_ms(since_utc), to_ms(until_utc)), ["job_id"], to_ms(now_utc))
    gpu_hours = {job: milli_ms / (MILLI * HOUR_MS) for (job,), milli_ms in held.milli_ms.items()}
    labels = _labels_for(caller, state, periods)
    by = list(dict.fromkeys(query.by.split(",")))
    only_owner = caller.name if caller.role == "consumer" else None
    rows, total = await trio.to_thread.run_sync(report, periods, by, gpu_hours, labels, only_owner)
    columns = dict.fromkeys("since_utc" if name in ("hour", "day") else name for name in by)
    return {"since_utc": since_utc, "until_utc": until_utc, "columns": list(columns), "rows": rows, "total": total}


def _labels_for(caller: Caller, state: ClusterState, periods: Sequence[Period]) -> Mapping[str, str]:
    """Return the labels that the caller may read, also of the keys that have been revoked or have expired."""
    recorded = state.token_ledger.labels
    if caller.is_limited_to_own:
        # An agent owns only the keys that it has created, and the ledger does not say which those were.
        accounts = (account for period in periods for account in period.rows if caller.agent is None)
        recorded = {key: recorded[key] for key, owner, _, _ in accounts if owner == caller.name and key in recorded}
    return {**recorded, **{str(id): token.label for id, token in state.tokens.items() if may_list(caller, token)}}


def report(
    periods: Sequence[Period],
    by: Sequence[str],
    gpu_hours: Mapping[str, float],
    labels: Mapping[str, str],
    only_owner: str | None = None,
) -> tuple[list[TokenRow], TokenCounts]:
    """Group the rows. Each job's `gpu_hours` are divided among its rows by their tokens."""
    of_job: Counter[str] = Counter()
    for period in periods:
        for account, counts in period.rows.items():
            of_job[account[3]] += tokens_of(counts)
    length = _row_hours(by)
    nothing = (0,) * len(COUNTS)
    # The total of all groups is under None.
    sums: dict[_Group | None, tuple[Counts, float]] = {None: (nothing, 0.0)}
    for period in periods:
        start = period.since_hour // length * length * HOUR_SECONDS if length else None
        for (key, owner, model, job), counts in period.rows.items():
            if only_owner not in (None, owner):
                continue
            hours = gpu_hours.get(job, 0.0) * tokens_of(counts) / of_job[job] if job and of_job[job] else 0.0
            group = key if "key" in by else None, owner if "owner" in by else None, model if "model" in by else None
            for each in ((*group, start), None):
                before, hours_before = sums.get(each, (nothing, 0.0))
                sums[each] = tuple(a + b for a, b in zip(before, counts, strict=True)), hours_before + hours
    rows: list[TokenRow] = [
        {
            "key": each[0],
            "label": labels.get(each[0] or ""),
            "owner": each[1],
            "model": each[2],
            "since_utc": each[3],
            **_counts(counts, None if length else hours),
        }
        for each, (counts, hours) in sorted(sums.items(), key=lambda item: (-tokens_of(item[1][0]), str(item[0])))
        if each is not None
    ]
    return rows, _counts(*sums[None])


def _row_hours(by: Sequence[str]) -> int:
    """Return the hours that one row covers, or 0 if the rows are not grouped by time."""
    if "hour" in by:
        return 1
    if "day" in by:
        return DAY_HOURS
    return 0


def _counts(counts: Counts, hours: float | None) -> TokenCounts:
    tokens = tokens_of(counts)
    return {
        "requests": counts[0],
        "input_tokens": counts[1],
        "cached_tokens": counts[2],
        "output_tokens": counts[3],
        "estimated_requests": counts[4],
        "gpu_hours": None if hours is None else round(hours, 9),
        "gpu_hours_per_million_tokens": None if hours is None or not tokens else round(hours * 1e6 / tokens, 9),
    }

"""Report GPU-hours, and give other log replicas the records that they lack."""

import math
from collections.abc import Mapping, Sequence
from typing import Annotated, cast

import msgspec
import trio
from msgspec import Meta, Struct
from msgspec.structs import replace
from starlette.requests import Request
from starlette.responses import Response

from gpulayer.api.http.operations import Content, operation
from gpulayer.api.http.problems import JSON
from gpulayer.api.http.request_context import node_of
from gpulayer.api.scheduling.usage_gaps import fill_gaps
from gpulayer.core.usage import teams
from gpulayer.core.usage.spans import Account, Period, to_ms
from gpulayer.model.state.cluster import ClusterState
from gpulayer.model.units import MILLI
from gpulayer.runtime.storage.usage_db import HOUR_MS, Totals
from gpulayer.wire.api.fields import invalid, shown
from gpulayer.wire.api.request_structs import hint
from gpulayer.wire.api.responses.usage import UsageGap, UsageJson, UsageRow
from gpulayer.wire.api.schema import doc

# The columns that each dimension selects, which are fields of Account except for the team. Every report has the model.
DIMENSIONS: Mapping[str, tuple[str, ...]] = {
    "job": ("job_id", "job"),
    "name": ("job",),
    "owner": ("owner",),
    "team": ("team",),
    "node": ("node",),
    "model": (),
}
DEFAULT_SECONDS = 7 * 86400.0
# About 25 MB of JSON, which clients accept.
ROWS_MAX = 200_000
# How long a report waits for missing records.
FILL_SECONDS_MAX = 5.0
_UTC_MAX = 2**35
Time = Annotated[float, Meta(ge=0, le=_UTC_MAX), hint("use UTC seconds, from 1970 on")]
_DIMENSION = f"(?:{'|'.join(DIMENSIONS)})"


class _Query(Struct, frozen=True):
    since_utc: Annotated[Time, doc("Default: 7 days before the end.")] | None = None
    until_utc: Annotated[Time, doc("Default and limit: now.")] | None = None
    by: Annotated[
        str,
        Meta(pattern=f"^{_DIMENSION}(?:,{_DIMENSION})*$", description="Dimensions, separated by commas."),
        hint(f"use one or more of {', '.join(DIMENSIONS)}, separated by commas"),
    ] = "job,node"


@operation("GET", "/v1/usage", role="read", users="all", responses={200: Content(json=UsageJson)})
async def usage(request: Request, query: _Query) -> Response:
    """Report the GPU-hours that jobs held in a window of time."""
    node = node_of(request)
    now_utc = node.cluster.time_utc()
    since_utc, until_utc = window_of(query.since_utc, query.until_utc, now_utc)
    window = to_ms(since_utc), to_ms(until_utc)
    columns = list(dict.fromkeys([*(field for name in query.by.split(",") for field in DIMENSIONS[name]), "model"]))
    state = node.cluster.state
    is_by_team = "team" in columns
    fields = [each for each in columns if each != "team"]
    stays = await trio.to_thread.run_sync(teams.stays_of, state) if is_by_team else {}
    totals = await node.usage.totals(window, fields, to_ms(now_utc), stays)
    if any(until > totals.horizon_ms for _, until in totals.gaps):
        with trio.move_on_after(FILL_SECONDS_MAX):
            await fill_gaps(node)
        totals = await node.usage.totals(window, fields, to_ms(now_utc), stays)

    def encoded() -> bytes:
        if not is_by_team:
            return msgspec.json.encode(report(totals, window, fields))
        keys = [*fields, *(f"{each}_teams" for each in stays)]
        return msgspec.json.encode(_team_report(state, totals, window, keys, columns))

    return Response(await trio.to_thread.run_sync(encoded), media_type=JSON)


def window_of(since_utc: float | None, until_utc: float | None, now_utc: float) -> tuple[float, float]:
    """Fill in the defaults of a report's window, and end it at the present. Raises InvalidRequest."""
    if since_utc is not None and until_utc is not None and since_utc > until_utc:
        raise invalid("since_utc", f"{shown(since_utc)} is after until_utc", "give a start before the end")
    end_utc = now_utc if until_utc is None else min(until_utc, now_utc)
    return max(0.0, end_utc - DEFAULT_SECONDS) if since_utc is None else min(since_utc, end_utc), end_utc


def report(totals: Totals, window: Period, fields: Sequence[str], rows_max: int = ROWS_MAX) -> UsageJson:
    blank = dict.fromkeys(Account.__struct_fields__)
    largest = sorted(totals.milli_ms.items(), key=lambda item: (-item[1], item[0]))
    gaps: list[UsageGap] = []
    for since, until in totals.gaps:
        if since < (end := min(until, totals.horizon_ms)):
            gaps.append({"since_utc": since / 1000, "until_utc": end / 1000, "reason": "expired"})
        if (start := max(since, totals.horizon_ms)) < until:
            gaps.append({"since_utc": start / 1000, "until_utc": until / 1000, "reason": "not_recorded"})
    return {
        "since_utc": window[0] / 1000,
        "until_utc": window[1] / 1000,
        "columns": list(fields),
        "rows": [
            cast(UsageRow, {**blank, **dict(zip(fields, key, strict=True)), "gpu_hours": _hours(milli_ms)})
            for key, milli_ms in largest[:rows_max]
        ],
        "gpu_hours": _hours(math.fsum(totals.milli_ms.values())),
        "omitted_rows": max(0, len(largest) - rows_max),
        "gaps": gaps,
        "is_complete": not gaps and len(largest) <= rows_max,
        "is_exact": totals.is_exact,
    }


def _team_report(
    state: ClusterState, totals: Totals, window: Period, fields: Sequence[str], columns: Sequence[str]
) -> UsageJson:
    """Regroup the totals, whose keys are `fields`, by `columns`."""
    records = ((dict(zip(fields, key, strict=True)), held) for key, held in totals.milli_ms.items())
    uses = teams.by_team(records, columns)
    made = report(replace(totals, milli_ms={key: use.held for key, use in uses.items()}), window, columns)
    for row in made["rows"]:
        use = uses[tuple(str(row.get(column)) for column in columns)]
        row["lent_gpu_hours"] = _hours(use.lent)
        row["borrowed_gpu_hours"] = _hours(use.borrowed)
    made["notes"] = teams.notes_on(state, window[0])
    return made


def _hours(milli_ms: float) -> float:
    return round(milli_ms / (MILLI * HOUR_MS), 9)

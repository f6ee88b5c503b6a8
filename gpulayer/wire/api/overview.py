"""The JSON form of the overview, and the difference between two overviews. Pure.

An overview has five tables. A stream sends them whole once, and then only the rows that changed.
"""

from collections.abc import Mapping
from typing import Annotated, Any, TypeAlias, TypedDict, cast

from gpulayer.wire.api.current_problems import CurrentProblemJson, problems_for_user
from gpulayer.wire.api.jobs import JobGateway, JobJson
from gpulayer.wire.api.node_types import LoadPercent, NodeFields
from gpulayer.wire.api.schema import Count, Utc, doc

TABLES = ("nodes", "jobs", "load", "gpu_use", "requests")


_Fingerprint: TypeAlias = Annotated[
    str, doc("Changes with the full status, so that a reader knows when to request it.")
]


class OverviewNodeJson(NodeFields):
    warnings: list[str]
    fingerprint: _Fingerprint


class OverviewJobJson(JobJson):
    gateway: Annotated[JobGateway | None, doc("How the service is exposed; null if it is not.")]
    node_names: Annotated[list[str], doc("The nodes that its replicas are or were placed on.")]
    fingerprint: _Fingerprint


class GpuUseJson(TypedDict):
    percent: Annotated[Count | None, doc("Its utilization; null if the driver does not report it.")]
    memory_used_mib: Count | None
    idle_since_utc: Annotated[Utc | None, doc("Set while a replica holds the GPU and does not use it.")]


class RequestRateJson(TypedDict):
    requests_per_second: float
    errors_per_second: float
    tokens_per_second: Annotated[float, doc("The output tokens of the requests that have ended.")]
    first_token_seconds: Annotated[float | None, doc("The mean time to the first token of streams; null without any.")]


class OverviewFields(TypedDict):
    complete: Annotated[bool, doc("If false, the tables have only the changed rows, and null for a removed one.")]
    at_utc: Utc
    cluster_id: str
    node: Annotated[str, doc("The node that made this overview: the leader, if it can be reached.")]
    leader: str | None
    log_unknown: Annotated[str | None, doc("Why jobs may be outdated or missing; normally null.")]
    log_age_seconds: Annotated[float | None, doc("An upper bound on the age of `jobs`; null if the node has no log.")]
    problems: Annotated[list[CurrentProblemJson], doc("Errors first. Without a leader, those of jobs are missing.")]
    waiting_omitted: Annotated[Count, doc("The jobs at the end of a long queue, which `jobs` lacks.")]


class OverviewJson(OverviewFields):
    nodes: Annotated[dict[str, OverviewNodeJson | None], doc("By id.")]
    jobs: Annotated[dict[str, OverviewJobJson | None], doc("By id: the live jobs, and those that ended last.")]
    load: Annotated[dict[str, LoadPercent | None], doc("By node id.")]
    gpu_use: Annotated[dict[str, dict[str, GpuUseJson] | None], doc("By node id and UUID.")]
    requests: Annotated[dict[str, RequestRateJson | None], doc("By job id, summed over all gateways.")]


class Overview(OverviewFields):
    """A complete overview, as the clients return it. Unlike a difference, it has no null rows."""

    nodes: dict[str, OverviewNodeJson]
    jobs: dict[str, OverviewJobJson]
    load: dict[str, LoadPercent]
    gpu_use: dict[str, dict[str, GpuUseJson]]
    requests: dict[str, RequestRateJson]


def changes(before: OverviewJson, after: OverviewJson) -> OverviewJson:
    """Return the document that turns one complete overview into another."""
    old = cast(Mapping[str, Any], before)
    new = cast(Mapping[str, Any], after)
    return cast(OverviewJson, {**new, "complete": False, **{name: _changed(old[name], new[name]) for name in TABLES}})


def for_user(overview: OverviewJson, user: str) -> OverviewJson:
    """Remove what the role `user` may not see: the commands and directories of jobs that do not run as this user."""
    jobs = dict(overview["jobs"])
    for id, job in overview["jobs"].items():
        if job is not None and not (job["user_job"] and job["owner"] == user):
            jobs[id] = {**job, "command_line": None, "directory": None}
    return {**overview, "jobs": jobs, "problems": problems_for_user(overview["problems"], user)}


def _changed(old: Mapping[str, Any], new: Mapping[str, Any]) -> dict[str, Any]:
    rows = {key: row for key, row in new.items() if row is not (was := old.get(key)) and row != was}
    return rows | dict.fromkeys(old.keys() - new.keys())

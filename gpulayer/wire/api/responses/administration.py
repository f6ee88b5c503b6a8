"""The responses about schedules, notifications and descriptions of the cluster."""

from typing import Annotated, Any, Literal, TypedDict

from gpulayer.wire.api.schema import doc


class ScheduleJson(TypedDict):
    name: str
    owner: str
    cron: str
    timezone: str
    paused: bool
    next_utc: Annotated[float | None, doc("Null while it is paused, or if no time is left.")]
    last_job: Annotated[str | None, doc("The id of its latest run.")]
    last_state: Annotated[str | None, doc("That run's state, until the job is removed.")]
    problem: Annotated[str | None, doc("Why the last due time did not run.")]


class SchedulesJson(TypedDict):
    schedules: list[ScheduleJson]


class DestinationJson(TypedDict):
    name: str
    format: str
    events: list[str]
    pending: Annotated[int, doc("The events that have not been delivered.")]
    delivered_at_utc: float | None
    problem: Annotated[str | None, doc("Why the last request failed.")]


class DestinationsJson(TypedDict):
    destinations: list[DestinationJson]


class DifferenceJson(TypedDict):
    key: str
    before: Annotated[Any, doc("Null for the default. The values of variables and health checks are left out.")]
    after: Any


class ChangeJson(TypedDict):
    path: Annotated[str, doc("Such as services.web.")]
    action: Literal["create", "update", "remove"]
    job_id: Annotated[str | None, doc("For a service, unless it is yet to be created.")]
    differences: list[DifferenceJson]
    restarts: Annotated[int, doc("How many replicas it stops or replaces.")]
    warning: Annotated[str | None, doc("Why the service cannot start without a person's action.")]


class AppliedJson(TypedDict):
    set: str
    changes: list[ChangeJson]
    unchanged: int
    leftovers: Annotated[list[str], doc("What `prune` would remove.")]
    remaining: Annotated[int, doc("Changes for which the time of one request was too short. Send it again.")]


class DescriptionJson(TypedDict):
    policy: dict[str, Any] | None
    limits: dict[str, Any]
    quotas: dict[str, Any]
    notifications: dict[str, Any]
    services: dict[str, Any]
    schedules: dict[str, Any]
    routes: dict[str, Any]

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
    notes: Annotated[list[str], doc("Such as how a new service gets the files of an earlier one.")]
    set_owner: Annotated[str | None, doc("The other person whose set of the same name has created the object.")]


class SparedJson(TypedDict):
    path: str
    reason: str


class HandoverJson(TypedDict):
    old: Annotated[list[str], doc("The paths of the services that are pruned.")]
    new: Annotated[list[str], doc("The paths of the services that take over their model names or routes.")]
    job_ids: Annotated[list[str], doc("Those of the new services that exist.")]
    stops_first: Annotated[bool, doc("The new services cannot start beside the old ones.")]
    is_due: Annotated[bool, doc("Whether this request makes the switch. If not, repeat it when a dry run says so.")]


class AwaitedJson(TypedDict):
    job_id: str
    revision: Annotated[int, doc("The change has failed if this revision, or a later one, is rolled back.")]


class AppliedJson(TypedDict):
    set: str
    changes: list[ChangeJson]
    unchanged: int
    leftovers: Annotated[list[str], doc("What `prune` would remove.")]
    remaining: Annotated[int, doc("Changes for which the time of one request was too short. Send it again.")]
    spared: Annotated[list[SparedJson], doc("What the set no longer describes, and `prune` does not remove.")]
    adoptable: Annotated[list[str], doc("What the set describes and has not created. `adopt` makes it the set's own.")]
    adopted: list[str]
    paused: Annotated[list[str], doc("What stays paused, because its description lacks the key `paused`.")]
    handovers: list[HandoverJson]
    awaited: Annotated[list[AwaitedJson], doc("The services whose replicas are still to start or stop.")]


class DescribedPlanJson(TypedDict):
    spec: Annotated[dict[str, Any], doc("For the service's `spec` in the description.")]
    plan_request: Annotated[str, doc("For the service's key of this name.")]


class DescribedPlansJson(TypedDict):
    plans: Annotated[dict[str, DescribedPlanJson], doc("By label. Ask again for those that are missing.")]


class DescriptionJson(TypedDict):
    policy: dict[str, Any] | None
    limits: dict[str, Any]
    quotas: dict[str, Any]
    teams: dict[str, Any]
    notifications: dict[str, Any]
    services: dict[str, Any]
    schedules: dict[str, Any]
    routes: dict[str, Any]

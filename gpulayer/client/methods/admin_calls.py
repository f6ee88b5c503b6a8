"""The requests about schedules, notifications and descriptions of the cluster."""

from collections.abc import Iterable, Mapping
from typing import Any, Literal
lazy from datetime import datetime

from gpulayer.client.methods import calls
from gpulayer.client.methods.calls import Call, array, document, get, path_of, post, segment
from gpulayer.client.methods.inference_calls import names_of
lazy from gpulayer.client.requests import JobRequest
lazy from gpulayer.client.times import utc_of
lazy from gpulayer.wire.api.responses.administration import AppliedJson, DescriptionJson, DestinationJson, ScheduleJson
lazy from gpulayer.wire.api.responses.job_actions import SubmittedJson
lazy from gpulayer.wire.options.arguments import text


def schedule(
    self: object, request: JobRequest, cron: str, *, timezone: str = "UTC", begin: datetime | str | None = None
) -> Call[ScheduleJson]:
    """Submit a batch at the times of a cron expression, from `begin` on. The schedule has the job's name."""
    spec = calls.body_of(request) | {"name": request.spec.name}
    zone = text("timezone", timezone)
    body = {"spec": spec, "cron": cron, "timezone": zone, "begin_utc": None if begin is None else utc_of(begin, zone)}
    return Call(
        method="POST",
        path="/v1/schedules",
        body={key: value for key, value in body.items() if value is not None},
        read=document,
        bundle=calls.files_of(request),
        local_weights=calls.local_among(request.spec.requirements.weights),
    )


def schedules(self: object) -> Call[list[ScheduleJson]]:
    """Return each schedule's `name`, `owner`, `cron`, `timezone`, `paused`, `next_utc`, `last_job` and `problem`."""
    return Call(path="/v1/schedules", read=lambda response: array(response["schedules"]))


def pause_schedule(self: object, name: str, *, owner: str | None = None) -> Call[ScheduleJson]:
    """Stop submitting a schedule's job. `owner` chooses among other owners' schedules with this name."""
    return post(_schedule_path(name, "/pause", owner))


def resume_schedule(self: object, name: str, *, owner: str | None = None) -> Call[ScheduleJson]:
    """Continue a paused schedule from its next time."""
    return post(_schedule_path(name, "/resume", owner))


def run_schedule(self: object, name: str, *, owner: str | None = None) -> Call[SubmittedJson]:
    """Submit a schedule's job now, and return its `id` and `name`. Raises Refused while the previous run is live."""
    return post(_schedule_path(name, "/run", owner))


def remove_schedule(self: object, name: str, *, owner: str | None = None) -> Call[None]:
    """Remove a schedule. A run that has been submitted continues."""
    return Call(method="DELETE", path=_schedule_path(name, "", owner), read=lambda response: None)


def _schedule_path(name: str, action: str, owner: str | None) -> str:
    return path_of(f"/v1/schedules/{segment(name, 'schedule')}{action}", owner=owner)


def destinations(self: object) -> Call[list[DestinationJson]]:
    """Return the destinations of notifications: `name`, `format`, `events`, `pending` and the last `problem`."""
    return Call(path="/v1/notifications", read=lambda response: array(response["destinations"]))


def set_destination(
    self: object,
    name: str,
    *,
    webhook: str | None = None,
    webhook_secret: str | None = None,
    format: Literal["json", "slack"] = "json",
    signing_secret: str | None = None,
    events: str | Iterable[str] | None = None,
) -> Call[DestinationJson]:
    """Create or replace a destination of notifications. `webhook_secret` and `signing_secret` are names of secrets."""
    body = {"webhook": webhook, "webhook_secret": webhook_secret, "format": format, "signing_secret": signing_secret}
    return post(_destination_path(name), {**body, "events": None if events is None else names_of(events)})


def test_destination(self: object, name: str) -> Call[DestinationJson]:
    """Queue a test event. `destinations()` shows whether it was delivered."""
    return post(f"{_destination_path(name)}/test")


def remove_destination(self: object, name: str) -> Call[None]:
    """Remove a destination, and the events that wait for it."""
    return Call(method="DELETE", path=_destination_path(name), read=lambda response: None)


def _destination_path(name: str) -> str:
    return f"/v1/notifications/{segment(name, 'notification')}"


def export(self: object) -> Call[DescriptionJson]:
    """Return a description of the cluster, in the form that `apply` takes."""
    return get("/v1/export")


def apply(
    self: object,
    description: Mapping[str, Any],
    set: str,
    *,
    dry_run: bool = False,
    prune: bool = False,
    adopt: bool = False,
    hand_over: bool = False,
) -> Call[AppliedJson]:
    """Make the cluster match a description, and return the `changes`. Call it again while some are `remaining`.

    - `prune` removes what earlier calls with this `set` have created, if the description no longer has it.
    - `adopt` makes the set the creator of the described objects that already exist.
    - With `hand_over`, a pruned service keeps running until the one that takes over its model name or route is ready.
      Call it again when a dry run shows that one of the `handovers` `is_due`.
    """
    options = {"dry_run": dry_run, "prune": prune, "adopt": adopt, "hand_over": hand_over}
    return post("/v1/apply", {"set": set, "description": description, **options})

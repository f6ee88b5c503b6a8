"""Describe the cluster in the form that an apply takes, and a change as the difference of two such descriptions."""

from collections import Counter
from collections.abc import Iterator
from typing import Any, cast

import trio
from msgspec import to_builtins
from starlette.requests import Request

from gpulayer.api.http.operations import operation
from gpulayer.api.http.request_context import caller_of_request, node_of
from gpulayer.core.cluster.commands import SetTeam
from gpulayer.model.access.principal import submitter_of
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.schedule import Schedule
from gpulayer.model.scheduling.owner_limits import EVERYONE
from gpulayer.model.scheduling.policy import HALF_LIFE_SECONDS, ClusterPolicy
from gpulayer.model.serving.model_route import ModelRoute
from gpulayer.model.serving.plan_record import VARIABLE
from gpulayer.model.state.notification import TROUBLE, Destination
from gpulayer.model.units import share
from gpulayer.optional.apply.core.description import Change, Kind, Value, is_paused, value_of
from gpulayer.wire.api.description import SECTIONS, limits_to_json, route_to_json, short_json
from gpulayer.wire.api.fields import Json
from gpulayer.wire.api.responses.administration import DescriptionJson, DifferenceJson

_HIDDEN = "…"


@operation("GET", "/v1/export", role="submit", users="all", compresses=True)
async def export(request: Request) -> DescriptionJson:
    """Describe what the caller may apply. Variables are included; of secrets, only their names."""
    state = node_of(request).cluster.state
    caller = caller_of_request(request)
    found: dict[str, Any] = {"policy": None} | {section: {} for section in SECTIONS}
    submitted = (job for job in state.live_jobs() if job.stands_in_for is None)
    jobs = sorted(submitted, key=lambda job: (job.name, job.owner))
    owned: list[tuple[Kind, str, str, JobSpec]] = [
        *(("services", job.id, job.owner, job.spec) for job in jobs if job.spec.kind == "service" and not job.stopping),
        *(("schedules", key, each.owner, each.spec) for key, each in sorted(state.schedules.items())),
    ]
    owned = [
        (kind, id, owner, spec)
        for kind, id, owner, spec in owned
        if caller.may_enter_jobs_of(submitter_of(spec, owner))
    ]
    uses = Counter((kind, spec.name) for kind, _, _, spec in owned)
    for kind, id, owner, spec in owned:
        label = spec.name if uses[kind, spec.name] == 1 else f"{spec.name}@{owner}"
        whose = {"user" if spec.requirements.user else "owner": owner} if owner else {}
        found[kind][label] = (
            _json_of(value_of(state, kind, id)) | whose | ({"paused": True} if is_paused(state, kind, id) else {})
        )
        await trio.lowlevel.checkpoint()
    if caller.role == "admin":
        found["policy"] = (policy := value_of(state, "policy", "")) and _json_of(policy)
        names = {"limits": state.policy.limits, "quotas": state.quotas, "notifications": state.destinations}
        for section, known in (*names.items(), ("routes", state.routes), ("teams", state.teams)):
            ids = sorted(set(known) - {EVERYONE})
            found[section] = {id: _json_of(value_of(state, cast(Kind, section), id)) for id in ids}
    return cast(DescriptionJson, found)


def _json_of(value: Value | None) -> Any:
    """Return an object as a description has it, without its defaults."""
    match value:
        case JobSpec():
            return {"spec": short_json(value)}
        case Schedule():
            begin = {"begin_utc": value.begin_utc} if value.begin_utc else {}
            return {"spec": short_json(value.spec), "cron": value.cron, "timezone": value.timezone} | begin
        case ClusterPolicy():
            settings = (
                {"half_life_seconds": value.half_life_seconds} if value.half_life_seconds != HALF_LIFE_SECONDS else {}
            )
            settings |= {"idle_timeout_seconds": value.idle_timeout_seconds} if value.idle_timeout_seconds else {}
            settings |= {"retention_seconds": value.retention_seconds} if value.retention_seconds else {}
            settings |= {"limit_memory": True} if value.limits_memory else {}
            return {**settings, **limits_to_json(value.limits.get(EVERYONE, {}))}
        case Destination():
            events = {} if value.events == TROUBLE else {"events": list(value.events)}
            return {
                key: each for key, each in to_builtins(value).items() if each and key not in ("name", "events")
            } | events
        case SetTeam():
            return {"members": list(value.members or ()), "nodes": list(value.nodes or ())}
        case ModelRoute():
            return route_to_json(value)
        case int():
            return share(value)
    return limits_to_json(value or {})


def differences_of(change: Change) -> list[DifferenceJson]:
    if change.after is None:
        return []
    found = list(_differences(_flat(change.before), _flat(change.after)))
    if change.pauses is not None:
        found.append({"key": "paused", "before": not change.pauses, "after": change.pauses})
    # The record of a model's plan changes with other keys, which say more.
    return [each for each in found if each["key"] != f"env.{VARIABLE}"] or found


def _flat(value: Value | None) -> Json:
    document = {} if value is None else _json_of(value)
    if not isinstance(document, dict):
        return {"max_gpus": document}
    flat = {key: each for key, each in (document.pop("spec", {}) | document).items() if key not in ("kind", "name")}
    for table in ("env", "labels", "check"):
        flat |= {f"{table}.{key}": each for key, each in flat.pop(table, {}).items() if each not in (None, {})}
    return flat


def _differences(old: Json, new: Json) -> Iterator[DifferenceJson]:
    """A diff is often printed in a public log, so it omits the values that may hold a password."""
    for key in {**old, **new}:
        before = old.get(key)
        after = new.get(key)
        if before != after:
            if key.startswith(("env.", "check.headers", "check.body")) or key == "webhook":
                before, after = (None if each is None else _HIDDEN for each in (before, after))
            yield {"key": key, "before": before, "after": after}

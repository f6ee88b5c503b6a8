"""A service that is changed while it runs: update, back to an earlier revision, and what it was before."""

from __future__ import annotations

from collections.abc import Mapping

from msgspec.structs import replace
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from gpulayer.api.http.query import Query
from gpulayer.api.http.request_context import ReadRoute, answer, body_of, node_of
from gpulayer.api.routes.jobs import warning_of
from gpulayer.core.cluster.commands import UpdateJob
from gpulayer.core.views.resolve import resolve_job
from gpulayer.model.cluster import Job, PastRevision
from gpulayer.model.errors import NotFound, Refused
from gpulayer.model.job import JobSpec
from gpulayer.wire.api.bodies import (
    Json,
    UpdateRequest,
    merged,
    parse_rollback,
    parse_update,
    reason_to_json,
    spec_from_json,
    spec_to_json,
)


async def update(request: Request) -> Response:
    Query(request, ())
    asked = parse_update(body_of(request))
    job = resolve_job(node_of(request).state, request.path_params["job"])
    if asked.spec is not None:
        # Who writes a whole one means all of it but what makes it this job.
        document = merged({"name": job.name, "kind": job.spec.kind, "replicas": job.spec.replicas}, asked.spec)
        scales = asked.spec.get("replicas") is not None
    else:
        assert asked.changes is not None
        document, scales = merged(spec_to_json(job.spec), asked.changes), "replicas" in asked.changes
    return await _updated(request, job, spec_from_json(document), asked, scales=scales)


async def rollback(request: Request) -> Response:
    Query(request, ())
    asked = parse_rollback(body_of(request))
    job = resolve_job(node_of(request).state, request.path_params["job"])
    earlier = _earlier(job, asked.to)
    return await _updated(request, job, earlier.spec, asked, back_to=earlier.number)


def _earlier(job: Job, number: int | None) -> PastRevision:
    hint = f"gpulayer job history {job.name} shows those that are kept"
    if number is not None:
        found = next((past for past in job.past if past.number == number), None)
        if found is None:
            is_now = "what it is now" if number == job.revision else "not kept, or never was"
            raise NotFound(f"revision {number} of {job.name} is {is_now}", hint=hint)
        return found
    if job.past and job.past[-1].failed is not None:
        raise Refused(
            f"{job.name} {'went' if job.rollout is None else 'is on its way'} back already, for revision "
            f"{job.past[-1].number} has failed",
            hint=f"gpulayer job rollback {job.name} --to N goes to another one; {hint}",
        )
    if job.rollout is not None:
        return next(past for past in job.past if past.number == job.rollout.back_to)
    for past in reversed(job.past):
        is_good = past.was_complete and past.failed is None
        if is_good and replace(past.spec, replicas=job.spec.replicas) != job.spec:
            return past
    raise Refused(f"{job.name} has no earlier revision to go back to", hint=hint)


async def _updated(
    request: Request, job: Job, spec: JobSpec, asked: UpdateRequest, *, scales: bool = False, back_to: int = 0
) -> Response:
    node = node_of(request)
    revision = job.revision if asked.revision is None else asked.revision
    await node.propose(
        UpdateJob(
            job=job.id,
            spec=spec,
            revision=revision,
            max_unavailable=asked.max_unavailable,
            min_healthy_seconds=asked.min_healthy_seconds,
            back_to=back_to,
            renews=asked.renews,
            scales=scales,
        )
    )
    now = node.state.jobs.get(job.id, job)
    document = {
        "id": job.id,
        "name": job.name,
        "revision": now.revision,
        "was": job.revision,
        "changed": _changed(job.spec, now.spec),
        "warning": warning_of(node, now.spec, job.name),
    }
    return answer(document, 202)


async def history(request: Request) -> Response:
    Query(request, ("stale",))
    job = resolve_job(node_of(request).state, request.path_params["job"])
    since_utc = job.submitted_at_utc if job.revised_at_utc is None else job.revised_at_utc
    revisions = [*job.past, PastRevision(number=job.revision, spec=job.spec, since_utc=since_utc)]
    told = [_told(job, each, revisions[place - 1].spec if place else None) for place, each in enumerate(revisions)]
    return answer(told[::-1])


def _told(job: Job, each: PastRevision, before: JobSpec | None) -> Json:
    state = "failed" if each.failed is not None else "replaced" if each.was_complete else "unfinished"
    if each.number == job.revision:
        state = "updating" if job.rollout is not None else "current"
    return {
        "revision": each.number,
        "since_utc": each.since_utc,
        "state": state,
        "reason": reason_to_json(each.failed),
        # Scaling makes no revision, so the number of replicas is not what one of them changed.
        "changed": _changed(replace(before, replicas=each.spec.replicas), each.spec) if before is not None else [],
        "specification": spec_to_json(each.spec) | {"revision": each.number},
    }


def _changed(before: JobSpec, after: JobSpec) -> list[str]:
    """Keys of the specification; of variables and labels each one, like env.MODEL."""
    old: Mapping[str, object] = spec_to_json(before)
    found: list[str] = []
    for key, value in spec_to_json(after).items():
        was = old[key]
        if isinstance(value, dict) and isinstance(was, dict) and not (key == "check" and _changes_kind(was, value)):
            found += [f"{key}.{name}" for name in sorted({*was, *value}) if was.get(name) != value.get(name)]
        elif was != value:
            found.append(key)
    return found


def _changes_kind(before: Json, after: Json) -> bool:
    """Return whether an HTTP check replaces a command, or the reverse."""
    return (before["path"] is None) != (after["path"] is None)


ROUTES = [
    Route("/v1/jobs/{job}/update", update, methods=["POST"]),
    Route("/v1/jobs/{job}/rollback", rollback, methods=["POST"]),
    ReadRoute("/v1/jobs/{job}/history", history, methods=["GET"]),
]

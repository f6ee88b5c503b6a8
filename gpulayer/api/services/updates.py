"""Update a running service, roll it back, and list its revisions.

A *revision* is one numbered specification. For example, `gpulayer job update web --env A=1` sends a *patch*, which is
merged into web's specification and committed as revision 2. A rollback commits the specification of revision 1 again,
as revision 3. Both respond at the commit. core/leader/services/rollout.py then replaces the replicas.

Without `to`, a rollback undoes the update that is in progress, or else returns to the last complete revision that
differs and was not itself rolled back. An update whose weights another job has yet to write is *pending*: it gets its
revision only once they exist.
"""

from collections.abc import Mapping
from typing import Annotated, TypeAlias

from msgspec import Meta
from msgspec.structs import replace
from starlette.requests import Request

from gpulayer.api.access.agent_tokens import check_private_weights
from gpulayer.api.access.secrets import require_secrets
from gpulayer.api.access.user_jobs import as_changed_by, check_bundle, check_options, for_user, with_model_rights
from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.http.operations import operation
from gpulayer.api.http.request_context import caller_of_request, node_of, view_of
from gpulayer.api.jobs.submission import GIT_HEADERS, warning_of, with_git
from gpulayer.api.scheduling.explain import require_pinned_node
from gpulayer.api.services.own_files import check_leaves_no_files
from gpulayer.api.services.rollback_reports import rollback_report
from gpulayer.api.services.update_plans import outage_notes, safeguards_for, with_canary
from gpulayer.api.serving.kept_names import with_current_names
from gpulayer.api.transfers.bundle_copies import require_stored
from gpulayer.api.weights.gone_weights import gone_uploads, refuse_if_gone
from gpulayer.api.weights.missing_updates import refuse_if_failed
from gpulayer.api.weights.weight_sets import with_pinned_weights
from gpulayer.core.cluster.access.agent_rights import within_bounds
from gpulayer.core.cluster.applied import Rejected, error_of
from gpulayer.core.cluster.commands import EndRollout, UpdateBatch, UpdateJob
from gpulayer.core.cluster.gateway.exposure import check_relayed_port
from gpulayer.core.cluster.jobs.submission import BATCH_UPDATES
from gpulayer.core.cluster.services.rollbacks import (
    keeps_port_closed,
    restored_spec,
    with_access_and_scaling,
    with_narrower_audience,
    with_other_weights,
)
from gpulayer.core.cluster.services.updates import runs_alike
from gpulayer.core.cluster.services.used_services import with_used
from gpulayer.core.cluster.trials import tried_on
from gpulayer.core.gateway.held_names import check_names_are_free
from gpulayer.core.placement.cluster.gpu_models import with_gpu_models
from gpulayer.core.views.releases import has_just_failed, rollback_target
from gpulayer.core.views.resolve import resolve_job
from gpulayer.core.weights.job_sources import records_failure, resolve_sources
from gpulayer.core.weights.wants import live_specs
from gpulayer.model.access.closed_services import must_rebind, needs_key, require_closable
from gpulayer.model.errors import NotFound, Refused
from gpulayer.model.jobs.building import with_same_values
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.services.safeguards import MIN_HEALTHY_SECONDS
from gpulayer.model.reasons.commands import CANCELLED
from gpulayer.model.state.cluster import Job
from gpulayer.model.state.stored_job import PastRevision
from gpulayer.model.trees.job_paths import is_job_path
from gpulayer.wire.api.fields import Json, merged
from gpulayer.wire.api.job_spec import spec_from_json, spec_to_json
from gpulayer.wire.api.jobs import image_digest, reason_to_json, source_to_json
from gpulayer.wire.api.responses.job_actions import ListedRevision, UpdatedJson
from gpulayer.wire.api.updates import Pace, RollbackBody, UpdateBody

_History: TypeAlias = Annotated[list[ListedRevision], Meta(title="History")]


@operation(
    "POST", "/v1/jobs/{job}/update", role="submit", users="own", headers=GIT_HEADERS, status=202, errors=(404, 409, 507)
)
async def update(request: Request, body: UpdateBody) -> UpdatedJson:
    """Start a rolling update of a service. If nothing differs, no revision is created.

    A batch job accepts changes of `parallelism`, `priority`, `preemptible` and `timeout_seconds`, which stop nothing.
    """
    job = resolve_job(node_of(request).cluster.state, request.path_params["job"])
    if body.spec is not None:
        # A complete specification replaces everything except the job's identity and size.
        document = merged({"name": job.name, "kind": job.spec.kind, "replicas": job.spec.replicas}, body.spec)
        scales = body.spec.get("replicas") is not None
    else:
        assert body.changes is not None
        document = merged(spec_to_json(job.revisions.intended_spec), body.changes)
        scales = "replicas" in body.changes
    replaces = body.renew or body.canary
    if job.spec.kind == "batch" and body.changes and body.changes.keys() <= set(BATCH_UPDATES) and not replaces:
        spec = for_user(spec_from_json(document), job.spec.requirements)
        spec = within_bounds(node_of(request).cluster.state, caller_of_request(request).agent, spec, job.spec)
        return await _commit_batch_update(node_of(request), job, spec)
    if job.spec.kind == "batch" and job.stopping is None:
        hint = "for any other change, cancel it and submit it again"
        *others, last = (f"--{field.removesuffix('_seconds')}" for field in BATCH_UPDATES)
        raise Refused(f"{job.name} is a batch job, so only {', '.join(others)} and {last} can change", hint=hint)
    # A dependency concerns only the job's first start.
    spec = replace(spec_from_json(document), after=job.spec.after, after_any=job.spec.after_any, inputs=job.spec.inputs)
    return await _commit_update(
        request,
        job,
        replace(spec, git=job.spec.git) if spec.bundle == job.spec.bundle else with_git(request, spec),
        body,
        revision=body.revision,
        renews=body.renew,
        scales=scales,
        is_patch=body.spec is None,
        canary=body.canary or 0,
    )


async def _commit_batch_update(node: NodeFacade, job: Job, spec: JobSpec) -> UpdatedJson:
    command = UpdateBatch(
        job=job.id, parallelism=spec.parallelism, priority=spec.priority, preemptible=spec.preemptible
    )
    if spec.timeout_seconds != job.spec.timeout_seconds:
        command = replace(command, timeout_seconds=spec.timeout_seconds or 0.0)
    await node.cluster.propose(command)
    changed = _changed_keys(job.spec, spec)
    revision = job.revision
    return {"id": job.id, "name": job.name, "revision": revision, "was": revision, "changed": changed, "warning": None}


@operation("POST", "/v1/jobs/{job}/rollback", role="submit", users="own", status=202, errors=(404, 409, 507))
async def rollback(request: Request, body: RollbackBody) -> UpdatedJson:
    """Update a service to an earlier revision. Access is never widened."""
    job = resolve_job(node_of(request).cluster.state, request.path_params["job"])
    is_plain = body.to is None and not body.weights
    if job.revisions.is_changing_owner and is_plain and caller_of_request(request).role == "admin":
        return await _return_to_former_owner(node_of(request), job)
    earlier = _with_earlier_weights(job) if body.weights and body.to is None else _rollback_target(job, body.to)
    former_owner = job.revisions.owner_of(earlier.number)
    if body.to is None and former_owner != job.owner:
        raise Refused(
            f"revision {earlier.number} of {job.name} belonged to {former_owner or 'nobody'}",
            hint="an admin changes the owner with gpulayer job give; --to N restores only a revision's options",
        )
    refuse_if_gone(node_of(request), job, earlier.number)
    wanted = earlier.spec
    if body.weights:
        wanted = with_access_and_scaling(job.spec, await with_current_names(node_of(request), job, wanted))
    restored = restored_spec(node_of(request).cluster.state, job, wanted)
    updated = await _commit_update(request, job, restored, body, back_to=earlier.number)
    updated["rollback"] = rollback_report(job, earlier.number, wanted, restored)
    return updated


def _with_earlier_weights(job: Job) -> PastRevision:
    found = with_other_weights(job, job.revision)
    if found is None:
        hint = f"gpulayer job history {job.name} lists the retained revisions; a failed or unfinished one needs --to N"
        raise Refused(f"{job.name} has no earlier revision with other weights", hint=hint)
    return found


async def _return_to_former_owner(node: NodeFacade, job: Job) -> UpdatedJson:
    """End a change of owner as if it had failed."""
    why = CANCELLED.reason(f"an admin has stopped giving it to {job.owner}")
    await node.cluster.propose(EndRollout(job=job.id, revision=job.revision, failed=why))
    was = job.revision
    return {"id": job.id, "name": job.name, "revision": was + 1, "was": was, "changed": ["owner"], "warning": None}


def _rollback_target(job: Job, number: int | None) -> PastRevision:
    hint = f"gpulayer job history {job.name} lists the retained revisions"
    if number is not None:
        found = next((past for past in job.past if past.number == number), None)
        if found is None:
            is_now = "the current revision" if number == job.revision else "unknown or no longer retained"
            raise NotFound(f"revision {number} of {job.name} is {is_now}", hint=hint)
        return found
    target = rollback_target(job)
    if target == job.revision:
        return PastRevision(number=job.revision, spec=job.spec, since_utc=0.0)
    if target is not None:
        return _rollback_target(job, target)
    restored = job.revisions.restored_by(job.revision)
    if restored is None and not has_just_failed(job):
        raise Refused(f"{job.name} has no earlier revision to roll back to", hint=hint)
    how = f", because revision {job.past[-1].number} failed" if has_just_failed(job) else f" to revision {restored}"
    raise Refused(
        f"{job.name} {'has already been' if job.rollout is None else 'is already being'} rolled back{how}",
        hint=f"choose a revision with gpulayer job rollback {job.name} --to N; {hint}",
    )


async def _commit_update(
    request: Request,
    job: Job,
    spec: JobSpec,
    pace: Pace | UpdateBody,
    *,
    revision: int | None = None,
    renews: bool = False,
    scales: bool = False,
    is_patch: bool = False,
    back_to: int = 0,
    canary: int = 0,
) -> UpdatedJson:
    node = node_of(request)
    caller = caller_of_request(request)
    spec = as_changed_by(caller, spec, job.spec)
    spec = within_bounds(node.cluster.state, caller.agent, spec, job.spec)
    if not back_to:
        spec = spec if renews else with_same_values(spec, job.spec)
        spec = with_gpu_models(node.cluster.state, spec, job.spec)
        spec = with_model_rights(spec, caller, job.owner, job.spec)
        if isinstance(found := with_used(node.cluster.state, job.owner, spec, before=job.spec), Rejected):
            raise error_of(found)
        spec = found
    check_options(request, spec, job.spec)
    require_secrets(node, job.owner, spec)
    await check_bundle(request, spec)
    checked = {each for earlier in live_specs(job) for each in earlier.requirements.weights}
    may_have_failed = records_failure(node.cluster.state, spec, job)
    spec = resolve_sources(node.cluster.state, spec, job.owner, caller.agent, may_have_failed=may_have_failed)
    checked.update(filter(is_job_path, spec.requirements.weights))
    spec = await with_pinned_weights(node, spec, job.owner, checked)
    await check_private_weights(node, caller, spec, job.spec)
    if caller.role != "admin":
        check_names_are_free(node.cluster.state, job.id, job.owner, spec, node.cluster.time_utc())
    if spec.expose_port != job.spec.expose_port:
        check_relayed_port(spec.expose_port, node.service_ports)
    if (spec.node, spec.on_nodes) != (job.spec.node, job.spec.on_nodes):
        require_pinned_node(node.cluster.state, spec)
    # A rollback to an open revision keeps that revision's $HOST.
    rebinds = back_to not in job.open_revisions and must_rebind(node.cluster.state, job, spec)
    if not back_to and (renews or not runs_alike(job.spec, spec) or not needs_key(job.spec)):
        require_closable(node.cluster.state, spec)
    # The status of a service that cannot start in its directory advises --renew, to get a new one.
    is_repair = renews and runs_alike(job.spec, spec) and not view_of(request).view(job).ready
    if not back_to and not is_repair and (renews or rebinds or not runs_alike(job.spec, spec)):
        await check_leaves_no_files(request, job, spec)
    if spec.bundle is not None and spec.bundle != job.spec.bundle:
        # A rollback must also work while a holder is down.
        await require_stored(node, spec.bundle, copies=1 if back_to else None)
    was = job.revision
    revision = revision or was
    healthy = pace.min_healthy_seconds
    command = UpdateJob(
        job=job.id,
        spec=spec,
        revision=revision,
        max_unavailable=pace.max_unavailable,
        min_healthy_seconds=MIN_HEALTHY_SECONDS if healthy is None else healthy,
        back_to=back_to,
        renews=renews,
        scales=scales,
        is_patch=is_patch,
        rebinds=rebinds,
        safeguards=safeguards_for(node, job, spec, healthy),
    )
    command = with_canary(node.cluster.state, job, command, canary)
    if spec.requirements.has_job_paths and not job.serving.is_placeholder and revision == was:
        job = await _with_narrower_access(request, job, spec, pace)
        command = replace(command, revision=job.revision)
    trial = tried_on(node.cluster.state, [command])
    outage = None if isinstance(trial, Rejected) else outage_notes(node, trial, [job.id]).get(job.id)
    await node.cluster.propose(command)
    if may_have_failed:
        await refuse_if_failed(node, job.id, spec)
    now = node.cluster.state.jobs.get(job.id, job)
    updated: UpdatedJson = {
        "id": job.id,
        "name": job.name,
        "revision": now.revision,
        "was": was,
        "changed": _changed_keys(job.spec, spec if spec.requirements.has_job_paths else now.spec),
        "warning": warning_of(node, now.spec, job.name, job.owner),
    }
    if "max_replicas" in updated["changed"] or "spread" in updated["changed"]:
        updated["notes"] = node.planner.notes_on_spread(node.cluster.observed_state, now.spec, job.owner)
    if outage is not None:
        updated["outage"] = outage
    if not isinstance(trial, Rejected) and keeps_port_closed(trial, trial.jobs[job.id]):
        opening = f"{job.name} keeps its access until the update has succeeded, which opens its own port"
        updated.setdefault("notes", []).append(opening)
    return updated


async def _with_narrower_access(request: Request, job: Job, waiting: JobSpec, pace: Pace | UpdateBody) -> Job:
    """Close now what an update closes that may wait days for its weights. Return the job after that."""
    narrowed = with_narrower_audience(job.revisions.intended_spec, waiting)
    if narrowed != job.revisions.intended_spec:
        # Any other update would drop an earlier one that waits.
        await _commit_update(request, job, narrowed, pace, is_patch=job.pending is not None)
    return node_of(request).cluster.state.jobs.get(job.id, job)


@operation("GET", "/v1/jobs/{job}/history", role="submit", users="own", served_by="log_replica", errors=(404,))
async def history(request: Request) -> _History:
    """List a job's retained revisions, newest first. Their environments may contain secrets."""
    job = resolve_job(node_of(request).cluster.state, request.path_params["job"])
    since_utc = job.submitted_at_utc if job.revised_at_utc is None else job.revised_at_utc
    revisions = [*job.past, PastRevision(number=job.revision, spec=job.spec, since_utc=since_utc)]
    pairs = zip(revisions, [None, *revisions], strict=False)
    listed = [_revision(node_of(request), job, each, before) for each, before in pairs]
    return listed[::-1]


def _revision(node: NodeFacade, job: Job, each: PastRevision, before: PastRevision | None) -> ListedRevision:
    changed = []
    if before is not None:
        # Scaling creates no revision, so the replica count is not listed as a change.
        changed = _changed_keys(replace(before.spec, replicas=each.spec.replicas), each.spec)
        if job.revisions.owner_of(before.number) != job.revisions.owner_of(each.number):
            changed.insert(0, "owner")
    earlier = with_other_weights(job, job.revision)
    return {
        "revision": each.number,
        "since_utc": each.since_utc,
        "state": _revision_state(job, each),
        "reason": reason_to_json(each.failed),
        "restores": job.revisions.restored_by(each.number),
        "changed": changed,
        "image_digest": image_digest(each.spec),
        "weight_sources": [source_to_json(source) for source in job.revisions.sources_of(each.number)],
        "has_earlier_weights": earlier is not None and earlier.number == each.number,
        "weights_are_gone": bool(gone_uploads(node, job, each.spec)),
        "specification": spec_to_json(each.spec) | {"revision": each.number},
    }


def _revision_state(job: Job, revision: PastRevision) -> str:
    if revision.number == job.revision:
        return "updating" if job.rollout is not None else "current"
    if revision.failed is not None:
        return "failed"
    return "replaced" if revision.was_complete else "unfinished"


def _changed_keys(before: JobSpec, after: JobSpec) -> list[str]:
    """Return the keys that differ. Variables and labels are listed individually, like env.MODEL.

    So is a secret whose version differs.
    """
    old: Mapping[str, object] = spec_to_json(before)
    found: list[str] = []
    for key, value in spec_to_json(after).items():
        was = old[key]
        if isinstance(value, dict) and isinstance(was, dict) and not (key == "check" and _changes_kind(was, value)):
            found += [f"{key}.{name}" for name in sorted({*was, *value}) if was.get(name) != value.get(name)]
        elif was != value:
            found.append(key)
    pins = dict(before.secret_pins)
    return found + [f"secrets.{name}" for name, index in after.secret_pins if pins.get(name, index) != index]


def _changes_kind(before: Json, after: Json) -> bool:
    """Return whether an HTTP check replaces a command, or the reverse."""
    return (before["path"] is None) != (after["path"] is None)

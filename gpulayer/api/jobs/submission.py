"""Submit a job, or report where it would be placed.

For example, `gpulayer job submit -- python train.py` reaches `submit_job` on the leader:

1. The specification gets what follows from its caller, such as the account. Names of other jobs become ids.
2. Its bundle is checked, and its weights are pinned to a commit.
3. `commit_job` proposes it, and core/cluster/jobs/submission.py makes the final decision.

A *dry run* stops after step 1, and asks the planner instead. A *replay* repeats a request with the same
Idempotency-Key, and gets the first request's job. It skips the checks that depend on the cluster's present state.

Other operations that create or change jobs, such as reruns and schedules, use the functions here too.
"""

from secrets import token_bytes
from typing import Annotated

from msgspec import Struct
from msgspec.structs import replace
from starlette.requests import Request
from starlette.responses import Response

from gpulayer.api.access.agent_tokens import check_private_weights
from gpulayer.api.access.secrets import require_secrets
from gpulayer.api.access.user_jobs import check_bundle, check_options, for_user, with_model_rights
from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.http.caller import Caller
from gpulayer.api.http.feature_gate import require_level
from gpulayer.api.http.operations import Content, operation
from gpulayer.api.http.request_context import (
    body_of,
    caller_of_request,
    json_response,
    node_of,
)
from gpulayer.api.jobs.code_checks import held_jobs_notes
from gpulayer.api.scheduling.explain import dry_run, resolved, with_checked_models
from gpulayer.api.scheduling.queue_limit import propose_submit
from gpulayer.api.transfers.bundle_copies import require_stored
from gpulayer.api.weights.missing_updates import refuse_if_failed
from gpulayer.api.weights.weight_sets import with_pinned_weights
from gpulayer.core.cluster.access.agent_rights import within_bounds
from gpulayer.core.cluster.applied import Rejected, error_of, name_in_use
from gpulayer.core.cluster.commands import SubmitJob
from gpulayer.core.cluster.gateway.exposure import check_relayed_port
from gpulayer.core.cluster.jobs.submission import admitted
from gpulayer.core.cluster.serving.model_access import old_weights_warning
from gpulayer.core.cluster.weights.missing_updates import refusal_of_use
from gpulayer.core.gateway.held_names import clear_of_held_names
from gpulayer.core.job_rights import as_submitted_by
from gpulayer.core.placement.explaining.explainer import Explainer
from gpulayer.core.views import idle_reservations
from gpulayer.core.views.batches import reason_of_budget
from gpulayer.core.views.hints import with_hint
from gpulayer.core.views.snapshots import with_earlier_snapshots
from gpulayer.core.views.submit_notes import notes_on
from gpulayer.core.weights.job_sources import records_failure
from gpulayer.model import ids
from gpulayer.model.errors import InvalidRequest
from gpulayer.model.ids import JobId
from gpulayer.model.jobs.files.git import GIT_HEADER, GIT_PATTERN
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.state.cluster import Job
from gpulayer.model.trees.job_paths import is_job_path
from gpulayer.wire.api.description import Utc
from gpulayer.wire.api.job_spec import (
    IDEMPOTENCY_KEY,
    SubmitRequest,
    checked_idempotency_key,
    parse_submit,
)
from gpulayer.wire.api.jobs import (
    ReasonJson,
    reason_to_json,
)
from gpulayer.wire.api.responses.explain import DryRunJson
from gpulayer.wire.api.responses.job_actions import (
    SubmittedJson,
)
from gpulayer.wire.api.schema import doc


class SubmitQuery(Struct, frozen=True):
    dry_run: Annotated[bool, doc("Report the placement without submitting.")] = False
    begin_utc: Annotated[Utc, doc("Keep the job out of the queue until this time.")] = 0.0


_KEY = {
    "type": "string",
    "pattern": f"^{IDEMPOTENCY_KEY.pattern}$",
    "description": "Repeating a request with the same key within 24 hours creates no second job.",
}
KEY_HEADER = {"Idempotency-Key": _KEY}
GIT_HEADERS = {
    GIT_HEADER: {
        "type": "string",
        "description": "The commit of the bundle's directory, with -dirty if its files differ. Ignored if malformed.",
    }
}
SUBMIT_RESPONSES = {
    200: Content(json=(DryRunJson, SubmittedJson), description="A dry run, or a replayed result."),
    201: Content(json=SubmittedJson, headers=("Location",), description="The job is committed."),
}


@operation(
    "POST",
    "/v1/jobs",
    role="submit",
    users="all",
    agents=True,
    jobs="siblings",
    raw_body="Specification",
    headers=KEY_HEADER | GIT_HEADERS,
    responses=SUBMIT_RESPONSES,
    errors=(404, 409, 507),
)
async def submit(request: Request, query: SubmitQuery) -> DryRunJson | Response:
    """Submit a job, or ask where it would be placed now."""
    return await submit_job(request, query, parse_submit(body_of(request)))


async def submit_job(request: Request, query: SubmitQuery, asked: SubmitRequest) -> DryRunJson | Response:
    """Submit a parsed request as its caller, or do a dry run.

    The specification passes three phases. The caller's rights come first, because they decide what a name may mean. The
    files come last, because they may take long, and a dry run has not uploaded them.
    """
    node = node_of(request)
    caller = caller_of_request(request)
    key = _idempotency_key(request)
    spec = _with_rights(request, asked.spec)
    if query.dry_run:
        spec = _with_names_resolved(node, caller, spec, may_have_failed=False)
        return await _dry_run(node, caller, spec, name_is_derived=asked.name_is_derived)

    # A model whose training has failed is committed first, to record what its owner has asked for, and then refused.
    may_have_failed = records_failure(node.cluster.state, spec)
    # A replay must not depend on nodes and jobs that may be gone by now.
    if key not in node.cluster.state.answers:
        spec = _with_names_resolved(node, caller, spec, may_have_failed=may_have_failed)
    spec = await _with_files(request, spec, key)
    command = SubmitJob(
        job=new_job_id(),
        spec=spec,
        name_is_derived=asked.name_is_derived,
        idempotency_key=key,
        request_digest=asked.digest if key else "",
        owner=caller.name,
        agent=caller.agent,
        begin_utc=query.begin_utc,
    )
    document = await commit_job(node, command)
    if may_have_failed:
        await refuse_if_failed(node, JobId(document["id"]), spec)
    document["notes"] += await held_jobs_notes(node, spec, caller.name)
    return json_response(document, 200 if document["replayed"] else 201, {"Location": f"/v1/jobs/{document['id']}"})


def _with_rights(request: Request, spec: JobSpec) -> JobSpec:
    """Give the job its caller's account and rights. A job passes on its own, and no more."""
    caller = caller_of_request(request)
    check_options(request, spec)
    spec = with_model_rights(for_user(spec, caller), caller, caller.name)
    if caller.job is None:
        return spec
    parent = node_of(request).cluster.state.jobs[caller.job.replica.job]
    return as_submitted_by(parent.spec, spec, has_account=caller.job_has_account)


def _with_names_resolved(node: NodeFacade, caller: Caller, spec: JobSpec, *, may_have_failed: bool) -> JobSpec:
    """Look up the nodes, jobs and services that it names, and refuse what could never run."""
    state = node.cluster.state
    spec = within_bounds(state, caller.agent, spec)  # first, so that the checks see the job as it would run
    spec = resolved(state, spec, caller.name, caller.agent, may_have_failed=may_have_failed)
    spec = with_earlier_snapshots(state, spec)
    spec = with_checked_models(state, spec, caller.name, caller.agent)
    check_relayed_port(spec.expose_port, node.service_ports)
    return spec


async def _with_files(request: Request, spec: JobSpec, key: str) -> JobSpec:
    """Check that the caller may use the bundle and the weights, and pin their versions."""
    node = node_of(request)
    caller = caller_of_request(request)
    await check_bundle(request, spec)
    if key not in node.cluster.state.answers:
        spec = await with_pinned_weights(node, spec, caller.name, list(filter(is_job_path, spec.requirements.weights)))
        await check_private_weights(node, caller, spec)
    return with_git(request, spec)


async def _dry_run(node: NodeFacade, caller: Caller, spec: JobSpec, *, name_is_derived: bool) -> DryRunJson:
    """Raise what the commit would raise, or return where the job would be placed now."""
    in_use = None if name_is_derived else name_in_use(node.cluster.state, spec, caller.name, caller.agent)
    if in_use is not None:
        raise error_of(in_use)
    command = SubmitJob(job=new_job_id(), spec=spec, name_is_derived=name_is_derived, owner=caller.name)
    clear_of_held_names(node.cluster.state, command, node.cluster.time_utc())
    # The state's own time advances only with a commit, so it may be far in the past.
    if (refusal := refusal_of_use(node.cluster.state, caller.name, spec, node.cluster.time_utc())) is not None:
        raise error_of(refusal)
    require_level(node, spec, node.cluster.state.feature_level)
    require_secrets(node, caller.name, spec)
    if isinstance(allowed := admitted(node.cluster.state, caller.name, spec), Rejected):
        raise error_of(allowed)
    spec = allowed
    local = [each for each in spec.requirements.weights if each.startswith(("file://", "job://"))]
    return await dry_run(node, await with_pinned_weights(node, spec, caller.name, local), caller.name)


def with_git(request: Request, spec: JobSpec) -> JobSpec:
    """Return the specification with the Git state of the request's bundle."""
    state = request.headers.get(GIT_HEADER, "")
    git = state if spec.bundle is not None and GIT_PATTERN.fullmatch(state) else None
    return spec if git == spec.git else replace(spec, git=git)


def new_job_id() -> JobId:
    return ids.job_id(token_bytes(8))


async def commit_job(node: NodeFacade, command: SubmitJob) -> SubmittedJson:
    """Commit a new job, once its bundle is stored safely."""
    if command.idempotency_key not in node.cluster.state.answers:
        require_secrets(node, command.owner, command.spec)
    if command.spec.bundle is not None:
        await require_stored(node, command.spec.bundle)
    asked = command.spec
    if command.idempotency_key not in node.cluster.state.answers:
        command = clear_of_held_names(node.cluster.state, command, node.cluster.time_utc())
    accepted = await propose_submit(node, command)
    assert accepted.job is not None
    job = node.cluster.state.jobs.get(accepted.job)
    warning = None if job is None else reason_to_json(reason_of_budget(job))
    warning = warning or warning_of(node, job.spec if job else command.spec, accepted.name, command.owner)
    is_new = not accepted.replayed
    if warning is None and job is not None and is_new:
        warning = _warning_of_idle_gpus(node, job)

    def cannot_start(each: Job) -> bool:
        return warning_of(node, each.spec, each.name, each.owner) is not None

    notes = list(notes_on(node.cluster.state, job, asked.name, cannot_start)) if job and is_new else []
    if job and is_new:
        notes += node.planner.notes_on_spread(node.cluster.observed_state, job.spec, job.owner)
    if command.spec.private and not asked.private:
        notes.append(f"{accepted.name} is private, because another owner's service had its URL or model name recently")
    return {
        "id": accepted.job,
        "name": accepted.name,
        "number": (job and job.number) or None,
        # An idempotency key can outlive its job.
        "revision": job.revision if job is not None else 1,
        "replayed": accepted.replayed,
        "warning": warning,
        "notes": notes,
    }


def _warning_of_idle_gpus(node: NodeFacade, job: Job) -> ReasonJson | None:
    state = node.cluster.state
    if not idle_reservations.is_worth_an_outlook(state, job, len(node.planner.index.queue.jobs)):
        return None
    outlook = Explainer(node.planner).outlook(state, job, node.closed_nodes.now())
    return None if outlook is None else reason_to_json(idle_reservations.warning_for(state, job, outlook))


def warning_of(node: NodeFacade, spec: JobSpec, name: str, owner: str) -> ReasonJson | None:
    """Return the reason why the job can never be placed without a user's action, or why it gets old weights."""
    # The planner tells the job itself from those in its way by name, and a derived name may have got a suffix.
    named = spec if spec.name == name else replace(spec, name=name)
    reason = node.planner.obstacle(node.cluster.observed_state, named, owner)
    reason = reason or old_weights_warning(node.cluster.state, owner, named)
    return reason_to_json(with_hint(reason, name) if reason is not None else None)


def _idempotency_key(request: Request) -> str:
    """Return the Idempotency-Key header, or an empty string. Each user and each agent has keys of their own."""
    keys = request.headers.getlist("idempotency-key")
    if len(keys) > 1:
        raise InvalidRequest("Idempotency-Key is given twice", hint="remove one of them")
    if not keys:
        return ""
    key = checked_idempotency_key(keys[0])
    caller = caller_of_request(request)
    user = caller.agent or (caller.name if caller.job else caller.user)
    return key if user is None else f"{key} of {user}"

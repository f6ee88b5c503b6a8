"""Find the job for each model of a description: the one that an earlier apply has made, or else a new plan."""

from collections.abc import Mapping
from typing import Annotated, Any

import msgspec
import trio
from msgspec import Meta, Struct
from starlette.requests import Request

from gpulayer.api.http.caller import Caller
from gpulayer.api.http.operations import operation
from gpulayer.api.http.request_context import node_of
from gpulayer.api.serving.model_requests import ModelPlanRequestBody, given_in
from gpulayer.api.serving.new_plans import new_plan
from gpulayer.api.weights.weight_sets import cannot_wait
from gpulayer.core.weights.job_sources import resolve_model
from gpulayer.model.ids import JobId
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.reasons.engines import BUILD_REPLACED
from gpulayer.model.serving.plan_record import record_in
from gpulayer.model.state.applied_set import SetMember
from gpulayer.model.state.cluster import Job
from gpulayer.model.trees.job_paths import is_job_path
from gpulayer.optional.apply.api.reader import DescriptionReader, at_path
from gpulayer.wire.api.description import SetName, Whose, checked_label
from gpulayer.wire.api.fields import Json
from gpulayer.wire.api.job_spec import spec_from_json
from gpulayer.wire.api.model_specs import overridden
from gpulayer.wire.api.model_updates import changes_between, kept_plan, processes_digest, request_digest, with_record_of
from gpulayer.wire.api.request_structs import from_document
from gpulayer.wire.api.responses.administration import DescribedPlanJson, DescribedPlansJson
from gpulayer.wire.api.schema import doc

# No further plan begins after this time, because the hub may use up the rest of a client's timeout for one.
PLANNING_SECONDS_MAX = 2.0
# A plan has already added these options to its own values, or has settled them.
_PLANNED_ONCE = ("weights", "cuda", "compute_capability", "software", "same")


class DescribedModel(Struct, frozen=True):
    request: ModelPlanRequestBody
    whose: Whose = Whose()
    declaration: Annotated[str, Meta(max_length=200)] = ""


class DescribedModelsBody(Struct, frozen=True):
    set: SetName
    models: Annotated[
        dict[str, Any],
        doc("By label: a `request` as for POST /v1/model-plans, and the service's `declaration` and `whose`."),
    ]
    whose: Annotated[Whose | None, doc("The owner that the description names.")] = None


@operation("POST", "/v1/apply/plans", role="submit", users="all", errors=(404, 409), compresses=True)
async def plan_described_models(request: Request, body: DescribedModelsBody) -> DescribedPlansJson:
    """Return the services for the models of a description. Nothing is changed.

    A model keeps its plan while the keys that decide its processes stay the same, whatever has happened to its job
    since. The hub is then not asked. Otherwise the new plan keeps the commits that the job has.
    """
    reader = DescriptionReader(request, body.set, body.whose or Whose(), is_dry_run=True)
    ends_at = trio.current_time() + PLANNING_SECONDS_MAX
    plans = dict[str, DescribedPlanJson]()
    for label, entry in body.models.items():
        with at_path(f"services.{label:.256}"):
            plans[label] = await _plan(request, reader, checked_label(label), from_document(DescribedModel, entry))
        await trio.lowlevel.checkpoint()
        if trio.current_time() > ends_at:
            break
    return {"plans": plans}


async def _plan(request: Request, reader: DescriptionReader, label: str, model: DescribedModel) -> DescribedPlanJson:
    body = model.request
    member = reader.member_at(f"services.{label}")
    name = str(body.options.get("name") or label)
    job = reader.service_named(label, name, model.whose)
    owner, user = reader.owner_of(name, model.whose, None if job is None else (job.owner, job.spec))
    # The owner's token opens a gated repository, as it will when the nodes fetch it.
    as_owner = Caller(role="submit" if user is None else "user", name=owner)
    if any(
        is_job_path(resolve_model(reader.state, source.model, as_owner.principal, may_clash=True))
        for source in (body, *body.lora)
    ):
        raise cannot_wait()
    given = given_in(body, as_owner)
    document = msgspec.to_builtins(body)
    plan_request = request_digest(_portable(document))
    as_served = request_digest(document)
    kept = None if job is None else _planned_for(job, member, plan_request, as_served, model.declaration)
    if kept is not None:
        options = {key: value for key, value in body.options.items() if key not in _PLANNED_ONCE}
        spec = overridden(kept_plan(kept, body.local_references()), options)
        return {"spec": spec, "plan_request": plan_request}
    # A model that was cancelled by hand returns with the same weights.
    ended = reader.state.jobs.get(JobId(member.id))
    source = job or (ended if ended is not None and ended.owner == owner else None)
    earlier = None if source is None else _last_applied(source, member) or source.spec
    spec = (await new_plan(node_of(request), as_owner, body, given, as_served, earlier))["spec"]
    if job is not None:
        _, restarts = changes_between(job.spec, spec_from_json(spec), ships_bundle=bool(body.options.get("bundle")))
        spec = spec if restarts else with_record_of(job.spec, spec)
    return {"spec": spec, "plan_request": plan_request}


def _planned_for(job: Job, member: SetMember, plan_request: str, as_served: str, declaration: str) -> JobSpec | None:
    """Return the revision that was planned for this request, before anybody changed the job by hand."""
    is_member = member.id == job.id
    if is_member and member.plan is not None and member.plan.request == plan_request:
        return _last_applied(job, member)
    # `serve` has made the job, the cluster could not store the plan yet, or the last change was rolled back.
    record = record_in(dict(job.spec.env))
    if record is not None and record.request == as_served:
        return next(spec for spec in _revisions(job) if record_in(dict(spec.env)) == record)
    is_of_release_0_3 = is_member and member.plan is None and member.declaration == declaration != ""
    return job.spec if is_of_release_0_3 else None


def _last_applied(job: Job, member: SetMember) -> JobSpec | None:
    if member.id != job.id or member.plan is None:
        return None
    spec = next((spec for spec in _revisions(job) if processes_digest(spec) == member.plan.processes), None)
    return spec and msgspec.structs.replace(_after_fallbacks(job, spec), models=member.plan.names)


def _after_fallbacks(job: Job, spec: JobSpec) -> JobSpec:
    """Return the revision with which the cluster has replaced a plan whose engine did not start."""
    for past, following in zip(job.past, _revisions(job)[1:], strict=True):
        is_replaced = BUILD_REPLACED.matches(past.failed)
        if is_replaced and processes_digest(past.spec) == processes_digest(spec):
            spec = following
    return spec


def _revisions(job: Job) -> list[JobSpec]:
    return [*(each.spec for each in job.past), job.spec]


def _portable(request: Mapping[str, Any]) -> Json:
    """Return a request without the directories of its local weights, which differ between two clones."""

    def shortened(text: str) -> str:
        return text.rpartition("/")[2] if text.startswith("file://") else text

    options = dict(request["options"])
    if options.get("weights"):
        options["weights"] = list(map(shortened, options["weights"]))
    lora = [each | {"model": shortened(each["model"])} for each in request["lora"]]
    return {**request, "model": shortened(request["model"]), "lora": lora, "options": options}

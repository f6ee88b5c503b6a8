"""Answer a request to serve JOB:PATH with a placeholder, which records the request until the files exist.

Clients submit it, or update a job with it, like any plan. node/leader/waiting_models.py makes the real plan.
"""

from collections.abc import Sequence

from msgspec.structs import replace

from gpulayer.api.access.user_jobs import for_user
from gpulayer.api.http.caller import Caller
from gpulayer.api.serving.model_services import no_model_of, service_for
from gpulayer.api.serving.repeated_plans import check_drops_nothing
from gpulayer.core.serving.model_job import name_for
from gpulayer.model.jobs.services.access_options import kept_access
from gpulayer.model.serving.plan_record import VARIABLE, PlanRecord, record_in
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.trees.job_paths import job_paths_in, parse_job_path
from gpulayer.wire.api.fields import Json
from gpulayer.wire.api.job_spec import spec_from_json
from gpulayer.wire.api.model_settings import merge_settings, settings_of
from gpulayer.wire.api.responses.models import ModelPlanJson

_ACCESS_OPTIONS = ("public", "shared", "private", "expose_port")
# These matter while it waits, or their use must be checked while the caller is there.
_EARLY_OPTIONS = (*_ACCESS_OPTIONS, "after", "after_any", "secrets", "notify", "priority")


def default_name(state: ClusterState, reference: str) -> str:
    """Return train-out for train:out. The name train itself may be in use."""
    path = parse_job_path(reference)
    return name_for(
        path.shown(state.jobs[path.job].name).removesuffix(".gguf").replace("/", "-").replace(":.", ":model")
    )


def placeholder_plan(
    state: ClusterState, caller: Caller, request: Json, names: Sequence[str], weights: Sequence[str]
) -> ModelPlanJson:
    """`weights` are the request's references to jobs and to the client's directories."""
    options = request["options"]
    record = PlanRecord(request="", model=names[0], engine="", task="chat", sources=(), scaling={})
    document = {key: options[key] for key in _EARLY_OPTIONS if options.get(key) is not None}
    document |= {
        "kind": "service",
        "name": options.get("name") or name_for(names[0]),
        "command": ["false"],
        "model": list(dict.fromkeys(names)),
        "weights": list(weights),
    }
    sources = " and ".join(path.shown(state.jobs[path.job].name) for path in job_paths_in(weights))
    plan: ModelPlanJson = {
        "model": record.model,
        "engine": record.engine,
        "task": record.task,
        "explanation": [f"{record.model}: the engine and the GPUs are chosen when {sources} is complete"],
        "notes": [],
        "spec": document,
        "service": None,
    }
    spec = for_user(spec_from_json(document), caller)
    job = service_for(state, caller, spec, is_named=options.get("name") is not None) if request["update"] else None
    if job is not None:
        document |= {"nodes": job.spec.nodes, "on_worker_loss": job.spec.on_worker_loss}
        if not request["merge"]:
            check_drops_nothing(state, job, request, None)
        access = _access_after(job, request)
        document |= access
        if job.serving.is_placeholder or not request["merge"]:
            request = request | {"options": options | access}
        plan["service"] = {
            "id": job.id,
            "name": job.name,
            "revision": job.revision,
            "keeps_plan": False,
            "changes": [f"weights: {sources}"],
            "restarts": False,  # so that no client stops what runs now
        }
    elif request["owner"] is not None:
        raise no_model_of(caller.name, spec.name)
    document["env"] = {VARIABLE: replace(record, waiting=request).encoded()}
    return plan


def _access_after(job: Job, request: Json) -> Json:
    """Return the options of access that the update will have, in place of the request's. Narrower ones apply now."""
    record = record_in(dict(job.spec.env))
    if not request["merge"] or record is None or record.waiting:
        return kept_access(job.spec, job.declared_access, request["options"])
    options = merge_settings(settings_of(job.spec, record), request)["options"]
    return {key: options[key] for key in _ACCESS_OPTIONS if key in options}

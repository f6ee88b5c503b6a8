"""Plan the job that serves a model on this cluster."""

from typing import Annotated, Any

import msgspec
from msgspec import Meta
from starlette.requests import Request

from gpulayer.api.http.feature_gate import require_level
from gpulayer.api.http.operations import operation
from gpulayer.api.http.request_context import caller_of_request, node_of
from gpulayer.api.remote.model_parts import ModelSource, code_of, part_of
from gpulayer.api.routes.explain import require_pinned_node
from gpulayer.api.routes.user_jobs import for_user
from gpulayer.core.serving.engines import BUILT_IN, Engine
from gpulayer.core.serving.families import families_of
from gpulayer.core.serving.model_job import TRUST_OPTION
from gpulayer.core.serving.plan import ModelOrder, plan_for
from gpulayer.model.errors import InvalidRequest
from gpulayer.model.job import JobSpec, Requirements
from gpulayer.wire.api.fields import merged
from gpulayer.wire.api.job_spec import spec_from_json
from gpulayer.wire.api.responses.models import ModelPlanJson
from gpulayer.wire.api.schema import doc

ADAPTERS_MAX = 16
_AUTOSCALING = ("min_replicas", "max_replicas", "keep_warm", "target_concurrency")


class ModelPlanRequestBody(ModelSource, frozen=True):
    engine: Annotated[str | None, doc("The name of a built-in engine.")] = None
    declaration: Annotated[dict[str, Any] | None, doc("Another engine, with the keys of its TOML file.")] = None
    lora: Annotated[tuple[ModelSource, ...], Meta(min_length=0, max_length=ADAPTERS_MAX), doc("LoRA adapters.")] = ()
    arguments: Annotated[
        tuple[str, ...], Meta(min_length=0, max_length=1000), doc("Further arguments of the engine.")
    ] = ()
    families: Annotated[
        tuple[dict[str, Any], ...],
        Meta(min_length=0, max_length=100),
        doc("Further model families, with the keys of their TOML file. They precede the built-in ones."),
    ] = ()
    options: Annotated[dict[str, Any], doc("Keys of a job's specification, which override the plan.")] = {}


@operation("POST", "/v1/model-plans", role="submit", users="all", errors=(404, 409))
async def plan_model(request: Request, body: ModelPlanRequestBody) -> ModelPlanJson:
    """Choose an engine and GPUs for a model, and return the job to submit. Nothing is changed."""
    node, caller, options = node_of(request), caller_of_request(request), body.options
    state, engine = node.cluster.state, _engine_of(body.engine if body.declaration is None else body.declaration)
    require_level(node, Requirements(weights=("hf://a/b",)), state.feature_level)
    given = for_user(_given({key: each for key, each in options.items() if key != "same"}), caller.user)
    require_pinned_node(state, given)
    model = await part_of(node, caller, body, with_code=TRUST_OPTION in body.arguments)
    adapters = [await part_of(node, caller, each) for each in body.lora]
    sources = model.facts.code_repositories if TRUST_OPTION in body.arguments else ()
    code = [await code_of(node, caller, each) for each in sources]
    is_sized = options.get("gpus") is not None or options.get("accelerator") == "cpu"
    order = ModelOrder(model, adapters, engine, body.arguments, given, is_sized, families_of(body.families), code)
    plan = plan_for(order, list(state.nodes.values()))
    spec = _overridden(plan.job, options)
    if spec.get("nodes") is None:
        spec.pop("same", None)
    spec_from_json(spec)
    return {
        "model": plan.model,
        "engine": plan.engine,
        "task": plan.task,
        "explanation": plan.explanation,
        "notes": plan.notes,
        "spec": spec,
    }


def _engine_of(given: str | dict[str, Any] | None) -> Engine | None:
    if isinstance(given, dict):
        try:
            return msgspec.convert(given, Engine)
        except msgspec.ValidationError as error:
            raise InvalidRequest(f"engine: {error}", hint="see docs/serve.md for the keys", field="engine") from None
    if given is not None and given not in BUILT_IN:
        hint = f"use one of {', '.join(BUILT_IN)}, or a .toml file that declares it"
        raise InvalidRequest(f"engine: {given!r:.80} is unknown", hint=hint, field="engine")
    return None if given is None else BUILT_IN[given]


def _given(options: dict[str, Any]) -> JobSpec:
    """Validate the options in a job that accepts any of them."""
    gpus = 0 if options.get("accelerator") == "cpu" else 1
    usual = {"kind": "service", "command": ["sh"], "gpus": gpus, "expose": True, "check": {"path": "/"}}
    return spec_from_json(_overridden(usual | {"max_replicas": 1}, options))


def _overridden(planned: dict[str, Any], options: dict[str, Any]) -> dict[str, Any]:
    planned, options = dict(planned), dict(options)
    if isinstance(options.get("weights"), list):
        options["weights"] = [*planned.get("weights", ()), *options["weights"]]
    if options.get("nodes") is not None:
        planned.pop("spread", None)
    if "model" in planned:
        options.pop("model", None)  # the plan has these names, and those of the adapters
    if "replicas" in options and not options.keys() & {*_AUTOSCALING, "scale_down_after_seconds", "max_wait_seconds"}:
        planned = {key: value for key, value in planned.items() if key not in _AUTOSCALING}
    elif "max_replicas" in planned:
        counts = (each for key in ("replicas", "min_replicas") if isinstance(each := options.get(key), int))
        planned["max_replicas"] = max([planned["max_replicas"], *counts])
    if isinstance(limit := options.get("memory_limit_mib"), int) and "memory_mib" in planned:
        planned["memory_mib"] = min(planned["memory_mib"], limit)
    return merged(planned, options | {"kind": "service"})

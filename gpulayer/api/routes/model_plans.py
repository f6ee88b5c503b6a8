"""Plan the job that serves a model on this cluster."""

import re
from typing import Annotated, Any
from urllib.parse import unquote

import msgspec
from msgspec import Meta, Struct
from msgspec.structs import replace
from starlette.requests import Request

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.http.caller import Caller
from gpulayer.api.http.feature_gate import require_level
from gpulayer.api.http.operations import operation
from gpulayer.api.http.request_context import caller_of_request, node_of
from gpulayer.api.remote.weight_sets import listing_of, token_of
from gpulayer.api.routes.explain import require_pinned_node
from gpulayer.api.routes.user_jobs import for_user
from gpulayer.core.serving.choice import Asked, choose
from gpulayer.core.serving.engines import BUILT_IN, Engine
from gpulayer.core.serving.model_job import TRUST_OPTION, Part, explanation_of, job_for, notes_on, wishes_of
from gpulayer.model.errors import InvalidRequest
from gpulayer.model.job import JobSpec, Requirements
from gpulayer.model.model_facts import ModelFacts
from gpulayer.model.weights import REFERENCE_CHARS_MAX, parse_reference
from gpulayer.wire.api.fields import merged
from gpulayer.wire.api.job_spec import spec_from_json
from gpulayer.wire.api.responses.models import ModelPlanJson
from gpulayer.wire.api.schema import doc

ADAPTERS_MAX = 16
_AUTOSCALING = ("min_replicas", "max_replicas", "keep_warm", "target_concurrency")
# A name is also a relative path and an argument for some engines.
_NAME = re.compile(r"[^\s/.-][^\s/]*(/[^\s/.][^\s/]*)*")


class ModelSource(Struct, frozen=True):
    model: Annotated[
        str, Meta(min_length=1, max_length=REFERENCE_CHARS_MAX), doc("ORG/NAME[@REVISION][:QUANTIZATION].")
    ]
    name: Annotated[str | None, doc("The name in requests. Default: `model` without its revision.")] = None
    facts: Annotated[dict[str, Any] | None, doc("For a client's directory, given as file://: its description.")] = None


class ModelPlanRequestBody(ModelSource, frozen=True):
    engine: Annotated[str | None, doc("The name of a built-in engine.")] = None
    declaration: Annotated[dict[str, Any] | None, doc("Another engine, with the keys of its TOML file.")] = None
    lora: Annotated[tuple[ModelSource, ...], Meta(min_length=0, max_length=ADAPTERS_MAX), doc("LoRA adapters.")] = ()
    arguments: Annotated[
        tuple[str, ...], Meta(min_length=0, max_length=1000), doc("Further arguments of the engine.")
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
    model = await _part(node, caller, body, with_code=TRUST_OPTION in body.arguments)
    adapters = [await _part(node, caller, each) for each in body.lora]
    if (base := model.facts.adapter_of) is not None:
        hint = f"serve it with its base model: gpulayer serve {base or 'BASE'} --lora {model.name}"
        raise InvalidRequest(f"{model.name} is a LoRA adapter", hint=hint)
    for each in adapters:
        if not each.facts.adapter_rank:
            raise InvalidRequest(
                f"lora: {each.name} has no adapter_config.json", hint="name an adapter in PEFT's format"
            )
    names = list(given.models) or [model.name]
    for name in (*names, *(each.name for each in adapters)):
        if not _NAME.fullmatch(name):
            raise InvalidRequest(f"{name!r:.120} is unusable as a model's name", hint="choose one with --model")
    needs, is_sized = given.requirements, options.get("gpus") is not None or options.get("accelerator") == "cpu"
    wishes = wishes_of(body.arguments, needs.gpus_milli if is_sized else None, engine)
    wishes = wishes._replace(nodes=1 if given.node or given.spread == "any" else given.nodes)
    if model.facts.shape is None and wishes.gpus_milli is None:
        text = f"cannot size {model.name}: its architecture {model.facts.architecture!r} is unknown"
        text += ", or its configuration lacks a number such as the layers, the heads or the context length"
        raise InvalidRequest(
            text, hint="say what it needs with --gpus N, or use --gpus 0 for the CPU", code="unknown_architecture"
        )
    facts = replace(model.facts, weight_bytes=sum(each.facts.weight_bytes for each in (model, *adapters)))
    needs = replace(needs, weights=(), accelerator=None if needs.accelerator == "cpu" else needs.accelerator)
    asked = Asked(names[0], facts, engine, bool(adapters), wishes, needs, bool(given.image or given.setup))
    nodes = [each for each in state.nodes.values() if given.node in (None, each.name)]
    nodes = [each for each in nodes if not (each.closed or each.lost_at_utc)] or nodes
    chosen = choose(asked, nodes)
    spec = _overridden(job_for([model, *adapters], names, chosen, body.arguments, nodes), options)
    if spec.get("nodes") is None:
        spec.pop("same", None)
    spec_from_json(spec)
    return {
        "model": names[0],
        "engine": chosen.engine.name,
        "task": facts.task,
        "explanation": explanation_of(asked, chosen),
        "notes": notes_on(asked, chosen, body.arguments),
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


async def _part(node: NodeFacade, caller: Caller, source: ModelSource, *, with_code: bool = False) -> Part:
    text, quantization = source.model, ""
    if not text.startswith("file://"):
        name, _, quantization = text.removeprefix("hf://").partition(":")
        try:
            reference = parse_reference(f"hf://{name}")
        except InvalidRequest:
            hint = "use ORG/NAME[@REVISION][:QUANTIZATION], or the path of a directory or a GGUF file"
            raise InvalidRequest(f"{text!r:.120} is not the name of a model", hint=hint, field="model") from None
        token = token_of(node, caller.name, is_user=caller.user is not None)
        listing = await listing_of(node, reference, token, quantization)
        reference, facts = reference._replace(revision=listing.commit), listing.facts
        assert facts is not None
        name = reference.name + (quantization and f":{quantization}")
    else:
        reference = parse_reference(text)
        try:
            facts = msgspec.convert(source.facts, ModelFacts)
        except msgspec.ValidationError as error:
            raise InvalidRequest(f"facts: {error}", hint="use the CLI or the Python client", field="facts") from None
        name = (facts.main_file or unquote(reference.name)).rpartition("/")[2].removesuffix(".gguf")
    reference = reference._replace(patterns=(*facts.patterns, *["*.py"] * (with_code and facts.has_code)))
    if reference.scheme == "hf":
        # The submit that follows then need not ask the hub again.
        node.weight_directory.remember(listing.manifest(reference))
    return Part(source.name or re.sub(r"\s", "-", name), str(reference), facts)

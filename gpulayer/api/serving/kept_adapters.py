"""Keep the adapters that `serve --update` names without a path, and name those that a model loses.

For example, bots has the adapters acme and globex. `--lora acme=train:out --lora globex` replaces the first. The second
is taken from the stored weights, because its training or its directory may be gone.
"""

import msgspec
from msgspec.structs import replace

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.serving.model_parts import ModelSource
from gpulayer.api.serving.model_requests import ModelPlanRequestBody
from gpulayer.api.serving.stored_models import uploaded_model
from gpulayer.model.errors import Refused
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.serving.plan_record import record_in
from gpulayer.model.trees.weights import parse_reference
from gpulayer.wire.api.fields import Json


def adapters_of(spec: JobSpec) -> dict[str, str]:
    """Return the weights of a model's adapters, by their names."""
    record = record_in(dict(spec.env))
    names = record.given.adapters if record and record.given else ()
    return dict(zip(names, spec.requirements.weights[1:], strict=False))


def kept_weights(spec: JobSpec, adapter: ModelSource) -> str | None:
    """Return the stored weights that `adapter` means, if it is only the name of one that the job has."""
    is_bare_name = adapter.name is None and "/" not in adapter.model
    return adapters_of(spec).get(adapter.model) if is_bare_name else None


async def with_sources(node: NodeFacade, spec: JobSpec, body: ModelPlanRequestBody) -> ModelPlanRequestBody:
    """Replace each bare name by a source that the planner understands."""
    adapters = list(body.lora)
    for position, adapter in enumerate(body.lora):
        if (weights := kept_weights(spec, adapter)) is None:
            continue
        stored = parse_reference(weights)
        if stored.scheme == "hf":
            adapters[position] = ModelSource(f"{stored.name}@{stored.revision}", adapter.model)
        else:
            facts = await uploaded_model(node, weights, spec.name, with_code=False)
            adapters[position] = ModelSource(f"file:///{adapter.model}", adapter.model, msgspec.to_builtins(facts))
    return replace(body, lora=tuple(adapters))


def notes_on_lost_adapters(spec: JobSpec, planned: Json, *, is_merge: bool) -> list[str]:
    """Raises Refused if a plain `serve` would lose one."""
    record = record_in(planned["env"])
    names = record.given.adapters if record and record.given else planned["model"]  # a placeholder has only these
    lost = ", ".join(name for name in adapters_of(spec) if name not in names)
    if lost and not is_merge:
        hint = "add --update to replace the list; --lora NAME then keeps an adapter"
        raise Refused(f"{spec.name} would lose the adapters that this command omits: {lost}", hint=hint)
    text = f"--lora replaces the whole list, so {spec.name} loses {lost}; --lora NAME keeps an adapter"
    return [text] if lost else []

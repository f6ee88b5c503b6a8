"""Plan the job that serves a model on a cluster's nodes. Pure.

An *order* is what the user has asked for. Its *parts* are the model and its LoRA adapters. An *engine* is an inference
server, and a *build* is one way to install it, such as an image or a set of wheels. A *fallback* replaces a build that
cannot start with the next one, so a plan has a job for each build.

For example, the order names Qwen/Qwen3-8B, and the nodes have GPUs of 24 GiB:

1. The model's name in requests is Qwen/Qwen3-8B, and its family tells which parsers it needs (families.py).
2. choice.py picks an engine, its builds and a size, such as vLLM on one GPU.
3. model_job.py writes the job for each build. The first is submitted, and the others are recorded for a fallback.

If the order updates an `earlier` job, the plan begins with the build that has worked for that job.

team_hosts.py calls `plan_for` for `gpulayer serve`. A *declared* engine is one that the user has defined,
and it gets no fallback. The *last resort* is a build for the CPU, which is tried if conda-forge's GPU builds fail.
"""

import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any, NamedTuple, get_args

from msgspec.structs import replace

from gpulayer.core.serving.adapter_templates import choose_template
from gpulayer.core.serving.addressing import names_and_rest, refuse_key_variables
from gpulayer.core.serving.backends import lacks_default_backend, portable_backend
from gpulayer.core.serving.builds import Source, is_built_in
from gpulayer.core.serving.choice import Chosen, choose
from gpulayer.core.serving.command import Part
from gpulayer.core.serving.driver_limits import lacks_quantized_kernels, notes_on_driver
from gpulayer.core.serving.embedding_limit import engine_for_truncation
from gpulayer.core.serving.engines import Engine
from gpulayer.core.serving.families import Family, with_family
from gpulayer.core.serving.family_table import families_for
from gpulayer.core.serving.llama_conda import conda_build_in
from gpulayer.core.serving.model_job import explanation_of, job_for, notes_on
from gpulayer.core.serving.offers import Asked
from gpulayer.core.serving.on_cpu import plan_on_cpu
from gpulayer.core.serving.remedies import title_of
from gpulayer.core.serving.size import Size
from gpulayer.core.serving.wishes import wishes_of, with_context_option_of
from gpulayer.model.errors import InvalidRequest, Refused
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.nodes.disk import DiskUse
from gpulayer.model.nodes.node import Node
from gpulayer.model.serving.fallback import builds_in, has_portable_backend
from gpulayer.model.serving.model_facts import AdapterTrait, Task
from gpulayer.model.serving.plan_record import BASE_SUFFIX, Builds, record_in

# A name is also a relative path and an argument for some engines.
_NAME = re.compile(r"[^\s/.-][^\s/]*(/[^\s/.][^\s/]*)*")
_STAYS_ON_CPU = (
    "the model stays on the CPU. To try conda-forge's build on the GPU, cancel this job, and serve the model again"
)


class ModelOrder(NamedTuple):
    """What a user has asked `serve` for."""

    model: Part
    adapters: Sequence[Part]
    engine: Engine | None
    arguments: Sequence[str]
    """The user's arguments for the engine."""
    given: JobSpec
    """The user's options, in a job that has nothing else."""
    is_sized: bool
    """Whether the number of GPUs in `given` is the user's choice."""
    families: Sequence[Family] = ()
    code: Sequence[str] = ()
    """Pinned references to the other repositories from which the model loads code."""
    source: Source | None = None
    """Where the engine must come from."""
    earlier: JobSpec | None = None
    """The job that the plan will update."""
    version: str = ""
    """The engine's, if the user has named it."""
    disks: Mapping[str, Sequence[DiskUse]] = {}
    """By the node's name."""
    has_earlier_worked: bool = False

    @property
    def is_declared(self) -> bool:
        """Whether the engine is the user's own, whose options and builds are unknown."""
        return self.engine is not None and not is_built_in(self.engine)


class PlannedBuild(NamedTuple):
    title: str
    environment: str
    job: dict[str, Any]
    step_to_gpu: str = ""
    """Set for a build that takes the model from its GPUs to a CPU."""


class ModelPlan(NamedTuple):
    model: str
    engine: str
    version: str
    """The engine's version, or empty if it is unknown."""
    task: Task
    job: dict[str, Any]
    """A specification in JSON, without the user's options."""
    explanation: list[str]
    notes: list[str]
    size: Size
    node: str
    """One that has the hardware."""
    builds: Builds | None
    """Without its digest and its other builds, which depend on the user's options."""
    others: Sequence[PlannedBuild]


def plan_for(order: ModelOrder, nodes: Sequence[Node]) -> ModelPlan:
    """Return the plan for an order. Raises InvalidRequest or Refused."""
    # 1. Check the order, and describe the model.
    _require_model_and_adapters(order)
    is_declared = order.is_declared
    names, arguments = _names_and_arguments(order)
    parts, template_notes = _parts_of(order, names[0])
    facts = parts[0].facts
    order = order._replace(engine=order.engine or engine_for_truncation(facts, arguments))

    # 2. Choose the engine, its builds and the size.
    asked = _asked(order, names[0], parts, arguments)
    pinned = [each for each in nodes if order.given.node in (None, each.name)]
    candidates, chosen = _chosen_among(asked, pinned)
    if not is_declared and (respelled := with_context_option_of(chosen.engine, arguments)) != arguments:
        # The option may mean something else to this engine, so it is planned again.
        arguments = respelled
        asked = _asked(order, names[0], parts, arguments)
        chosen = choose(asked, candidates)
    if chosen.last_resort is not None and _has_worked_on_cpu(order):
        chosen = chosen.last_resort.on_cpu._replace(unused_gpus=_STAYS_ON_CPU)

    # 3. Order the builds. An update goes on with the result of earlier fallbacks.
    has = next(each.capabilities for each in nodes if each.name == chosen.node)
    served_cuda = dict(has.drivers).get("cuda", "")
    backend = portable_backend(chosen.engine, chosen.build, facts, arguments)
    tried = _after_fallback(order.earlier)
    kept_title = tried.title or _proven_conda_build(order, chosen)
    choices = _with_each_build(chosen)
    lacking = [each for each in choices if lacks_quantized_kernels(each, facts, has, arguments)]
    lacking = [each for each in lacking if not _has_worked_with(order, each)]
    chosen, *others = _in_order_of_trial(choices, first=kept_title, last=lacking)

    # 4. Write the job of each build.
    def planned(choice: Chosen) -> PlannedBuild:
        title = title_of(choice.engine, choice.build)
        was_portable = title == tried.title and tried.is_portable
        capability = choice.size.hardware.compute_capability
        is_portable = was_portable or lacks_default_backend(choice.build, capability, served_cuda)
        words = [*(backend if is_portable else ()), *choice.support.arguments, *arguments]
        environment = choice.build.environment
        return PlannedBuild(title, environment, job_for(parts, names, choice, words, candidates, order.code))

    first = planned(chosen)
    replacements = [planned(each) for each in others]
    if (last := chosen.last_resort) is not None:
        replacements += [planned(each)._replace(step_to_gpu=last.step) for each in _with_each_build(last.on_cpu)]
    builds = Builds(
        title=first.title,
        environment=first.environment,
        digest="",
        parts=len(parts),
        user_arguments=len(arguments),
        backend=backend,
        has_fallen_back=bool(tried.title),
        on_cpu=plan_on_cpu(asked.facts, chosen.engine, chosen.size, asked.wishes),
    )
    # On a CPU, only llama.cpp has builds that differ.
    has_builds = chosen.size.gpus_milli > 0 or chosen.engine.name == "llama.cpp"
    may_fall_back = has_builds and not is_declared and not asked.brings_engine
    return ModelPlan(
        model=names[0],
        engine=chosen.engine.name,
        version=chosen.build.version,
        task=facts.task,
        job=first.job,
        explanation=explanation_of(asked, chosen),
        notes=[
            *template_notes,
            *notes_on_driver(chosen, choices[0], lacking, has),
            *notes_on(asked, chosen, arguments, candidates),
        ],
        size=chosen.size,
        node=chosen.node,
        builds=builds if may_fall_back else None,
        others=replacements if may_fall_back else [],
    )


def with_adapter_first(plan: ModelPlan, adapters: Sequence[Part]) -> ModelPlan:
    """Put the adapter's name first if the base model is only named after it.

    Clients take a job's first name for its model, and the user has asked for the adapter.
    """
    if not adapters or plan.job["model"][:2] != [adapters[0].name + BASE_SUFFIX, adapters[0].name]:
        return plan
    base, adapter, *others = plan.job["model"]
    return plan._replace(model=adapter, job=plan.job | {"model": [adapter, base, *others]})


def _names_and_arguments(order: ModelOrder) -> tuple[list[str], list[str]]:
    """Return the model's names in requests, and the engine's arguments without those that give names."""
    given = order.given
    renamed = list[str]()
    arguments = list(order.arguments)
    if not order.is_declared:
        refuse_key_variables(given)
        renamed, arguments = names_and_rest(arguments, is_public=given.public)
    names = list(dict.fromkeys([*given.models, *renamed])) or [_default_name(order)]
    for name in (*names, *(each.name for each in order.adapters)):
        if not _NAME.fullmatch(name):
            raise InvalidRequest(f"{name!r:.120} is unusable as a model's name", hint="choose one with --model")
    return names, arguments


def _parts_of(order: ModelOrder, name: str) -> tuple[list[Part], list[str]]:
    """Return the model as the engine will see it, and its adapters, with the notes on their chat templates."""
    model = order.model
    adapters = list(order.adapters)
    facts = with_family(model.facts, order.families, name=model.name, is_declared=order.is_declared)
    of_families = [
        word
        for family in families_for(facts, order.families)
        for engine, words in family.arguments.items()
        if order.engine is None or engine == order.engine.name
        for word in words
    ]
    served = model._replace(name=name, facts=facts)
    choice = choose_template(served, adapters, order.engine, [*of_families, *order.arguments])
    if choice.adapter is not None:
        adapters[choice.adapter] = adapters[choice.adapter]._replace(gives_template=True)
        # The template also decides the parsers, and lets a base model chat that has none.
        facts = replace(facts, task="chat", template=adapters[choice.adapter].facts.template)
    of_adapters = [trait for each in adapters for trait in each.facts.traits if trait in get_args(AdapterTrait)]
    traits = dict.fromkeys([*facts.traits, *of_adapters])
    if order.is_declared or order.given.image or order.given.setup:  # the user's own program may bring a tokenizer
        traits.pop("no-tokenizer-files", None)
    return [model._replace(facts=replace(facts, traits=tuple(traits))), *adapters], choice.notes


class _Tried(NamedTuple):
    """The build to which an earlier job has fallen back. Without a fallback, the title is empty."""

    title: str = ""
    is_portable: bool = False


def _after_fallback(spec: JobSpec | None) -> _Tried:
    builds = None if spec is None else builds_in(spec)
    if spec is None or builds is None or not builds.has_fallen_back:
        return _Tried()
    return _Tried(builds.title, has_portable_backend(spec, builds))


def _proven_conda_build(order: ModelOrder, chosen: Chosen) -> str:
    """Return the title of the build that an update keeps, instead of installing another one from conda-forge."""
    builds = None if order.earlier is None else builds_in(order.earlier)
    if builds is None or not order.has_earlier_worked or chosen.build.source != "conda":
        return ""
    return builds.title if conda_build_in(builds.environment) else ""


def _has_worked_with(order: ModelOrder, choice: Chosen) -> bool:
    """Return whether the job has served these weights with this build on a Blackwell card, against our expectation."""
    earlier = order.earlier
    builds = None if earlier is None else builds_in(earlier)
    if earlier is None or builds is None or not order.has_earlier_worked:
        return False
    # Every plan for such a card and driver has the portable backend, unless the user has chosen a backend.
    is_for_blackwell = has_portable_backend(earlier, builds) or not builds.backend
    has_same_weights = order.model.reference in earlier.requirements.weights
    return is_for_blackwell and has_same_weights and builds.title == title_of(choice.engine, choice.build)


def _has_worked_on_cpu(order: ModelOrder) -> bool:
    """A failed update is rolled back instead of trying other builds, so it must not depend on conda-forge."""
    earlier = order.earlier
    if earlier is None or not order.has_earlier_worked or earlier.requirements.gpus_milli:
        return False
    record = record_in(dict(earlier.env))
    if record is None or record.engine != "llama.cpp":
        return False
    named = {} if record.given is None else record.given.named
    is_users_choice = named.get("gpus") == 0 or named.get("accelerator") == "cpu"
    return not is_users_choice


def _with_each_build(chosen: Chosen) -> list[Chosen]:
    others = [chosen._replace(build=each.build, support=each.support, needs=each.needs) for each in chosen.others]
    return [chosen, *others]


def _in_order_of_trial(choices: Sequence[Chosen], *, first: str, last: Sequence[Chosen]) -> list[Chosen]:
    """Put the build titled `first` first, and those that are expected to fail last."""
    return sorted(choices, key=lambda each: (title_of(each.engine, each.build) != first, each in last))


def _chosen_among(asked: Asked, nodes: Sequence[Node]) -> tuple[Sequence[Node], Chosen]:
    """Plan for the nodes that take work now. If only others can give the model a GPU, it waits for them instead."""
    open_nodes = [each for each in nodes if not (each.closed or each.lost_at_utc)]
    if not open_nodes or len(open_nodes) == len(nodes):
        return nodes, choose(asked, nodes)
    at_once = None
    with suppress(Refused):
        at_once = choose(asked, open_nodes)
    if at_once is not None and at_once.size.gpus_milli:
        return open_nodes, at_once
    try:
        later = choose(asked, nodes)
    except Refused:
        if at_once is None:
            raise
        return open_nodes, at_once
    return (nodes, later) if later.size.gpus_milli or at_once is None else (open_nodes, at_once)


def _require_model_and_adapters(order: ModelOrder) -> None:
    if (base := order.model.facts.adapter_of) is not None:
        hint = f"serve it with its base model: gpulayer serve {base or 'BASE'} --lora {order.model.name}"
        raise InvalidRequest(f"{order.model.name} is a LoRA adapter", hint=hint)
    for each in order.adapters:
        if each.facts.adapter_of is None:
            hint = "name an adapter in PEFT's format or in GGUF, or serve this model without --lora"
            raise InvalidRequest(f"lora: {each.name} is a whole model, not an adapter", hint=hint)
        # A declared engine may combine any formats.
        if not order.is_declared:
            _require_match(order.model, each)
        if each.facts.format == "gguf" and len(order.adapters) > 1:
            hint = "run serve once for each adapter"
            raise InvalidRequest("lora: a request cannot choose among GGUF adapters by name", hint=hint)


def _require_match(model: Part, adapter: Part) -> None:
    """Refuse an adapter that the engine would reject after the download."""
    if adapter.facts.format != "gguf":
        if model.facts.format == "gguf":
            hint = "convert the adapter with llama.cpp's convert_lora_to_gguf.py, or serve the model's safetensors"
            raise InvalidRequest(f"lora: {model.name} is in GGUF, but {adapter.name} is not", hint=hint)
        return
    hint = "serve a GGUF file of the base model on which the adapter was trained"
    if model.facts.format != "gguf":
        raise InvalidRequest(f"lora: {adapter.name} is in GGUF, but {model.name} is not", hint=hint)
    if adapter.facts.architecture != model.facts.architecture:
        text = f"lora: {adapter.name} is for the architecture {adapter.facts.architecture!r}"
        raise InvalidRequest(f"{text}, but {model.name} has {model.facts.architecture!r}", hint=hint)


def _default_name(order: ModelOrder) -> str:
    """Return the name in requests. A GGUF adapter changes every answer, so the base model's name would mislead."""
    return next((each.name for each in order.adapters if each.facts.format == "gguf"), order.model.name)


def _asked(order: ModelOrder, name: str, parts: Sequence[Part], arguments: Sequence[str]) -> Asked:
    """Return what choice.py needs to know of the order. Raises InvalidRequest if the model cannot be sized."""
    given = order.given
    needs = order.given.requirements
    facts = parts[0].facts
    wishes = wishes_of(arguments, needs.gpus_milli if order.is_sized else None, order.engine)
    wishes = wishes._replace(nodes=1 if given.node or given.spread == "any" else given.nodes)
    if facts.shape is None and wishes.gpus_milli is None:
        text = f"cannot size {order.model.name}: its architecture {facts.architecture!r} is unknown"
        text += ", or its configuration lacks a number such as the layers, the heads or the context length"
        hint = "say what it needs with --gpus N, or use --gpus 0 for the CPU"
        raise InvalidRequest(text, hint=hint, code="unknown_architecture")
    return Asked(
        name=name,
        facts=replace(facts, weight_bytes=sum(each.facts.weight_bytes for each in parts)),
        engine=order.engine,
        has_adapters=bool(order.adapters),
        wishes=wishes,
        needs=replace(needs, weights=(), accelerator=None if needs.accelerator == "cpu" else needs.accelerator),
        brings_engine=bool(given.image or given.setup),
        source=order.source,
        arguments=arguments,
        families=order.families,
        version=order.version,
        disks=order.disks,
        reference=order.model.reference,
    )

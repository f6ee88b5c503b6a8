"""Plan the job that serves a model on a cluster's nodes. Pure."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any, NamedTuple

from msgspec.structs import replace

from gpulayer.core.serving.choice import Asked, choose
from gpulayer.core.serving.command import Part
from gpulayer.core.serving.engines import Engine
from gpulayer.core.serving.families import Family, support_of
from gpulayer.core.serving.model_job import explanation_of, job_for, notes_on
from gpulayer.core.serving.wishes import wishes_of
from gpulayer.model.errors import InvalidRequest
from gpulayer.model.job import JobSpec
from gpulayer.model.model_facts import Task
from gpulayer.model.node import Node

# A name is also a relative path and an argument for some engines.
_NAME = re.compile(r"[^\s/.-][^\s/]*(/[^\s/.][^\s/]*)*")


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


def plan_for(order: ModelOrder, nodes: Sequence[Node]) -> ModelPlan:
    """Raises InvalidRequest or Refused."""
    model, adapters, engine, arguments, given, is_sized = order[:6]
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
    needs = given.requirements
    wishes = wishes_of(arguments, needs.gpus_milli if is_sized else None, engine)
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
    nodes = [each for each in nodes if given.node in (None, each.name)]
    nodes = [each for each in nodes if not (each.closed or each.lost_at_utc)] or nodes
    chosen = choose(asked, nodes)
    support = support_of(facts, chosen.engine.name, "", arguments, order.families)
    job = job_for([model, *adapters], names, chosen, [*support.arguments, *arguments], nodes)
    notes = [*notes_on(asked, chosen, arguments), *support.notes]
    return ModelPlan(names[0], chosen.engine.name, "", facts.task, job, explanation_of(asked, chosen), notes)

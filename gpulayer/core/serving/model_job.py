"""Write the job that serves a model, and explain its numbers. Pure."""

from __future__ import annotations

import glob
import re
from collections.abc import Sequence
from typing import Any

from msgspec.structs import replace

from gpulayer.core.placement.fit import count_fitting, left_of
from gpulayer.core.serving.choice import Asked, Chosen
from gpulayer.core.serving.command import Part, concurrency_of, filled, script_of
from gpulayer.core.serving.engines import INSTALLED
from gpulayer.core.serving.explanation import arithmetic_of, notes_on_size
from gpulayer.core.serving.sizing import Size
from gpulayer.model.job import Requirements
from gpulayer.model.node import Node
from gpulayer.model.units import MILLI, format_gpus

REPLICAS_MAX = 4
TRUST_OPTION = "--trust-remote-code"


def name_for(model: str) -> str:
    """Return a job's name, such as qwen3-8b."""
    return re.sub("[^a-z0-9]+", "-", model.rpartition("/")[2].lower())[:63].strip("-") or "model"


def job_for(
    parts: Sequence[Part], names: Sequence[str], chosen: Chosen, arguments: Sequence[str], nodes: Sequence[Node]
) -> dict[str, Any]:
    """Return a specification in JSON. `parts` are the model and its adapters, and `names` the model's own names."""
    engine, source, size = chosen
    weights = [each.reference for each in parts] + [f"env://{engine.packages}"] * (source == "environment")
    adapters = [filled(engine.lora_model, {"model": names[0], "adapter": each.name}) for each in parts[1:]]
    needs = Requirements(gpus_milli=size.gpus_milli, gpu_memory_mib=_gpu_memory_mib(size)) if size.gpus_milli else None
    if needs is not None and size.nodes > 1:  # an engine cannot divide a model among unequal GPUs
        needs = replace(needs, gpu_models=(glob.escape(size.hardware.model),))
    most = REPLICAS_MAX if size.nodes == 1 else 1
    fitting = sum(count_fitting(needs, each, left_of(each), most) for each in nodes) // size.nodes if needs else 1
    prefix = f'export PATH="$GPULAYER_WEIGHTS_{len(parts)}"/bin:"$PATH"; ' if source == "environment" else ""
    job: dict[str, Any] = {
        "kind": "service",
        "name": name_for(names[0]),
        "command": ["sh", "-c", prefix + script_of(parts, names, engine, size, arguments), engine.name, *arguments],
        "weights": weights,
        "model": [*names, *adapters],
        "check": {"path": engine.check, "timeout_seconds": engine.check_timeout_seconds},
        **({"spread": "any"} if size.nodes == 1 else {"nodes": size.nodes}),
        "min_replicas": 0,
        "max_replicas": min(REPLICAS_MAX, max(1, fitting)),
        "keep_warm": True,
        "target_concurrency": concurrency_of(engine, size),
        # The engine has every file, and must not ask the hub for others.
        "env": {"HF_HUB_OFFLINE": "1"},
    }
    if needs is None:
        job["memory_mib"] = size.memory_mib
    else:
        job |= {
            "accelerator": size.hardware.kind,
            "gpus": size.gpus_milli / MILLI,
            "gpu_memory_mib": needs.gpu_memory_mib,
        }
    if needs is not None and needs.gpu_models:
        job["gpu_model"] = list(needs.gpu_models)
    if source == "installed":
        job["labels"] = {engine.name: INSTALLED}
    if source == "image":
        job["image"] = {str(kind): image for kind, image in engine.images.items()}[size.hardware.kind]
    return job


def _gpu_memory_mib(size: Size) -> int:
    # Placement accepts a GPU with 99 % of what a job asks for.
    there = size.hardware.memory_mib * min(size.gpus_milli, MILLI) // MILLI
    return min(size.memory_mib * 100 // 99 + 1, there * 100 // 99)


def explanation_of(asked: Asked, chosen: Chosen) -> list[str]:
    """Describe the choice in the first line, and then its arithmetic."""
    (engine, source, size), facts = chosen, asked.facts
    hardware = size.hardware
    origin = {"given": "", "installed": " (installed)", "image": " (its image)", "environment": " (from its wheels)"}
    where = f"{format_gpus(size.gpus_milli)} x {hardware.model}" if size.gpus_milli else "the CPU"
    where += f" of each of {size.nodes} nodes" * (size.nodes > 1)
    context = f", with a context of {size.context}" if size.context else ""
    return [
        f"{asked.name}: {facts.task} with {engine.name}{origin[source]} on {where}{context}",
        *arithmetic_of(facts, engine, size),
    ]


def notes_on(asked: Asked, chosen: Chosen, arguments: Sequence[str]) -> list[str]:
    (engine, source, size), facts, notes = chosen, asked.facts, []
    notes += notes_on_size(facts, engine, size, asked.wishes)
    if source == "environment":
        notes += [f"a node installs {engine.name} at its first use, which takes minutes and several GiB of disk"]
    if facts.has_code and TRUST_OPTION not in arguments:
        notes += [f"the model's own code is not run; if the engine needs it, and you trust it, add -- {TRUST_OPTION}"]
    return notes

"""Write the job that serves a model, and explain its numbers. Pure."""

from __future__ import annotations

import glob
import re
import shlex
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from msgspec.structs import replace

from gpulayer.core.placement.fit import count_fitting, left_of
from gpulayer.core.serving.choice import Asked, Chosen
from gpulayer.core.serving.engines import BUILT_IN, INSTALLED, Engine
from gpulayer.core.serving.memory import GIB, KV_ELEMENT_BYTES, tensor_split
from gpulayer.core.serving.sizing import MIB, SHORTEST_CONTEXT, Size, Wishes
from gpulayer.model.errors import InvalidRequest
from gpulayer.model.job import Requirements
from gpulayer.model.model_facts import ModelFacts
from gpulayer.model.node import Node
from gpulayer.model.units import MILLI, counted, format_bytes, format_gpus, format_size

REPLICAS_MAX = 4
TRUST_OPTION = "--trust-remote-code"
_LORA_RANKS = (8, 16, 32, 64, 128, 256, 320, 512)
# An encoder's buffers grow with the square of this.
_BATCH_TOKENS_MAX = 2048
_LINK_BITS_PER_SECOND = 10e9
_SPLIT_OPTIONS = ("--tensor-parallel-size", "-tp", "--tp-size", "--tp")
_CONTEXT_OPTIONS = (*filter(None, (each.context_option for each in BUILT_IN.values())), "-c")
_CACHE_OPTIONS = ("--kv-cache-dtype", "--cache-type-v", "-ctv")


class Part(NamedTuple):
    """A model or an adapter."""

    name: str
    reference: str
    facts: ModelFacts


def _value_of(options: Sequence[str], arguments: Sequence[str]) -> str | None:
    words = [word for each in arguments for word in (each.split("=", 1) if each.startswith("-") else [each])]
    found = [after for word, after in zip(words, words[1:], strict=False) if word.replace("_", "-") in options]  # noqa: RUF007
    return found[-1] if found else None


def wishes_of(arguments: Sequence[str], gpus_milli: int | None, engine: Engine | None) -> Wishes:
    """Read what the engine's arguments say about memory."""
    split = _value_of(_SPLIT_OPTIONS, arguments) or ""
    if gpus_milli is None and re.fullmatch("[1-9][0-9]?", split):
        gpus_milli = int(split) * MILLI
    given = _value_of((*_CONTEXT_OPTIONS, engine.context_option if engine else "-c"), arguments) or ""
    found = re.fullmatch("([1-9][0-9]{0,8})([kK]?)", given)
    context = int(found[1]) * {"": 1, "k": 1000, "K": 1024}[found[2]] if found else None
    cache = _value_of(_CACHE_OPTIONS, arguments) or ""
    return Wishes(gpus_milli, context, KV_ELEMENT_BYTES.get(cache) or KV_ELEMENT_BYTES.get(cache[:3], 2))


def name_for(model: str) -> str:
    """Return a job's name, such as qwen3-8b."""
    return re.sub("[^a-z0-9]+", "-", model.rpartition("/")[2].lower())[:63].strip("-") or "model"


def job_for(
    parts: Sequence[Part], names: Sequence[str], chosen: Chosen, arguments: Sequence[str], nodes: Sequence[Node]
) -> dict[str, Any]:
    """Return a specification in JSON. `parts` are the model and its adapters, and `names` the model's own names."""
    engine, source, size = chosen
    weights = [each.reference for each in parts] + [f"env://{engine.packages}"] * (source == "environment")
    adapters = [_filled(engine.lora_model, {"model": names[0], "adapter": each.name}) for each in parts[1:]]
    needs = Requirements(gpus_milli=size.gpus_milli, gpu_memory_mib=_gpu_memory_mib(size)) if size.gpus_milli else None
    if needs is not None and size.nodes > 1:  # an engine cannot divide a model among unequal GPUs
        needs = replace(needs, gpu_models=(glob.escape(size.hardware.model),))
    most = REPLICAS_MAX if size.nodes == 1 else 1
    fitting = sum(count_fitting(needs, each, left_of(each), most) for each in nodes) // size.nodes if needs else 1
    job: dict[str, Any] = {
        "kind": "service",
        "name": name_for(names[0]),
        "command": ["sh", "-c", _script(parts, names, chosen, arguments), engine.name, *arguments],
        "weights": weights,
        "model": [*names, *adapters],
        "check": {"path": engine.check, "timeout_seconds": engine.check_timeout_seconds},
        **({"spread": "any"} if size.nodes == 1 else {"nodes": size.nodes}),
        "min_replicas": 0,
        "max_replicas": min(REPLICAS_MAX, max(1, fitting)),
        "keep_warm": True,
        "target_concurrency": _concurrency(engine, size),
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


def _concurrency(engine: Engine, size: Size) -> int:
    if engine.memory != "pool" or not size.tokens or size.context is None:
        return engine.concurrency
    return max(1, min(engine.concurrency, size.tokens // min(size.context, SHORTEST_CONTEXT)))


def _script(parts: Sequence[Part], names: Sequence[str], chosen: Chosen, arguments: Sequence[str]) -> str:
    (engine, source, size), facts = chosen, parts[0].facts
    directories = [f'"$GPULAYER_WEIGHTS_{index}"' for index in range(len(parts) + 1)]
    rank = max(each.facts.adapter_rank for each in parts)
    values = {
        "weights": '"$GPULAYER_WEIGHTS"' + (facts.main_file and shlex.quote(f"/{facts.main_file}")),
        "environment": directories[-1],
        "model": shlex.quote(names[0]),
        "models": shlex.join(names),
        "gpus": tensor_split(engine, -(-size.gpus_milli // MILLI), size.nodes),
        "nodes": size.nodes,
        "fraction": f"{size.fraction:.4g}",
        # The part for the weights and the KV cache.
        "static_fraction": f"{size.fraction - size.need.working / (size.hardware.memory_mib * MIB):.3f}",
        # An unknown architecture has no estimate.
        "cache_bytes": int(size.tokens * size.need.per_token) or GIB,
        "batch": min(size.context or _BATCH_TOKENS_MAX, _BATCH_TOKENS_MAX),
        "rank": next((each for each in _LORA_RANKS if each >= rank), rank),
        "adapters": " ".join(f"{shlex.quote(each.name)}={directories[at]}" for at, each in enumerate(parts) if at),
    }
    has_context = _value_of((*_CONTEXT_OPTIONS, engine.context_option), arguments) is not None
    # An encoder's limit may be below its number of positions, and a pool's engine knows it.
    is_own = (
        engine.memory == "pool"
        and facts.task in ("embedding", "rerank")
        and facts.shape
        and size.context == facts.shape.context
    )
    sets_context = engine.context_option and size.context and not has_context and not is_own
    in_group = size.nodes > 1
    pieces = (
        f'export PATH={directories[-1]}/bin:"$PATH";' if source == "environment" else "",
        f'export {engine.address_variable}="$GPULAYER_HOST";' if in_group and engine.address_variable else "",
        f'[ "$NODE_RANK" = 0 ] || set -- {engine.worker_arguments} "$@";'
        if in_group and engine.worker_arguments
        else "",
        engine.command,
        engine.tasks.get(facts.task, ""),
        engine.gpu_arguments if size.gpus_milli else engine.cpu_arguments,
        engine.tight_arguments if size.is_tight else "",
        engine.group_arguments if in_group else "",
        f"{engine.context_option} {size.context}" if sets_context else "",
        engine.lora_arguments if parts[1:] else "",
        '"$@"',
    )
    return _filled(" ".join(filter(None, pieces)), values)


def _filled(template: str, values: Mapping[str, object]) -> str:
    def value(found: re.Match[str]) -> str:
        if found[1] not in values:
            hint = "use one of " + ", ".join(f"{{{each}}}" for each in values)
            raise InvalidRequest(f"engine: the placeholder {found[0]:.80} is unknown", hint=hint)
        return str(values[found[1]])

    return re.sub(r"(?<!\$)\{([a-z_]+)\}", value, template)


def explanation_of(asked: Asked, chosen: Chosen) -> list[str]:
    """Describe the choice in the first line, and then its arithmetic."""
    (engine, source, size), facts = chosen, asked.facts
    need, hardware = size.need, size.hardware
    origin = {"given": "", "installed": " (installed)", "image": " (its image)", "environment": " (from its wheels)"}
    where = f"{format_gpus(size.gpus_milli)} x {hardware.model}" if size.gpus_milli else "the CPU"
    where += f" of each of {size.nodes} nodes" * (size.nodes > 1)
    context = f", with a context of {size.context}" if size.context else ""
    kind = " ".join(filter(None, (facts.architecture, facts.format, facts.quantization)))
    is_split = size.gpus_milli * size.nodes > MILLI
    per_token = f"{format_bytes(int(need.per_token))} per token"
    return [
        f"{asked.name}: {facts.task} with {engine.name}{origin[source]} on {where}{context}",
        f"files: {kind}, {format_bytes(facts.weight_bytes)}",
        f"usable{' on each GPU' * is_split}: {size.fraction:.1%} of {format_size(hardware.memory_mib)}"
        f" = {format_bytes(int(size.fraction * hardware.memory_mib * MIB))}",
        f"  weights         {format_bytes(need.weights)}",
        f"  working memory  {format_bytes(need.working)}",
        f"  KV cache        {format_bytes(int(size.tokens * need.per_token))} = {size.tokens} tokens x {per_token}"
        if facts.shape
        else "  KV cache        unknown",
    ]


def notes_on(asked: Asked, chosen: Chosen, arguments: Sequence[str]) -> list[str]:
    (engine, source, size), facts, notes = chosen, asked.facts, []
    if (
        facts.shape
        and size.context
        and size.context < facts.shape.context
        and not asked.wishes.context
        and engine.context_option
    ):
        how = f"-- {engine.context_option} N"
        notes += [f"the context is cut from {facts.shape.context} to {size.context} tokens; set another with {how}"]
    if size.is_tight:
        notes += [f"it barely fits, so it runs with {engine.tight_arguments}, which is slower"]
    if size.nodes > 1:
        notes += [_network_cost(facts, engine, size.nodes)]
    if source == "environment":
        notes += [f"a node installs {engine.name} at its first use, which takes minutes and several GiB of disk"]
    if facts.has_code and TRUST_OPTION not in arguments:
        notes += [f"the model's own code is not run; if the engine needs it, and you trust it, add -- {TRUST_OPTION}"]
    return notes


def _network_cost(facts: ModelFacts, engine: Engine, nodes: int) -> str:
    text = f"its {engine.group_split} are split over {nodes} nodes, each of which fetches all the weights"
    if (shape := facts.shape) is None:
        return f"{text}; every token crosses the network"
    state_bytes = 2 * shape.heads * shape.head_dim
    if engine.group_split == "layers":  # the state and its residual, at each border
        exchanges, per_token, advice = nodes - 1, 2 * state_bytes * (nodes - 1), "Ethernet is enough"
    else:  # two all-reduces in each layer
        exchanges, advice = 2 * shape.layers, "use InfiniBand or RoCE"
        per_token = exchanges * 2 * state_bytes * (nodes - 1) // nodes
    prompt_ms = per_token * 1000 * 8 / _LINK_BITS_PER_SECOND * 1000
    return (
        f"{text}; a token takes {counted(exchanges, 'exchange')} and about {format_bytes(per_token)} on the network, "
        f"which adds {prompt_ms:.0f} ms to a prompt of 1,000 tokens at 10 Gbit/s: {advice}"
    )

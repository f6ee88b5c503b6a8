"""Write the command line of an engine, with everything that the plan has assumed. Pure."""

from __future__ import annotations

import re
import shlex
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from gpulayer.core.serving.engines import Engine
from gpulayer.core.serving.memory import GIB, tensor_split
from gpulayer.core.serving.sizing import MIB, SHORTEST_CONTEXT, Size
from gpulayer.core.serving.wishes import CONTEXT_OPTIONS, value_of
from gpulayer.model.errors import InvalidRequest
from gpulayer.model.model_facts import ModelFacts
from gpulayer.model.units import MILLI

_LORA_RANKS = (8, 16, 32, 64, 128, 256, 320, 512)
# An encoder's buffers grow with the square of this.
_BATCH_TOKENS_MAX = 2048


class Part(NamedTuple):
    """A model or an adapter."""

    name: str
    reference: str
    facts: ModelFacts


def concurrency_of(engine: Engine, size: Size) -> int:
    if engine.memory != "pool" or not size.tokens or size.context is None:
        return engine.concurrency
    return max(1, min(engine.concurrency, size.tokens // min(size.context, SHORTEST_CONTEXT)))


def script_of(parts: Sequence[Part], names: Sequence[str], engine: Engine, size: Size, arguments: Sequence[str]) -> str:
    """Return the shell script that starts the engine. The job passes `arguments` to it."""
    facts = parts[0].facts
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
    has_context = value_of((*CONTEXT_OPTIONS, engine.context_option), arguments) is not None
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
    return filled(" ".join(filter(None, pieces)), values)


def filled(template: str, values: Mapping[str, object]) -> str:
    def value(found: re.Match[str]) -> str:
        if found[1] not in values:
            hint = "use one of " + ", ".join(f"{{{each}}}" for each in values)
            raise InvalidRequest(f"engine: the placeholder {found[0]:.80} is unknown", hint=hint)
        return str(values[found[1]])

    return re.sub(r"(?<!\$)\{([a-z_]+)\}", value, template)

"""Explain the size that was chosen for a model. Pure."""

from gpulayer.core.serving.engines import Engine
from gpulayer.core.serving.size import Rank, Size
from gpulayer.core.serving.sizing import fits_own_context
from gpulayer.core.serving.wishes import Wishes
from gpulayer.model.serving.model_facts import ModelFacts
from gpulayer.model.units import MILLI, counted, format_bytes, format_size

_LINK_BITS_PER_SECOND = 10e9
_NEGLIGIBLE_BYTES = 2**26


def arithmetic_of(facts: ModelFacts, engine: Engine, size: Size) -> list[str]:
    need = size.need
    hardware = size.hardware
    kind = " ".join(filter(None, (facts.architecture, facts.format, facts.quantization)))
    is_split = size.gpus_milli * size.nodes > MILLI
    lines = [
        f"files: {kind}, {format_bytes(facts.weight_bytes)}",
        f"usable{' on each GPU' if is_split else ''}: {size.fraction:.1%} of {format_size(hardware.memory_mib)}"
        f" = {format_bytes(size.usable_bytes)}",
        f"  weights         {format_bytes(need.weights)}",
        f"  working memory  {format_bytes(need.working)}",
        f"  KV cache        {_cache_sum(size) if facts.shape else 'unknown'}",
    ]
    spare = size.usable_bytes - size.total_bytes
    if engine.memory == "pool" and size.gpus_milli >= MILLI and spare > _NEGLIGIBLE_BYTES:
        lines += [f"  spare           {format_bytes(spare)}, which the engine adds to its KV cache"]
    if hardware.deducted_mib:
        lines += [f"a desktop holds another {format_size(hardware.deducted_mib)} of the GPU"]
    if size.host_memory_mib:
        lines += [f"host memory: {format_size(size.host_memory_mib)}"]
    return lines


def _cache_sum(size: Size) -> str:
    growing = int(size.tokens * size.need.per_token)
    terms = [f"{size.tokens} tokens x {format_bytes(int(size.need.per_token))} per token"] if growing else []
    if size.need.cache.bounded(size.tokens):
        terms += [f"{format_bytes(size.cache_bytes - growing)} for windows and states"]
    return f"{format_bytes(size.cache_bytes)} = {' + '.join(terms)}"


def notes_on_size(facts: ModelFacts, engine: Engine, size: Size, wishes: Wishes) -> list[str]:
    notes = []
    if size.rank == Rank.FORCED:
        notes += [_warning(engine, size)]
    elif size.rank == Rank.SPILLED:
        notes += [
            f"it is too large for its GPUs, so about {format_bytes(size.excess_bytes)} stay in host memory, "
            "which is much slower; a smaller quantization may fit"
        ]
    elif wishes.savings:
        notes += [
            f"with {' and '.join(wishes.savings)}, the estimate is rough: {format_bytes(size.need.weights)} of weights "
            f"on each GPU. If {engine.name} runs out of memory, give it more --gpus or a shorter context"
        ]
    is_cut = facts.shape and size.context and size.context < facts.shape.context and not wishes.context
    if facts.shape and is_cut and engine.context_option:
        cut = f"the context is cut from {facts.shape.context} to {size.context} tokens"
        if fits_own_context(facts, engine, size):
            cut += f" by the estimate, and {engine.name} takes what fits when it starts"
        notes += [f"{cut}; set another with -- {engine.context_option} N"]
    if engine.has_slots and size.sequences < engine.concurrency and wishes.sequences in (None, 1):
        notes += [
            f"a replica serves {counted(size.sequences, 'request')} at a time, and others wait; "
            f"for more with a shorter context, add -- --parallel {engine.concurrency}"
        ]
    if size.rank == Rank.TIGHT:
        notes += [f"it barely fits, so it runs with {engine.tight_arguments}, which is slower"]
    if size.nodes > 1:
        notes += [_network_cost(facts, engine, size.nodes)]
    if facts.shape and wishes.context and wishes.context > facts.shape.context:
        notes += [
            f"a context of {wishes.context} exceeds the model's own {facts.shape.context} tokens; the engine refuses "
            "or cuts it, unless your arguments also extend the model's positions"
        ]
    return notes


def _warning(engine: Engine, size: Size) -> str:
    needed = format_bytes(size.usable_bytes + size.excess_bytes)
    where = "on each GPU" if size.gpus_milli else "of host memory"
    slower = f", with {engine.tight_arguments}" if size.is_tight else ""
    neighbours = ", or take that of other jobs on its GPU" if size.is_share else ""
    return (
        f"warning: by the estimate it needs {needed} {where}, and {format_bytes(size.usable_bytes)} are usable. "
        f"It runs as you asked{slower}, and {engine.name} may run out of memory{neighbours}"
    )


def _network_cost(facts: ModelFacts, engine: Engine, nodes: int) -> str:
    text = f"its {engine.group_split} are split over {nodes} nodes, each of which fetches all the weights"
    if (shape := facts.shape) is None:
        return f"{text}; every token crosses the network"
    state_bytes = 2 * shape.heads * shape.head_dim
    if engine.group_split == "layers":  # the state and its residual, at each border
        exchanges = nodes - 1
        per_token = 2 * state_bytes * (nodes - 1)
        advice = "Ethernet is enough"
    else:  # two all-reduces in each layer
        exchanges = 2 * shape.layers
        advice = "use InfiniBand or RoCE"
        per_token = exchanges * 2 * state_bytes * (nodes - 1) // nodes
    prompt_ms = per_token * 1000 * 8 / _LINK_BITS_PER_SECOND * 1000
    return (
        f"{text}; a token takes {counted(exchanges, 'exchange')} and about {format_bytes(per_token)} on the network, "
        f"which adds {prompt_ms:.0f} ms to a prompt of 1,000 tokens at 10 Gbit/s: {advice}"
    )

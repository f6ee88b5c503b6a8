"""Explain the size that was chosen for a model. Pure."""

from __future__ import annotations

from gpulayer.core.serving.engines import Engine
from gpulayer.core.serving.sizing import MIB, Size, Wishes
from gpulayer.model.model_facts import ModelFacts
from gpulayer.model.units import MILLI, counted, format_bytes, format_size

_LINK_BITS_PER_SECOND = 10e9


def arithmetic_of(facts: ModelFacts, engine: Engine, size: Size) -> list[str]:
    need, hardware = size.need, size.hardware
    kind = " ".join(filter(None, (facts.architecture, facts.format, facts.quantization)))
    is_split = size.gpus_milli * size.nodes > MILLI
    per_token = f"{format_bytes(int(need.per_token))} per token"
    return [
        f"files: {kind}, {format_bytes(facts.weight_bytes)}",
        f"usable{' on each GPU' * is_split}: {size.fraction:.1%} of {format_size(hardware.memory_mib)}"
        f" = {format_bytes(int(size.fraction * hardware.memory_mib * MIB))}",
        f"  weights         {format_bytes(need.weights)}",
        f"  working memory  {format_bytes(need.working)}",
        f"  KV cache        {format_bytes(int(size.tokens * need.per_token))} = {size.tokens} tokens x {per_token}"
        if facts.shape
        else "  KV cache        unknown",
    ]


def notes_on_size(facts: ModelFacts, engine: Engine, size: Size, wishes: Wishes) -> list[str]:
    notes = []
    if (
        facts.shape
        and size.context
        and size.context < facts.shape.context
        and not wishes.context
        and engine.context_option
    ):
        how = f"-- {engine.context_option} N"
        notes += [f"the context is cut from {facts.shape.context} to {size.context} tokens; set another with {how}"]
    if size.is_tight:
        notes += [f"it barely fits, so it runs with {engine.tight_arguments}, which is slower"]
    if size.nodes > 1:
        notes += [_network_cost(facts, engine, size.nodes)]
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

"""Explain why a model does not fit, and what would. Pure."""

from gpulayer.core.serving.engines import Engine
from gpulayer.core.serving.memory import USUAL_WEIGHT_FACTOR, can_split, need_of
from gpulayer.core.serving.offers import Asked
from gpulayer.core.serving.sizing import FRACTION, MIB, SHORTEST_CONTEXT, Hardware, Wishes, cost_of, sizes_on
from gpulayer.core.serving.spanning import GROUP_NODES_MAX, nodes_with, sizes_on_several_nodes
from gpulayer.model.errors import Refused
from gpulayer.model.units import MILLI, counted, format_bytes, format_gpus, format_size


def too_large(asked: Asked, engine: Engine, largest: Hardware, offered: list[Hardware]) -> Refused:
    wishes = asked.wishes
    shape = asked.facts.shape
    if (wishes.nodes or 1) > 1:
        return _too_large_for_group(asked, engine, largest, offered)
    milli = 0 if largest.kind == "cpu" else wishes.gpus_milli or largest.most_gpus() * MILLI
    gpus = -(-milli // MILLI)
    where = f"{format_gpus(milli)} x {largest.model}" if milli else largest.model
    hints = _other_size_on_one_node(asked, engine, largest)
    fits_on_one_node = bool(hints)

    if gpus > largest.most_gpus():
        problem = f"no node has more than {counted(largest.most_gpus(), 'such GPU')}"
    elif wishes.gpus_milli and shape is not None and not can_split(shape, engine, gpus):
        problem = (
            f"{gpus} does not divide its {shape.heads} heads, {shape.kv_heads} KV heads and {shape.vocabulary} tokens"
        )
    else:
        # Describe the most GPUs over which the model can be split.
        while gpus > 1 and not can_split(shape, engine, gpus):
            gpus -= 1
        if gpus > 1:
            where = f"{gpus} x {largest.model}"
        problem, remedies = _lack_of_memory(asked, engine, largest.left_on(gpus), gpus, min(milli, MILLI) or MILLI)
        if not fits_on_one_node:
            hints = remedies

    may_span_nodes = engine.group_arguments and largest.kind != "cpu" and wishes.nodes is None
    if may_span_nodes and len(offered) > 1:
        problem += f"; nor on several nodes: {_limit_of_groups(asked, largest, offered)}"
    if may_span_nodes and not fits_on_one_node:
        hints += _more_equal_nodes(asked, engine, largest)
    hint = "; or ".join(hints) or "use fewer GPUs"
    return Refused(f"{asked.name} does not fit on {where}: {problem}", hint=hint, code="never_fits")


def _too_large_for_group(asked: Asked, engine: Engine, largest: Hardware, offered: list[Hardware]) -> Refused:
    text = f"{asked.name} does not fit on {asked.wishes.nodes} nodes: {_limit_of_groups(asked, largest, offered)}"
    unsized = asked._replace(wishes=asked.wishes._replace(nodes=None, gpus_milli=None))
    size = min(sizes_on_several_nodes(unsized, engine, offered), key=cost_of, default=None)
    if size is None:
        hint = "remove --nodes and --gpus, or add equal nodes"
    else:
        hint = f"it fits with --nodes {size.nodes} and --gpus {format_gpus(size.gpus_milli)}"
    return Refused(text, hint=hint, code="never_fits")


def _other_size_on_one_node(asked: Asked, engine: Engine, largest: Hardware) -> list[str]:
    """Return a hint if the model fits once the user's GPU count and context are dropped."""
    unsized = Wishes(element_bytes=asked.wishes.element_bytes)
    size = min(sizes_on(largest, asked.facts, engine, unsized), key=cost_of, default=None)
    if size is None or asked.facts.shape is None:
        return []
    return [f"it fits with --gpus {format_gpus(size.gpus_milli)} and a context of {size.context}"]


def _lack_of_memory(
    asked: Asked, engine: Engine, largest: Hardware, gpus: int, milli_of_each: int
) -> tuple[str, list[str]]:
    """Return what the model needs on each of `gpus` GPUs (0 for a CPU), and the hints that would close the gap."""
    need = need_of(asked.facts, engine, gpus, element_bytes=asked.wishes.element_bytes)
    context = asked.wishes.context or SHORTEST_CONTEXT
    needed = need.total(context)
    usable = int(largest.memory_mib * MIB * FRACTION * milli_of_each / MILLI)
    on_each = " on each" if gpus > 1 else ""
    problem = (
        f"with {format_bytes(asked.facts.weight_bytes)} of weights and a context of {context}, it needs "
        f"{format_bytes(needed)}{on_each}, and {format_bytes(usable)} are usable"
    )
    hints = []
    if largest.deducted_mib:
        problem += f" beside a desktop, which holds {format_size(largest.deducted_mib)}"
    room_for_weights = (usable - needed + need.weights) * max(1, gpus)
    if room_for_weights > 0:
        at_most = format_bytes(int(room_for_weights / USUAL_WEIGHT_FACTOR))
        hints.append(f"use a smaller or quantized model, with at most {at_most} of weights")
    whole_gib = -(-int(needed / FRACTION) // 2**30)
    larger = format_size(whole_gib * 1024)
    hints.append(f"add a node with {counted(gpus, 'GPU')} of {larger}" if gpus else f"add a node with {larger}")
    return problem, hints


def _more_equal_nodes(asked: Asked, engine: Engine, largest: Hardware) -> list[str]:
    size = min(sizes_on_several_nodes(asked, engine, [largest] * GROUP_NODES_MAX), key=cost_of, default=None)
    if size is None:
        return []
    return [f"add nodes until {size.nodes} have {format_gpus(size.gpus_milli)} x {largest.model} each"]


def _limit_of_groups(asked: Asked, largest: Hardware, offered: list[Hardware]) -> str:
    have = nodes_with(largest, offered)
    what = f"{largest.count} x {largest.model}"
    if have >= (asked.wishes.nodes or len(offered)):
        return f"no split that the engine supports fits on {asked.wishes.nodes or have} nodes with {what} each"
    return f"every rank needs the same GPUs, and {what} are on only {counted(have, 'node')} of {len(offered)}"

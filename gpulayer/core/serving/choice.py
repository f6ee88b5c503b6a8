"""Choose an engine, where it comes from, and a size, for the nodes that a cluster has. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Literal, NamedTuple

from msgspec.structs import replace

from gpulayer.core.placement.fit import Choice, fit, gpus_of, left_of
from gpulayer.core.serving.engines import BUILT_IN, INSTALLED, Engine
from gpulayer.core.serving.memory import can_split, need_of
from gpulayer.core.serving.sizing import FRACTION, MIB, SHORTEST_CONTEXT, Hardware, Size, Wishes, cost_of, sizes_on
from gpulayer.model.errors import Refused
from gpulayer.model.image import image_key
from gpulayer.model.job import Requirements
from gpulayer.model.model_facts import ModelFacts
from gpulayer.model.node import Node
from gpulayer.model.units import MILLI, counted, format_bytes, format_gpus, format_size

Source = Literal["given", "installed", "image", "environment"]
"""`given`: the job's own options provide the engine."""
_SOURCES: tuple[Source, ...] = ("given", "installed", "image", "environment")
# The largest group that is chosen without --nodes.
GROUP_NODES_MAX = 32


class Asked(NamedTuple):
    name: str
    facts: ModelFacts
    engine: Engine | None
    has_adapters: bool
    wishes: Wishes
    needs: Requirements
    """From the user's options. They restrict the nodes and the GPUs."""
    brings_engine: bool
    """The options have an image or a setup command."""


class Chosen(NamedTuple):
    engine: Engine
    source: Source
    size: Size


def choose(asked: Asked, nodes: Sequence[Node]) -> Chosen:
    """Prefer GPUs to CPUs, then the source that starts soonest, then the engines in their order. Raises Refused."""
    engines = _engines_for(asked)
    if (wished := asked.wishes.nodes or 1) > max(1, len(nodes)):
        available = "1 is" if len(nodes) == 1 else f"{len(nodes)} are"
        hint = f"use --nodes {len(nodes)} or fewer" if len(nodes) > 1 else "remove --nodes"
        text = f"{asked.name} cannot run on {wished} nodes: only {available} available"
        raise Refused(text, hint=f"{hint}, or join more nodes", code="never_fits")
    hardware = [(node, each) for node in nodes for each in _hardware_of(node, asked)]
    for on_gpus in (True, False):
        usable = {
            (source, number): [
                each
                for node, each in hardware
                if (each.kind != "cpu") == on_gpus and _provides(node, each.kind, engine, source, asked)
            ]
            for source in _SOURCES
            for number, engine in enumerate(engines)
        }
        # Several nodes are the last resort.
        for find in (_on_one_node, _on_several_nodes):
            for (source, number), offered in usable.items():
                if size := min(find(asked, engines[number], offered), key=cost_of, default=None):
                    _require_context_option(asked, engines[number])
                    return Chosen(engines[number], source, size)
        # A model that is too large for the GPUs would be unusably slow on the CPUs.
        if tried := [(engines[number], each, offered) for (_, number), offered in usable.items() for each in offered]:
            engine, largest, offered = max(tried, key=lambda each: each[1].count * each[1].memory_mib)
            raise _too_large(asked, engine, largest, offered)
    if not hardware:
        hint = "see gpulayer resources, and check the options that select nodes and GPUs"
        raise Refused(
            f"no node has the GPUs or the other requirements that {asked.name} was given", hint=hint, code="never_fits"
        )
    if wished > 1 and asked.engine is None and all(each.kind == "cpu" for _, each in hardware):
        hint = "remove --nodes, or name an --engine to run it on CPUs"
        raise Refused(f"{asked.name} runs on several nodes only with GPUs", hint=hint, code="no_engine")
    engine = engines[0]
    hint = f"install {engine.program or engine.name} on a node and restart its daemon, or name an --image that has it"
    raise Refused(f"no node can run {engine.name}, which {asked.name} needs", hint=hint, code="no_engine")


def _on_one_node(asked: Asked, engine: Engine, offered: list[Hardware]) -> Iterator[Size]:
    for each in sorted(set(offered)) if (asked.wishes.nodes or 1) == 1 else ():
        yield from sizes_on(each, asked.facts, engine, asked.wishes)


def _on_several_nodes(asked: Asked, engine: Engine, offered: list[Hardware]) -> Iterator[Size]:
    """Yield the sizes on nodes with equal GPUs. `offered` has one entry for each node and model of GPU."""
    wished, shape = asked.wishes.nodes, asked.facts.shape
    for each in sorted(set(offered)) if engine.group_arguments else ():
        most = min(_nodes_with(each, offered), GROUP_NODES_MAX if shape is None else shape.layers)
        counts = range(2, min(most, GROUP_NODES_MAX) + 1) if wished is None and each.kind != "cpu" else ()
        for nodes in [wished] if wished is not None and 1 < wished <= most else counts:
            yield from sizes_on(each, asked.facts, engine, asked.wishes, nodes)


def _nodes_with(hardware: Hardware, offered: list[Hardware]) -> int:
    """Count the nodes that have at least this many of the same GPUs, or this much host memory."""
    if hardware.kind == "cpu":
        return sum(each.memory_mib >= hardware.memory_mib for each in offered)
    return sum(each[:3] == hardware[:3] and each.count >= hardware.count for each in offered)


def _require_context_option(asked: Asked, engine: Engine) -> None:
    """Refuse now what would crash the engine after its installation. A declared engine's options are unknown."""
    if asked.wishes.context and not engine.context_option and engine in BUILT_IN.values():
        hint = "remove that argument after --, or choose another --engine"
        raise Refused(f"{engine.name} has no option for the context length", hint=hint, code="no_engine")


def _engines_for(asked: Asked) -> list[Engine]:
    facts, in_group = asked.facts, (asked.wishes.nodes or 1) > 1
    found = [
        each
        for each in (BUILT_IN.values() if asked.engine is None else [asked.engine])
        if facts.format in each.formats and (facts.task in each.tasks or not each.tasks)
        if each.lora_arguments or not asked.has_adapters
        if each.group_arguments or not in_group
    ]
    if not found:
        what = f"{facts.task} models in the format {facts.format}" + " with LoRA adapters" * asked.has_adapters
        what += " on several nodes" * in_group
        if asked.engine is None:
            hint = "remove --nodes" if in_group else "merge the adapters into the model"
            raise Refused(f"no engine serves {what}", hint=hint, code="no_engine")
        raise Refused(f"{asked.engine.name} does not serve {what}", hint="remove --engine", code="no_engine")
    return found


def _hardware_of(node: Node, asked: Asked) -> Iterator[Hardware]:
    """Yield what the node offers a job with the user's requirements, whoever is using it now."""
    needs, has = asked.needs, node.capabilities
    devices = [replace(each, foreign="", foreign_milli=0) for each in gpus_of(node) if not each.unhealthy]
    kinds = Counter((each.kind, each.model, each.memory_mib) for each in devices)
    for device in {(each.kind, each.model, each.memory_mib): each for each in devices}.values():
        alone = replace(node, capabilities=replace(has, accelerators=(device,)), blocks=())
        if asked.wishes.gpus_milli != 0 and isinstance(
            fit(replace(needs, gpus_milli=MILLI), alone, left_of(alone)), Choice
        ):
            key = device.kind, device.model, device.memory_mib
            yield Hardware(*key, 1 if device.is_instance else kinds[key])
    wants_gpus = asked.wishes.gpus_milli or needs.gpu_models or needs.gpu_memory_mib or needs.vendor or needs.versions
    if (
        not wants_gpus
        and needs.accelerator is None
        and isinstance(fit(replace(needs, gpus_milli=0), node, left_of(node)), Choice)
    ):
        yield Hardware("cpu", "host memory", has.memory_mib, 1)


def _provides(node: Node, kind: str, engine: Engine, source: Source, asked: Asked) -> bool:
    has, is_usual = node.capabilities, kind in engine.accelerators
    is_given = asked.brings_engine or not (engine.program or engine.images or engine.packages)
    if (is_given != (source == "given")) or not (is_usual or asked.engine is not None):
        return False
    if source == "installed":
        return dict(has.labels).get(engine.name) == INSTALLED
    if source == "image":
        image, containers = {str(key): name for key, name in engine.images.items()}.get(kind), has.containers
        if (
            image is None
            or containers is None
            or not isinstance(fit(_with_image(asked, image), node, left_of(node)), Choice)
        ):
            return False
        # podman needs to be told where a name without a registry is.
        return containers.engine == "docker" or image_key(image) in containers.images or "." in image.partition("/")[0]
    return source == "given" or (bool(engine.packages) and (kind == "cuda" or (kind == "cpu" and is_usual)))


def _with_image(asked: Asked, image: str) -> Requirements:
    return Requirements(image=image, user=asked.needs.user)


def _too_large(asked: Asked, engine: Engine, largest: Hardware, offered: list[Hardware]) -> Refused:
    facts, wishes, shape = asked.facts, asked.wishes, asked.facts.shape
    if (wishes.nodes or 1) > 1:
        text = f"{asked.name} does not fit on {wishes.nodes} nodes: {_limit_of_groups(asked, largest, offered)}"
        hint, unsized = "remove --nodes and --gpus, or add equal nodes", wishes._replace(nodes=None, gpus_milli=None)
        if size := min(_on_several_nodes(asked._replace(wishes=unsized), engine, offered), key=cost_of, default=None):
            hint = f"it fits with --nodes {size.nodes} and --gpus {format_gpus(size.gpus_milli)}"
        return Refused(text, hint=hint, code="never_fits")
    milli = 0 if largest.kind == "cpu" else wishes.gpus_milli or largest.count * MILLI
    gpus, free = -(-milli // MILLI), Wishes(element_bytes=wishes.element_bytes)
    where = f"{format_gpus(milli)} x {largest.model}" if milli else largest.model
    hints = []
    if (size := min(sizes_on(largest, facts, engine, free), key=cost_of, default=None)) and shape is not None:
        hints += [f"it fits with --gpus {format_gpus(size.gpus_milli)} and a context of {size.context}"]
    fits_alone = bool(hints)
    if gpus > largest.count:
        problem = f"no node has more than {counted(largest.count, 'such GPU')}"
    elif wishes.gpus_milli and shape is not None and not can_split(shape, engine, gpus):
        problem = (
            f"{gpus} does not divide its {shape.heads} heads, {shape.kv_heads} KV heads and {shape.vocabulary} tokens"
        )
    else:
        while gpus > 1 and not can_split(shape, engine, gpus):
            gpus -= 1
        need = need_of(facts, engine, gpus, element_bytes=wishes.element_bytes)
        context = wishes.context or SHORTEST_CONTEXT
        usable = int(largest.memory_mib * MIB * FRACTION * (min(milli, MILLI) or MILLI) / MILLI)
        where = f"{gpus} x {largest.model}" if gpus > 1 else where
        problem = (
            f"with {format_bytes(facts.weight_bytes)} of weights and a context of {context}, it needs "
            f"{format_bytes(need.total(context))}{' on each' * (gpus > 1)}, and {format_bytes(usable)} are usable"
        )
        if not hints:
            if (room := (usable - need.total(context) + need.weights) * max(1, gpus)) > 0:
                hints += [f"use a smaller or quantized model, with at most {format_bytes(int(room / 1.01))} of weights"]
            larger = format_size(-(-int(need.total(context) / FRACTION) // 2**30) * 1024)
            hints += [f"add a node with {counted(gpus, 'GPU')} of {larger}" if gpus else f"add a node with {larger}"]
    if engine.group_arguments and largest.kind != "cpu" and wishes.nodes is None:
        if len(offered) > 1:
            problem += f"; nor on several nodes: {_limit_of_groups(asked, largest, offered)}"
        roomy = [largest] * GROUP_NODES_MAX
        if not fits_alone and (size := min(_on_several_nodes(asked, engine, roomy), key=cost_of, default=None)):
            hints += [f"add nodes until {size.nodes} have {format_gpus(size.gpus_milli)} x {largest.model} each"]
    hint = "; or ".join(hints) or "use fewer GPUs"
    return Refused(f"{asked.name} does not fit on {where}: {problem}", hint=hint, code="never_fits")


def _limit_of_groups(asked: Asked, largest: Hardware, offered: list[Hardware]) -> str:
    have, what = _nodes_with(largest, offered), f"{largest.count} x {largest.model}"
    if have >= (asked.wishes.nodes or len(offered)):
        return f"no split that the engine supports fits on {asked.wishes.nodes or have} nodes with {what} each"
    return f"every rank needs the same GPUs, and {what} are on only {counted(have, 'node')} of {len(offered)}"

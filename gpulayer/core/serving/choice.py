"""Choose an engine, its build and a size, for the nodes that a cluster has. Pure.

1. offers.py lists each build of each suitable engine on each kind of device, with its obstacles there.
2. The offers without obstacles are sized: on one node, else on several, else beyond the estimate.
3. GPUs are preferred. A model is left to the CPUs only if there are no GPUs, or if it is small.
4. conda-forge may be out of reach, or its build too old. A small model that depends on it also gets a choice for a CPU.
"""

from collections.abc import Sequence
from contextlib import suppress
from typing import NamedTuple

from msgspec.structs import replace

from gpulayer.core.placement.explaining.refusal_text import explain
from gpulayer.core.placement.fitting.fit import Choice, fit, gpus_of, left_of
from gpulayer.core.serving.builds import Build, is_built_in
from gpulayer.core.serving.engines import BUILT_IN, Engine
from gpulayer.core.serving.families import Support
from gpulayer.core.serving.needs import Needs, Obstacle
from gpulayer.core.serving.offers import Asked, EngineOffer, hardware_of, offers_for
from gpulayer.core.serving.remedies import Blocked, nearest, problem_of, remedy_of
from gpulayer.core.serving.size import Rank
from gpulayer.core.serving.sizing import Size, cost_of
from gpulayer.core.serving.spanning import forced_sizes, sizes_on_one_node, sizes_on_several_nodes
from gpulayer.core.serving.too_large import too_large
from gpulayer.model.errors import Refused
from gpulayer.model.nodes.node import Node
from gpulayer.model.nodes.software import HEADERS_BY_DOWNLOAD, PYTHON_HEADERS, Software
from gpulayer.model.trees.weights import key_of
from gpulayer.model.units import MILLI

# A larger model is too slow on a CPU to put it there unasked while the cluster has GPUs.
CPU_FALLBACK_BYTES_MAX = 2 * 2**30
_MERGE_HINT = "save PEFT's model.merge_and_unload() and the tokenizer in one directory, and serve that"


class Chosen(NamedTuple):
    engine: Engine
    build: Build
    size: Size
    support: Support
    needs: Needs
    unused_gpus: str = ""
    """Why GPUs that the cluster has are not used, and what would change that."""
    node: str = ""
    """One that has the hardware."""
    others: tuple[EngineOffer, ...] = ()
    """The engine's other builds that suit this hardware, in the order of preference."""
    last_resort: LastResort | None = None


class LastResort(NamedTuple):
    """How a model runs if conda-forge's builds fail."""

    on_cpu: Chosen
    step: str
    """The change to the node that would give the model another build for its GPU."""


def choose(asked: Asked, nodes: Sequence[Node]) -> Chosen:
    """Raises Refused."""
    engines = _engines_for(asked)
    _require_nodes(asked, nodes)
    if asked.version and asked.brings_engine:
        text = f"--engine {engines[0].name}=={asked.version} contradicts --image and --setup, which provide the engine"
        raise Refused(text, hint=f"use --engine {engines[0].name}", code="no_engine")
    offers = offers_for(asked, engines, nodes)
    offers.sort(key=lambda each: (each.build.source != "installed", engines.index(each.engine), each.place))
    on_gpus = [each for each in offers if each.hardware.kind != "cpu"]
    on_cpus = [each for each in offers if each.hardware.kind == "cpu"]
    may_use_cpu = bool(_usable(on_cpus)) and asked.facts.weight_bytes <= CPU_FALLBACK_BYTES_MAX
    if may_use_cpu:
        on_gpus = [_without_python_download(each, nodes) for each in on_gpus]
    if _usable(on_gpus):
        return _with_last_resort(asked, on_gpus, on_cpus) if may_use_cpu else _best_of(asked, on_gpus)
    if not on_gpus and _usable(on_cpus):
        return _best_of(asked, on_cpus)._replace(unused_gpus=_broken_gpus(asked, nodes))
    if not offers:
        raise _no_offer(asked, engines[0], nodes)
    blocked = _no_build(asked, on_gpus or on_cpus)
    if not _usable(on_cpus):
        raise blocked
    if not may_use_cpu:
        raise Refused(blocked.message, hint=f"{blocked.hint}; or run it slowly with --gpus 0", code=blocked.code)
    blocked = _no_build(asked, on_gpus, has_one_step=True)
    return _best_of(asked, on_cpus)._replace(unused_gpus=_advice(blocked.message, blocked.hint))


def _without_python_download(offer: EngineOffer, nodes: Sequence[Node]) -> EngineOffer:
    """A firewall may block that download, and a model that can run on a CPU would then not run at all."""
    has = next(each.capabilities for each in nodes if each.name == offer.node)
    headers = Software(PYTHON_HEADERS)
    must_download = dict(has.software or ()).get(PYTHON_HEADERS) == HEADERS_BY_DOWNLOAD
    if not must_download or headers not in offer.needs.software or key_of(offer.build.environment) in has.weights:
        return offer
    return offer._replace(obstacles=[*offer.obstacles, Obstacle(f"needs {headers}", headers.remedy)])


def _advice(problem: str, step: str) -> str:
    return f"{problem}. To change that: {step}. Then cancel this job, and serve the model again"


def _with_last_resort(asked: Asked, on_gpus: Sequence[EngineOffer], on_cpus: Sequence[EngineOffer]) -> Chosen:
    """Choose for a model that is small enough for a CPU. Raises Refused."""
    own_builds = [each for each in on_gpus if each.build.source != "conda"]
    blocked = [each for each in own_builds if each.obstacles]
    try:
        chosen = _best_of(asked, on_gpus)
    except Refused as refusal:
        if _usable(own_builds) or not blocked:
            raise
        # A newer build would keep the rest in host memory.
        step = _no_build(asked, blocked, has_one_step=True).hint
        return _best_of(asked, on_cpus)._replace(unused_gpus=_advice(refusal.message, step))
    there = [each for each in blocked if each.node == chosen.node]
    if chosen.build.source == "conda" and there:
        with suppress(Refused):  # the hosts may lack the memory
            step = _no_build(asked, there, has_one_step=True).hint
            return chosen._replace(last_resort=LastResort(_best_of(asked, on_cpus), step))
    return chosen


def _broken_gpus(asked: Asked, nodes: Sequence[Node]) -> str:
    """Name a GPU that the user would expect the model on, but that its node cannot use at all."""
    for node in nodes if asked.wishes.gpus_milli is None else ():
        has = node.capabilities
        problems = [
            *(has.undetected if has.gpu_detect == "error" else ()),
            *(each.unhealthy for each in has.accelerators),
        ]
        if problem := next(filter(None, problems), ""):
            return f"a GPU of {node.name} is unusable: {problem}. Run gpulayer doctor there"
    return ""


def _usable(offers: Sequence[EngineOffer]) -> list[EngineOffer]:
    return [each for each in offers if not each.obstacles]


def _best_of(asked: Asked, offers: Sequence[EngineOffer]) -> Chosen:
    """Take the first build, in the order of `offers`, among those that serve the model best. Raises Refused."""
    # The offers of one group would result in the same job.
    groups: dict[tuple[str, Build, Needs], list[EngineOffer]] = {}
    for offer in _usable(offers):
        groups.setdefault((offer.engine.name, offer.build, offer.needs), []).append(offer)
    for find in (sizes_on_one_node, sizes_on_several_nodes, forced_sizes):
        found = []
        for group in groups.values():
            first = group[0]
            sizes = find(asked, group[0].engine, [each.hardware for each in group])
            sizes = (each for each in sizes if _can_run(first.build, each))
            if size := min(sizes, key=cost_of, default=None):
                found.append(Chosen(first.engine, first.build, size, first.support, first.needs))
        if found:
            chosen = min(found, key=_shortfall)  # min() takes the first of equals
            _require_context_option(asked, chosen.engine)
            return _with_others(chosen, _usable(offers))
    raise _too_large(asked, offers, list(groups.values()))


def _can_run(build: Build, size: Size) -> bool:
    return build.can_spill or size.rank != Rank.SPILLED


def _with_others(chosen: Chosen, offers: Sequence[EngineOffer]) -> Chosen:
    size = chosen.size
    gpus = -(-size.gpus_milli // MILLI)
    # The size's hardware has only the memory that a desktop leaves.
    alike = [each for each in offers if size.hardware in (each.hardware, each.hardware.left_on(gpus, size.nodes))]
    alike = [each for each in alike if each.engine is chosen.engine]
    node = next((each.node for each in alike if each.build == chosen.build), "")
    distinct: dict[str, EngineOffer] = {}
    for each in alike:
        is_another = _identity(each.build) != _identity(chosen.build)
        if each.node == node and is_another and _can_run(each.build, chosen.size):
            distinct.setdefault(_identity(each.build), each)
    return chosen._replace(node=node, others=tuple(distinct.values()))


def _identity(build: Build) -> str:
    """Several references mean conda-forge's newest build. If it has failed, a node need not install it again."""
    return f"conda {build.version}" if build.source == "conda" else build.origin


def _shortfall(chosen: Chosen) -> tuple[int, int]:
    # A share serves no better than a whole GPU, so it is no reason to take a less preferred build.
    return max(chosen.size.rank, Rank.GOOD), chosen.size.excess_bytes


def _memory_of(offer: EngineOffer) -> int:
    return offer.hardware.count * offer.hardware.memory_mib


def _too_large(asked: Asked, offers: Sequence[EngineOffer], groups: Sequence[Sequence[EngineOffer]]) -> Refused:
    largest, group = max(((each, group) for group in groups for each in group), key=lambda pair: _memory_of(pair[0]))
    refusal = too_large(asked, largest.engine, largest.hardware, [each.hardware for each in group])
    larger = [each for each in offers if _memory_of(each) > _memory_of(largest)]
    if not larger and not largest.build.can_spill:
        # A newer build would keep the rest in host memory.
        larger = [each for each in offers if each.obstacles and each.hardware == largest.hardware]
    if not larger:
        return refusal
    blocked = _no_build(asked, larger)
    return Refused(
        f"{refusal.message}; and {blocked.message}", hint=f"{refusal.hint}; or {blocked.hint}", code=refusal.code
    )


def _no_build(asked: Asked, offers: Sequence[EngineOffer], *, has_one_step: bool = False) -> Refused:
    """Explain the obstacles on the one device where a change is most worthwhile.

    The hint lists the alternatives, or with `has_one_step` only the easiest.
    """
    target = max(offers, key=lambda each: (all(obstacle.remedy for obstacle in each.obstacles), _memory_of(each)))
    there = [each for each in offers if (each.node, each.hardware) == (target.node, target.hardware)]
    blocked = [Blocked(each.engine, each.build, each.obstacles) for each in there]
    builds = nearest(blocked)
    if has_one_step:
        builds = [min(builds, key=lambda each: each.effort)]
    if remedy := remedy_of(builds):
        # A build that runs on the node, but not this model, explains why the node must change at all.
        unable = [each for each in there if each.obstacles == [Obstacle(each.support.lacks)]]
        builds += [Blocked(each.engine, each.build, each.obstacles) for each in unable[:1]]
        hint = f"on {target.node}, {remedy}"
        if target.engine.name == "llama.cpp" and not has_one_step:
            hint += "; or put llama-server on the PATH of its daemon"
    elif remedy := next((each.support.remedy for each in there if each.support.lacks), ""):
        hint = remedy
    elif engine := next((each.engine for each in blocked if each.suits_another_kind_of_host), None):
        hint = f"on {target.node}, put {engine.program or engine.name} on the PATH of its daemon"
    elif "llama.cpp" in (each.engine.name for each in there) or asked.facts.task not in BUILT_IN["llama.cpp"].tasks:
        hint = "add a node with a newer GPU"
    else:
        hint = (
            "add a node with a newer GPU; or use a GGUF quantization of the model, which llama.cpp runs on older ones"
        )
    if asked.source is not None:
        hint += f"; or allow any source with --engine {target.engine.name}"
    device = "the CPU" if target.hardware.kind == "cpu" else f"the {target.hardware.model}"
    text = f"no engine can run {asked.name} on {device} of {target.node}: {problem_of(builds)}"
    return Refused(text, hint=hint, code="no_engine")


def _no_offer(asked: Asked, engine: Engine, nodes: Sequence[Node]) -> Refused:
    kinds = {hardware.kind for node in nodes for hardware, _ in hardware_of(node, asked)}
    if not kinds and not any(map(gpus_of, nodes)) and asked.wishes.gpus_milli:
        return Refused(f"{asked.name} was given GPUs, but no node has one", hint="remove --gpus", code="never_fits")
    if not kinds:
        hint = "see gpulayer resources, and check the options that select nodes and GPUs"
        text = f"no node has the GPUs or the other requirements that {asked.name} was given"
        needs = replace(asked.needs, gpus_milli=asked.needs.gpus_milli and MILLI)
        verdicts = (fit(needs, each, left_of(each)) for each in nodes)
        text += next((f": {explain(each)}" for each in verdicts if not isinstance(each, Choice)), "")
        return Refused(text, hint=hint, code="never_fits")
    if (asked.wishes.nodes or 1) > 1 and asked.engine is None and kinds == {"cpu"}:
        hint = "remove --nodes, or name an --engine to run it on CPUs"
        return Refused(f"{asked.name} runs on several nodes only with GPUs", hint=hint, code="no_engine")
    if asked.has_adapters and asked.engine is None and kinds == {"cpu"} and "cpu" not in engine.accelerators:
        return Refused("no default engine serves a PEFT adapter on a CPU", hint=_MERGE_HINT, code="no_engine")
    if asked.source is not None and asked.brings_engine:
        text = f"--engine {engine.name}:{asked.source} contradicts --image and --setup, which provide the engine"
        return Refused(text, hint=f"use --engine {engine.name}", code="no_engine")
    hint = f"install {engine.program or engine.name} on the PATH of a node's daemon, or name an --image that has it"
    wanted = f"{engine.name}=={asked.version}" if asked.version else engine.name
    if asked.source is not None:
        wanted += f":{asked.source}"
    return Refused(f"no node can run {wanted}, which {asked.name} needs", hint=hint, code="no_engine")


def _require_nodes(asked: Asked, nodes: Sequence[Node]) -> None:
    if (wished := asked.wishes.nodes or 1) > max(1, len(nodes)):
        available = "1 is" if len(nodes) == 1 else f"{len(nodes)} are"
        hint = f"use --nodes {len(nodes)} or fewer" if len(nodes) > 1 else "remove --nodes"
        text = f"{asked.name} cannot run on {wished} nodes: only {available} available"
        raise Refused(text, hint=f"{hint}, or join more nodes", code="never_fits")


def _require_context_option(asked: Asked, engine: Engine) -> None:
    """Refuse now what would crash the engine after its installation. A declared engine's options are unknown."""
    if asked.wishes.context and not engine.context_option and is_built_in(engine):
        hint = "remove that argument after --, or choose another --engine"
        raise Refused(f"{engine.name} has no option for the context length", hint=hint, code="no_engine")


def _engines_for(asked: Asked) -> list[Engine]:
    facts = asked.facts
    in_group = (asked.wishes.nodes or 1) > 1
    found = [
        each
        for each in (BUILT_IN.values() if asked.engine is None else [asked.engine])
        if facts.format in each.formats and (facts.task in each.tasks or not each.tasks)
        if each.lora_arguments or not asked.has_adapters
        if each.group_arguments or not in_group
    ]
    if not found:
        what = f"{facts.task} models in the format {facts.format}"
        if asked.has_adapters:
            what += " with LoRA adapters"
        if in_group:
            what += " on several nodes"
        if asked.engine is None:
            hint = "remove --nodes" if in_group else "merge the adapters into the model"
            raise Refused(f"no engine serves {what}", hint=hint, code="no_engine")
        hint = _hint_for_unsuitable(asked, asked.engine)
        raise Refused(f"{asked.engine.name} does not serve {what}", hint=hint, code="no_engine")
    return found


def _hint_for_unsuitable(asked: Asked, engine: Engine) -> str:
    """For a PEFT adapter, another engine is a way out only on a GPU."""
    if asked.has_adapters and asked.facts.format != "gguf":
        if engine.formats == ("gguf",):
            convert = "convert the adapter with llama.cpp's convert_lora_to_gguf.py"
            return f"{convert}, and serve a GGUF file of its base model with --lora; or use --engine vllm on a GPU"
        if not engine.lora_arguments:
            return f"{_MERGE_HINT}; or use --engine vllm on a GPU"
    return "remove --engine"

"""List every way in which the nodes could run a model: each kind of device, with each build of each engine. Pure."""

from collections.abc import Iterator, Mapping, Sequence
from functools import cache
from typing import NamedTuple

from msgspec.structs import replace

from gpulayer.core.placement.fitting.fit import Choice, fit, gpus_of, left_of
from gpulayer.core.serving.builds import Build, Source, builds_of
from gpulayer.core.serving.engines import Engine
from gpulayer.core.serving.environments import EXPECTED_BYTES, LEAST_BYTES
from gpulayer.core.serving.families import Family, Support, support_of
from gpulayer.core.serving.needs import Needs, Obstacle, needs_on, obstacles_on
from gpulayer.core.serving.sizing import Hardware, Wishes
from gpulayer.model.jobs.requirements import Requirements
from gpulayer.model.nodes.disk import DiskUse
from gpulayer.model.nodes.node import Accelerator, Node
from gpulayer.model.nodes.software import IN_CONTAINER
from gpulayer.model.serving.model_facts import ModelFacts
from gpulayer.model.trees.weights import key_of
from gpulayer.model.units import MILLI, format_bytes

# Only the weights and the engines move, because a network volume is too slow for the Raft log.
# Several nodes may mount one volume. `mv -T` fails if another node's weights are already there.
_MOVE_TO_VOLUME = (
    "move the weights to a larger volume: in the data directory (/var/lib/gpulayer for root), run "
    "`mkdir -p weights && mv -T weights /VOLUME/gpulayer-weights && ln -s /VOLUME/gpulayer-weights weights`"
)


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
    source: Source | None = None
    """The user's choice."""
    arguments: Sequence[str] = ()
    """The user's arguments for the engine."""
    families: Sequence[Family] = ()
    """The user's additions to the table of families."""
    version: str = ""
    """The user's choice."""
    disks: Mapping[str, Sequence[DiskUse]] = {}
    reference: str = ""
    """Of the model's weights."""


class EngineOffer(NamedTuple):
    node: str
    hardware: Hardware
    engine: Engine
    build: Build
    place: int
    """Of the build among those of its engine. Lower is preferred."""
    support: Support
    needs: Needs
    obstacles: list[Obstacle]
    """Empty if the build runs there."""


def offers_for(asked: Asked, engines: Sequence[Engine], nodes: Sequence[Node]) -> list[EngineOffer]:
    @cache
    def support_in(engine: str, version: str) -> Support:
        if asked.version and engine == "vllm":
            version = ""  # a version that the user names is tried, whatever our tables say about it
        return support_of(asked.facts, engine, version, asked.arguments, asked.families)

    offers = []
    for node in nodes:
        has = node.capabilities
        for hardware, device in hardware_of(node, asked):
            # An engine that the user names also runs where it would not be chosen.
            suitable = [each for each in engines if asked.engine or hardware.kind in each.accelerators]
            for engine in suitable:
                builds = builds_of(engine, hardware.kind, has, is_given=asked.brings_engine, version=asked.version)
                published = [each for each in builds if each.source != "installed"]
                # The first engine's reasons against a model are known best. Another is never fetched to evade them.
                allowed = builds if engine is suitable[0] else [each for each in builds if each not in published]
                for build in (each for each in allowed if _is_wanted(each, asked)):
                    support = _with_architectures_of(build, support_in(engine.name, build.version), asked.facts)
                    place = published.index(build) if build in published else -1
                    if asked.source == "installed":  # its owner knows more about it than the node could detect
                        build = Build("installed", build.kind, build.version)
                    obstacles = obstacles_on(build, support, has, device) + _cluster_obstacles(asked, build, node)
                    obstacles += _disk_obstacles(asked, engine, build, node)
                    needs = needs_on(build, support, has, device)
                    offers.append(EngineOffer(node.name, hardware, engine, build, place, support, needs, obstacles))
    return offers


def _is_wanted(build: Build, asked: Asked) -> bool:
    # conda-forge has only some versions, so a named one is taken from there only on request.
    if build.source == "conda" and asked.version:
        return asked.source == "conda"
    return asked.source in (None, build.source)


def _with_architectures_of(build: Build, support: Support, facts: ModelFacts) -> Support:
    if build.model_architectures is None or facts.architecture in build.model_architectures or support.lacks:
        return support
    remedy = "use an older model, or put a newer llama-server on the PATH of the node's daemon"
    return support._replace(lacks=f"is too old for the architecture {facts.architecture}", remedy=remedy)


def hardware_of(node: Node, asked: Asked) -> Iterator[tuple[Hardware, Accelerator | None]]:
    """Yield each kind of hardware that meets the user's requirements, busy or not, with one device as its example."""
    needs = asked.needs
    has = node.capabilities
    if asked.wishes.gpus_milli != 0:
        devices = [each for each in gpus_of(node) if not each.unhealthy and _is_allowed(each, node, needs)]
        for device in {_make_of(each): each for each in devices}.values():
            yield _hardware_like(device, devices, has.memory_mib), device
    selects_gpus = needs.gpu_models or needs.gpu_memory_mib or needs.vendor or needs.versions or needs.accelerator
    if not asked.wishes.gpus_milli and not selects_gpus and _fits(replace(needs, gpus_milli=0), node):
        yield Hardware("cpu", "host memory", has.memory_mib, 1), None


def _make_of(device: Accelerator) -> tuple[str, str, int]:
    return device.kind, device.model, device.memory_mib


def _is_allowed(device: Accelerator, node: Node, needs: Requirements) -> bool:
    idle = replace(device, foreign="", foreign_milli=0, desktop_mib=0, notebook_mib=0)
    alone = replace(node, capabilities=replace(node.capabilities, accelerators=(idle,)), blocks=())
    return _fits(replace(needs, gpus_milli=MILLI), alone)


def _hardware_like(device: Accelerator, devices: Sequence[Accelerator], host_memory_mib: int) -> Hardware:
    if device.is_instance:  # a process sees only one
        return Hardware(*_make_of(device), 1, host_memory_mib, device.compute_capability)
    usable = [each for each in devices if _can_stand_in(each, device)]
    count = sum(_make_of(each) == _make_of(device) for each in usable)
    lacking_mib = [device.memory_mib - (each.memory_mib - each.desktop_mib) for each in usable]
    return Hardware(
        *_make_of(device),
        count,
        host_memory_mib,
        device.compute_capability,
        partners=len(usable) - count,
        desktops_mib=tuple(sorted(mib for mib in lacking_mib if mib > 0)),
    )


def _can_stand_in(other: Accelerator, device: Accelerator) -> bool:
    if (other.kind, other.compute_capability) != (device.kind, device.compute_capability):
        return False
    return not other.is_instance and other.memory_mib >= device.memory_mib


def _cluster_obstacles(asked: Asked, build: Build, node: Node) -> list[Obstacle]:
    has = node.capabilities
    if build.source != "image" or asked.needs.user is None or has.accounts is None or not has.accounts.image_error:
        return []
    return [Obstacle(f"needs containers for the role user: {has.accounts.image_error}")]


def _disk_obstacles(asked: Asked, engine: Engine, build: Build, node: Node) -> list[Obstacle]:
    """Refuse an installation that cannot fit beside the model, even if the node removes all that it ever may."""
    stored = node.capabilities.weights
    if build.source != "wheels" or engine.name not in ("vllm", "sglang") or key_of(build.environment) in stored:
        return []
    disks = {disk.name: disk for disk in asked.disks.get(node.name, ())}
    if (disk := disks.get("weights") or disks.get("data")) is None:
        return []
    fixed_mib = sum(part.used_mib for part in disk.parts if part.name in ("other", "kept", "needed"))
    room = (disk.total_mib - fixed_mib) * 2**20
    model_bytes = 0 if key_of(asked.reference) in stored else asked.facts.weight_bytes
    needed = max(EXPECTED_BYTES, LEAST_BYTES + model_bytes)
    if needed <= room:
        return []
    problem = f"needs {format_bytes(needed)} of disk with the model, and at most {format_bytes(room)} can be free"
    remedy = _disk_remedy(node, disk, needed - room)
    return [Obstacle(problem, f"{remedy} (a GGUF version of the model needs less)")]


def _disk_remedy(node: Node, disk: DiskUse, lacking_bytes: int) -> str:
    free = f"free {format_bytes(lacking_bytes)} of disk"
    if disk.name == "weights":  # they already have a disk of their own
        return free
    # What a rented container's disk holds is mostly its image.
    is_container = IN_CONTAINER in dict(node.capabilities.software or ())
    return _MOVE_TO_VOLUME if is_container else f"{free}, or {_MOVE_TO_VOLUME}"


def _fits(needs: Requirements, node: Node) -> bool:
    return isinstance(fit(needs, node, left_of(node)), Choice)

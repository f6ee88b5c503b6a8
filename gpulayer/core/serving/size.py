"""What a replica of a model gets: its devices, its context and its KV cache. Pure."""

from enum import IntEnum
from typing import NamedTuple

from gpulayer.core.serving.memory import Need
from gpulayer.model.units import MILLI

MIB = 2**20


class Hardware(NamedTuple):
    """Equal devices of one node, or its host memory."""

    kind: str
    model: str
    memory_mib: int
    count: int  # type: ignore[assignment]
    host_memory_mib: int = 0
    """Of the node that has the devices. 0 if it is unknown."""
    compute_capability: str = ""
    partners: int = 0
    """The node's other GPUs that can stand in for one of these: of the same architecture, and at least as large."""
    desktops_mib: tuple[int, ...] = ()
    """What desktops take from `memory_mib`, for each GPU that has one, in ascending order."""
    deducted_mib: int = 0
    """What `left_on` has deducted from `memory_mib`."""

    def most_gpus(self, nodes: int = 1) -> int:
        """Return how many GPUs a replica can get on this node. Ranks on several nodes need one model."""
        return self.count + self.partners if nodes == 1 else self.count

    def left_on(self, gpus: int, nodes: int = 1) -> Hardware:
        """Return the hardware with the memory that desktops leave on each of its emptiest `gpus` devices."""
        without_desktop = self.most_gpus(nodes) - len(self.desktops_mib)
        taken_mib = max(self.desktops_mib[: max(0, gpus - without_desktop)], default=0)
        return self._replace(memory_mib=self.memory_mib - taken_mib, desktops_mib=(), deducted_mib=taken_mib)


class Rank(IntEnum):
    """How well a model runs. Lower is better."""

    SHARE = 0
    GOOD = 1
    """It has a good context, or an unknown one."""
    USABLE = 2
    TIGHT = 3
    SPILLED = 4
    """The engine keeps in host memory what does not fit."""
    FORCED = 5
    """It does not fit by the estimate, but the user has chosen it."""


class Size(NamedTuple):
    rank: Rank
    gpus_milli: int
    hardware: Hardware
    fraction: float
    """Of the whole device."""
    need: Need
    context: int | None
    """Of one request. None for an unknown architecture."""
    tokens: int
    """What the promised KV cache holds."""
    nodes: int
    """How many nodes make one replica. Each has `gpus_milli`."""
    cache_bytes: int
    """The KV cache that is promised on each GPU."""
    sequences: int
    """The most requests that the engine runs at a time."""
    batch_tokens: int
    is_tight: bool = False
    host_memory_mib: int = 0
    """The host memory to reserve beside the GPUs, for weights that they do not hold."""
    yielded_bytes: int = 0
    """By how much a desktop may grow before the replica has to wait for memory."""

    @property
    def is_share(self) -> bool:
        return 0 < self.gpus_milli < MILLI

    @property
    def usable_bytes(self) -> int:
        return int(self.hardware.memory_mib * MIB * self.fraction)

    @property
    def total_bytes(self) -> int:
        return self.need.weights + self.need.working + self.cache_bytes

    @property
    def excess_bytes(self) -> int:
        """By how much the estimate exceeds each device."""
        return max(0, self.total_bytes - self.usable_bytes)

    @property
    def overruns_share(self) -> bool:
        """Whether it exceeds its share of a GPU even without the working memory, which is the uncertain part."""
        return self.is_share and self.excess_bytes > self.need.working

    @property
    def memory_mib(self) -> int:
        """The smallest device, or share of one, that keeps the promise. It is at most the one that was planned."""
        planned = self.hardware.memory_mib * part_of_device(self.gpus_milli)
        needed_bytes = min(self.total_bytes, self.usable_bytes - self.yielded_bytes)
        return min(int(planned), int(planned * needed_bytes / max(1, self.usable_bytes)) + 1)


def part_of_device(gpus_milli: int) -> float:
    return (min(gpus_milli, MILLI) or MILLI) / MILLI

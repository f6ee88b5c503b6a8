"""Score the nodes that fit a replica. The best node leaves the rest of the cluster most useful.

A score is a tuple of integers, so every node makes the same choice from the same state (P6) and `job explain` can show
what decided it. Ties are broken by node name. See docs/reference/placement.md, and decision 0022 for the alternatives.
"""

from bisect import bisect_left, insort
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from gpulayer.core.placement.cluster.demand import ROW_LENGTH
from gpulayer.core.placement.fitting.fit import DeviceKind, could_use
from gpulayer.model.ids import NodeId
from gpulayer.model.jobs.requirements import Requirements
from gpulayer.model.units import MILLI, format_gpus

# The cost, in milli-GPUs, of taking a GPU whose model is requested in proportion to its supply.
_SOUGHT_MILLI = 700
# The cost of taking a GPU with 80 GiB more memory. It outweighs the sampling noise in stranded capacity, which
# would otherwise spend the largest nodes on small jobs.
_MEMORY_MILLI, _MEMORY_MIB = 600, 80 * 1024
# Eight whole free GPUs on one node are worth one extra GPU, and four are worth a quarter of that.
_TOGETHER = 64
# The cache is cleared when it reaches this size.
_KNOWN_MAX = 200_000


class Score(NamedTuple):  # a tuple, for speed: thousands are compared per replica
    """Lower is better; the first field that differs decides."""

    own_replicas: int
    """Replicas of the same job on the node. Spreading limits the effect of a node failure."""
    loss_milli: int
    """The cost to other jobs in milli-GPUs: the sum of the last three fields."""
    gpus_left_milli: int
    """GPUs free on the node afterwards. This packs busy nodes, and keeps CPU-only work away from free GPUs."""
    replicas_there: int
    """Replicas of any job on the node. This spreads the use of unrequested CPUs and memory."""
    stranded_milli: int
    """The extra capacity that typical jobs could no longer use. Negative if it fills an unusable gap."""
    parted_milli: int
    """The cost of breaking up a node's whole free GPUs, which multi-GPU jobs need. It grows with their number."""
    sought_milli: int
    """The cost of taking scarce GPUs: models that jobs request by name, or with much memory."""


def written(score: Score, next_best: Iterable[tuple[NodeId, int]]) -> str:
    """Encode a score and its runners-up as `0,315,… n-2:410`, for `job explain` after the log is compacted.

    A string is compact, which matters because every snapshot stores one per replica.
    """
    others = "".join(f" {node}:{loss_milli}" for node, loss_milli in next_best)
    return ",".join(map(str, score)) + others


def read(text: str) -> tuple[Score, list[tuple[NodeId, int]]]:
    """Decode `written`: return the score, and the runner-up nodes with their `loss_milli`."""
    terms, *others = text.split(" ")
    pairs = [other.rpartition(":") for other in others]
    return Score(*map(int, terms.split(","))), [(NodeId(node), int(loss_milli)) for node, _, loss_milli in pairs]


def describe_score(score: Score) -> str:
    """Describe a score: `score 0.662 (fragmentation 0.062, scarcity 0.6); lower is better; …`."""
    parts = [
        f"{what} {milli / MILLI:g}"
        for milli, what in (
            (score.stranded_milli, "stranded capacity"),
            (score.parted_milli, "fragmentation"),
            (score.sought_milli, "scarcity"),
        )
        if milli
    ]
    why = f" ({', '.join(parts)})" if parts else ""
    own = f"; replicas of this job on the node: {score.own_replicas}" if score.own_replicas else ""
    left = format_gpus(score.gpus_left_milli)
    return f"score {score.loss_milli / MILLI:g}{why}; lower is better; GPUs left free: {left}{own}"


type Job = tuple[int, int, int, int]
"""A sampled job: CPUs, memory, number of whole GPUs, and share of one GPU."""


class CapacityValue:
    """Estimates and caches the value of a node's free resources, in milli-GPUs, for one job mix and inventory."""

    def __init__(self, sample: Sequence[Requirements], devices: Mapping[DeviceKind, int]) -> None:
        self.sample = sample
        self.devices = devices
        self._price = _prices(sample, devices)
        self._rows: dict[frozenset[DeviceKind], list[list[Job]]] = {}
        self._known: dict[tuple[object, ...], int] = {}

    def price(self, kind: DeviceKind) -> int:
        """Return the scarcity cost of one whole device of this kind."""
        return self._price.get(kind, 0)

    def of(self, kinds: frozenset[DeviceKind], cpus_milli: int, memory_mib: int, gpus_milli: Iterable[int]) -> int:
        """Return how much of these GPUs typical jobs would use if they arrived until none fits."""
        free = tuple(sorted(milli for milli in gpus_milli if milli > 0))
        if not free:
            return 0
        # Round down to improve the cache's hit rate.
        key = (kinds, cpus_milli // 100, memory_mib // 256, free)
        found = self._known.get(key)
        if found is None:
            if len(self._known) >= _KNOWN_MAX:
                self._known.clear()
            rows = self._rows.get(kinds)
            if rows is None:
                rows = self._rows[kinds] = self._rows_for(kinds)
            used = sum(_filled(row, cpus_milli // 100 * 100, memory_mib // 256 * 256, free) for row in rows)
            found = self._known[key] = used // len(rows)
        return found

    def _rows_for(self, kinds: frozenset[DeviceKind]) -> list[list[Job]]:
        """Return the sample in rows, without the jobs that cannot run on any of these devices."""
        accepted = {needs: any(could_use(needs, kind) for kind in kinds) for needs in set(self.sample)}
        return [
            [
                (needs.cpus_milli, needs.memory_mib, needs.gpus_milli // MILLI, needs.gpus_milli % MILLI)
                for needs in self.sample[start : start + ROW_LENGTH]
                if accepted[needs]
            ]
            for start in range(0, len(self.sample), ROW_LENGTH)
        ]


def together_milli(gpus_milli: Iterable[int]) -> int:
    """Return the extra value of having whole GPUs free on the same node."""
    whole = sum(milli == MILLI for milli in gpus_milli)
    return whole * whole * MILLI // _TOGETHER


def _filled(row: Sequence[Job], cpus_milli: int, memory_mib: int, free: tuple[int, ...]) -> int:
    """Return how much of these GPUs a row of jobs uses, placing each in turn on the fullest GPU with room."""
    first_whole = bisect_left(free, MILLI)
    parts = list(free[:first_whole])
    whole = len(free) - first_whole
    for cpus, memory, number, share in row:
        if cpus > cpus_milli or memory > memory_mib or number > whole:
            continue
        if number:
            whole -= number
        else:
            at = bisect_left(parts, share)
            if at < len(parts):
                left = parts.pop(at) - share
            elif whole:
                whole -= 1
                left = MILLI - share
            else:
                continue
            if left:
                insort(parts, left)
        if not whole and not parts:
            break
        cpus_milli -= cpus
        memory_mib -= memory
    return sum(free) - whole * MILLI - sum(parts)


def _prices(sample: Sequence[Requirements], devices: Mapping[DeviceKind, int]) -> dict[DeviceKind, int]:
    """Return the scarcity cost of each device kind. Jobs that accept any device add no cost."""
    total = sum(devices.values())
    asked_milli = sum(needs.gpus_milli for needs in sample)
    prices = {kind: kind.memory_mib * _MEMORY_MILLI // _MEMORY_MIB for kind in devices}
    for needs, number in Counter(sample).items():
        able = [kind for kind in devices if could_use(needs, kind)]
        there = sum(devices[kind] for kind in able)
        if 0 < there < total:
            for kind in able:
                prices[kind] += needs.gpus_milli * number * total * _SOUGHT_MILLI // (asked_milli * there)
    return prices

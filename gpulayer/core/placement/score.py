"""Which of several places that fit is best: the one that leaves the rest of the cluster most useful.

Integers compared field by field, so that the same state gives the same choice on every node (P6), and `job explain` can
show what decided. What is equal in all of them is decided by name. docs/placement.md explains it to users, and
decision 0022 has what it was compared with.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple, TypeAlias

from gpulayer.core.placement.demand import ROW_LENGTH
from gpulayer.core.placement.fit import DeviceKind, could_use
from gpulayer.model.ids import NodeId
from gpulayer.model.job import Requirements
from gpulayer.model.units import MILLI, format_gpus

# So much of a GPU is it worth, in thousandths, not to take one that is asked for by name as often as there are such ...
_SOUGHT_MILLI = 700
# ... or that has 80 GiB of memory more than another.
_MEMORY_MILLI, _MEMORY_MIB = 300, 80 * 1024
# A node with eight whole GPUs is worth one GPU more than one without any, one with four a quarter of that.
_TOGETHER = 64
# Values that are remembered; all are dropped when there are more.
_KNOWN_MAX = 200_000


class Score(NamedTuple):  # a tuple: thousands are compared for each replica
    """Lower is better; the first field that differs decides."""

    own_replicas: int
    """Replicas of the same job there: one node down should take as little of it along as possible."""
    loss_milli: int
    """What the others lose by it, in thousandths of a GPU: the sum of the last three."""
    gpus_left_milli: int
    """Free on the node afterwards: nodes in use are filled up, and work without a GPU goes where none is waiting."""
    replicas_there: int
    """Of any job: CPUs and memory that nobody asked for are shared evenly."""
    stranded_milli: int
    """So much more than it takes itself could the usual jobs no longer fill. Below zero: it takes what they could not
    have filled anyhow."""
    parted_milli: int
    """Whole GPUs that are free together, for jobs that need several: the more, the dearer is the first one taken."""
    sought_milli: int
    """Such GPUs are asked for by name, or have much memory."""


def written(score: Score, next_best: Iterable[tuple[NodeId, int]]) -> str:
    """What was weighed for a replica, kept for whoever asks after the log has forgotten its plan: `0,315,… n-2:410`. A
    text, since every replica has one, and all of them are written with each snapshot."""
    others = "".join(f" {node}:{loss_milli}" for node, loss_milli in next_best)
    return ",".join(map(str, score)) + others


def read(text: str) -> tuple[Score, list[tuple[NodeId, int]]]:
    """The score, and the next best nodes with what others would have lost there, in thousandths of a GPU."""
    terms, *others = text.split(" ")
    pairs = [other.rpartition(":") for other in others]
    return Score(*map(int, terms.split(","))), [(NodeId(node), int(loss_milli)) for node, _, loss_milli in pairs]


def told(score: Score) -> str:
    """What decided, in words: `costs other jobs 0.3 GPU (0.3 for GPUs that others look for) and leaves 2 free`."""
    gaps = "for taking what few could use" if score.stranded_milli < 0 else "left that few can use"
    parts = [
        f"{milli / MILLI:g} {what}"
        for milli, what in (
            (score.stranded_milli, gaps),
            (score.parted_milli, "for parting free GPUs"),
            (score.sought_milli, "for GPUs that others look for"),
        )
        if milli
    ]
    why = f" ({', '.join(parts)})" if parts else ""
    own = f", beside {score.own_replicas} of its own replicas" if score.own_replicas else ""
    left = format_gpus(score.gpus_left_milli)
    return f"costs other jobs {score.loss_milli / MILLI:g} GPU{why} and leaves {left} free{own}"


Job: TypeAlias = tuple[int, int, int, int]
"""Of a row: CPUs, memory, number of whole GPUs, or the share of one."""


class Worth:
    """How useful a node with so much free is, in thousandths of a GPU: made for one mix of jobs and one set of devices,
    and remembers what it has found."""

    def __init__(self, sample: Sequence[Requirements], devices: Mapping[DeviceKind, int]) -> None:
        self.sample, self.devices = sample, devices
        self._price = _prices(sample, devices)
        self._rows: dict[frozenset[DeviceKind], list[list[Job]]] = {}
        self._known: dict[tuple[object, ...], int] = {}

    def price(self, kind: DeviceKind) -> int:
        """Of a whole one, because of who else asks for it."""
        return self._price.get(kind, 0)

    def of(self, kinds: frozenset[DeviceKind], cpus_milli: int, memory_mib: int, gpus_milli: Iterable[int]) -> int:
        """So much of these GPUs would be used if the usual jobs came, one after another, until none fits any more."""
        free = tuple(sorted(milli for milli in gpus_milli if milli > 0))
        if not free:
            return 0
        # Rounded down: a tenth of a CPU makes no difference but for what can be remembered.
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
        """The sample without what could not run on any of these devices."""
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
    """What it is worth that whole GPUs are free on one node."""
    whole = sum(milli == MILLI for milli in gpus_milli)
    return whole * whole * MILLI // _TOGETHER


def _filled(row: Sequence[Job], cpus_milli: int, memory_mib: int, free: tuple[int, ...]) -> int:
    """How much of these GPUs the jobs of a row take, each on the fullest that has room, in their order."""
    first_whole = bisect_left(free, MILLI)
    parts, whole = list(free[:first_whole]), len(free) - first_whole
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
    """Per kind of device. Jobs that take any device make none dearer."""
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

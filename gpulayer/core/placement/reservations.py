"""Reserve nodes for waiting jobs during one plan, so that smaller jobs behind them cannot starve them.

Later jobs may backfill around a job that does not fit, except on its reserved node: the one closest to having room for
it. There, the resource that it lacks (GPUs, CPUs, memory or disk) is withheld at once from lower priorities and from
the owners behind it in the fair order (turns.py), and from its own owner after it was overtaken too often (queue.py).
A gang reserves one node for each replica. backfill.py lends reserved room to jobs that cannot delay its owner.

Instances that the job could preempt do not count towards that distance. Otherwise, an eviction for a later job would
attract the reservation, and the later job would lose the room that was made for it.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from functools import reduce
from itertools import islice
from typing import Any

from msgspec import Struct

from gpulayer.core.placement.fit import Choice, Free, fit, left_of
from gpulayer.core.placement.gangs import domains
from gpulayer.core.placement.index import Answer, Index
from gpulayer.core.placement.refusal import (
    DevicesInUse,
    NoShareFree,
    NotEnoughGpusFree,
    Refusal,
    TooFewCpus,
    TooLittleDisk,
    TooLittleMemory,
    is_permanent,
)
from gpulayer.core.placement.score import Score
from gpulayer.model.cluster import Job
from gpulayer.model.ids import JobId, NodeId
from gpulayer.model.job import Requirements
from gpulayer.model.replica import Assignment
from gpulayer.model.units import MILLI

# Only the first jobs in the queue get a reserved node. More reservations would idle usable capacity.
HOLDS_MAX = 16
_RESOURCES = ("gpus", "cpus", "memory", "disk")


class Reservation(Struct, frozen=True, kw_only=True):
    job: str
    id: JobId
    owner: str
    priority: int
    is_firm: bool
    """The reservation also applies to the owner's other jobs of the same priority."""
    resources: tuple[str, ...]
    is_claim: bool = False
    """Preemption makes room on the node. Later jobs may preempt there too, because the room is accounted for."""

    def keeps_from(self, job: Job) -> bool:
        applies = self.is_firm or job.spec.priority < self.priority or job.owner != self.owner
        return applies and self.is_wanted_by(job)

    def is_wanted_by(self, job: Job) -> bool:
        return any(_asks_for(job.spec.requirements, each) for each in self.resources)


class Reservations:
    """Hides the reserved nodes in the index. The caller shows them again."""

    def __init__(self, index: Index, closed: Collection[NodeId]) -> None:
        self.held: dict[NodeId, Reservation] = {}
        self._index, self._closed = index, closed
        self._yielding: dict[int, dict[NodeId, list[Assignment]]] = {}

    def keeps_from(self, node: NodeId, job: Job) -> bool:
        return node in self.held and self.held[node].keeps_from(job)

    def claim(self, node: NodeId, job: Job) -> None:
        """Keep the room that preemption makes from all later jobs, until the last victim has stopped."""
        earlier = self.held[node].resources if node in self.held else ()
        resources = tuple(each for each in _RESOURCES if each in earlier or _asks_for(job.spec.requirements, each))
        self._hold(node, job, is_firm=True, resources=resources, is_claim=True)

    def reserve(self, job: Job, own: Collection[NodeId]) -> bool:
        """Reserve the nodes that are closest to having room for a waiting job, and return whether there are any.

        A reserved node only gets emptier, so the choice is stable. A firm reservation displaces a loose one, whose job
        has not waited as long, unless that job came first because of its owner's share.
        """
        # A group that has lost one node would otherwise lose the others to its owner's backlog.
        is_returning = job.spec.has_groups and bool(job.claims) and job.failed_start is None
        is_firm = is_returning or self._index.queue.is_overtaken_too_often(job)
        if len(self.held) >= HOLDS_MAX and not is_firm:
            return False
        displaceable = [
            node
            for node, hold in self.held.items()
            if is_firm and not hold.is_firm and (hold.owner == job.owner or hold.priority != job.spec.priority)
        ]
        if job.spec.nodes is None:
            found = list(islice(self._for_replica(job, displaceable), 1))
        else:
            found = self._for_gang(job, own, displaceable)
        for node, resources in found:
            self._hold(node, job, is_firm=is_firm, resources=resources)
        return bool(found)

    def _hold(self, node: NodeId, job: Job, **details: Any) -> None:
        self._index.hide(node)
        self.held[node] = Reservation(job=job.name, id=job.id, owner=job.owner, priority=job.spec.priority, **details)

    def _for_replica(self, job: Job, displaceable: list[NodeId]) -> Iterator[tuple[NodeId, tuple[str, ...]]]:
        index, needs, is_full = self._index, job.spec.requirements, len(self.held) >= HOLDS_MAX
        if job.spec.node is None:
            answers = [] if is_full else list(index.groups(needs))
            yielding = () if is_full else (node for node in self._yielding_to(job) if not index.is_hidden(node))
            single = [*displaceable, *yielding]
        else:
            pinned = index.by_name.get(job.spec.node)
            is_free = pinned is not None and (pinned in displaceable or not (is_full or index.is_hidden(pinned)))
            answers, single = [], [pinned] if pinned is not None and is_free else []
        answers += [(index.answer(needs, node), (index.state.nodes[node].name, node)) for node in single]
        lacking = [
            (self._distance(job, named[1], answer), named, _lacks(answer))
            for answer, named in answers
            if not isinstance(answer, Score) and _lacks(answer)
        ]
        return ((node, (lacks,)) for _, (_, node), lacks in sorted(lacking) if self._fits_empty(needs, node))

    def _for_gang(
        self, job: Job, own: Collection[NodeId], displaceable: list[NodeId]
    ) -> list[tuple[NodeId, tuple[str, ...]]]:
        """Return a node for each replica, including nodes that have room now, or none if too few could ever run it."""
        needs, size, ranked = job.spec.requirements, job.at_once, []
        for id, node in self._index.state.nodes.items():
            if id not in self._closed and id not in own and (id not in self.held or id in displaceable):
                answer = self._index.answer(needs, id)
                if isinstance(answer, Score) or _lacks(answer):
                    ranked.append((self._distance(job, id, answer), node.name, id))
        distances = {id: distance for distance, _, id in sorted(ranked) if self._fits_empty(needs, id)}
        sets = (each[:size] for each in domains(self._index.state, job.spec, distances) if len(each) >= size)
        nodes = min(sets, key=lambda each: sum(distances[id] for id in each), default=[])
        resources = tuple(each for each in _RESOURCES if _asks_for(needs, each))
        return [(node, resources) for node in nodes] if resources else []

    def _distance(self, job: Job, id: NodeId, answer: Answer) -> int:
        """Return how many GPUs the node lacks, not counting those that the job could preempt."""
        if isinstance(answer, Score):
            return 0
        if not (copies := self._yielding_to(job).get(id)):
            return _missing(answer)
        free = reduce(Free.given_back, copies, self._index.free[id])
        found = fit(job.spec.requirements, self._index.state.nodes[id], free)
        return 0 if isinstance(found, Choice) else _missing(found)

    def _yielding_to(self, job: Job) -> Mapping[NodeId, list[Assignment]]:
        """Return the instances that the job could preempt, by node."""
        priority = job.spec.priority
        if priority not in self._yielding:
            found = self._yielding[priority] = {}
            lower = (other for other in self._index.queue.preemptible.values() if other.spec.priority < priority)
            for copy in (copy for other in lower for replica in other.replicas for copy in replica.copies):
                found.setdefault(copy.node, []).append(copy)
        if not (borrowers := self._index.borrowers.get(job.id)):
            return self._yielding[priority]
        found = dict(self._yielding[priority])
        for copy in borrowers.values():
            if self._index.state.jobs[copy.replica.job].spec.priority >= priority:
                found[copy.node] = [*found.get(copy.node, ()), copy]
        return found

    def _fits_empty(self, needs: Requirements, id: NodeId) -> bool:
        node = self._index.state.nodes[id]
        return isinstance(fit(needs, node, left_of(node)), Choice)


def _lacks(refusal: Refusal) -> str:
    """Return the resource that is lacking, if other jobs could release it."""
    if is_permanent(refusal):
        return ""
    match refusal:
        case NotEnoughGpusFree() | NoShareFree() | DevicesInUse():
            return "gpus"
        case TooFewCpus():
            return "cpus"
        case TooLittleMemory():
            return "memory"
        case TooLittleDisk():
            return "disk"
        case _:
            return ""


def _asks_for(needs: Requirements, what: str) -> bool:
    asked = {"gpus": needs.gpus_milli, "cpus": needs.cpus_milli, "memory": needs.memory_mib, "disk": needs.disk_mib}
    return bool(asked[what])


def _missing(refusal: Refusal) -> int:
    """Return how many GPUs must become free. Any other shortage counts as one."""
    match refusal:
        case NotEnoughGpusFree(needed=needed, free=free):
            return needed - free
        case DevicesInUse(needed_milli=needed_milli, free=free):
            return max(1, needed_milli // MILLI - free)
        case _:
            return 1

"""Find replicas to move, so that a waiting job fits on one node when enough GPUs are free on several.

Every mover must fit on another node now, beside its old instance. Services are preferred to batch work, which starts
over. core/leader/defragmenter.py limits the rate.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

from gpulayer.core.placement.draft import Draft, own_replicas
from gpulayer.core.placement.fit import Choice, fit
from gpulayer.core.placement.index import Index
from gpulayer.core.placement.preemption import Cost, Preemptor, Room, Victim, victim_of
from gpulayer.model.cluster import Job
from gpulayer.model.pool import may_move
from gpulayer.model.quota import milli_of
from gpulayer.model.replica import Assignment

MOVES_MAX = 8
# How many of the cheapest nodes are tried. Each try visits every node for each mover.
NODES_TRIED_MAX = 4


class Moves(NamedTuple):
    job: Job
    room: Room
    destinations: tuple[tuple[Assignment, Room], ...]


class Defragmentation(Preemptor):
    """`is_movable` adds the leader's conditions to those of `may_move`."""

    def __init__(self, index: Index, draft: Draft, is_movable: Callable[[Job, Assignment], bool]) -> None:
        super().__init__(index)
        self._draft, self._is_movable = draft, is_movable

    def moves_for(self, job: Job) -> Moves | None:
        """Return the moves after which a replica of the job fits. None also if it needs none."""
        index, draft, milli = self._index, self._draft, job.spec.requirements.gpus_milli
        free_milli = sum(each for free in index.free.values() for each in free.gpu_milli.values() if each > 0)
        if (
            not 0 < milli <= free_milli
            or job.spec.nodes
            or job.starts_together
            or job.claims
            or not draft.shares.room(job, 1)
        ):
            return None
        nodes = (node for node in draft.rooms.open_nodes(job, own_replicas(job, index.state)) if node not in draft.held)
        found = {node: victims for node in nodes if (victims := self.victims_on(node, job)) is not None}
        if not all(found.values()):
            return None
        ranked = sorted(found, key=lambda node: (self.cost(found[node]), index.state.nodes[node].name))
        for node in ranked[:NODES_TRIED_MAX]:
            if len(found[node]) <= MOVES_MAX and (destinations := self._destinations(found[node])):
                return Moves(job, self.take(node, job, found[node]), destinations)
        return None

    def _destinations(self, victims: Sequence[Victim]) -> tuple[tuple[Assignment, Room], ...]:
        """Return room for every mover, largest first, or nothing."""
        index, draft = self._index, self._draft
        found: list[tuple[Assignment, Room]] = []
        for copy in sorted((victim.copies[0] for victim in victims), key=lambda copy: (-milli_of(copy), copy.id)):
            mover = index.state.jobs[copy.replica.job]
            own = own_replicas(mover, index.state)
            own.update(room.node for room in draft.claims.of(mover) if mover.tasks is None)
            excluded = {copy.node, *mover.replica(copy.replica.index).failed_nodes(index.state.time_utc)}
            if not (places := draft.best_except(mover, own, excluded | (set() if mover.spec.shares_nodes else {*own}))):
                break
            node = places[0][1]
            choice = fit(mover.spec.requirements, index.state.nodes[node], index.free[node])
            assert isinstance(choice, Choice)
            found.append((copy, Room(node, choice.devices, ())))
            draft.claims.add(mover, found[-1][1])
        for copy, _ in found:
            draft.claims.release(index.state.jobs[copy.replica.job])
        return tuple(found) if len(found) == len(victims) else ()

    def cost(self, victims: Sequence[Victim]) -> Cost:
        return sum(victim.tier for victim in victims), len(victims), sum(victim.gpus_milli for victim in victims)

    def _victim(self, job: Job, other: Job, copy: Assignment) -> Victim | None:
        if other.claims or not may_move(job, other, other.replica(copy.replica.index)):
            return None
        is_batch = other.spec.kind == "batch"
        return victim_of(other, copy)._replace(tier=is_batch) if self._is_movable(other, copy) else None

    def _allowance(self, job: Job, other: Job) -> int | None:
        return None

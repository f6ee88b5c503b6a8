"""Preempt for the replicas that a plan cannot place, keep that room for them, and say what they wait for."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence

from gpulayer.core.placement.claims import Claims
from gpulayer.core.placement.index import Index
from gpulayer.core.placement.preemption import Preemptor, Room
from gpulayer.core.placement.refusal import Preempting
from gpulayer.core.placement.reservations import Reservations
from gpulayer.core.placement.shares import Shares
from gpulayer.model.cluster import Claim, Job
from gpulayer.model.features import level_of
from gpulayer.model.ids import JobId, NodeId

# Keeps a plan below the size limit of a log entry. Further room is kept only by the order of the queue.
CLAIMS_MAX = 256
_POOL_LEVEL = level_of("Job.claims")


class RoomMaker:
    """`own` are the nodes that have an instance of the job. For a service that was woken, yielding.py makes room."""

    def __init__(
        self, index: Index, closed: Collection[NodeId], shares: Shares, reservations: Reservations, claims: Claims
    ) -> None:
        self.preemptor = Preemptor(index)
        self.new_claims: list[tuple[JobId, Claim]] = []
        self.has_pool = index.state.feature_level >= _POOL_LEVEL
        """Whether the cluster's feature level allows claims and backfill."""
        self._index, self._closed, self._shares = index, closed, shares
        self._reservations, self._claims = reservations, claims

    def open_nodes(self, job: Job, own: Collection[NodeId], among: Iterable[NodeId] | None = None) -> list[NodeId]:
        """Return the nodes that could take another replica of the job if they had room."""
        if job.spec.node is not None:
            among = filter(None, [self._index.by_name.get(job.spec.node)])
        may_share = job.spec.shares_nodes and job.tasks is None
        nodes = self._index.state.nodes if among is None else among
        return [node for node in nodes if node not in self._closed and (may_share or node not in own)]

    def preempt(self, job: Job, count: int, own: Collection[NodeId], *, is_all_or_nothing: bool) -> list[Room]:
        """Make room for up to `count` replicas."""
        if count <= 0 or (self.has_pool and job.is_waking) or not (among := self.preemptor.nodes_that_could_help(job)):
            return []
        nodes, evicted = self._nodes_to_clear(job, own, among), len(self.preemptor.evicted)
        rooms = self.preemptor.make_room(job, count, nodes, is_all_or_nothing=is_all_or_nothing)
        return self._claim(job, rooms, has_victims=len(self.preemptor.evicted) > evicted)

    def preempt_for_quota(self, job: Job, count: int, waiting: int, own: Collection[NodeId]) -> list[Room]:
        """Make room in the quota for `count` replicas, at the expense of the owner's less important work."""
        if not self.has_pool or job.is_waking or len(self._claims.of(job)) + count > waiting:
            return []
        if self._shares.over_limit(job, count):
            return []
        if not self.preemptor.has_victims(job) or len(self.new_claims) + count > CLAIMS_MAX:
            return []
        excess, evicted = self._shares.excess(job, count), len(self.preemptor.evicted)
        nodes = self._nodes_to_clear(job, own, None)
        rooms = self.preemptor.make_room_in_quota(job, count, nodes, excess) if excess > 0 else []
        return self._claim(job, rooms, has_victims=len(self.preemptor.evicted) > evicted)

    def refusals(self, job: Job, made: Sequence[Room]) -> list[Preempting]:
        """Say what each replica with a claim waits for, unless that is only its own predecessor."""
        held = self._claims.of(job)
        is_for_others = any(copy.replica.job != job.id for room in held for copy in room.awaited)
        return [self._refusal(job, room) for room in (*(held if is_for_others else ()), *made)]

    def _refusal(self, job: Job, room: Room) -> Preempting:
        state = self._index.state
        node = state.nodes[room.node].name
        names = tuple(f"{state.jobs[each.replica.job].name}.{each.replica.index}" for each in room.awaited)
        if any(each.makes_room_for == job.id for each in room.awaited):
            return Preempting(node=node, stopping=names, how="move")
        has_yielded = any(each.has_yielded for each in room.awaited)
        return Preempting(node=node, stopping=names, how="yield" if has_yielded else "stop")

    def _nodes_to_clear(self, job: Job, own: Collection[NodeId], among: Iterable[NodeId] | None) -> list[NodeId]:
        held = self._reservations.held
        claimed = () if job.spec.shares_nodes else [room.node for room in self._claims.of(job)]
        nodes = (node for node in self.open_nodes(job, own, among) if node not in claimed)
        return [node for node in nodes if node not in held or held[node].is_claim or not held[node].keeps_from(job)]

    def _claim(self, job: Job, rooms: list[Room], *, has_victims: bool) -> list[Room]:
        for room in rooms:
            self._reservations.claim(room.node, job)
            self._shares.take(job, 1)
        if self.has_pool and has_victims and len(self.new_claims) + len(rooms) <= CLAIMS_MAX:
            self.new_claims += ((job.id, Claim(node=room.node, devices=room.devices)) for room in rooms)
        return rooms

"""Keep the room that is being freed for a job from every other job, whatever its priority.

A job gets a claim when instances are stopped or moved for it, and when its own instance stops before the replacement
starts. A plan subtracts the claimed resources from the node, so the rest of the node stays usable. A claim is ignored
while the job could not use it: its node is closed, its GPU has failed, or its quota has shrunk.
"""

from collections.abc import Callable, Collection, Iterable
from typing import NamedTuple

from msgspec.structs import replace

from gpulayer.core.placement.cluster.allowed_nodes import is_allowed
from gpulayer.core.placement.cluster.index import Index
from gpulayer.core.placement.cluster.lending import Lending
from gpulayer.core.placement.cluster.owners import Owners
from gpulayer.core.placement.fitting.fit import Choice, Free, fit, seats_of
from gpulayer.model.ids import JobId, NodeId
from gpulayer.model.jobs.replicas.replica import Assignment, DeviceShare
from gpulayer.model.scheduling.quota import is_exempt
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.state.stored_job import Claim


class Room(NamedTuple):
    """Room for one replica on a node, once `awaited` have stopped."""

    node: NodeId
    devices: tuple[DeviceShare, ...]
    awaited: tuple[Assignment, ...]


class Claims:
    """The claims that one plan honours. `put` changes a node's free resources until the plan ends."""

    def __init__(
        self,
        index: Index,
        closed: Collection[NodeId],
        owners: Owners,
        lending: Lending,
        put: Callable[[NodeId, Free], None],
    ) -> None:
        self._index = index
        self._closed = closed
        self._owners = owners
        self._lending = lending
        self._put = put
        self._rooms: dict[JobId, list[Room]] = {}
        self.lapsed: list[tuple[JobId, Claim]] = []
        """The claims whose room has gone to other work. They must not come back to life when that work ends."""
        self.deferred: list[tuple[Job, Claim]] = []
        """The guests' claims, which keep no room from a member (lending.py)."""
        self.nodes: dict[NodeId, dict[JobId, None]] = {}
        """The jobs that have claimed room on each node at some time during the plan."""

    def hold_all(self) -> None:
        """Hold every usable claim. Of two claims on one GPU the newer wins: it was made while the other was ignored."""
        jobs = self.claimants()
        nodes = self._index.state.nodes
        for job in jobs:
            for claim in job.claims:
                if claim.node in nodes:
                    self.add(job, Room(claim.node, claim.devices, ()))
        self._owners.forget_claims()  # a claim that has not been checked yet takes nobody's quota
        for job in jobs:
            self._owners.claim(job, len(self.of(job)))
            self.release(job)
            for claim in (each for each in job.claims if each.node in nodes and self._is_usable(job, each.node)):
                self._hold_or_defer(job, claim)

    def hold_deferred(self) -> None:
        """Hold the guests' claims, once the second round has begun."""
        deferred, self.deferred = self.deferred, []
        for job, claim in deferred:
            self._owners.claim(job, -1)
            self._hold_or_defer(job, claim)

    def _hold_or_defer(self, job: Job, claim: Claim) -> None:
        if self._lending.bars(job, claim.node):
            # It keeps its part of its owner's limits. The work that was stopped for it would otherwise take that again.
            self._owners.claim(job, 1)
            self.deferred.append((job, claim))
        elif (room := self._room(job, claim.node, claim.devices)) is not None:
            self.add(job, room)
        else:
            self.lapsed.append((job.id, claim))

    def claimants(self) -> list[Job]:
        return sorted(self._index.queue.claimants.values(), key=lambda job: (job.claims[0].since_utc, job.id))

    def of(self, job: Job) -> list[Room]:
        return self._rooms.get(job.id, [])

    def release(self, job: Job) -> list[Claim]:
        """Make the job's claimed room free, so that the job itself can be placed there."""
        rooms = self._rooms.pop(job.id, [])
        for room in rooms:
            self._change(job, room, Free.given_back, -1)
        return [Claim(node=room.node, devices=room.devices) for room in rooms]

    def hold(self, job: Job, claims: Iterable[Claim]) -> None:
        for claim in claims:
            if self._is_usable(job, claim.node) and (room := self._room(job, claim.node, claim.devices)) is not None:
                self.add(job, room)

    def add(self, job: Job, room: Room) -> None:
        self._rooms.setdefault(job.id, []).append(room)
        self.nodes.setdefault(room.node, {})[job.id] = None
        self._change(job, room, Free.without, 1)

    def claimants_on(self, node: NodeId) -> list[Job]:
        ids = (id for id in self.nodes.get(node, ()) if any(room.node == node for room in self._rooms.get(id, ())))
        return [self._index.state.jobs[id] for id in ids]

    def unreserved(self, job: Job, node: NodeId, free: Free) -> Free:
        """Return `free` without the devices that other jobs have reserved, unless the job's claims are on them.

        Claims are placed before a plan knows the reservations, and must not take their idle room instead of their own.
        """
        others = (each for each in self._index.queue.reserving.values() if each.id != job.id)
        rooms = [
            (each, room) for each in others if each.reservation for room in each.reservation.rooms if room.node == node
        ]
        if all(claim.node != node for claim in job.claims) and rooms:
            taken = sum(seats_of(each.assignment_on(node, ())) for each, _ in rooms)
            free = replace(free, seats=free.seats - taken)
        claimed = {share.uuid for claim in job.claims if claim.node == node for share in claim.devices}
        reserved = {share.uuid for _, room in rooms for share in room.devices} - claimed
        return replace(free, gpu_milli={**free.gpu_milli, **dict.fromkeys(reserved, 0)}) if reserved else free

    def _change(self, job: Job, room: Room, change: Callable[[Free, Assignment], Free], sign: int) -> None:
        free = self._index.free[room.node]
        self._put(room.node, replace(change(free, job.assignment_on(room.node, room.devices)), replicas=free.replicas))
        self._owners.claim(job, sign)

    def _is_usable(self, job: Job, node: NodeId) -> bool:
        state = self._index.state
        if node in self._closed:
            return False
        # A replica that is moving is bound to its new node, but needs the old one if the copy fails.
        is_way_back = job.spec.stateful and any(
            each.is_moving and each.directory is not None and each.directory.node == node for each in job.replicas
        )
        if not is_way_back and not is_allowed(state, job.spec, job.owner, state.nodes[node]):
            return False
        is_backing_off = job.id not in self._index.queue.jobs and any(each.retry_at_utc for each in job.replicas)
        if is_backing_off and not job.spec.has_groups:  # like any service, a group keeps its GPUs between runs
            return False
        own = (each for each in self._index.held_on(node) if each.replica.job == job.id)
        if not job.spec.shares_nodes and any(not (each.withdrawn or each.leaving) for each in own):
            return False
        is_within = self._owners.will_have_room(job)
        return is_within or any(is_exempt(self._index.state, job, each) for each in job.replicas)

    def _room(self, job: Job, node: NodeId, devices: tuple[DeviceShare, ...]) -> Room | None:
        """Return the room that the fewest departures make, beginning with those on the claimed devices."""
        state = self._index.state
        uuids = {share.uuid for share in devices}
        going = [
            instance
            for instance in self._index.held_on(node)
            if instance.withdrawn
            or instance.makes_room_for == job.id
            or state.jobs[instance.replica.job].replica(instance.replica.index).outcome is not None
        ]
        going.sort(key=lambda instance: (uuids.isdisjoint(share.uuid for share in instance.devices), instance.id))
        free = replace(self._index.free[node], replicas={})
        for count in range(len(going) + 1):
            free = free.given_back(going[count - 1]) if count else free
            usable = self.unreserved(job, node, free)
            if isinstance(found := fit(job.spec.requirements, state.nodes[node], usable), Choice):
                claimed = replace(
                    free, gpu_milli={uuid: milli if uuid in uuids else 0 for uuid, milli in free.gpu_milli.items()}
                )
                same = fit(job.spec.requirements, state.nodes[node], claimed)
                return Room(node, (same if isinstance(same, Choice) else found).devices, tuple(going[:count]))
        return None


def lender_of(state: ClusterState, job: Job, node: NodeId) -> JobId | None:
    """Return the job from whose reservation a job with claims borrows, if it is placed on this node."""
    for claim in job.claims:
        if claim.node == node:
            return claim.borrowed_from
    # A reservation lets its borrower pass on all its nodes, and another one may be free before the claimed one.
    for claim in job.claims:
        lender = None if claim.borrowed_from is None else state.jobs.get(claim.borrowed_from)
        reservation = None if lender is None else lender.reservation
        if reservation is not None and any(room.node == node for room in reservation.rooms):
            return claim.borrowed_from
    return None

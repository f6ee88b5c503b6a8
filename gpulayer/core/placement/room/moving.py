"""Find room on other nodes for the instances that move out of a need's way, and limit how often any do."""

from collections.abc import Callable, Collection, Iterable
from functools import cached_property
from typing import NamedTuple

from gpulayer.core.placement.cluster.site import Site
from gpulayer.core.placement.room.claims import Room
from gpulayer.core.placement.room.needs import Need, Urgency
from gpulayer.core.placement.room.places import Place
from gpulayer.core.placement.room.releases import UNKNOWN
from gpulayer.model.ids import AttemptId, NodeId
from gpulayer.model.jobs.replicas.replica import Assignment
from gpulayer.model.scheduling.quota import milli_of
from gpulayer.model.state.cluster import Job

MOVES_MAX = 8
# Room often appears by itself right after a submission.
WAIT_SECONDS = 5.0
# The least time between two rounds of moves in the cluster.
INTERVAL_SECONDS = 60.0

FindRoom = Callable[[Job, Collection[NodeId]], Room | None]
"""Returns unreserved room that is free now for another instance of a job, outside the given nodes."""


class Relocation(NamedTuple):
    instance: Assignment
    to: Room


class Moving:
    """The moves of one plan, which are all for one need."""

    def __init__(self, site: Site, find_room: FindRoom) -> None:
        self._site = site
        self._find_room = find_room
        self._has_moved = False
        self._has_room: dict[AttemptId, bool] = {}

    def allowed_at_utc(self, need: Need) -> float:
        """Return from when instances may move for a need, or UNKNOWN if there is nowhere to go."""
        site = self._site
        state = self._site.index.state
        is_possible = site.view.knows_traffic and len(state.nodes) > 1
        needs = need.job.spec.requirements
        could_help = needs.exclusive or (needs.gpus_milli and site.index.has_idle_gpus)
        is_wanted = could_help and need.urgency is not Urgency.DORMANT
        if not is_possible or not is_wanted or need.job.claims or self._has_moved:
            return UNKNOWN
        return max(need.job.submitted_at_utc + WAIT_SECONDS, self._next_round_utc)

    @cached_property
    def _next_round_utc(self) -> float:
        moved = [job for job in self._site.index.state.job_table.active.values() if job.moved_at_utc]
        instances = (instance for job in moved for replica in job.replicas for instance in replica.instances)
        if any(instance.makes_room_for and not instance.withdrawn for instance in instances):
            return UNKNOWN
        return max((job.moved_at_utc + INTERVAL_SECONDS for job in moved), default=0.0)

    def has_room_for(self, instance: Assignment) -> bool:
        if instance.id not in self._has_room:
            self._has_room[instance.id] = self._room(instance, ()) is not None
        return self._has_room[instance.id]

    def destinations(self, place: Place) -> list[Relocation] | None:
        """Return room outside the place for each of its movers, largest first, or None if some have none."""
        movers = [release.instances[0] for release in place.releases if release.how == "moves"]
        if len(movers) > MOVES_MAX:
            return None
        jobs = self._site.index.state.jobs
        claims = self._site.claims
        found: list[Relocation] = []
        for instance in sorted(movers, key=lambda each: (-milli_of(each), each.id)):
            if (room := self._room(instance, [spot.node for spot in place.spots])) is None:
                break
            found.append(Relocation(instance, room))
            claims.add(jobs[instance.replica.job], room)
        for instance, _ in found:
            claims.release(jobs[instance.replica.job])
        return found if len(found) == len(movers) else None

    def begin(self, moves: Iterable[Relocation]) -> None:
        for instance, room in moves:
            self._has_moved = True
            self._site.claims.add(self._site.index.state.jobs[instance.replica.job], room)

    def _room(self, instance: Assignment, excluded: Collection[NodeId]) -> Room | None:
        state = self._site.index.state
        mover = state.jobs[instance.replica.job]
        failed = mover.replica(instance.replica.index).failed_nodes(state.time_utc)
        return self._find_room(mover, {instance.node, *failed, *excluded})

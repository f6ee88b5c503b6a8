"""Decide which needs may reserve a place.

A reservation holds however the order changes, so it is an allocation made in advance, and has to be earned like one.
If every waiting job had one, a newcomer would wait behind a whole backlog, and an owner of long jobs would take over
each GPU that another owner's short jobs leave.
"""

from typing import NamedTuple

from gpulayer.core.placement.cluster.allowed_nodes import is_allowed, restriction_of
from gpulayer.core.placement.cluster.site import Site
from gpulayer.core.placement.explaining.permanence import permanent_obstacles
from gpulayer.core.placement.fitting.fit import left_of
from gpulayer.core.placement.room.finder import Finder
from gpulayer.core.placement.room.needs import Need, Urgency, must_answer
from gpulayer.core.placement.room.places import Place, cost_of, is_borrower
from gpulayer.core.placement.room.reservations import PlannedReservation
from gpulayer.model.ids import JobId
from gpulayer.model.nodes.node import Node
from gpulayer.model.scheduling.quota import limits_of
from gpulayer.model.state.cluster import Job

# How many needs have a reservation at a time. Services that must answer may have as many again.
RESERVATIONS_MAX = 16
# Every plan examines each reserved rank, so other jobs reserve nothing further once there are this many.
RANKS_MAX = 64
# For this long, a job does not settle for a much worse place while its weights are on their way to a better one.
FETCH_SECONDS = 1800.0


class Standing(NamedTuple):
    """How a need came to its turn."""

    is_ahead: bool = False
    """It precedes the fair order."""
    has_started: bool = False
    """The plan has just placed another replica of its job."""


class Entitlement:
    def __init__(self, site: Site) -> None:
        self._site = site
        self._state = site.index.state
        self._unserved: list[Job] = []
        self._can_ever_start: dict[JobId, bool] = {}

    def note_unserved(self, job: Job) -> None:
        """Note that a job has had its turn, and has a replica that got neither room nor a reservation."""
        self._unserved.append(job)

    def new_place(self, need: Need, finder: Finder, standing: Standing) -> Place | None:
        """Return the place that a need may reserve, if any."""
        place = self._new_place(need, finder, standing)
        # On a common host, anybody with a higher priority may take it, so only a known start is worth that risk.
        if (place is None or place.is_unknown) and self._site.lending.home_of(need.job):
            return self._new_place(need, finder.at_home(), standing) or place
        return place

    def reservations_beside(self, job: Job) -> list[PlannedReservation]:
        """Return the reservations that count against the same slots as the job's."""
        home_of = self._site.lending.home_of
        return [each for each in self._site.reservations.by_job.values() if home_of(each.job) == home_of(job)]

    def _new_place(self, need: Need, finder: Finder, standing: Standing) -> Place | None:
        job = need.job
        if not self._has_slot(need):
            return None
        # An owner's next job reserves for the sake of its expected start, or because it has the right to go first.
        # Any other reserves only where later jobs would take the room that it has begun to collect.
        is_next = self._is_owners_next(job, standing)
        if not is_next and not self._may_have_idle_room(job):
            return None
        rivals = [] if standing.is_ahead and not standing.has_started else self._rivals(job)
        if self._passes_a_rival_anywhere(need, rivals):
            return None
        if (place := finder.later(may_queue=is_next)) is None:
            return None
        may_go_first = is_next and standing.is_ahead
        gains_a_start_time = is_next and not place.is_unknown
        has_reason = may_go_first or gains_a_start_time or self.has_idle_room(need, place)
        if not has_reason or self._passes_a_rival(place, rivals) or self._awaits_weights(need, finder, place):
            return None
        return place

    def _has_slot(self, need: Need) -> bool:
        job = need.job
        reservations = self.reservations_beside(job)
        if self._site.claims.of(job) or (need.urgency is Urgency.DORMANT and job.reservation is None):
            return False
        if must_answer(job):
            return len(reservations) < 2 * RESERVATIONS_MAX
        reserved_ranks = sum(each.ranks for each in reservations if each.job.spec.priority == job.spec.priority)
        return len(reservations) < RESERVATIONS_MAX and reserved_ranks < RANKS_MAX

    def _may_have_idle_room(self, job: Job) -> bool:
        needs = job.spec.requirements
        is_anything_idle = self._site.index.has_idle_gpus or not needs.gpus_milli or needs.exclusive
        return is_anything_idle and not self._site.owners.is_exhausted(job)

    def _passes_a_rival_anywhere(self, need: Need, rivals: list[Job]) -> bool:
        """Return whether a rival waits for every kind of node, which saves the search."""
        if not rivals or self._site.owners.excess(need.job, need.ranks):
            return False  # room in its owner's limits is no rival's
        return any(self._waits_for_every_node(rival) and self.could_start(rival) for rival in rivals)

    def _passes_a_rival(self, place: Place, rivals: list[Job]) -> bool:
        nodes = [self._state.nodes[spot.node] for spot in place.spots]
        return any(self._could_use(rival, node) and self.could_start(rival) for rival in rivals for node in nodes)

    def _awaits_weights(self, need: Need, finder: Finder, place: Place) -> bool:
        """Return whether a node that lacks only the job's weights would have room much sooner."""
        now_utc = self._site.view.at_utc
        if not need.job.spec.requirements.weights or now_utc >= need.since_utc + FETCH_SECONDS:
            return False
        if (better := finder.without_weights().later(may_queue=False)) is None:
            return False
        cost, better_cost = (cost_of(each.releases, need.wait_cost, now_utc) for each in (place, better))
        return cost > 2 * better_cost + FETCH_SECONDS * need.wait_cost

    def may_keep(self, need: Need, place: Place) -> bool:
        """A service whose clients have left keeps only room that takes long to collect."""
        if need.urgency is not Urgency.DORMANT:
            return True
        is_slow = any(each.how == "ends" or is_borrower(each, need.job.id) for each in place.releases)
        return need.job.scaling.is_waking and (is_slow or self.has_idle_room(need, place))

    def has_idle_room(self, need: Need, place: Place) -> bool:
        """Return whether the place includes room that is free now, as opposed to that of the instances in its way."""
        job = need.job
        needs = need.job.spec.requirements
        if not place.spots:
            reservation = PlannedReservation(job, need.ranks, place, self._site.view.at_utc)
            return any(map(reservation.withheld, limits_of(self._state, job.owner)))
        going = [instance for release in place.releases for instance in release.instances]
        has_exclusive = needs.exclusive or any(each.is_exclusive for each in going)
        for spot in place.spots:
            nothing = self._site.index.free[spot.node].emptied()
            freed = nothing.exchanged(gone=(each for each in going if each.node == spot.node))
            if any(freed.gpu_milli.get(share.uuid, 0) < share.milli for share in spot.devices):
                return True
            # Seats are scarce only around exclusive jobs. One that is in the way here frees all that the spot needs.
            if has_exclusive and not any(each.is_exclusive for each in going if each.node == spot.node):
                return True
            # A job with GPUs usually finds the host's resources free, and later jobs leave it enough of them.
            has_idle_host = freed.cpus_milli < needs.cpus_milli or freed.memory_mib < needs.memory_mib
            if not needs.gpus_milli and (has_idle_host or freed.disk_mib < needs.disk_mib):
                return True
        return False

    def _is_owners_next(self, job: Job, standing: Standing) -> bool:
        if must_answer(job):
            return True
        is_under_way = standing.has_started or (job.tasks is not None and any(each.instances for each in job.replicas))
        if is_under_way or standing.is_ahead:
            return not is_under_way
        reserving = (each.job for each in self._site.reservations.by_job.values() if not must_answer(each.job))
        earlier = (each for each in (*reserving, *self._unserved) if each.owner == job.owner)
        return not any(each.spec.priority == job.spec.priority and self.could_start(each) for each in earlier)

    def _rivals(self, job: Job) -> list[Job]:
        """Return the unserved jobs of the same priority whose owners have a smaller share."""
        peers = [each for each in self._unserved if each.spec.priority == job.spec.priority and each.owner != job.owner]
        shares = {owner: self._site.owners.share(owner) for owner in {job.owner, *(each.owner for each in peers)}}
        return [each for each in peers if shares[each.owner] < shares[job.owner]]

    def _waits_for_every_node(self, job: Job) -> bool:
        kinds = (next(iter(nodes.values())) for nodes in self._site.index.makes.values())
        is_restricted = restriction_of(self._state, job.spec, job.owner) is not None
        return not is_restricted and all(self._could_use(job, node) for node in kinds)

    def _could_use(self, job: Job, node: Node) -> bool:
        devices = self._site.index.devices(job.spec.requirements, node.id, left_of(node))
        is_open = is_allowed(self._state, job.spec, job.owner, node) and not self._site.lending.borrows(job, node.id)
        return devices is not None and is_open

    def could_start(self, job: Job) -> bool:
        if job.id not in self._can_ever_start:
            self._can_ever_start[job.id] = permanent_obstacles(self._site.index, job) is None
        return self._can_ever_start[job.id]

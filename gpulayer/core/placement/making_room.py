"""Apply the queue's rule to each need that does not fit: stop what is in its way now, or reserve a place for later.

    the cheapest place that can be had now ──┐
                                             ├─> the cheaper of the two ─> stop and claim, or reserve
    its reserved place, or the cheapest one ─┘
    that is certain to be free later

Invariants:

- Nothing is stopped unless the need fits once it has gone. Only borrowers are stopped in advance.
- A reserved place only shrinks. It is given up when its job starts, gets a cheaper one now, or cannot have it.
- A promised start moves later only after something that the plan does not control.
- Plans over an unchanged cluster settle, and then write nothing to the log.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from functools import partial
from itertools import islice, takewhile
from typing import NamedTuple

from msgspec.structs import replace

from gpulayer.core.placement.claims import Room, lender_of
from gpulayer.core.placement.fit import Choice, fit, left_of
from gpulayer.core.placement.moving import FindRoom, Moving, Relocation
from gpulayer.core.placement.needs import (
    PATIENCE_SECONDS,
    RESERVATIONS_LEVEL,
    Need,
    Urgency,
    must_answer,
)
from gpulayer.core.placement.permanence import permanent_obstacles
from gpulayer.core.placement.places import Place, cost_of, is_borrower, start_by_utc
from gpulayer.core.placement.releases import HANDOVER_SECONDS, UNKNOWN, Release, Releases
from gpulayer.core.placement.reservations import Hold
from gpulayer.core.placement.search import Scope, Search, Site, cheapest_place
from gpulayer.model.cluster import Claim, Job, Reservation
from gpulayer.model.ids import JobId, NodeId
from gpulayer.model.pool import backoff_ends_utc, max_wait_seconds
from gpulayer.model.quota import LIMITED, limits_of
from gpulayer.model.replica import Assignment

# How many needs have a reservation at a time. Services that must answer may have as many again.
RESERVATIONS_MAX = 16
# How many needs of one plan may search without making room. This bounds its cost.
SEARCHES_MAX = 32
# Keeps a plan below the size limit of a log entry. The next plan continues.
ROOMS_MAX = 256
# After this long, a reservation that leaves GPUs idle is announced to the jobs concerned.
ANNOUNCE_SECONDS = 3600.0
# A promise that was missed is renewed for at least this long, so that a stuck stop does not fill the log.
RENEWAL_SECONDS_MIN = 60.0
# How often a search is repeated because the instances that it would move do not all fit elsewhere.
MOVE_TRIES_MAX = 3


class Clearing(NamedTuple):
    """What a plan stops and moves for one need."""

    need: Need
    places: tuple[Place, ...]
    """The room that the need claims. Empty if it has to wait for other instances too."""
    releases: tuple[Release, ...]
    moves: tuple[Relocation, ...] = ()


class Standing(NamedTuple):
    """How a need came to its turn."""

    is_ahead: bool = False
    """It precedes the fair order."""
    has_started: bool = False
    """The plan has just placed another replica of its job."""


class RoomMaker:
    def __init__(self, site: Site, find_room: FindRoom) -> None:
        self.clearings: list[Clearing] = []
        self.reserved: dict[JobId, Reservation | None] = {}
        """The reservations that the plan has made, confirmed or dropped."""
        self.found: dict[JobId, Place] = {}
        """The place that each job has reserved, or is getting."""
        self.again_at_utc = UNKNOWN
        """When a plan over the same state and traffic may differ."""
        self._site, self._state, self._now_utc = site, site.index.state, site.view.at_utc
        self._moving = Moving(site, find_room)
        self._unrestored = sorted(site.index.queue.reserving.values(), key=_seniority, reverse=True)
        self._unserved: list[Job] = []
        """The jobs that have had their turn, and have a replica that got neither room nor a reservation."""
        self.placed: set[JobId] = set()
        """The jobs of which the plan has placed a replica."""
        self.has_used_view = bool(self._unrestored)
        self._can_ever_start: dict[JobId, bool] = {}
        self._searches = self._rooms = 0

    # --- the reservations of earlier plans ------------------------------------------------------------------------

    def restore(self, priority: int, need_for: Callable[[Job], Need]) -> None:
        """Honour the replicated reservations of this priority and above, the oldest first."""
        site = self._site
        while self._unrestored and self._unrestored[-1].spec.priority >= priority:
            job = self._unrestored.pop()
            if site.claims.of(job) or job.id in self.placed:
                continue  # its claims stand for it, or it has been placed
            need = need_for(job) if job.id in site.index.queue.jobs else None
            has_slot = len(site.reservations.by_job) < 2 * RESERVATIONS_MAX
            place = self._reserved_place(need, self._releases(need)) if need and has_slot else None
            if need is None or place is None:
                self.reserved[job.id] = None
            else:
                site.reservations.add(Hold(job, need.ranks, place, self._now_utc))

    def note_placement(self, job: Job) -> None:
        """A placement ends the job's reservation, also when it is applied."""
        self._site.reservations.note_placement(job)
        self.placed.add(job.id)

    def _reserved_place(self, need: Need, releases: Releases) -> Place | None:
        reservation = need.job.reservation
        assert reservation is not None
        scope = self._later(need, releases)
        if not reservation.rooms:
            return self._within_limits(need, scope, Place(()))
        is_open = {room.node for room in reservation.rooms} <= set(self._site.open_nodes(need))
        if not is_open or len(reservation.rooms) != need.ranks:
            return None
        place = Search(self._site, need, scope).place_on(reservation.rooms)
        return place and self._within_limits(need, scope, place)

    def _shrunk(self, need: Need, releases: Releases, place: Place) -> Place:
        """Use room that has become free elsewhere in place of instances that the need is waiting for."""
        awaited = {release.id: release for release in place.releases}
        if not self._site.index.has_idle_gpus or not awaited:
            return place
        by_instance = {each.id: [release] for release in awaited.values() for each in release.instances}
        scope = self._later(need, releases)._replace(
            releases=lambda instance: by_instance.get(instance.id, ()),
            queued=lambda node: (each for each in self._queued(need, releases, node) if each.id in awaited),
        )
        idle_milli, needed_milli = self._site.index.idle_milli, need.job.spec.requirements.gpus_milli
        own = {spot.node for spot in place.spots}
        nodes = [node for node in self._site.open_nodes(need) if node in own or idle_milli[node] >= needed_milli]
        found = cheapest_place(self._site, need, scope, nodes)
        found = found and self._within_limits(need, scope, found)
        is_smaller = found is not None and found.spots and {each.id for each in found.releases} < awaited.keys()
        return found if found is not None and is_smaller else place

    # --- the rule -------------------------------------------------------------------------------------------------

    def make_room(self, need: Need, count: int, standing: Standing) -> list[Room] | None:
        """Make room for up to `count` replicas. Return it, or an empty list after a reservation, or None."""
        site, job = self._site, need.job
        hold = site.reservations.remove(job)
        if standing.has_started:
            need = need._replace(since_utc=self._now_utc)
        if hold is None and (self._searches >= SEARCHES_MAX or self._rooms >= ROOMS_MAX):
            return None
        releases = self._releases(need)
        self._look_again_at(need.since_utc + PATIENCE_SECONDS)
        self._look_again_at(releases.first_stop_utc())
        self._look_again_at(backoff_ends_utc(job))
        if need.urgency is Urgency.REQUESTS:
            self._look_again_at(need.since_utc + max_wait_seconds(job))

        # Reservations since then may have changed what the job's own can use.
        kept = self._reserved_place(need, releases) if hold is not None else None
        at_once, moves = self._places_now(need, releases, count // need.ranks, is_reserved=kept is not None)
        if kept is not None and kept.spots:
            later: Place | None = self._shrunk(need, releases, kept)
        else:
            later = self._new_place(need, releases, standing._replace(is_ahead=standing.is_ahead or kept is not None))

        if at_once and (later is None or not self._is_worth_waiting(need, later, at_once[0])):
            # Further replicas have no place of their own to wait for, unless there is one that is not due.
            if later is not None and not later.is_due(self._now_utc):
                at_once = list(takewhile(lambda each: not self._is_worth_waiting(need, later, each), at_once))
            return self._clear(need, at_once, moves, count)
        if later is not None and later.is_due(self._now_utc) and not _has_moves(later):
            return self._clear(need, [later], (), count)
        self._searches += 1
        if later is None or not self._is_worth_keeping(need, later):
            if job.reservation is not None and not site.claims.of(job) and job.id not in self.placed:
                self.reserved[job.id] = None
            if not site.owners.excess(job, need.ranks):
                self._unserved.append(job)
            return None
        self._reserve(need, later, is_same=kept is not None)
        if count > need.ranks:
            self._unserved.append(job)
        return []

    def hasten(self, need: Need) -> list[Room] | None:
        """Give a service with held requests other room, if the victim that it has claimed is slow to finish."""
        site, job, releases = self._site, need.job, self._releases(need)
        awaited = [release for room in site.claims.of(job) for each in room.awaited for release in releases.of(each)]
        if need.urgency is not Urgency.REQUESTS or not awaited:
            return None
        claims = site.claims.release(job)
        at_once, moves = self._places_now(need, releases, 1, is_reserved=False)
        stops = [release for place in at_once for release in place.releases if release.needs_command]
        # It has already cost one service its replica, so only a much shorter wait justifies another.
        if stops and max(each.stop_seconds for each in stops) * 2 < max(each.stop_seconds for each in awaited):
            return self._clear(need, at_once, moves, need.ranks)
        site.claims.hold(job, claims)
        return None

    def _is_worth_waiting(self, need: Need, later: Place, now: Place) -> bool:
        if later.is_unknown or _has_moves(later):
            return False
        if start_by_utc(now.releases, need.job.id, self._now_utc) > self._promise(need.job):
            return True
        wait_cost, now_utc = need.wait_cost, self._now_utc
        return cost_of(later.releases, wait_cost, now_utc) < cost_of(now.releases, wait_cost, now_utc)

    def _is_worth_keeping(self, need: Need, place: Place) -> bool:
        """A dormant service keeps only room that takes long to collect."""
        if need.urgency is not Urgency.DORMANT:
            return True
        is_slow = any(each.how == "ends" or is_borrower(each, need.job.id) for each in place.releases)
        return need.job.is_waking and (is_slow or self._has_idle_room(need, place))

    # --- places that can be had now -------------------------------------------------------------------------------

    def _places_now(
        self, need: Need, releases: Releases, most: int, *, is_reserved: bool
    ) -> tuple[list[Place], Sequence[Relocation]]:
        """Return up to `most` places, cheapest first. If instances must move, there is only one."""
        site, first_stop_utc = self._site, releases.first_stop_utc()
        moves_at_utc = self._moving.allowed_at_utc(need)
        self._look_again_at(moves_at_utc)
        may_move = moves_at_utc <= self._now_utc
        if first_stop_utc > self._now_utc and not may_move and not site.index.stopping and not site.stopped:
            return [], ()
        unmovable: set[NodeId] = set()

        def due(instance: Assignment) -> Iterator[Release]:
            yield from (release for release in releases.of(instance) if release.is_due(self._now_utc))
            if may_move and instance.node not in unmovable:
                yield from self._by_moving(releases, instance)

        # Only a service is worth stopping something for room that may be taken back.
        borrows = need.job.is_waking
        promised_utc = self._promise(need.job) if is_reserved else UNKNOWN
        scope = Scope(due, first_stop_utc, waits=False, moves=may_move, borrows=borrows, promised_utc=promised_utc)
        for tries in range(MOVE_TRIES_MAX + 1):
            may_move = may_move and tries < MOVE_TRIES_MAX
            places = self._search_now(need, scope, most)
            if not places or not _has_moves(places[0]):
                return list(_before_first_move(places)), ()
            if (moves := self._moving.destinations(places[0])) is not None and self._can_write(places[0]):
                return places[:1], moves
            unmovable.update(each.instances[0].node for each in places[0].releases if each.how == "moves")
        return [], ()

    def _search_now(self, need: Need, scope: Scope, most: int) -> list[Place]:
        site, nodes = self._site, self._site.open_nodes(need)
        if site.owners.excess(need.job, need.ranks):
            place = self._over_limit(need, scope, nodes)
            return [place] if place is not None and place.is_due(self._now_utc) else []
        if need.ranks > 1:
            return list(filter(None, [cheapest_place(site, need, scope, nodes)]))
        most = min(most, ROOMS_MAX - self._rooms, max(1, site.owners.room(need.job, most)))
        return list(islice(Search(site, need, scope).places(nodes), max(1, most)))

    def _by_moving(self, releases: Releases, instance: Assignment) -> Iterator[Release]:
        if (release := releases.by_moving(instance)) is not None and self._moving.has_room_for(instance):
            yield release

    def _can_write(self, place: Place) -> bool:
        """Return whether the feature level has a command for a place with moves."""
        only_moves = all(release.how in ("moves", "stopping") for release in place.releases)
        return self._state.feature_level >= RESERVATIONS_LEVEL or (only_moves and len(place.spots) == 1)

    def _clear(self, need: Need, places: Sequence[Place], moves: Sequence[Relocation], count: int) -> list[Room]:
        site, job = self._site, need.job
        if not site.claims.of(job):
            self._record(need, places[0], is_same=True)
        stopping = [place for place in places if any(release.needs_command for release in place.releases)]
        if stopping:
            # An earlier place has to be claimed too, because a later one may count on its victims.
            self._stop(need, places, [release for place in places for release in place.releases], moves)
        else:
            self._searches += 1
        rooms = [
            Room(spot.node, spot.devices, tuple(each for release in awaited for each in release.instances))
            for place in places
            for spot in place.spots
            for awaited in [(*spot.releases, *place.for_limits)]
        ]
        for room in rooms:
            site.claims.add(job, room)
        self._rooms += len(rooms) if stopping else 0
        if len(rooms) < count:
            self._unserved.append(job)
        return rooms

    def _stop(
        self, need: Need, claimed: Sequence[Place], releases: Sequence[Release], moves: Sequence[Relocation]
    ) -> None:
        stops = tuple(release for release in releases if release.needs_command)
        self.clearings.append(Clearing(need, tuple(claimed), stops, tuple(moves)))
        self._site.stopped.update((instance.id, need.job.id) for release in stops for instance in release.instances)
        self._moving.begin(moves)

    # --- places that are free later -------------------------------------------------------------------------------

    def _later(self, need: Need, releases: Releases) -> Scope:
        def certain(instance: Assignment) -> Iterator[Release]:
            return (release for release in releases.of(instance) if release.is_certain)

        queued = partial(self._queued, need, releases)
        return Scope(
            certain, releases.first_stop_utc(), waits=True, queued=queued, promised_utc=self._promise(need.job)
        )

    def _queued(self, need: Need, releases: Releases, node: NodeId) -> Iterator[Release]:
        """Yield the releases of the room that other jobs have reserved or claimed on a node."""
        site, found = self._site, []
        for hold in site.reservations.by_node.get(node, ()):
            if hold.binds(need.job):
                rooms = [room for rooms in hold.rooms.values() for room in rooms]
                at_utc = min(hold.start_by_utc, self._promise(hold.job))
                found.append(releases.after(hold.job, rooms, hold.needed_at_utc, at_utc))
        for other, _ in site.claims.on(node):
            if other.id != need.job.id and lender_of(other, node) != need.job.id:
                rooms = [other.assignment_on(room.node, room.devices) for room in site.claims.of(other)]
                found.append(releases.after(other, rooms, self._now_utc, self._promise(other)))
        return filter(None, found)

    def _promise(self, job: Job) -> float:
        """Return the start that a job has been promised, or UNKNOWN."""
        reservation = self.reserved.get(job.id, None if job.id in self.placed else job.reservation)
        at_utc = None if reservation is None else reservation.start_by_utc
        return UNKNOWN if at_utc is None or at_utc <= self._now_utc else at_utc

    def _new_place(self, need: Need, releases: Releases, standing: Standing) -> Place | None:
        """Return the place that a need may reserve, if any."""
        site, job = self._site, need.job
        slots = RESERVATIONS_MAX * (2 if must_answer(job) else 1)
        if len(site.reservations.by_job) >= slots or site.claims.of(job):
            return None
        if need.urgency is Urgency.DORMANT and job.reservation is None:
            return None
        # Reserving for a whole backlog would make every newcomer wait behind it, so the rest of a backlog reserves only
        # where room would otherwise be lost.
        is_next = self._is_owners_next(job, standing)
        may_lose_room = site.index.has_idle_gpus or not job.spec.requirements.gpus_milli
        if not is_next and not may_lose_room:
            return None
        place = self.later_place(need, releases, may_queue=is_next)
        if place is None:
            return None
        # The next job reserves for the sake of its expected start, or because it has a right to go first.
        is_entitled = is_next and (standing.is_ahead or not place.is_unknown)
        if not is_entitled and not self._has_idle_room(need, place):
            return None
        is_fair = (standing.is_ahead and not standing.has_started) or not self._would_pass_another_owner(job, place)
        return place if is_fair else None

    def later_place(
        self, need: Need, releases: Releases, *, may_queue: bool, respects_reservations: bool = True
    ) -> Place | None:
        """Return the cheapest place that is certain to be free, now or later."""
        site, nodes = self._site, self._site.open_nodes(need)
        scope = self._later(need, releases)._replace(promised_utc=UNKNOWN, respects_reservations=respects_reservations)
        if not may_queue:
            scope = scope._replace(queued=lambda node: ())
        if site.owners.excess(need.job, need.ranks):
            return self._over_limit(need, scope, nodes)
        if (place := cheapest_place(site, need, scope, nodes)) is not None:
            return place
        if self._state.feature_level < RESERVATIONS_LEVEL or self._moving.allowed_at_utc(need) > self._now_utc:
            return None

        # No place will be free by itself. One may be if services move away from it now, while there is room for them.
        def or_moving(instance: Assignment) -> Iterator[Release]:
            found = list(scope.releases(instance))
            yield from found or self._by_moving(releases, instance)

        place = cheapest_place(site, need, scope._replace(releases=or_moving, moves=True), nodes)
        return place if place is not None and self._moving.destinations(place) is not None else None

    def _over_limit(self, need: Need, scope: Scope, nodes: Collection[NodeId]) -> Place | None:
        """Return a place for a need above its owner's limits. The owner's own instances free both kinds of room."""

        def own(instance: Assignment) -> Iterator[Release]:
            return (each for each in scope.releases(instance) if each.job.owner == need.job.owner or _is_free(each))

        scopes = scope._replace(releases=own), scope
        places = filter(None, (cheapest_place(self._site, need, each, nodes) for each in scopes))
        found = filter(None, (self._within_limits(need, scope, place) for place in places))
        now_utc = self._now_utc
        return min(
            found, key=lambda each: (not each.spots, cost_of(each.releases, need.wait_cost, now_utc)), default=None
        )

    def _within_limits(self, need: Need, scope: Scope, place: Place) -> Place | None:
        def staying_put(instance: Assignment) -> Iterator[Release]:
            return (release for release in scope.releases(instance) if release.how != "moves")

        limits_scope = scope._replace(releases=staying_put)
        found = Search(self._site, need, limits_scope).within_limits(place)
        waits_for_limits = found is not None and any(release.how == "ends" for release in found.for_limits)
        if waits_for_limits and place.spots:
            # Other owners can use the nodes for as long as the job could not.
            return Search(self._site, need, limits_scope).within_limits(Place(()))
        return found

    def _is_owners_next(self, job: Job, standing: Standing) -> bool:
        if must_answer(job):
            return True
        is_under_way = standing.has_started or (job.tasks is not None and any(each.copies for each in job.replicas))
        if is_under_way or standing.is_ahead:
            return not is_under_way
        earlier = (hold.job for hold in self._site.reservations.by_job.values() if not must_answer(hold.job))
        alike = (each for each in (*earlier, *self._unserved) if _lane(each) == _lane(job))
        return not any(map(self._could_start, alike))

    def _would_pass_another_owner(self, job: Job, place: Place) -> bool:
        """Return whether an owner with a smaller share is waiting for these nodes, and has reserved nothing there."""
        owners, nodes = self._site.owners, [self._state.nodes[spot.node] for spot in place.spots]
        rivals = (each for each in self._unserved if each.spec.priority == job.spec.priority)
        for rival in rivals:
            if rival.owner != job.owner and owners.share(rival.owner) < owners.share(job.owner):
                usable = (node for node in nodes if rival.spec.node in (None, node.name))
                fits = any(isinstance(fit(rival.spec.requirements, node, left_of(node)), Choice) for node in usable)
                if fits and self._could_start(rival):
                    return True
        return False

    def _could_start(self, job: Job) -> bool:
        if job.id not in self._can_ever_start:
            self._can_ever_start[job.id] = permanent_obstacles(self._site.index, job) is None
        return self._can_ever_start[job.id]

    def _has_idle_room(self, need: Need, place: Place) -> bool:
        """Return whether the place includes room that is free now, as opposed to that of the instances in its way."""
        job, needs = need.job, need.job.spec.requirements
        if not place.spots:
            hold = Hold(job, need.ranks, place, self._now_utc)
            return any(hold.withheld(each) for each in LIMITED if each in limits_of(self._state, job.owner))
        for spot in place.spots:
            gone = [each for release in place.releases for each in release.instances if each.node == spot.node]
            freed = left_of(self._state.nodes[spot.node]).emptied().exchanged(gone=gone)
            if any(freed.gpu_milli.get(share.uuid, 0) < share.milli for share in spot.devices):
                return True
            lacks_host = freed.cpus_milli < needs.cpus_milli or freed.memory_mib < needs.memory_mib
            if not needs.gpus_milli and (lacks_host or freed.disk_mib < needs.disk_mib):
                return True
        return False

    def _reserve(self, need: Need, place: Place, *, is_same: bool) -> None:
        hold = Hold(need.job, need.ranks, place, self._now_utc)
        self._site.reservations.add(hold)
        self._record(need, place, is_same=is_same)
        for release in place.releases:
            self._look_again_at(release.at_utc)
        if self._state.feature_level < RESERVATIONS_LEVEL:
            return
        early = [release for release in place.releases if release.how == "moves"]
        for release in place.releases:
            if is_borrower(release, need.job.id) and release.is_due(self._now_utc):
                recall_utc = hold.needed_at_utc - release.stop_seconds_max - HANDOVER_SECONDS
                self._look_again_at(recall_utc)
                early += [release] if recall_utc <= self._now_utc else []
        if early:
            self._stop(need, (), early, self._moving.destinations(place) or ())

    # --- what is written to the log -------------------------------------------------------------------------------

    def _record(self, need: Need, place: Place, *, is_same: bool) -> None:
        job, now_utc = need.job, self._now_utc
        self.found[job.id] = place
        old = None if job.id in self.placed else job.reservation
        is_momentary = place.is_due(now_utc) and not any(release.needs_command for release in place.releases)
        if is_momentary and old is None and not must_answer(job) and _stops_soon(place):
            return
        rooms = tuple(Claim(node=spot.node, devices=spot.devices) for spot in place.spots)
        is_same = is_same or (old is not None and old.rooms == rooms)
        # The age of a reservation decides who goes first, so one that newly queues behind another begins again.
        is_new = old is None or (not is_same and any(release.is_queued for release in place.releases))
        new = Reservation(
            rooms=rooms,
            since_utc=now_utc if old is None or is_new else old.since_utc,
            start_by_utc=self._start_by(job, place, old if is_same else None),
            is_announced=old is not None and old.is_announced,
        )
        if not new.is_announced and place.spots and self._has_idle_room(need, place):
            self._look_again_at(new.since_utc + ANNOUNCE_SECONDS)
            new = replace(new, is_announced=now_utc >= new.since_utc + ANNOUNCE_SECONDS)
        self._look_again_at(new.start_by_utc or UNKNOWN)
        self.reserved[job.id] = new

    def _start_by(self, job: Job, place: Place, old: Reservation | None) -> float | None:
        now_utc = self._now_utc
        at_utc = start_by_utc(place.releases, job.id, now_utc) if place.spots else UNKNOWN
        if at_utc == UNKNOWN:
            return None
        if old is None or old.start_by_utc is None:
            return at_utc
        if old.start_by_utc <= now_utc:
            return max(at_utc, now_utc + RENEWAL_SECONDS_MIN)
        # The state does not say how far a stop has got, so the estimate for one slips with every plan.
        settled_utc = max((each.latest_utc for each in place.releases if not each.is_due(now_utc)), default=now_utc)
        is_kept = settled_utc <= old.start_by_utc and at_utc > old.start_by_utc - HANDOVER_SECONDS
        return old.start_by_utc if is_kept else at_utc

    def _releases(self, need: Need) -> Releases:
        self.has_used_view = True
        return Releases(self._site.index, self._site.view, need, self._site.stopped)

    def _look_again_at(self, at_utc: float) -> None:
        if at_utc > self._now_utc:
            self.again_at_utc = min(self.again_at_utc, at_utc)


def _seniority(job: Job) -> tuple[int, float, JobId]:
    assert job.reservation is not None
    return -job.spec.priority, job.reservation.since_utc, job.id


def _lane(job: Job) -> tuple[int, str]:
    return job.spec.priority, job.owner


def _has_moves(place: Place) -> bool:
    return any(release.how == "moves" for release in place.releases)


def _before_first_move(places: Sequence[Place]) -> Iterator[Place]:
    return takewhile(lambda place: not _has_moves(place), places)


def _is_free(release: Release) -> bool:
    return release.how == "stopping"


def _stops_soon(place: Place) -> bool:
    return all(release.stop_seconds <= RENEWAL_SECONDS_MIN for release in place.releases)

"""Apply the queue's rule to each need that does not fit: stop what is in its way now, or reserve a place for later.

    the cheapest place that can be had now ──┐
                                             ├─> the cheaper of the two ─> stop and claim, or reserve
    its reserved place, or the cheapest one ─┘
    that is certain to be free later

A *need* is the next replica of a waiting job, or all ranks of a gang. A *place* is the nodes and GPUs where it could
run, with the *releases* that free them: for each instance in the way, when it can go and at what loss. To *claim* a
place is to hold it while those instances stop. To *reserve* one is to wait for it, and to *promise* the job a start
time. Work that uses a reserved place meanwhile is a *borrower*. A *mover* can make way by going to another node.
A place is *due* once every instance in its way is stopping, or may be stopped now. It has one *spot* for each rank, or
none while the need waits for room in its owner's limits.

For example, a training needs 4 GPUs. On gpu1 it could preempt a batch job, which would lose three hours of work. On
gpu2 a job reaches its time limit in ten minutes. Waiting costs less, so the training reserves gpu2. Each later plan
calls `restore` for that reservation, and then `make_room` compares the two again. Had gpu1's job just saved a
checkpoint, `make_room` would have added a `Clearing`, which the leader commits as a stop and a claim.

A `RoomMaker` lasts for one plan, and changes only that plan's model of the cluster, the *site*. Begin with `make_room`.

Invariants:

- Nothing is stopped unless the need fits once it has gone. Only borrowers and movers go in advance.
- A reserved place only shrinks. It is given up when its job starts, gets a cheaper one now, or cannot have it. If its
  wait was a guess, it also gives way to a place with a known wait and less than half of its cost.
- Plans over an unchanged cluster settle, and then write nothing to the log.
"""

from collections import Counter
from collections.abc import Callable, Sequence
from itertools import takewhile
from typing import NamedTuple

from gpulayer.core.placement.cluster.site import Site
from gpulayer.core.placement.fitting.fit import Free
from gpulayer.core.placement.room.claims import Room
from gpulayer.core.placement.room.entitlement import RESERVATIONS_MAX, Entitlement, Standing
from gpulayer.core.placement.room.finder import Finder
from gpulayer.core.placement.room.moving import FindRoom, Moving, Relocation
from gpulayer.core.placement.room.needs import Need, Urgency, is_preemptible_batch
from gpulayer.core.placement.room.places import Place, Spot, breaks_promise, cost_of, is_borrower
from gpulayer.core.placement.room.promises import Promises
from gpulayer.core.placement.room.releases import HANDOVER_SECONDS, UNKNOWN, Release
from gpulayer.core.placement.room.reservations import PlannedReservation
from gpulayer.model.ids import JobId, NodeId
from gpulayer.model.scheduling.guests import Tenure
from gpulayer.model.scheduling.pool import backoff_ends_utc
from gpulayer.model.state.cluster import Job
from gpulayer.model.state.stored_job import Reservation

# How many needs of one plan may search without making room. This bounds its cost.
SEARCHES_MAX = 32
# Keeps a plan below the size limit of a log entry. The next plan continues.
ROOMS_MAX = 256
# A plan that stops something begins no further search after examining this many nodes. The next plan follows at once.
VISITS_MAX = 100


class Clearing(NamedTuple):
    """What a plan stops and moves for one need."""

    need: Need
    places: tuple[Place, ...]
    """The room that the need claims. Empty if it has to wait for other instances too."""
    releases: tuple[Release, ...]
    moves: tuple[Relocation, ...] = ()


class RoomMaker:
    def __init__(self, site: Site, find_room: FindRoom) -> None:
        self._site = site
        self._state = site.index.state
        self._now_utc = site.view.at_utc
        self.clearings: list[Clearing] = []
        self.promises = Promises(self._state, self._now_utc)
        self.has_used_view = False
        """Whether the plan depends on the time and the traffic (view.py), and not only on the replicated state."""
        self._moving = Moving(site, find_room)
        self._entitlement = Entitlement(site)
        self._unrestored = sorted(site.index.queue.reserving.values(), key=_seniority, reverse=True)
        """The jobs whose reservations `restore` has not reached yet. The last one is next."""
        self._free_when_restored: dict[JobId, list[Free]] = {}
        """What was free on each node of a restored place, to see whether this plan has changed those nodes since."""
        self._disturbed: set[JobId] = set()
        """The jobs that are waiting for a fault of their place to pass."""
        self._again_at_utc = site.reservations.model_rooms.changes_at_utc
        self._searches = Counter[frozenset[NodeId]]()
        """By `Lending.home_of`."""
        self._searches_of_guests = 0
        self._rooms = 0

    @property
    def again_at_utc(self) -> float:
        """When a plan over the same state and traffic may differ."""
        return min(self._again_at_utc, self.promises.next_change_utc())

    def finder(self, need: Need) -> Finder:
        self.has_used_view = True
        return Finder(self._site, need, self._moving, self.promises.start_by_utc)

    def can_ever_start(self, job: Job) -> bool:
        return self._entitlement.could_start(job)

    def restore(self, priority: int, need_for: Callable[[Job], Need]) -> None:
        """Honour the replicated reservations of this priority and above, the oldest first."""
        site = self._site
        while self._unrestored and self._unrestored[-1].spec.priority >= priority:
            job = self._unrestored.pop()
            if site.claims.of(job) or (reservation := self.promises.of(job)) is None:
                continue  # its claims stand for it, or it has been placed
            has_slot = len(self._entitlement.reservations_beside(job)) < 2 * RESERVATIONS_MAX
            if has_slot and job.id in site.index.queue.jobs:
                self._restore_one(need_for(job), job, reservation)
            else:
                self.promises.drop(job)

    def _restore_one(self, need: Need, job: Job, reservation: Reservation) -> None:
        site = self._site
        if (place := self.finder(need).reserved(reservation)) is not None:
            site.reservations.add(PlannedReservation(job, need.ranks, place, self._now_utc))
            self._free_when_restored[job.id] = [site.index.free[spot.node] for spot in place.spots]
        elif self._has_fault(reservation) and self.promises.outlasts_fault(job, reservation):
            # The place is unusable now, but the job keeps what it has collected there.
            spots = tuple(Spot(room.node, room.devices, ()) for room in reservation.rooms)
            site.reservations.add(PlannedReservation(job, need.ranks, Place(spots), self._now_utc))
            self._disturbed.add(job.id)
        else:
            self.promises.drop(job)

    def _has_fault(self, reservation: Reservation) -> bool:
        """Return whether a part of a place has a fault that may pass. A single GPU is not worth waiting for."""
        nodes = [self._state.nodes.get(room.node) for room in reservation.rooms]
        uuids = {share.uuid for room in reservation.rooms for share in room.devices}
        if len(uuids) < 2 or any(node is None or node.closed or node.lost_at_utc is not None for node in nodes):
            return False
        devices = (each for node in filter(None, nodes) for each in node.capabilities.accelerators)
        is_node_away = any(room.node in self._site.closed for room in reservation.rooms)
        return is_node_away or any(each.uuid in uuids and (each.unhealthy or each.foreign_milli) for each in devices)

    def note_placement(self, job: Job) -> None:
        self._site.reservations.note_placement(job)
        self.promises.placed.add(job.id)

    # --- the rule -------------------------------------------------------------------------------------------------

    def make_room(self, need: Need, count: int, standing: Standing) -> bool:
        """Claim room for up to `count` replicas, or reserve a place. Return whether the need got either.

        `standing` says how the need came to its turn. entitlement.py decides from that whether it may reserve.
        """
        site = self._site
        job = need.job
        if job.id in self._disturbed and job.id in site.reservations.by_job:
            return True
        reservation = site.reservations.remove(job)
        home = site.lending.home_of(job)
        if reservation is None and (self._has_done_enough() or self._searches[home] >= SEARCHES_MAX):
            return False
        if standing.has_started:
            need = need._replace(since_utc=self._now_utc, has_started=True)
        finder = self.finder(need)
        self._note_deadlines(need, finder)

        # 0. A member does not wait, or stop anybody else, while her team's guests have the room.
        most = min(count // need.ranks, max(1, ROOMS_MAX - self._rooms))
        if home and (lent := self._lent_places(need, finder, most)):
            self._clear(need, lent, (), count)
            return True

        # 1. Find the two candidates.
        kept = None if reservation is None else self._still_reserved(reservation, finder)
        at_once, moves = finder.now(most, by_utc=UNKNOWN if kept is None else self.promises.start_by_utc(job))
        later = self._later_place(need, finder, kept, standing)

        # 2. Take room now, unless waiting costs less. The reserved place itself may be due.
        if better := self._better_than_waiting(need, at_once, later):
            self._clear(need, better, moves, count)
            return True
        if later is not None and self._is_due(later):
            self._clear(need, [later], (), count)
            return True

        # 3. Otherwise reserve.
        self._searches[home] += 1
        if later is not None and self._entitlement.may_keep(need, later):
            self._reserve(need, later, is_continued=kept is not None and bool(kept.spots) == bool(later.spots))
            count -= need.ranks
        elif not site.claims.of(job):
            self.promises.drop(job)
        if count > 0 and not site.owners.excess(job, need.ranks):
            self._entitlement.note_unserved(job)
        return job.id in site.reservations.by_job

    def make_room_as_guest(self, need: Need, count: int) -> bool:
        """Claim room on other teams' hosts, if it can be had now. A guest reserves none, and moves nothing."""
        if self._has_done_enough() or self._searches_of_guests >= SEARCHES_MAX:
            return False
        lending = self._site.lending
        # The other ranks of a gang may be on common hosts.
        finder = self.finder(need._replace(only_on=Tenure.BORROWED) if need.ranks == 1 else need)
        self._note_deadlines(need, finder)
        found = finder.now_without_moves(min(count // need.ranks, ROOMS_MAX - self._rooms))
        places = [place for place in found if any(lending.borrows(need.job, spot.node) for spot in place.spots)]
        if places:
            self._claim(need, places, ())
        else:
            self._searches_of_guests += 1
        return bool(places)

    def _has_done_enough(self) -> bool:
        return self._rooms >= ROOMS_MAX or (bool(self.clearings) and self._site.visits.total() >= VISITS_MAX)

    def _lent_places(self, need: Need, finder: Finder, most: int) -> list[Place]:
        def keeps_promise(place: Place) -> bool:
            return not breaks_promise(place.releases, need.job.id, self._now_utc, self.promises.start_by_utc(need.job))

        # A later place may count on the releases of an earlier one.
        in_time = list(takewhile(keeps_promise, finder.at_home().instead_of_guests(most)))
        return in_time if any(release.is_guest for place in in_time for release in place.releases) else []

    def hasten(self, need: Need) -> bool:
        """Give a service with held requests other room, if the victim that it has claimed is slow to finish."""
        site = self._site
        job = need.job
        if need.urgency is not Urgency.REQUESTS:
            return False
        finder = self.finder(need)
        instances = (instance for room in site.claims.of(job) for instance in room.awaited)
        awaited = [release for instance in instances for release in finder.releases.of(instance)]
        if not any(release.stop_seconds > release.job.spec.stop_seconds for release in awaited):
            return False
        claims = site.claims.release(job)
        at_once, moves = finder.now(1)
        releases = [release for place in at_once for release in place.releases]
        # It has already cost one service its replica, so only a much shorter wait justifies another.
        is_quicker = 2 * _stop_seconds(releases) < _stop_seconds(awaited)
        if is_quicker and any(release.needs_command for release in releases):
            self._clear(need, at_once, moves, need.ranks)
            return True
        site.claims.hold(job, claims)
        return False

    def _still_reserved(self, reservation: PlannedReservation, finder: Finder) -> Place | None:
        """Return a restored place as the turns since then have left it."""
        site = self._site
        job = reservation.job
        before = zip(reservation.place.spots, self._free_when_restored[job.id], strict=True)
        is_untouched = all(site.index.free[spot.node] is free for spot, free in before)
        # These also depend on other reservations, which leave the nodes as they are.
        is_dependent = reservation.after or is_preemptible_batch(job) or site.owners.has_limits(job.owner)
        if is_untouched and not is_dependent and not site.stopped:
            return reservation.place
        assert job.reservation is not None
        return finder.reserved(job.reservation, after=reservation.after)

    def _later_place(self, need: Need, finder: Finder, kept: Place | None, standing: Standing) -> Place | None:
        """Return the place for which the need would wait: the one that it has reserved, or else a new one."""
        if kept is None:
            return self._entitlement.new_place(need, finder, standing)
        if kept.spots:
            return self._measurably_sooner(need, finder, kept) or finder.shrunk(kept)
        # So far it has reserved only room in its owner's limits, and goes on collecting that until it gets a place.
        found = self._entitlement.new_place(need, finder, standing._replace(is_ahead=True))
        if found is None and kept.for_limits and self._entitlement.could_start(need.job):
            return kept
        return found

    def _measurably_sooner(self, need: Need, finder: Finder, kept: Place) -> Place | None:
        """Return a much better place than one that was chosen by a guess. Another guess is no reason to change."""
        if not kept.is_guessed or not self._entitlement.has_idle_room(need, kept):
            return None
        other = finder.later(may_queue=False)
        if other is None or not other.spots or other.is_guessed or other.has_moves:
            return None
        cost, kept_cost = (cost_of(each.releases, need.wait_cost, self._now_utc) for each in (other, kept))
        return other if 2 * cost < kept_cost else None

    def _is_due(self, later: Place) -> bool:
        return later.is_due(self._now_utc) and not later.has_moves

    def _better_than_waiting(self, need: Need, at_once: list[Place], later: Place | None) -> list[Place]:
        """Return those of the places that can be had now which the need takes instead of `later`."""
        if later is None:
            return at_once
        cheaper = list(takewhile(lambda place: not self._is_worth_waiting(need, later, place), at_once))
        # A place that is due involves no wait, and serves only one need. The further replicas take theirs in any case.
        return at_once if cheaper and self._is_due(later) else cheaper

    def _is_worth_waiting(self, need: Need, later: Place, now: Place) -> bool:
        """Compare the two candidates. A cost adds the work that the releases lose to the need's own wait."""
        if later.is_unknown or later.has_moves:
            return False
        if breaks_promise(now.releases, need.job.id, self._now_utc, self.promises.start_by_utc(need.job)):
            return True
        wait_cost = need.wait_cost
        now_utc = self._now_utc
        # However much would be lost, `--preemptible` must not turn into hours of waiting.
        if any(release.at_utc > max(now_utc, need.patient_until_utc) for release in later.releases):
            return False
        return cost_of(later.releases, wait_cost, now_utc) < cost_of(now.releases, wait_cost, now_utc)

    # --- its effects ----------------------------------------------------------------------------------------------

    def _clear(self, need: Need, places: Sequence[Place], moves: Sequence[Relocation], count: int) -> None:
        """Stop what is in the way of these places, and claim them. `count` is how many replicas the job lacks."""
        if not self._site.claims.of(need.job):
            self.promises.make(need.job, places[0], is_continued=True, leaves_room_idle=False)
        self._claim(need, places, moves)
        if len(places) * need.ranks < count:
            self._entitlement.note_unserved(need.job)

    def _claim(self, need: Need, places: Sequence[Place], moves: Sequence[Relocation]) -> None:
        site = self._site
        job = need.job
        # The job may use a part of its owner's limits that is reserved for another job, which can then take it back.
        if (lender := site.owners.lender(job, 1, starts_now=False)) is not None:
            places = [place.lent_by(lender) for place in places]
        releases = [release for place in places for release in place.releases]
        if any(release.needs_command for release in releases):
            self._stop(need, places, releases, moves)
            self._rooms += len(places) * need.ranks
        else:  # everything in the way is already stopping, so the claim lasts only for this plan
            self._searches[site.lending.home_of(job)] += 1
        for place in places:
            for spot in place.spots:
                awaited = (each for release in (*spot.releases, *place.for_limits) for each in release.instances)
                site.claims.add(job, Room(spot.node, spot.devices, tuple(awaited)))

    def _reserve(self, need: Need, place: Place, *, is_continued: bool) -> None:
        """Keep the place from later needs. `is_continued` means that it follows from the job's last reservation."""
        reservation = PlannedReservation(need.job, need.ranks, place, self._now_utc)
        self._site.reservations.add(reservation)
        leaves_room_idle = bool(place.spots) and self._entitlement.has_idle_room(need, place)
        self.promises.make(need.job, place, is_continued=is_continued, leaves_room_idle=leaves_room_idle)
        for release in place.releases:
            self.look_again_at(release.at_utc)
        self._stop_in_advance(need, place, reservation)

    def _stop_in_advance(self, need: Need, place: Place, reservation: PlannedReservation) -> None:
        """Send movers away while there is room for them, and borrowers so early that they do not delay the start."""
        early = [release for release in place.releases if release.how == "moves"]
        for release in place.releases:
            if is_borrower(release, need.job.id) and release.is_due(self._now_utc):
                recall_utc = reservation.needed_at_utc - release.stop_seconds_max - HANDOVER_SECONDS
                self.look_again_at(recall_utc)
                if recall_utc <= self._now_utc:
                    early.append(release)
        if early:
            self._stop(need, (), early, self._moving.destinations(place) or ())

    def _stop(
        self, need: Need, claimed: Sequence[Place], releases: Sequence[Release], moves: Sequence[Relocation]
    ) -> None:
        stops = tuple(release for release in releases if release.needs_command)
        self.clearings.append(Clearing(need, tuple(claimed), stops, tuple(moves)))
        self._site.stopped.update((instance.id, release) for release in stops for instance in release.instances)
        self._moving.begin(moves)

    def _note_deadlines(self, need: Need, finder: Finder) -> None:
        """Note the times from which the need may do more than it may now."""
        self.look_again_at(need.patient_until_utc)
        self.look_again_at(finder.first_stop_utc)
        self.look_again_at(self._moving.allowed_at_utc(need))
        self.look_again_at(backoff_ends_utc(need.job))

    def look_again_at(self, at_utc: float) -> None:
        """Ask for another plan at this time, even if the state does not change."""
        if at_utc > self._now_utc:
            self._again_at_utc = min(self._again_at_utc, at_utc)


def _seniority(job: Job) -> tuple[int, float, JobId]:
    assert job.reservation is not None
    return -job.spec.priority, job.reservation.since_utc, job.id


def _stop_seconds(releases: Sequence[Release]) -> float:
    return max((release.stop_seconds for release in releases), default=0.0)

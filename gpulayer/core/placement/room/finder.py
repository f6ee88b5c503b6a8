"""Ask the search (search.py) the three questions that a need has.

- Which places could it have now, if what is in their way were stopped or moved?
- Which place is certain to be free later?
- What is still in the way of the place that it has reserved?

The package's docstring defines *need*, *place* and *release*. The questions differ in their *scope*: the releases that
the search may use. For example, a training needs two GPUs. `now` may use only the releases that are due, such as the
preemption of a batch job. `later` may also wait for a job's time limit. `reserved` checks the place that it then got.

A release is *due* if its instance is stopping or may be stopped now, and *certain* if a reservation can rely on it. A
job's *promise* is its reservation's expected start. A `Place` without spots waits only for its owner's limits, and
keeps no node. making_room.py is the main caller.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from functools import partial
from itertools import islice, takewhile

from msgspec.structs import replace

from gpulayer.core.placement.cluster.site import Site
from gpulayer.core.placement.fitting.fit import without_weights
from gpulayer.core.placement.room.moving import Moving, Relocation
from gpulayer.core.placement.room.needs import Need
from gpulayer.core.placement.room.places import Place, breaks_promise, cost_of
from gpulayer.core.placement.room.releases import UNKNOWN, Release, Releases
from gpulayer.core.placement.room.reservations import NO_NODE
from gpulayer.core.placement.room.search import Scope, Search, cheapest_place
from gpulayer.model.ids import JobId, NodeId
from gpulayer.model.jobs.replicas.replica import Assignment
from gpulayer.model.scheduling.guests import Tenure
from gpulayer.model.state.cluster import Job
from gpulayer.model.state.stored_job import Claim, Reservation

# How often a search is repeated because the instances that it would move do not all fit elsewhere.
MOVE_TRIES_MAX = 3


class Finder:
    """Finds places for one need, in the cluster as the plan has left it. It changes nothing."""

    def __init__(self, site: Site, need: Need, moving: Moving, promised_utc: Callable[[Job], float]) -> None:
        """`promised_utc` returns the start that a job has been promised, or UNKNOWN."""
        self.releases = Releases(site.index, site.view, need, site.stopped)
        self.first_stop_utc = self.releases.first_stop_utc()
        self._site = site
        self._need = need
        self._now_utc = site.view.at_utc
        self._moving = moving
        self._promised_utc = promised_utc

    def without_weights(self) -> Finder:
        """Return a finder for the same need, as if every node had its weights."""
        job = replace(self._need.job, spec=without_weights(self._need.job.spec))
        return Finder(self._site, self._need._replace(job=job), self._moving, self._promised_utc)

    def at_home(self) -> Finder:
        """Return a finder for the same need on the hosts of its owner's teams."""
        return Finder(self._site, self._need._replace(only_on=Tenure.OWN), self._moving, self._promised_utc)

    # --- now ------------------------------------------------------------------------------------------------------

    def now(self, most: int, *, by_utc: float = UNKNOWN) -> tuple[list[Place], Sequence[Relocation]]:
        """Return up to `most` places, cheapest first. If instances must move, there is only one.

        A place that would be free later than `by_utc` is a last resort.
        """
        site = self._site
        may_move = self._moving.allowed_at_utc(self._need) <= self._now_utc
        is_anything_going = bool(site.index.stopping or site.stopped)
        if self.first_stop_utc > self._now_utc and not may_move and not is_anything_going:
            return [], ()
        # Only a woken service is worth stopping something for room that may be taken back.
        borrows = self._need.job.scaling.is_waking
        scope = Scope(self._due, self.first_stop_utc, waits=False, moves=may_move, borrows=borrows, promised_utc=by_utc)
        if may_move and (found := self._now_with_moves(scope, most)) is not None:
            return found
        return self._search_now(scope, most), ()

    def instead_of_guests(self, most: int) -> list[Place]:
        """Return up to `most` places that would be free by now if the need's team had lent nothing."""

        def guests(instance: Assignment) -> Iterator[Release]:
            return (release for release in self._due(instance) if release.is_guest or release.how == "stopping")

        return self._now_by(guests, most)

    def now_without_moves(self, most: int) -> list[Place]:
        is_anything_going = bool(self._site.index.stopping or self._site.stopped)
        return self._now_by(self._due, most) if is_anything_going or self.first_stop_utc <= self._now_utc else []

    def _now_by(self, releases: Callable[[Assignment], Iterable[Release]], most: int) -> list[Place]:
        borrows = self._need.job.scaling.is_waking
        return self._search_now(Scope(releases, self.first_stop_utc, waits=False, borrows=borrows), most)

    def _now_with_moves(self, scope: Scope, most: int) -> tuple[list[Place], Sequence[Relocation]] | None:
        """Search with moves allowed. Return None if, in every try, the cheapest place needs impossible moves."""
        unmovable = frozenset[NodeId]()
        for _ in range(MOVE_TRIES_MAX):
            releases = partial(self._due_or_moving, unmovable)
            places = self._search_now(scope._replace(releases=releases), most)
            if not places or not places[0].has_moves:
                return list(takewhile(lambda place: not place.has_moves, places)), ()
            cheapest = places[0]
            moves = self._moving.destinations(cheapest)
            if moves is not None:
                return [cheapest], moves
            unmovable |= {each.instances[0].node for each in cheapest.releases if each.how == "moves"}
        return None

    def _due(self, instance: Assignment) -> Iterator[Release]:
        return (release for release in self.releases.of(instance) if release.is_due(self._now_utc))

    def _due_or_moving(self, unmovable: Collection[NodeId], instance: Assignment) -> Iterator[Release]:
        yield from self._due(instance)
        if instance.node not in unmovable:
            yield from self._by_moving(instance)

    def _search_now(self, scope: Scope, most: int) -> list[Place]:
        site = self._site
        need = self._need
        nodes = site.open_nodes(need)
        if site.owners.excess(need.job, need.ranks):
            place = self._over_limit(scope, nodes)
            return [place] if place is not None and place.is_due(self._now_utc) else []
        if need.ranks > 1:
            place = cheapest_place(site, need, scope, nodes)
            return [] if place is None else [place]
        return list(islice(Search(site, need, scope).places(nodes), max(1, site.owners.room(need.job, most))))

    def _by_moving(self, instance: Assignment) -> Iterator[Release]:
        if (release := self.releases.by_moving(instance)) is not None and self._moving.has_room_for(instance):
            yield release

    # --- later ----------------------------------------------------------------------------------------------------

    def later(self, *, may_queue: bool, respects_reservations: bool = True) -> Place | None:
        """Return the cheapest place that is certain to be free. With `may_queue`, other jobs may get it first."""
        site = self._site
        need = self._need
        nodes = site.open_nodes(need)
        scope = self._certain(None if may_queue else ())._replace(respects_reservations=respects_reservations)
        if site.owners.excess(need.job, need.ranks):
            return self._over_limit(scope, nodes)
        if (place := cheapest_place(site, need, scope, nodes)) is not None:
            return place
        if self._moving.allowed_at_utc(need) > self._now_utc:
            return None

        # No place will be free by itself. One may be if services move away from it now, while there is room for them.
        def or_moving(instance: Assignment) -> Iterator[Release]:
            yield from list(scope.releases(instance)) or self._by_moving(instance)

        place = cheapest_place(site, need, scope._replace(releases=or_moving, moves=True), nodes)
        return place if place is not None and self._moving.destinations(place) is not None else None

    def reserved(self, reservation: Reservation, after: Collection[JobId] | None = None) -> Place | None:
        """Return the reserved place, or None if it can no longer be had. It may queue only `after` these jobs."""
        site = self._site
        need = self._need
        scope = self._certain(after)._replace(promised_utc=self._promised_utc(need.job))
        if not reservation.rooms:
            return self._within_limits(scope, Place(()))
        nodes = [room.node for room in reservation.rooms]
        if len(nodes) != need.ranks or len(site.open_nodes(need, among=nodes)) != len(nodes):
            return None
        if not site.owners.excess(need.job, need.ranks):
            return Search(site, need, scope).place_on(reservation.rooms)
        # A need that waits only for stops starts before its owner's older reservations, and is not charged for them.
        for each in (self._only_stopping(), scope):
            places = (Search(site, need, own).place_on(reservation.rooms) for own in self._own_first(each))
            if (place := self._best_within_limits(each, places)) is not None and (place.spots or each is scope):
                return place
        return None

    def shrunk(self, place: Place) -> Place:
        """Use room that has become free elsewhere in place of instances that the need is waiting for."""
        awaited = {release.id: release for release in place.releases}
        nodes = self._nodes_to_shrink_on(place)
        if not awaited or not any(self._site.index.idle_milli[node] for node in nodes):
            return place
        scope = self._scope_of_only(list(awaited.values()))
        found = cheapest_place(self._site, self._need, scope, nodes)
        found = None if found is None else self._within_limits(scope, found)
        if found is None or not found.spots:
            return place
        awaits_fewer = {release.id for release in found.releases} < awaited.keys()
        return found if awaits_fewer else place

    def _nodes_to_shrink_on(self, place: Place) -> Sequence[NodeId]:
        """Return the place's own nodes, and those where one of its ranks has idle GPUs."""
        need = self._need
        nodes = {spot.node for spot in place.spots}
        if need.ranks > 1:  # a single rank that fits another node does not wait at all
            needed_milli = need.job.spec.requirements.gpus_milli
            nodes.update(node for node, milli in self._site.index.idle_milli.items() if milli >= needed_milli)
        return self._site.open_nodes(need, among=sorted(nodes))

    def _scope_of_only(self, releases: Sequence[Release]) -> Scope:
        """Return the scope of a search that may wait for these releases, and for no other."""
        by_instance = {each.id: [release] for release in releases for each in release.instances}
        queued = [release for release in releases if release.is_queued]
        return Scope(
            lambda instance: by_instance.get(instance.id, ()),
            self.first_stop_utc,
            waits=True,
            queued=lambda node: (each for each in queued if any(room.node == node for room in each.instances)),
        )

    def _certain(self, after: Collection[JobId] | None) -> Scope:
        def certain(instance: Assignment) -> Iterator[Release]:
            return (release for release in self.releases.of(instance) if release.is_certain)

        def queued(node: NodeId) -> Iterator[Release]:
            return (release for release in self._queued(node) if after is None or release.job.id in after)

        return Scope(certain, self.first_stop_utc, waits=True, queued=queued)

    def _only_stopping(self) -> Scope:
        def stopping(instance: Assignment) -> Iterator[Release]:
            return (release for release in self.releases.of(instance) if release.how == "stopping")

        return Scope(stopping, self.first_stop_utc, waits=False)

    def _queued(self, node: NodeId) -> Iterator[Release]:
        """Yield the releases of the room that other jobs have reserved or claimed on a node, or only in the limits."""
        site = self._site
        job = self._need.job
        found = []
        if node == NO_NODE:
            reservations = site.reservations.on_limits(job).binding
        else:
            reservations = site.reservations.by_node.get(node, ())
        for reservation in reservations:
            if reservation.binds(job) and (node != NO_NODE or not reservation.rooms):
                at_utc = min(reservation.start_by_utc, self._promised_utc(reservation.job))
                found.append(
                    self.releases.after(reservation.job, reservation.stand_ins(), reservation.needed_at_utc, at_utc)
                )
        for other in (each for each in site.claims.claimants_on(node) if each.id != job.id):
            rooms = [other.assignment_on(room.node, room.devices) for room in site.claims.of(other)]
            if any(claim.borrowed_from == job.id for claim in other.claims):
                found.append(self.releases.after_loan(other, rooms, self._promised_utc(job)))
            else:
                found.append(self.releases.after(other, rooms, self._now_utc, self._promised_utc(other)))
        return filter(None, found)

    # --- the owner's limits ---------------------------------------------------------------------------------------

    def _over_limit(self, scope: Scope, nodes: Collection[NodeId]) -> Place | None:
        places = (cheapest_place(self._site, self._need, each, nodes) for each in self._own_first(scope))
        found = self._best_within_limits(scope, places)
        if found is None or found.spots or self._need.ranks > 1:
            return found
        # The GPUs of the work that it waits for are as good as idle ones, cost other owners nothing, and are certain.
        going = [each for release in found.for_limits for each in release.instances if each.node in nodes]
        devices = tuple(share for each in going if each.node == going[0].node for share in each.devices)
        rooms = [Claim(node=going[0].node, devices=devices)] if devices else []
        instead = Search(self._site, self._need, scope).place_on(rooms) if rooms else None
        return self._best_within_limits(scope, [instead, Place(())])

    def _own_first(self, scope: Scope) -> list[Scope]:
        """Return the scopes to try for a need above its owner's limits, whose own instances free both kinds of room."""

        def own(instance: Assignment) -> Iterator[Release]:
            releases = scope.releases(instance)
            return (each for each in releases if each.job.owner == self._need.job.owner or each.how == "stopping")

        return [scope._replace(releases=own), scope]

    def _best_within_limits(self, scope: Scope, places: Iterable[Place | None]) -> Place | None:
        def merit(place: Place) -> tuple[bool, float]:
            return not place.spots, cost_of(place.releases, self._need.wait_cost, self._now_utc)

        found = (self._within_limits(scope, place) for place in places if place is not None)
        return min(filter(None, found), key=merit, default=None)

    def _within_limits(self, scope: Scope, place: Place) -> Place | None:
        found = Search(self._site, self._need, scope).within_limits(place)
        if found is None or not self._limits_come_last(found, scope.promised_utc):
            return found
        # Other owners can use the nodes for as long as the job could not.
        return Search(self._site, self._need, scope).within_limits(Place(()))

    def _limits_come_last(self, place: Place, promised_utc: float) -> bool:
        """Return whether the nodes would be free before the owner's batch work has ended that the limits require."""
        is_late = breaks_promise(place.releases, self._need.job.id, self._now_utc, promised_utc)
        if not place.spots or (promised_utc != UNKNOWN and not is_late):
            return False
        nodes_utc = max((each.latest_utc for spot in place.spots for each in spot.releases), default=self._now_utc)
        return any(release.how == "ends" and release.latest_utc > nodes_utc for release in place.for_limits)

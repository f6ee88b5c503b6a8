"""Find the cheapest place for a need: the one search behind every preemption, yield, move and reservation.

1. Rank the nodes by a lower bound on their cost (occupancy.py), and visit them only while one could still win.
2. On a node, try each time at which something is released. At each, choose the instances that lose least.
3. Take the cheapest spot, and repeat until every rank has one.
4. Add the owner's other instances that must go, so that the need is within the owner's limits.

A *need* is the next replica of a waiting job, with one *rank* for each node that it spans. A *spot* is the node and
GPUs for one rank, with the *releases* that free them, and a *place* has a spot for every rank. For example, a job needs
two GPUs. gpu1 has two preemptible jobs that have just saved, and gpu2 has one that would lose an hour. The spot on
gpu1 stops more jobs, but loses less, so it wins.

The caller's `Scope` says which releases may be used. releases.py says when and at what loss.

A spot's *cost* is the loss of its releases plus the need's wait, in seconds of one GPU. It *breaks a promise* if it
would be free later than the start that the job's reservation has announced.
"""

import math
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from heapq import heapify, heappop, heappush
from itertools import islice
from typing import NamedTuple

from gpulayer.core.placement.cluster.site import Site
from gpulayer.core.placement.fitting.gangs import domains
from gpulayer.core.placement.room.durations import GUESSED_SECONDS_MIN
from gpulayer.core.placement.room.needs import Need
from gpulayer.core.placement.room.node_room import NodeRoom
from gpulayer.core.placement.room.places import Place, Spot, breaks_promise, cost_of, wait_for
from gpulayer.core.placement.room.releases import UNKNOWN, Release
from gpulayer.core.placement.room.reservations import NO_NODE, UNRESERVED, Access
from gpulayer.model.ids import AttemptId, JobId, NodeId
from gpulayer.model.jobs.replicas.replica import Assignment
from gpulayer.model.scheduling.pool import surplus
from gpulayer.model.scheduling.quota import Limited
from gpulayer.model.state.cluster import Job
from gpulayer.model.state.stored_job import Claim

# A place that is free only later is chosen among this many of the most promising nodes. Its loss can still be reduced
# when its time comes, by the search for places that are free at once, which visits every node.
LATER_CHOICES_MAX = 4

type _Merit = tuple[bool, float, int, tuple[float, ...]]
"""Lower is better: whether it breaks a promise, its cost, its victims' highest priority, and a tie-breaker."""


class Scope(NamedTuple):
    """The releases that one search may use, and how it treats reservations. finder.py builds the scopes."""

    releases: Callable[[Assignment], Iterable[Release]]
    first_stop_utc: float
    """None of them stops an instance before this time."""
    waits: bool
    """Whether some are not due yet."""
    queued: Callable[[NodeId], Iterable[Release]] = lambda node: ()
    """The releases of room on a node that other waiting jobs get first."""
    moves: bool = False
    borrows: bool = False
    """Whether room that is reserved for others may be used, where it can be lent."""
    respects_reservations: bool = True
    promised_utc: float = UNKNOWN
    """A place that would be free later than this is a last resort."""


def cheapest_place(site: Site, need: Need, scope: Scope, nodes: Iterable[NodeId]) -> Place | None:
    """Return the cheapest place on these nodes, whatever the owner's limits."""
    found = (
        next(Search(site, need, scope).places(each), None) for each in domains(site.index.state, need.job.spec, nodes)
    )
    now_utc = site.view.at_utc
    return min(filter(None, found), key=lambda place: cost_of(place.releases, need.wait_cost, now_utc), default=None)


class Search:
    """One search. It changes nothing outside itself, so a place that is not wanted can simply be dropped."""

    def __init__(self, site: Site, need: Need, scope: Scope) -> None:
        self._site = site
        self._need = need
        self._scope = scope
        self._now_utc = site.view.at_utc
        self._needed_milli = need.job.spec.requirements.gpus_milli
        self._wait_cost = need.wait_cost
        self._chosen: dict[AttemptId, Release] = {}
        self._gone: dict[NodeId, list[Assignment]] = {}
        self._taken: dict[NodeId, list[Assignment]] = {}

    def places(self, nodes: Iterable[NodeId]) -> Iterator[Place]:
        """Yield places that can all be had together, cheapest first."""
        spots = self._spots(nodes)
        while len(found := tuple(islice(spots, self._need.ranks))) == self._need.ranks:
            yield Place(found)

    def place_on(self, rooms: Iterable[Claim]) -> Place | None:
        """Return the place that consists of these devices, if it can still be had."""
        spots = []
        for room in rooms:
            if (found := self._spot_on(room.node, {share.uuid for share in room.devices})) is None:
                return None
            spots.append(self._take(found[1]))
        return Place(tuple(spots))

    def within_limits(self, place: Place) -> Place | None:
        """Step 4. Return None if the owner's instances cannot release enough."""
        shortfall = self._shortfall()
        if shortfall is None:
            return place
        for release in place.releases:
            shortfall.count(release)
            self._chosen[release.id] = release
        if shortfall.is_covered:
            return place
        added: list[Release] = []
        for release in sorted(self._of_the_owner(), key=lambda each: self._merit([each])):
            if release.id not in self._chosen and shortfall.is_reduced_by(release):
                shortfall.count(release)
                self._chosen[release.id] = release
                added.append(release)
        if not shortfall.is_covered:
            return None
        # A later, larger one may have made an earlier one unnecessary.
        needed = [release for release in reversed(added) if not shortfall.spares(release)]
        return place._replace(for_limits=tuple(needed))

    def _shortfall(self) -> _Shortfall | None:
        """Return what the owner must release for the need, or None if the need is within the limits."""
        job = self._need.job
        site = self._site
        excess = site.owners.excess(job, self._need.ranks)
        if not excess:
            return None
        reservations = site.reservations.on_limits(job).binding
        spoken_for = set[AttemptId]()
        if self._scope.waits:
            excess = site.owners.excess_in_the_end(job, self._need.ranks)
        else:  # the excess already counts on the instances that the owner's other reservations are waiting for
            for reservation in reservations:
                for resource in excess:
                    spoken_for.update(each.id for each in reservation.counted_on(resource))
        # A reservation that the need may borrow from is no part of the excess, so its job's end does not reduce that.
        uncharged = site.reservations.by_job.keys() - {each.job.id for each in reservations}
        if (model := site.owners.spared_model(job)) is not None:
            # Its part of the limits stays kept when its last replica goes.
            if instances := self._instances_of(model):
                spoken_for.add(instances[0].id)
            uncharged.add(model.id)
        return _Shortfall(job.owner, excess, spoken_for, uncharged)

    def _instances_of(self, job: Job) -> list[Assignment]:
        """Return a job's existing instances, and then those that the plan has placed."""
        existing = [each for replica in job.replicas for each in replica.instances]
        placed = [each for on_node in self._site.placed.values() for each in on_node if each.replica.job == job.id]
        return existing + placed

    def _of_the_owner(self) -> list[Release]:
        """Return the releases of everything that counts against the limits of the need's owner."""
        site = self._site
        owner = self._need.job.owner
        own = (job for job in site.index.state.job_table.active.values() if job.owner == owner)
        instances = [instance for job in own for replica in job.replicas for instance in replica.instances]
        instances += (each for placed in site.placed.values() for each in placed if self._owner_of(each) == owner)
        nodes = sorted({NO_NODE, *site.claims.nodes, *site.reservations.by_node})
        return [*self._allowed(instances), *(release for node in nodes for release in self._scope.queued(node))]

    def _owner_of(self, instance: Assignment) -> str:
        return self._site.index.state.jobs[instance.replica.job].owner

    # --- steps 1 and 3: the nodes ---------------------------------------------------------------------------------

    def _spots(self, nodes: Iterable[NodeId]) -> Iterator[Spot]:
        known = self._site.index.state.nodes
        idle_milli = self._site.index.idle_milli
        bounds = ((self._bound(node), node) for node in nodes)
        unvisited = [(bound, -idle_milli[node], known[node].name, node) for bound, node in bounds if bound < math.inf]
        heapify(unvisited)
        visited: list[tuple[_Merit, str, int, Spot]] = []
        """A heap. The number says how many spots had been taken when the node was visited."""
        taken = 0
        choices = LATER_CHOICES_MAX if self._scope.waits else math.inf

        def visit(node: NodeId) -> None:
            if (found := self._spot_on(node)) is not None:
                heappush(visited, (found[0], known[node].name, taken, found[1]))

        while visited or unvisited:
            if not visited or (unvisited and len(visited) < choices and unvisited[0][0] <= visited[0][0][1]):
                visit(heappop(unvisited)[-1])
                continue
            _, _, visited_at, spot = heappop(visited)
            if visited_at != taken:  # an earlier spot may have used its victims, or the last surplus of a service
                visit(spot.node)
                continue
            spot = self._take(spot)
            taken += 1
            yield spot
            if self._need.job.spec.shares_nodes:
                visit(spot.node)
            # A gang that stops frees its other nodes too.
            freed = {each.node for release in spot.releases for each in release.instances} - {spot.node}
            for entry in [each for each in visited if each[3].node in freed] if freed else ():
                visited.remove(entry)
                heapify(visited)
                visit(entry[3].node)

    def _bound(self, node: NodeId) -> float:
        """Return a cost below which the node has no spot, judging only by the number of its GPUs."""
        site = self._site
        scope = self._scope
        if node in site.placed or node in site.claims.nodes:
            return 0.0  # the summary knows nothing of this plan
        occupancy = site.index.occupancy(node)
        now_utc = self._now_utc
        lacking = self._needed_milli - site.index.idle_milli[node] - occupancy.stopping
        if self._need.job.spec.requirements.exclusive:
            lacking = max(lacking, occupancy.running)
        if scope.moves:
            lacking -= occupancy.permanent + occupancy.stoppable
        elif lacking <= 0 and occupancy.is_all_permanent:
            return 0.0 if site.index.offer(self._need.job.spec.requirements, node) else math.inf
        if not scope.waits:
            stoppable = occupancy.stoppable if scope.first_stop_utc <= now_utc else 0
            return 0.0 if lacking <= stoppable else math.inf
        seconds = occupancy.seconds_until(lacking, now_utc, GUESSED_SECONDS_MIN)
        if occupancy.stoppable and scope.first_stop_utc != UNKNOWN:
            with_stops = occupancy.seconds_until(lacking - occupancy.stoppable, now_utc, GUESSED_SECONDS_MIN)
            seconds = min(seconds, max(with_stops, scope.first_stop_utc - now_utc))
        return seconds * self._wait_cost

    def _take(self, spot: Spot) -> Spot:
        for release in spot.releases:
            self._chosen[release.id] = release
            for instance in release.instances:
                self._gone.setdefault(instance.node, []).append(instance)
        self._taken.setdefault(spot.node, []).append(self._need.job.assignment_on(spot.node, spot.devices))
        return spot

    # --- step 2: one node -----------------------------------------------------------------------------------------

    def _spot_on(self, node: NodeId, only: Collection[str] | None = None) -> tuple[_Merit, Spot] | None:
        """Return the node's cheapest spot, using `only` these devices if they are given."""
        site = self._site
        job = self._need.job
        site.visits[node] += 1
        required = self._own_old_instances(node)
        gone = [*self._gone.get(node, ()), *(each for release in required for each in release.instances)]
        free = site.index.free[node].exchanged(gone=gone, added=self._taken.get(node, ()))
        releases = self._allowed(each for each in site.instances_on(node) if each not in gone)
        releases += (each for each in self._scope.queued(node) if each.id not in self._chosen)
        best: tuple[_Merit, list[Release], NodeRoom, Access] | None = None
        for access in self._accesses(node):
            room = NodeRoom(site, self._need, node, free, access, [each.id for each in gone], only)
            for chosen in self._sets(room, releases):
                # A loan is useless if its own victims were all that the lender was waiting for.
                if access.lender and not site.reservations.by_job[access.lender].without(chosen).could_recall(job):
                    continue
                merit = self._merit([*required, *chosen])
                if best is None or merit < best[0]:
                    best = merit, chosen, room, access
        if best is None:
            return None
        merit, chosen, room, access = best
        return merit, Spot(node, room.devices_after(chosen), (*required, *chosen), access.lender)

    def _own_old_instances(self, node: NodeId) -> list[Release]:
        """A job that must not share a node waits for its own old instance, whether or not it needs that one's room."""
        job = self._need.job
        if job.spec.shares_nodes:
            return []
        own = (each for each in self._site.instances_on(node) if each.replica.job == job.id)
        return self._allowed(each for each in own if each.withdrawn and not each.leaving)

    def _accesses(self, node: NodeId) -> Iterable[Access]:
        site = self._site
        job = self._need.job
        if not self._scope.respects_reservations:
            return [UNRESERVED]
        if not self._scope.borrows:
            return islice(site.reservations.accesses(job, node, None), 1)
        return site.reservations.accesses(job, node, site.owners.lender(job, self._need.ranks, starts_now=False))

    def _sets(self, room: NodeRoom, releases: Sequence[Release]) -> Iterator[list[Release]]:
        """Yield the releases that lose least for each length of the wait, while a longer wait could cost less."""
        if room.fits_after(()):
            yield []
            return
        now_utc = self._now_utc
        wait_cost = self._wait_cost
        least = math.inf
        by_loss = sorted(releases, key=lambda each: (each.loss, wait_for(each, now_utc), *self._tie([each])))
        for wait_seconds in sorted({wait_for(release, now_utc) for release in releases}):
            if wait_seconds * wait_cost > least:
                return
            cheapest: dict[AttemptId, Release] = {}
            for release in by_loss:
                if wait_for(release, now_utc) <= wait_seconds:
                    cheapest.setdefault(release.id, release)
            for chosen in room.sufficient_sets(list(cheapest.values())):
                if not self._breaks_promise(chosen):
                    least = min(least, cost_of(chosen, wait_cost, now_utc))
                yield chosen

    def _allowed(self, instances: Iterable[Assignment]) -> list[Release]:
        """Return the releases of these instances. A service gives up only its replicas above its minimum."""
        releases = {
            (release.id, release.how, release.is_spare): release
            for instance in instances
            for release in self._scope.releases(instance)
            if release.id not in self._chosen
        }
        allowed = [release for release in releases.values() if release.how != "yields"]
        counted = Counter[tuple[JobId, bool]]()
        for release in sorted((each for each in releases.values() if each.how == "yields"), key=_by_time_and_loss):
            if counted[release.job.id, release.is_spare] < self._may_give_up(release):
                allowed.append(release)
            # `_may_give_up` has already deducted those that another job waits for.
            if release.job.size == 1 or release.id not in self._site.reservations.awaited_by_others(self._need.job):
                counted[release.job.id, release.is_spare] += 1
        return allowed

    def _may_give_up(self, release: Release) -> int:
        service = release.job
        site = self._site
        if release.instances[0] in site.placed.get(release.instances[0].node, ()):
            return service.size
        most = service.scaling.spare if release.is_spare else surplus(service, during_updates=True)
        if service.size == 1:
            return most
        promised = site.reservations.awaited_by_others(self._need.job)
        heads = (each.assignment.id for each in service.wanted if each.assignment is not None)
        going = [id for id in heads if id in self._chosen or id in site.stopped or id in promised]
        return most - sum(id != release.id for id in going)

    def _merit(self, releases: Sequence[Release]) -> _Merit:
        cost = cost_of(releases, self._wait_cost, self._now_utc)
        return self._breaks_promise(releases), cost, *self._tie(releases)

    def _breaks_promise(self, releases: Sequence[Release]) -> bool:
        return breaks_promise(releases, self._need.job.id, self._now_utc, self._scope.promised_utc)

    def _tie(self, releases: Sequence[Release]) -> tuple[int, tuple[float, ...]]:
        """Prefer to stop low priorities and the newest work, and to wait for the oldest."""
        priority = max((each.job.spec.priority for each in releases if each.needs_command), default=-1)
        return priority, (len(releases), *max(map(_age_rank, releases), default=()))


def _by_time_and_loss(release: Release) -> tuple[float, float, AttemptId]:
    return release.at_utc, release.loss, release.id


def _age_rank(release: Release) -> tuple[float, ...]:
    instance = release.instances[0]
    sign = -1 if release.needs_command else 1
    age = instance.placed_at_utc, release.job.submitted_at_index, instance.replica.index, instance.attempt
    return tuple(sign * each for each in age)


class _Shortfall:
    """How much of each of an owner's limits is still lacking. A negative amount has been freed beyond the need."""

    def __init__(
        self, owner: str, excess: Mapping[Limited, int], spoken_for: Collection[AttemptId], uncharged: Collection[JobId]
    ) -> None:
        self._owner = owner
        self._lacking = dict(excess)
        self._spoken_for = spoken_for
        self._uncharged = uncharged

    @property
    def is_covered(self) -> bool:
        return all(amount <= 0 for amount in self._lacking.values())

    def is_reduced_by(self, release: Release) -> bool:
        return any(amount > 0 and self._frees(release, resource) for resource, amount in self._lacking.items())

    def count(self, release: Release, sign: int = 1) -> None:
        for resource in self._lacking:
            self._lacking[resource] -= sign * self._frees(release, resource)

    def spares(self, release: Release) -> bool:
        """Stop counting on a release if the others are enough. Return whether they are."""
        self.count(release, -1)
        if self.is_covered:
            return True
        self.count(release)
        return False

    def _frees(self, release: Release, resource: Limited) -> int:
        is_uncharged = release.is_queued and release.job.id in self._uncharged
        return 0 if is_uncharged or release.id in self._spoken_for else release.frees(self._owner, resource)

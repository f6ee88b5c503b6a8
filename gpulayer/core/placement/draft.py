"""Build one plan: place each job of the queue in turn, or preempt or reserve nodes for it."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Hashable, Iterable, Mapping, Sequence
from functools import cached_property, partial
from heapq import heappop, heappush, nsmallest
from itertools import islice
from typing import TypeAlias

from msgspec import Struct
from msgspec.structs import replace

from gpulayer.core.placement import gangs
from gpulayer.core.placement.claims import Claims
from gpulayer.core.placement.fit import Choice, Free, fit
from gpulayer.core.placement.home import home_of
from gpulayer.core.placement.index import Index
from gpulayer.core.placement.making_room import RoomMaker
from gpulayer.core.placement.preemption import Room
from gpulayer.core.placement.preferred import PreferredNodes
from gpulayer.core.placement.queue import class_of
from gpulayer.core.placement.refusal import (
    HeldForEarlier,
    MissingLabel,
    NotAllAtOnce,
    NotPlaceable,
    PinnedElsewhere,
    Refusal,
    SameJobAlreadyThere,
    is_permanent,
)
from gpulayer.core.placement.reservations import Reservations
from gpulayer.core.placement.score import Score
from gpulayer.core.placement.shares import Shares
from gpulayer.model.accounts import reuse_key
from gpulayer.model.cluster import Claim, ClusterState, Job, Replica, without_claims
from gpulayer.model.ids import JobId, NodeId, ReplicaId
from gpulayer.model.job import TOGETHER_MAX, Requirements
from gpulayer.model.node import Node
from gpulayer.model.pool import yields_between_runs
from gpulayer.model.replica import Assignment, DeviceShare
from gpulayer.model.versions import accepts

# A plan is one log entry, which is limited to 1 MiB and 1,000 events (one per placement).
PLACEMENTS_MAX = TOGETHER_MAX
# How many runner-up nodes are recorded with each placement.
NEXT_BEST = 5

ReplicaKey: TypeAlias = tuple[JobId, int]


class Placed(Struct, frozen=True, kw_only=True):
    """One placement with its score. The log records it as cluster.commands.Placement."""

    job: JobId
    revision: int
    replica: int
    attempt: int
    node: NodeId
    devices: tuple[DeviceShare, ...]
    score: Score
    next_best: tuple[tuple[NodeId, int], ...]
    """The runner-up nodes, best first, each with its `loss_milli`."""
    borrowed_from: JobId | None = None


class Draft:
    """A plan under construction. It modifies the index and restores it on exit.

    Closed nodes, reserved nodes and the nodes of the job being placed are hidden in the index.
    """

    def __init__(
        self,
        index: Index,
        placeable: Mapping[NodeId, str],
        why_of: Collection[JobId] | None = None,
        placements_max: int = PLACEMENTS_MAX,
    ) -> None:
        self.placements: list[Placed] = []
        self.refusals: dict[ReplicaKey, tuple[Refusal, ...]] = {}
        self.refusals_by_class: dict[Hashable, tuple[Refusal, ...]] = {}
        """The refusals of the last job of each class that was considered."""
        self.together: list[JobId] = []
        self.was_futile = False
        """The last job changed nothing, so neither would the later jobs of its class."""
        self.was_paused = False
        """The last job's turn ended while it had more replicas to try."""
        self.shares = Shares(index)
        self._paused: dict[JobId, tuple[list[int], list[NodeId]]] = {}
        """The replicas that each paused job has left, and the nodes that its others got, unless it is an array."""
        self._finished: set[JobId] = set()
        self._taken: list[tuple[NodeId, Free]] = []
        """For each placement, its node and what was free there before."""
        self._changed: list[NodeId] = []
        """The node of each placement that was made or undone."""
        self._preferred: dict[tuple[str, str, Requirements], PreferredNodes] = {}
        self._index = index
        self._why_of = why_of
        self._placements_max = placements_max
        self.closed = {
            **dict.fromkeys(index.lost, "declared lost"),
            **{node: why for node, why in placeable.items() if why},
            **{
                node: index.state.nodes[node].why_closed(is_empty=not index.free[node].replicas)
                for node in index.marked
            },
        }
        self._reservations = Reservations(index, self.closed)
        self.held = self._reservations.held
        self.claims = Claims(index, self.closed, self.shares, self._put)
        self.rooms = RoomMaker(index, self.closed, self.shares, self._reservations, self.claims)
        self.preemptor = self.rooms.preemptor
        self._free_before: dict[NodeId, Free] = {}
        # A plan only consumes capacity, so requirements that were refused to an unplaced job stay refused. The cached
        # refusals are valid until the next placement or reservation.
        self._refused: set[tuple[Requirements, str]] = set()
        self._refusal_cache: dict[Hashable, tuple[Refusal, ...]] = {}

    @cached_property
    def _by_name(self) -> list[Node]:
        return sorted(self._index.state.nodes.values(), key=lambda node: (node.name, node.id))

    def __enter__(self) -> Draft:
        for node in self.closed:
            self._index.hide(node)
        self.claims.hold_all()
        return self

    def __exit__(self, *_: object) -> None:
        for node in (*self.closed, *self.held):
            self._index.show(node)
        for node, free in self._free_before.items():
            self._index.put(node, free)

    def place_claimed(self) -> None:
        """Place the replicas whose claimed room has become free. This precedes every job's turn."""
        for job in self.claims.claimants():
            rooms = self.claims.of(job)
            if job.id not in self._index.queue.jobs or not rooms:
                continue
            if job.spec.nodes is None and all(room.awaited for room in rooms):
                continue
            claims = self.claims.release(job)
            waiting = self.shares.admitted_on_claims(job, _starting_together(job))
            if job.spec.nodes is not None:
                self._place_gangs_on_claims(job, waiting if any(not room.awaited for room in rooms) else [], claims)
                continue
            if not job.starts_together:
                self._place_on_claims(job, waiting, claims)
                continue
            self.claims.hold(job, claims)
            is_free = not any(room.awaited for room in rooms) and len(waiting) <= len(rooms)
            if is_free and len(self.placements) + len(waiting) <= self._placements_max:
                self.add(job, is_last=False)
        failing = [job for job in self.claims.claimants() if yields_between_runs(job)]
        woken = (self._index.queue.jobs[id] for id in self._index.queue.waking) if failing else ()
        for job in sorted(woken, key=lambda job: (-job.spec.priority, job.submitted_at_utc, job.id)):
            if not self.claims.of(job) and not self._placed_of(job):
                self._place_instead_of(job, [each for each in failing if each.spec.priority <= job.spec.priority])

    def _place_instead_of(self, job: Job, failing: list[Job]) -> None:
        """Place a woken service in the room of groups that are between two runs, and so have no instance to yield."""
        released = [(each, self.claims.release(each)) for each in failing]
        nodes, first = {claim.node for _, claims in released for claim in claims}, len(self.placements)
        waiting, own = self.shares.admitted(job, job.waiting_replicas(), ()), own_replicas(job, self._index.state)
        if nodes and waiting and first + len(waiting) <= self._placements_max:
            hidden = [node for node in own if self._index.hide(node)]
            if job.spec.has_groups:
                placed = self._place_gangs(job, waiting, own, [each for _, claims in released for each in claims])
            else:
                placed = self._place(job, waiting, own, hidden)
            self._show(hidden)
            if any(each.node in nodes for each in self.placements[first:]):
                self._finished.add(job.id)
            else:  # other free room is given out in the order of the queue
                self._give_back(job, placed)
        for each, claims in released:
            self.claims.hold(each, claims)

    def _place_gangs_on_claims(self, job: Job, admitted: list[int], claims: list[Claim]) -> None:
        """A gang may complete its claims with free room. Otherwise it keeps only claims that are enough to start."""
        first, size = len(self.placements), job.at_once
        most = min(len(claims) + size - 1, self._placements_max - first) // size * size
        self._place_gangs(job, admitted[:most], own_replicas(job, self._index.state), claims)
        placed = {each.replica: each.node for each in self.placements[first:]}
        self.claims.hold(job, gangs.whole_claims(self._index.state, job, without_claims(claims, placed.values())))
        if placed:
            self._paused[job.id] = [each for each in job.waiting_replicas() if each not in placed], [*placed.values()]

    def _place_on_claims(self, job: Job, admitted: list[int], claims: list[Claim]) -> None:
        own, placed = own_replicas(job, self._index.state), dict[int, NodeId]()
        for claim in claims:
            left = [index for index in admitted if index not in placed]
            verdict = self._verdict(job, self._index.state.nodes[claim.node], own)
            if left and isinstance(verdict, Score) and len(self.placements) < self._placements_max:
                replica = left[0] if job.tasks else min(left, key=partial(_distance_to, job, claim.node))
                self._take(job, replica, verdict, claim.node, ())
                placed[replica] = claim.node
                own.update([claim.node] if job.tasks is None else [])
        self.claims.hold(job, without_claims(claims, placed.values()))
        waiting = [index for index in job.waiting_replicas() if index not in placed]
        self._paused[job.id] = waiting, list(placed.values()) if job.tasks is None else []

    def borrow(self, job: Job, node: NodeId) -> None:
        """Place as many of the job's remaining replicas as fit on a node that is reserved for another job."""
        if job.claims or job.id == self.held[node].id or job.id in self.preemptor.evicted.values():
            return
        placed = {each.replica: each.node for each in self.placements if each.job == job.id}
        own = own_replicas(job, self._index.state)
        own.update(placed.values() if job.tasks is None else job.refusing_nodes)
        for replica in self.shares.admitted(job, [each for each in job.waiting_replicas() if each not in placed], ()):
            verdict = self._verdict(job, self._index.state.nodes[node], own)
            if not isinstance(verdict, HeldForEarlier) or len(self.placements) >= self._placements_max:
                return
            score = self._index.answer(job.spec.requirements, node)
            assert isinstance(score, Score)
            self._take(job, replica, score, node, ())
            self.refusals.pop((job.id, replica), None)
            own.update([node] if job.tasks is None else [])

    def add(self, job: Job, *, is_last: bool, most: int | None = None) -> None:
        """Place as many of the job's replicas as fit, and preempt or reserve nodes for the rest.

        Replicas that start together are placed all or nothing. Replicas that are moving go first, individually.
        After about `most` placements the job pauses, and another call continues with it.
        """
        self.was_futile = self.was_paused = False
        if job.id in self._finished:
            return
        own = own_replicas(job, self._index.state)
        if refusing := job.refusing_nodes:
            own.update(node for node in refusing if node in self._index.state.nodes)
        starting = _starting_together(job)
        waiting, earlier = self._paused.pop(job.id) if job.id in self._paused else (job.waiting_replicas(), [])
        if earlier:
            own.update(earlier)
        if starting:
            waiting.sort(key=starting.__contains__)
        claims, first = self.claims.release(job), len(self.placements)
        admitted = self.shares.admitted(job, waiting, starting)
        left = sorted({*waiting}.difference(admitted)) if admitted is not waiting else []
        starting = frozenset() if left else starting
        tried = admitted[: self._placements_max - len(self.placements)]
        is_gang, hidden = job.spec.nodes is not None, list[NodeId]()
        if is_gang:
            turn = tried = tried[: len(tried) // job.at_once * job.at_once]
            placed = self._place_gangs(job, turn, own, claims)
        else:
            turn = tried if most is None or job.starts_together else tried[: _turn_length(most, own.total())]
            hidden = [node for node in own if self._index.hide(node)] if turn else []
            placed = self._place(job, turn, own, hidden)
        self.was_paused = placed == len(turn) < len(tried)
        given_back = 0 if self.was_paused or placed == len(tried) else len(starting.intersection(tried[:placed]))
        if given_back:
            self._give_back(job, given_back)
            placed -= given_back
            own = own_replicas(job, self._index.state)
            own.update(moving.node for moving in self.placements[first:])
        # A job's replicas are identical, so the remaining ones get the same refusals.
        rest = admitted[placed:] + left
        is_refused, is_over_quota = not self.was_paused and placed < len(tried), bool(left and tried == admitted)
        if not self.was_paused and self._is_explained(job) and (is_refused or is_over_quota):
            self._refuse(job, rest, self._refusals(job, own, given_back) if is_refused else self._quota_refusals(job))
        if claims:
            unused = without_claims(claims, (each.node for each in self.placements[first:]))
            unused = unused[max(0, len(unused) - job.unplaced + self._placed_of(job)) :]
            self.claims.hold(job, gangs.whole_claims(self._index.state, job, unused) if is_gang else unused)
        if self.was_paused:
            taken = [each.node for each in self.placements[first:]] if job.tasks is None else []
            self._paused[job.id] = rest, earlier + taken
        elif is_refused:
            count = len(tried) - placed - len(self.claims.of(job))
            count = min(count, job.at_once) if is_gang else count
            rooms = self.rooms.preempt(job, count, own, is_all_or_nothing=is_gang or bool(starting))
            self._explain_rooms(job, rest, rooms)
            has_reserved = not is_last and len(rooms) < count and self._reserve(job, _needed(job), own)
            if rooms or has_reserved:
                self._refusal_cache = {}
            self.was_futile = not (placed or earlier or rooms or has_reserved)
        elif is_over_quota:
            rooms = self.rooms.preempt_for_quota(job, _needed(job), len(left), own)
            self._explain_rooms(job, rest, rooms)
            self.was_futile = not (placed or earlier or rooms)
        elif starting:
            self.together.append(job.id)
        if not self.was_paused:
            self._finished.add(job.id)
        self._show(hidden)

    def _place(self, job: Job, replicas: list[int], own: Counter[NodeId], hidden: list[NodeId]) -> int:
        """Place replicas until one does not fit, and return how many were placed. Updates `own` and `hidden`."""
        is_new, key = not own and not job.claims, (self._index.general(job.spec.requirements), job.owner)
        if not replicas or (is_new and key in self._refused):
            return 0
        placed = 0
        for replica in replicas:
            home = self._at_home(job, replica, own)
            failed = [] if home else job.replica(replica).failed_nodes(self._index.state.time_utc)
            alike = failed and _with_no_newer_cuda(self._index.state, job.replica(replica), failed)
            elsewhere = (alike and self.best_except(job, own, alike)) or (failed and self.best_except(job, own, failed))
            found = home or elsewhere or self._best(job, own)
            if not found:
                break
            node = found[0][1]
            self._take(job, replica, found[0][0], node, found[1:])
            placed += 1
            if job.tasks is None:
                own[node] += 1
                hidden += [node] if self._index.hide(node) else []
        if placed < len(replicas) and job.spec.spread == "any" and job.tasks is None:
            placed += self._place_beside(job, replicas[placed:], own)
        if is_new and not placed and job.spec.node is None:
            self._refused.add(key)
        return placed

    def _place_gangs(self, job: Job, replicas: list[int], own: Counter[NodeId], claims: Sequence[Claim]) -> int:
        """Place whole gangs until one does not fit, and return how many replicas were placed. Updates `own`."""
        state, size = self._index.state, job.at_once
        for first in range(0, len(replicas), size):
            ranks = [job.replica(index) for index in replicas[first : first + size]]
            places = self._ranked(job, own, state.nodes)
            if len(places) < size:
                return first
            homes = [next(iter(home_of(state, job, each)), None) for each in ranks]
            if not (chosen := gangs.choose(state, job, self._candidates(job, ranks, places, claims), homes)):
                return first
            scores = {node: score for score, node in places}
            others = [place for place in places if place[1] not in chosen][:NEXT_BEST]
            for rank, node in zip(ranks, chosen, strict=True):
                self._take(job, rank.index, scores[node], node, others)
                own[node] += 1
        return len(replicas)

    def _candidates(
        self, job: Job, ranks: list[Replica], places: list[tuple[Score, NodeId]], claims: Sequence[Claim]
    ) -> list[gangs.Candidate]:
        index, needs = self._index, job.spec.requirements
        failed = [node for each in ranks for node in each.failed_nodes(index.state.time_utc)]
        alike, claimed = _with_no_newer_cuda(index.state, ranks[0], failed), {each.node for each in claims}
        key, image = reuse_key(job.spec.reuse, needs.user), job.spec.wanted_image(job.revision)
        with_image = () if image is None else index.with_image.get(image.key, ())

        def candidate(position: int, node: NodeId) -> gangs.Candidate:
            has_sandbox = key is not None and index.has_stopped_sandbox(key, node)
            reluctance = node in failed, node in alike, node not in claimed, not has_sandbox, node not in with_image
            found = fit(needs, index.state.nodes[node], index.free[node])
            uuids = [share.uuid for share in found.devices] if isinstance(found, Choice) else []
            models = (each.model for each in index.state.nodes[node].capabilities.accelerators if each.uuid in uuids)
            return gangs.Candidate(reluctance, position, node, next(models, ""))

        return [candidate(position, node) for position, (_, node) in enumerate(places)]

    def _at_home(self, job: Job, replica: int, own: Mapping[NodeId, int]) -> list[tuple[Score, NodeId]]:
        """Return the node that has the files of the replica's previous attempt, if it has room."""
        if job.spec.checkpoint is None and job.spec.reuse is None:
            return []
        nodes = (node for node in home_of(self._index.state, job, job.replica(replica)) if node not in own)
        return next(filter(None, (self._ranked(job, own, [node]) for node in nodes)), [])

    def _is_explained(self, job: Job) -> bool:
        return self._why_of is None or job.id in self._why_of

    def _refuse(self, job: Job, replicas: Iterable[int], refusals: tuple[Refusal, ...]) -> None:
        self.refusals_by_class[class_of(job)] = refusals
        self.refusals |= {(job.id, replica): refusals for replica in replicas}

    def _reserve(self, job: Job, replicas: int, own: Collection[NodeId]) -> bool:
        milli = replicas * job.spec.requirements.gpus_milli
        has_reserved = self.shares.may_reserve(job, milli) and self._reservations.reserve(job, own)
        if has_reserved:
            self.shares.reserved[job.owner] += milli
        return has_reserved

    def _show(self, hidden: list[NodeId]) -> None:
        """Show the nodes that were hidden for one job again, unless they were reserved in the meantime."""
        while hidden:
            if (node := hidden.pop()) not in self.held:
                self._index.show(node)

    def _placed_of(self, job: Job) -> int:
        return sum(each.job == job.id for each in self.placements)

    def _explain_rooms(self, job: Job, replicas: list[int], made: list[Room]) -> None:
        refusals = self.rooms.refusals(job, made) if self._is_explained(job) else ()
        self.refusals |= {(job.id, index): (each,) for index, each in zip(replicas, refusals, strict=False)}

    def place_up_to(self, placements_max: int) -> None:
        self._placements_max = placements_max

    def verdicts(self, job: Job) -> dict[NodeId, Score | Refusal]:
        """Return each node's verdict, sorted by name and including this draft's placements."""
        there = {node: free.replicas.get(job.id, ()) for node, free in self._index.free.items()}
        own = Counter({node: len(indexes) for node, indexes in there.items() if indexes and job.tasks is None})
        return {node.id: self._verdict(job, node, own) for node in self._by_name}

    def verdict_without(self, job: Job, assignment: Assignment) -> Score | Refusal:
        """Return the verdict of the assignment's node, as if the assignment were released."""
        node = self._index.state.nodes[assignment.node]
        free = self._index.free[node.id]
        self._index.put(node.id, free.given_back(assignment))
        try:
            own = own_replicas(job, self._index.state)
            copies = job.replica(assignment.replica.index).copies
            own[node.id] -= sum(copy.node == node.id and not copy.leaving for copy in copies)
            return self._verdict(job, node, +own)
        finally:
            self._index.put(node.id, free)

    def _best(self, job: Job, own: Mapping[NodeId, int]) -> list[tuple[Score, NodeId]]:
        """Return the best node and the runners-up among the nodes that have no replica of the job."""
        if job.spec.node is not None:
            return self._ranked(job, own, [node for node in self._pinned(job) if node not in own])
        if (key := reuse_key(job.spec.reuse, job.spec.requirements.user)) is not None:
            has_sandbox = partial(self._index.has_stopped_sandbox, key)
            if found := self._best_among(job, own, ("reuse", key), self._index.reusable.get(key, ()), has_sandbox):
                return found
        if (image := job.spec.wanted_image(job.revision)) is not None:
            holders = self._index.with_image.get(image.key, set())
            if found := self._best_among(job, own, ("image", image.key), holders, holders.__contains__):
                return found
        needs = job.spec.requirements
        found = self._index.best(needs, 1 + NEXT_BEST)
        kept = [
            (score, node)
            for node, hold in self.held.items()
            if node not in own and not hold.keeps_from(job) and (score := self._index.offer(needs, node)) is not None
        ]
        if not kept:
            return found
        return sorted([*found, *kept], key=lambda place: (place[0], *self._named(place[1])))[: 1 + NEXT_BEST]

    def _best_among(
        self,
        job: Job,
        own: Mapping[NodeId, int],
        what: tuple[str, str],
        candidates: Iterable[NodeId],
        has_it: Callable[[NodeId], bool],
    ) -> list[tuple[Score, NodeId]]:
        """Like `_best`, among the nodes that have `what`: a stopped sandbox with a key, or an image."""
        needs, nodes = self._index.general(job.spec.requirements), self._index.state.nodes
        if (key := (*what, needs)) not in self._preferred:
            self._preferred[key] = PreferredNodes(self._index, needs, candidates, has_it, self._changed)
        ranked = (node for node in self._preferred[key].nodes() if node not in own)
        verdicts = ((self._verdict(job, nodes[node], own), node) for node in ranked)
        return list(islice(((found, node) for found, node in verdicts if isinstance(found, Score)), 1 + NEXT_BEST))

    def _pinned(self, job: Job) -> list[NodeId]:
        """Return the node to which the job is pinned, or nothing if no node has that name."""
        node = self._index.by_name.get(job.spec.node or "")
        return [] if node is None else [node]

    def _ranked(self, job: Job, own: Mapping[NodeId, int], nodes: Iterable[NodeId]) -> list[tuple[Score, NodeId]]:
        """Return those of `nodes` that can take a replica, best first."""
        verdicts = ((self._verdict(job, self._index.state.nodes[node], own), node) for node in nodes)
        places = [(verdict, node) for verdict, node in verdicts if isinstance(verdict, Score)]
        return sorted(places, key=lambda place: (place[0], *self._named(place[1])))

    def best_except(
        self, job: Job, own: Mapping[NodeId, int], excluded: Collection[NodeId]
    ) -> list[tuple[Score, NodeId]]:
        """Return the best places outside `excluded`. Asks every node, so it is only for replicas that have failed."""
        places = self._ranked(job, own, (node for node in self._index.state.nodes if node not in excluded))
        image = job.spec.wanted_image(job.revision)
        holders = () if image is None else self._index.with_image.get(image.key, ())
        return ([place for place in places if place[1] in holders] or places)[: 1 + NEXT_BEST]

    def _place_beside(self, job: Job, waiting: list[int], own: Mapping[NodeId, int]) -> int:
        """Place replicas on nodes that already have one of the same job (spread=any). Return how many were placed."""
        needs = job.spec.requirements
        places: list[tuple[Score, str, NodeId, int]] = []

        def offer(node: NodeId, there: int) -> None:
            answer = self._index.answer(needs, node)
            if isinstance(answer, Score) and not self._reservations.keeps_from(node, job):
                heappush(places, (answer._replace(own_replicas=there), *self._named(node), there))

        for node, there in own.items():
            if node not in self.closed and job.spec.node in (None, self._index.state.nodes[node].name):
                offer(node, there)
        for number, replica in enumerate(waiting):
            if not places:
                return number
            score, _, node, there = heappop(places)
            # A heap's NEXT_BEST smallest items are among its first 2^NEXT_BEST.
            others = [(place[0], place[2]) for place in nsmallest(NEXT_BEST, places[: 2**NEXT_BEST])]
            self._take(job, replica, score, node, others)
            offer(node, there + 1)
        return len(waiting)

    def _take(self, job: Job, replica: int, score: Score, node: NodeId, others: Sequence[tuple[Score, NodeId]]) -> None:
        needs = job.spec.requirements
        free = self._index.free[node]
        found = fit(needs, self._index.state.nodes[node], free)
        assert isinstance(found, Choice), f"the index says that {job.id} fits {node}, but it does not"
        hold = self.held.get(node) if job.spec.preemptible and self.rooms.has_pool else None
        is_borrowed = hold is not None and not hold.is_claim and hold.id != job.id and hold.is_wanted_by(job)
        placed = Placed(
            job=job.id,
            revision=job.revision,
            replica=replica,
            attempt=job.replica(replica).attempts + 1,
            node=node,
            devices=found.devices,
            score=score,
            next_best=tuple((other, found.loss_milli) for found, other in others),
            borrowed_from=hold.id if hold is not None and is_borrowed else None,
        )
        self.placements.append(placed)
        self.shares.take(job, 1)
        self._taken.append((node, free))
        self._put(
            node, free.without(replace(job.assignment_on(node, found.devices), replica=ReplicaId(job.id, replica)))
        )

    def _put(self, node: NodeId, free: Free) -> None:
        self._free_before.setdefault(node, self._index.free[node])
        self._changed.append(node)
        self._index.put(node, free)
        self._refusal_cache = {}

    def _give_back(self, job: Job, number: int) -> None:
        """Undo the last `number` placements, which are the job's."""
        self.shares.take(job, -number)
        for _ in range(number):
            self._changed.append(self.placements.pop().node)
            self._index.put(*self._taken.pop())
        self._refusal_cache = {}

    def _refusals(self, job: Job, own: Mapping[NodeId, int], given_back: int) -> tuple[Refusal, ...]:
        """Return each node's refusal. `given_back` counts placements that were undone because the rest did not fit."""
        has_reserved = job.owner in self.shares.reserved  # only then does the owner matter
        key = self._index.general(job.spec.requirements), job.owner if has_reserved else None
        is_shared = not own and not given_back and not job.claims and job.spec.node is None and job.spec.nodes is None
        known = self._refusal_cache.get(key) if is_shared else None
        if known is None:
            verdicts = [(node, self._verdict(job, node, own)) for node in self._by_name]
            if job.spec.nodes is not None:
                fitting = (node.id for node, found in verdicts if isinstance(found, Score))
                given_back = max(map(len, gangs.domains(self._index.state, job.spec, fitting)), default=0)
            not_all = partial(NotAllAtOnce, needed=_needed(job), found=given_back, same=job.spec.same or "")
            known = tuple(
                not_all(node=node.name) if isinstance(found, Score) else found
                for node, found in verdicts
                if given_back or not isinstance(found, Score)
            )
            if is_shared:
                self._refusal_cache[key] = known
        return known

    def _quota_refusals(self, job: Job) -> tuple[Refusal, ...]:
        """Return each node's refusal of a job above its quota. A permanent refusal has precedence."""
        over = self.shares.refusal(job, _needed(job))
        key = self._index.general(job.spec.requirements), job.spec.node, job.spec.same, over
        if key not in self._refusal_cache:
            verdicts = ((node, self._verdict(job, node, {})) for node in self._by_name)
            self._refusal_cache[key] = tuple(
                found if not isinstance(found, Score) and is_permanent(found) else replace(over, node=node.name)
                for node, found in verdicts
            )
        return self._refusal_cache[key]

    def _verdict(self, job: Job, node: Node, own: Mapping[NodeId, int]) -> Score | Refusal:
        if job.spec.node is not None and job.spec.node != node.name:
            return PinnedElsewhere(node=node.name, pinned=job.spec.node)
        if job.spec.same is not None and gangs.label_of(node, job.spec.same) is None:
            return MissingLabel(node=node.name, key=job.spec.same, needed="*", there=None)
        if node.id in self.closed:
            # Report a permanent refusal first, as `obstacle` does.
            never = self._index.answer(job.spec.requirements, node.id)
            if not isinstance(never, Score) and is_permanent(never):
                return replace(never, node=node.name)
            return NotPlaceable(node=node.name, reason=self.closed[node.id])
        if node.id in own and job.tasks is not None:  # one of `Job.refusing_nodes`
            return NotPlaceable(node=node.name, reason="it could not provide the image for another task")
        if node.id in own and job.spec.spread == "node":
            there = self._index.free[node.id].replicas[job.id]
            is_ending = all(_ends_on(node.id, job.replica(index)) for index in there)
            return SameJobAlreadyThere(node=node.name, replica=there[0], is_ending=is_ending)
        found = self._index.answer(job.spec.requirements, node.id)
        if isinstance(found, Score):
            hold = self.held.get(node.id)
            if hold is not None and hold.keeps_from(job):
                return HeldForEarlier(node=node.name, job=hold.job)
            return found._replace(own_replicas=own.get(node.id, 0))
        return replace(found, node=node.name)

    def _named(self, node: NodeId) -> tuple[str, NodeId]:
        return self._index.state.nodes[node].name, node


def _turn_length(most: int, instances: int) -> int:
    """Round a turn up by at most a sixteenth of the job's instances, because every turn hides all their nodes."""
    step = 1 << max(0, (instances + most).bit_length() - 5) if instances else 1
    return most + -(instances + most) % step


def _distance_to(job: Job, node: NodeId, index: int) -> int:
    """Rank the replica first that was stopped on the node, and then one that moves for another job."""
    replica = job.replicas[index]
    if replica.assignment is None:
        return 0 if replica.last_node == node else 2
    return 1 if replica.assignment.makes_room_for else 3


def _starting_together(job: Job) -> frozenset[int]:
    """Return the unplaced replicas of a job whose replicas start together."""
    if not job.starts_together:
        return frozenset()
    return frozenset(index for index in job.waiting_replicas() if job.replicas[index].assignment is None)


def _needed(job: Job) -> int:
    """Return how many replicas need room before any of them can start."""
    return job.spec.nodes or len(_starting_together(job)) or 1


def own_replicas(job: Job, state: ClusterState) -> Counter[NodeId]:
    """Count the job's instances on each node, except those that are leaving. An array's tasks are not spread."""
    copies = [copy for replica in job.replicas for copy in replica.copies] if job.tasks is None else []
    return Counter(copy.node for copy in copies if copy.node in state.nodes and not copy.leaving)


def _ends_on(node: NodeId, replica: Replica) -> bool:
    """Return whether all of the replica's instances on the node are stopping."""
    there = [copy for copy in replica.copies if copy.node == node]
    return bool(there) and all(copy.withdrawn is not None or replica.outcome is not None for copy in there)


def _with_no_newer_cuda(state: ClusterState, replica: Replica, failed: list[NodeId]) -> list[NodeId]:
    """Return the nodes to avoid first after an engine's failure, whose usual cause is a driver that is too old."""
    if replica.last_failure is None or replica.last_failure.code != "engine_failed":
        return []
    versions = {id: dict(node.capabilities.drivers).get("cuda", "") for id, node in state.nodes.items()}
    too_old = {versions[id] for id in failed if versions.get(id)}
    return [
        id for id, version in versions.items() if id in failed or any(accepts(f"<={each}", version) for each in too_old)
    ]

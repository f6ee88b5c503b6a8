"""Assign waiting replicas to nodes, and record why the others cannot be placed.

A plan is a pure function of the state and the given node restrictions. Two leaders with the same state make the same
plan, so proposing it twice after an election is harmless. Planning runs on changes, not on a timer
(core/leader/core.py).

The queue is ordered by priority, then by submission. Later jobs may backfill around a job that does not fit, except on
one reserved node: the one closest to having room for it. There, the resource that it lacks (GPUs, CPUs, memory or disk)
is withheld from lower priorities at once, and from its own priority after PASSED_OVER_MAX replicas have overtaken it.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from functools import cached_property
from heapq import heappop, heappush, nsmallest
from itertools import accumulate, islice
from typing import TypeAlias

from msgspec import Struct
from msgspec.structs import replace

from gpulayer.core.placement.fit import Choice, Free, count_fitting, fit, left_of
from gpulayer.core.placement.index import Index
from gpulayer.core.placement.refusal import (
    DevicesInUse,
    HeldForEarlier,
    NoShareFree,
    NotAllAtOnce,
    NotEnoughGpusFree,
    NotPlaceable,
    PinnedElsewhere,
    Refusal,
    SameJobAlreadyThere,
    TooFewCpus,
    TooLittleDisk,
    TooLittleMemory,
    is_permanent,
    waiting_reason,
)
from gpulayer.core.placement.reuse import ReuseRanking
from gpulayer.core.placement.score import Score
from gpulayer.model.cluster import ClusterState, Job, Replica
from gpulayer.model.ids import JobId, NodeId, ReplicaId
from gpulayer.model.job import REPLICAS_MAX, TOGETHER_MAX, JobSpec, Requirements
from gpulayer.model.node import Node
from gpulayer.model.replica import Assignment, DeviceShare, Reason
from gpulayer.model.units import MILLI

# A plan is one log entry, which is limited to 1 MiB and 1,000 events (one per placement).
PLACEMENTS_MAX = TOGETHER_MAX
# How many placements of earlier jobs an explanation works through.
EXPLAINED_AHEAD_MAX = 4 * PLACEMENTS_MAX
# How many replicas of later jobs with the same priority may overtake a waiting job. Enough to backfill short work, and
# few enough that a whole-node job does not starve.
PASSED_OVER_MAX = 20
# How many runner-up nodes are recorded with each placement.
NEXT_BEST = 5
# The planner's version. Increase it whenever the same state can yield another plan or digest: versions may be mixed.
RULES = 5
# Only the first jobs in the queue get a reserved node. More reservations would idle usable capacity.
HOLDS_MAX = 16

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


class Plan(Struct, frozen=True, kw_only=True):
    """The result of one planning pass over the state at index `based_on`."""

    based_on: int
    placements: tuple[Placed, ...]
    refusals: Mapping[ReplicaKey, tuple[Refusal, ...]]
    """For each replica that was not placed, one refusal per node, sorted by node name."""
    together: tuple[JobId, ...] = ()
    """Jobs whose placements must commit all or nothing."""
    is_complete: bool = True
    """False if PLACEMENTS_MAX was reached, so that the rest of the queue was not considered."""


def plan(state: ClusterState, placeable: Mapping[NodeId, str]) -> Plan:
    """Return a plan. `placeable` maps closed nodes to their reason; all other nodes are open."""
    return Planner().plan(state, placeable)


class Planner:
    """Makes and explains plans. Its state is only a cache: a new Planner gives the same results."""

    def __init__(self) -> None:
        self.index = Index()

    def plan(
        self,
        state: ClusterState,
        placeable: Mapping[NodeId, str],
        *,
        why_of: Collection[JobId] | None = None,
        placements_max: int = PLACEMENTS_MAX,
    ) -> Plan:
        """Return a plan. A lower `placements_max` yields a prefix of the same plan.

        Refusals cost more than the plan itself, so `why_of` can limit them to some jobs (None: all).
        """
        self.index.follow(state)
        with _Draft(self.index, placeable, why_of, placements_max) as draft:
            queue = self.queue()
            is_full = False
            for job in queue:
                at_once = len(job.waiting_replicas()) if job.starts_together else 1
                is_full = len(draft.placements) + at_once > placements_max
                if is_full:
                    break
                draft.add(job, is_last=job is queue[-1])
        return Plan(
            based_on=state.index,
            placements=tuple(draft.placements),
            refusals=draft.refusals,
            together=tuple(draft.together),
            is_complete=not is_full and len(draft.placements) < placements_max,
        )

    def queue(self) -> list[Job]:
        """Return the live jobs that have a waiting replica, in queue order."""
        return sorted(self.index.waiting.values(), key=lambda job: (-job.spec.priority, job.submitted_at_index, job.id))

    def waiting_reasons(self, state: ClusterState, placeable: Mapping[NodeId, str]) -> dict[ReplicaKey, Reason]:
        """Return the user-facing reason of each waiting replica."""
        made = self.plan(state, placeable)
        known: dict[int, Reason] = {}
        reasons: dict[ReplicaKey, Reason] = {}
        for key, refusals in made.refusals.items():
            # Equal refusals share one tuple, which `made` keeps alive.
            if id(refusals) not in known:
                known[id(refusals)] = waiting_reason(refusals)
            reasons[key] = known[id(refusals)]
        for placed in made.placements:
            text = f"about to be placed on {state.nodes[placed.node].name}"
            reasons[placed.job, placed.replica] = Reason(code="queued", text=text)
        return reasons

    def obstacle(self, state: ClusterState, spec: JobSpec) -> Reason | None:
        """Return why a new job could not be placed even on an empty cluster, or None if it could.

        Submission waits for this, so it checks one node of each kind and updates only the nodes in the index.
        """
        self.index.follow(replace(self.index.state, nodes=state.nodes))
        refused: list[tuple[Refusal, Iterable[Node]]] = []
        able = 0
        makes: Iterable[Mapping[NodeId, Node]] = self.index.makes.values()
        if spec.node is not None:
            makes = [{id: node} for id, node in state.nodes.items() if node.name == spec.node]
            others = [node for node in state.nodes.values() if node.name != spec.node][:1]  # one stands for all
            refused += [(PinnedElsewhere(node=node.name, pinned=spec.node), [node]) for node in others]
        for nodes in makes:
            first = next(iter(nodes.values()))
            found = fit(spec.requirements, first, left_of(first))
            if isinstance(found, Choice) or not is_permanent(found):
                able += len(nodes)
            else:
                refused.append((found, nodes.values()))
        if refused and not able:
            return waiting_reason(replace(found, node=node.name) for found, nodes in refused for node in nodes)
        if able and spec.spread == "node" and spec.replicas > able:
            if spec.node is not None:
                text = (
                    f"{spec.replicas} replicas need {spec.replicas} nodes (spread=node), but the job is pinned to one"
                )
                return Reason(code="no_capacity", text=text, hint=f"use --spread any to run them all on {spec.node}")
            on = "1 node" if able == 1 else f"{able} nodes"
            return Reason(
                code="no_capacity",
                text=(
                    f"{spec.replicas} replicas need {spec.replicas} nodes (spread=node), but only {on} can run this job"
                ),
                hint="add a node, or use --spread any to let replicas share a node",
            )
        return None

    def fits_instead(
        self, state: ClusterState, job: Job, replicas: Collection[int], placeable: Mapping[NodeId, str]
    ) -> bool:
        """Return whether new instances of these replicas would all fit if their current ones were stopped."""
        freed = tuple(
            replace(replica, assignment=None if replica.index in replicas else replica.assignment, others=())
            for replica in job.replicas
        )
        without = replace(job, replicas=freed)
        self.index.follow(replace(state, jobs={**state.jobs, job.id: without}))
        with _Draft(self.index, placeable, why_of=()) as draft:
            draft.add(without, is_last=True)
        self.index.follow(state)
        return {placed.replica for placed in draft.placements}.issuperset(replicas)

    def fits_beside(self, state: ClusterState, job: Job, replica: int) -> bool:
        """Return whether the replica's new instance would fit beside the old one if every node were available."""
        self.index.follow(state)
        with _Draft(self.index, {}, why_of=()) as draft:
            draft.add(job, is_last=True)
        return any(placed.replica == replica for placed in draft.placements)

    def fits_elsewhere(self, state: ClusterState, job: Job, copy: Assignment, placeable: Mapping[NodeId, str]) -> bool:
        """Return whether another node, on which this instance's replica has not failed, has room for it now."""
        self.index.follow(state)
        excluded = {copy.node, *job.replicas[copy.replica.index].failed_nodes(state.time_utc)}
        with _Draft(self.index, placeable, why_of=()) as draft:
            return bool(draft.best_except(job, own_replicas(job, state), excluded))

    def explain(self, state: ClusterState, job: Job, placeable: Mapping[NodeId, str]) -> tuple[ReplicaExplained, ...]:
        """Explain the placement of each replica that has not ended.

        Waiting replicas are explained by making a plan, so that earlier jobs in the queue count. A job that is not in
        the state is treated as just submitted (`submit --dry-run`).
        """
        if job.id not in state.jobs:
            state = replace(state, jobs={**state.jobs, job.id: job})
        self.index.follow(state)
        placed: dict[int, Placed] = {}
        refusals: Mapping[ReplicaKey, tuple[Refusal, ...]] = {}
        if job.waiting_replicas():
            # The leader would commit several plans in a row for this many placements.
            most = EXPLAINED_AHEAD_MAX + len(job.replicas)
            made = self.plan(state, placeable, why_of=(job.id,), placements_max=most)
            placed = {found.replica: found for found in made.placements if found.job == job.id}
            refusals = made.refusals
        explained = []
        with _Draft(self.index, placeable) as now:
            verdicts = now.verdicts(job) if any(replica.assignment is not None for replica in job.replicas) else {}
            for replica in job.replicas:
                if replica.outcome is not None:
                    continue
                if replica.assignment is not None:
                    here = {replica.assignment.node: now.verdict_without(job, replica.assignment)}
                    explained.append(_explain_placed(state, replica.assignment, {**verdicts, **here}))
                elif replica.index in placed:
                    explained.append(_explain_choice(state, placed[replica.index]))
                else:
                    found = refusals.get((job.id, replica.index), ())
                    explained.append(_explain_waiting(state, replica.index, found))
        return tuple(explained)

    def room(self, state: ClusterState, job: Job, placeable: Mapping[NodeId, str]) -> dict[str, int | Refusal]:
        """Return, by node name, how many replicas of a job that is submitted now could start there, or why none could.

        Waiting jobs that would be ahead of it in the queue are placed first, and keep their reservations.
        """
        self.index.follow(state)
        most = 1 if job.spec.spread == "node" else REPLICAS_MAX
        found: dict[str, int | Refusal] = {}
        with _Draft(self.index, placeable, why_of=(), placements_max=EXPLAINED_AHEAD_MAX) as draft:
            for ahead in self.queue():
                if ahead.spec.priority >= job.spec.priority and len(draft.placements) < EXPLAINED_AHEAD_MAX:
                    draft.add(ahead, is_last=False)
            for id, verdict in draft.verdicts(job).items():
                node = state.nodes[id]
                if not isinstance(verdict, Score):
                    found[node.name] = verdict
                elif len(draft.placements) >= EXPLAINED_AHEAD_MAX:
                    found[node.name] = NotPlaceable(node=node.name, reason="earlier jobs are still being placed")
                else:
                    found[node.name] = count_fitting(job.spec.requirements, node, self.index.free[id], most)
        return found

    def said_to(
        self, job: JobId, state: ClusterState, placeable: Mapping[NodeId, str], *, placed_before: int
    ) -> tuple[Verdict, ...]:
        """Replay the plan for `state` up to placement `placed_before`, and return each verdict on `job`."""
        self.index.follow(state)
        with _Draft(self.index, placeable, why_of=()) as draft:
            queue = self.queue()
            for queued in queue:
                if queued.id == job:
                    draft.place_up_to(placed_before)
                draft.add(queued, is_last=queued is queue[-1])
                if queued.id == job:
                    return _verdicts(state, draft.verdicts(queued))
        return ()


class _Reservation(Struct, frozen=True, kw_only=True):
    """A reservation of one resource on one node for a job at the head of the queue."""

    job: str
    priority: int
    is_firm: bool
    """The job was overtaken too often, so the reservation also applies to its own priority."""
    lacks: str

    def keeps_from(self, job: Job) -> bool:
        return (self.is_firm or job.spec.priority < self.priority) and _asks_for(job.spec.requirements, self.lacks)


class _Draft:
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
        self.together: list[JobId] = []
        self._taken: list[tuple[NodeId, Free]] = []
        """For each placement, its node and what was free there before."""
        self._changed: list[NodeId] = []
        """The node of each placement that was made or undone."""
        self._reuse_rankings: dict[tuple[str, Requirements], ReuseRanking] = {}
        self._index = index
        self._why_of = why_of
        self._placements_max = placements_max
        self._closed = {
            **dict.fromkeys(index.lost, "declared lost"),
            **{node: why for node, why in placeable.items() if why},
            **{
                node: index.state.nodes[node].why_closed(is_empty=not index.free[node].replicas)
                for node in index.marked
            },
        }
        self._held: dict[NodeId, _Reservation] = {}
        self._free_before: dict[NodeId, Free] = {}
        self._passed: _Overtakes | None = None
        # A plan only consumes capacity, so requirements that were refused to an unplaced job stay refused. The cached
        # refusals are valid until the next placement or reservation.
        self._refused: set[Requirements] = set()
        self._refusal_cache: dict[Requirements, tuple[Refusal, ...]] = {}

    @cached_property
    def _by_name(self) -> list[Node]:
        return sorted(self._index.state.nodes.values(), key=lambda node: (node.name, node.id))

    def __enter__(self) -> _Draft:
        for node in self._closed:
            self._index.hide(node)
        return self

    def __exit__(self, *_: object) -> None:
        for node in (*self._closed, *self._held):
            self._index.show(node)
        for node, free in self._free_before.items():
            self._index.put(node, free)

    def add(self, job: Job, *, is_last: bool) -> None:
        """Place as many of the job's replicas as fit, and reserve a node for the rest unless the job is last in the
        queue.

        Replicas that start together are placed all or nothing. Replicas that are moving go first, individually.
        """
        own = own_replicas(job, self._index.state)
        hidden = [node for node in own if self._index.hide(node)]
        waiting = job.waiting_replicas()
        starting = _starting_together(job)
        if starting:
            waiting.sort(key=starting.__contains__)
        tried = waiting[: self._placements_max - len(self.placements)]
        is_new = not own
        placed = 0
        if not (is_new and job.spec.requirements in self._refused):
            for replica in tried:
                failed = job.replicas[replica].failed_nodes(self._index.state.time_utc)
                found = (failed and self.best_except(job, own, failed)) or self._best(job, own)
                if not found:
                    break
                node = found[0][1]
                self._take(job, replica, found[0][0], node, found[1:])
                own[node] += 1
                hidden += [node] if self._index.hide(node) else []
                placed += 1
            if placed < len(tried) and job.spec.spread == "any":
                placed += self._place_beside(job, tried[placed:], own)
        if placed < len(tried):
            if is_new and not placed and job.spec.node is None:
                self._refused.add(job.spec.requirements)
            given_back = len(starting.intersection(tried[:placed]))
            if given_back:
                self._give_back(given_back)
                placed -= given_back
                own = own_replicas(job, self._index.state)
                own.update(moving.node for moving in self.placements[len(self.placements) - placed :])
            # A job's replicas are identical, so the remaining ones get the same refusals.
            if self._why_of is None or job.id in self._why_of:
                refusals = self._refusals(job, own, given_back)
                self.refusals.update({(job.id, replica): refusals for replica in waiting[placed:]})
            if not is_last:
                self._hold_for(job)
        elif starting:
            self.together.append(job.id)
        for node in hidden:
            self._index.show(node)

    def place_up_to(self, placements_max: int) -> None:
        self._placements_max = placements_max

    def verdicts(self, job: Job) -> dict[NodeId, Score | Refusal]:
        """Return each node's verdict, sorted by name and including this draft's placements."""
        there = {node: free.replicas.get(job.id, ()) for node, free in self._index.free.items()}
        own = Counter({node: len(indexes) for node, indexes in there.items() if indexes})
        return {node.id: self._verdict(job, node, own) for node in self._by_name}

    def verdict_without(self, job: Job, assignment: Assignment) -> Score | Refusal:
        """Return the verdict of the assignment's node, as if the assignment were released."""
        node = self._index.state.nodes[assignment.node]
        free = self._index.free[node.id]
        self._index.put(node.id, free.given_back(assignment))
        try:
            own = own_replicas(job, self._index.state)
            own[node.id] -= not assignment.leaving
            return self._verdict(job, node, +own)
        finally:
            self._index.put(node.id, free)

    def _best(self, job: Job, own: Mapping[NodeId, int]) -> list[tuple[Score, NodeId]]:
        """Return the best node and the runners-up among the nodes that have no replica of the job."""
        if job.spec.node is not None:
            return self._ranked(job, own, [node for node in self._pinned(job) if node not in own])
        if job.spec.reuse is not None and (preferred := self._with_stopped_sandbox(job, job.spec.reuse, own)):
            return preferred
        needs = job.spec.requirements
        found = self._index.best(needs, 1 + NEXT_BEST)
        kept = [
            (score, node)
            for node, hold in self._held.items()
            if node not in own and not hold.keeps_from(job) and (score := self._index.offer(needs, node)) is not None
        ]
        if not kept:
            return found
        return sorted([*found, *kept], key=lambda place: (place[0], *self._named(place[1])))[: 1 + NEXT_BEST]

    def _with_stopped_sandbox(self, job: Job, key: str, own: Mapping[NodeId, int]) -> list[tuple[Score, NodeId]]:
        """Like `_best`, among the nodes that have a stopped sandbox with the key."""
        needs, nodes = job.spec.requirements, self._index.state.nodes
        if (key, needs) not in self._reuse_rankings:
            self._reuse_rankings[key, needs] = ReuseRanking(self._index, key, needs, self._changed)
        ranked = (node for node in self._reuse_rankings[key, needs].nodes() if node not in own)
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
        return self._ranked(job, own, (node for node in self._index.state.nodes if node not in excluded))[
            : 1 + NEXT_BEST
        ]

    def _place_beside(self, job: Job, waiting: list[int], own: Mapping[NodeId, int]) -> int:
        """Place replicas on nodes that already have one of the same job (spread=any). Return how many were placed."""
        needs = job.spec.requirements
        places: list[tuple[Score, str, NodeId, int]] = []

        def offer(node: NodeId, there: int) -> None:
            answer = self._index.answer(needs, node)
            hold = self._held.get(node)
            if isinstance(answer, Score) and not (hold and hold.keeps_from(job)):
                heappush(places, (answer._replace(own_replicas=there), *self._named(node), there))

        for node, there in own.items():
            if node not in self._closed and job.spec.node in (None, self._index.state.nodes[node].name):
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
        placed = Placed(
            job=job.id,
            revision=job.revision,
            replica=replica,
            attempt=job.replicas[replica].attempts + 1,
            node=node,
            devices=found.devices,
            score=score,
            next_best=tuple((other, found.loss_milli) for found, other in others),
        )
        self.placements.append(placed)
        self._free_before.setdefault(node, free)
        self._taken.append((node, free))
        self._changed.append(node)
        self._index.put(
            node,
            free.without(
                Assignment(
                    replica=ReplicaId(job.id, replica),
                    attempt=placed.attempt,
                    node=node,
                    revision=job.revision,
                    devices=found.devices,
                    cpus_milli=needs.cpus_milli,
                    memory_mib=needs.memory_mib,
                    disk_mib=needs.disk_mib,
                )
            ),
        )
        self._refusal_cache = {}

    def _give_back(self, number: int) -> None:
        """Undo the last `number` placements."""
        for _ in range(number):
            self._changed.append(self.placements.pop().node)
            self._index.put(*self._taken.pop())
        self._refusal_cache = {}

    def _refusals(self, job: Job, own: Mapping[NodeId, int], given_back: int) -> tuple[Refusal, ...]:
        """Return each node's refusal. `given_back` counts placements that were undone because the rest did not fit."""
        needs = job.spec.requirements
        is_shared = not own and not given_back and job.spec.node is None
        known = self._refusal_cache.get(needs) if is_shared else None
        if known is None:
            verdicts = [(node, self._verdict(job, node, own)) for node in self._by_name]
            needed = len(_starting_together(job))
            known = tuple(
                NotAllAtOnce(node=node.name, needed=needed, found=given_back) if isinstance(found, Score) else found
                for node, found in verdicts
                if given_back or not isinstance(found, Score)
            )
            if is_shared:
                self._refusal_cache[needs] = known
        return known

    def _verdict(self, job: Job, node: Node, own: Mapping[NodeId, int]) -> Score | Refusal:
        if job.spec.node is not None and job.spec.node != node.name:
            return PinnedElsewhere(node=node.name, pinned=job.spec.node)
        if node.id in self._closed:
            # Report a permanent refusal first, as `obstacle` does.
            never = self._index.answer(job.spec.requirements, node.id)
            if not isinstance(never, Score) and is_permanent(never):
                return replace(never, node=node.name)
            return NotPlaceable(node=node.name, reason=self._closed[node.id])
        if node.id in own and job.spec.spread == "node":
            there = self._index.free[node.id].replicas[job.id]
            is_ending = all(_ends_on(node.id, job.replicas[index]) for index in there)
            return SameJobAlreadyThere(node=node.name, replica=there[0], is_ending=is_ending)
        found = self._index.answer(job.spec.requirements, node.id)
        if isinstance(found, Score):
            hold = self._held.get(node.id)
            if hold is not None and hold.keeps_from(job):
                return HeldForEarlier(node=node.name, job=hold.job)
            return found._replace(own_replicas=own.get(node.id, 0))
        return replace(found, node=node.name)

    def _hold_for(self, job: Job) -> None:
        """Reserve the node that is closest to having room for a waiting job, among those where it could ever run.

        A reserved node only gets emptier, so the choice is stable. A firm reservation displaces a loose one, whose job
        has not waited as long.
        """
        loose = [node for node, hold in self._held.items() if not hold.is_firm]
        is_full = len(self._held) >= HOLDS_MAX
        if is_full and not loose:
            return
        if self._passed is None:
            self._passed = _Overtakes(self._index.state)
        is_firm = self._passed.too_often(job)
        if is_full and not is_firm:
            return
        needs = job.spec.requirements
        if job.spec.node is None:
            answers = [] if is_full else list(self._index.groups(needs))
            single = loose if is_firm else []
        else:
            answers = []
            single = [
                node
                for node in self._pinned(job)
                if (is_firm and node in loose) or not (is_full or self._index.is_hidden(node))
            ]
        answers += [(self._index.answer(needs, node), self._named(node)) for node in single]
        lacking = [
            (_missing(answer), named, _lacks(answer))
            for answer, named in answers
            if not isinstance(answer, Score) and _lacks(answer)
        ]
        for _, (_, node), lacks in sorted(lacking):
            if self._fits_empty(needs, self._index.state.nodes[node]):
                self._index.hide(node)
                self._held[node] = _Reservation(job=job.name, priority=job.spec.priority, is_firm=is_firm, lacks=lacks)
                self._refusal_cache = {}
                return

    def _named(self, node: NodeId) -> tuple[str, NodeId]:
        return self._index.state.nodes[node].name, node

    def _fits_empty(self, needs: Requirements, node: Node) -> bool:
        return isinstance(fit(needs, node, left_of(node)), Choice)


def _starting_together(job: Job) -> frozenset[int]:
    """Return the unplaced replicas of a service whose replicas start together."""
    if not job.starts_together:
        return frozenset()
    return frozenset(index for index in job.waiting_replicas() if job.replicas[index].assignment is None)


def own_replicas(job: Job, state: ClusterState) -> Counter[NodeId]:
    """Count the job's instances on each node, except those that are leaving."""
    copies = [copy for replica in job.replicas for copy in replica.copies]
    return Counter(copy.node for copy in copies if copy.node in state.nodes and not copy.leaving)


def _ends_on(node: NodeId, replica: Replica) -> bool:
    """Return whether all of the replica's instances on the node are stopping."""
    there = [copy for copy in replica.copies if copy.node == node]
    return bool(there) and all(copy.withdrawn is not None or replica.outcome is not None for copy in there)


def _lacks(refusal: Refusal) -> str:
    """Return the resource that is lacking, if other jobs could release it."""
    if is_permanent(refusal):
        return ""
    match refusal:
        case NotEnoughGpusFree() | NoShareFree() | DevicesInUse():
            return "gpus"
        case TooFewCpus():
            return "cpus"
        case TooLittleMemory():
            return "memory"
        case TooLittleDisk():
            return "disk"
        case _:
            return ""


def _asks_for(needs: Requirements, what: str) -> bool:
    asked = {"gpus": needs.gpus_milli, "cpus": needs.cpus_milli, "memory": needs.memory_mib, "disk": needs.disk_mib}
    return bool(asked[what])


def _missing(refusal: Refusal) -> int:
    """Return how many GPUs must become free. Any other shortage counts as one."""
    match refusal:
        case NotEnoughGpusFree(needed=needed, free=free):
            return needed - free
        case DevicesInUse(needed_milli=needed_milli, free=free):
            return max(1, needed_milli // MILLI - free)
        case _:
            return 1


class _Overtakes:
    """Counts the replicas of later jobs, of the same or a lower priority, that overtook a waiting job.

    This needs no history, because every attempt of a later job started later. Jobs that were garbage-collected do not
    count.
    """

    def __init__(self, state: ClusterState) -> None:
        by_priority: dict[int, list[tuple[int, int]]] = {}
        for job in state.jobs.values():
            attempts = sum(replica.attempts for replica in job.replicas)
            if attempts:
                by_priority.setdefault(job.spec.priority, []).append((job.submitted_at_index, attempts))
        self._levels = []
        for priority, jobs in by_priority.items():
            jobs.sort()
            sums = [0, *accumulate(attempts for _, attempts in jobs)]
            self._levels.append((priority, [submitted for submitted, _ in jobs], sums))

    def too_often(self, job: Job) -> bool:
        passed = 0
        for priority, submitted, sums in self._levels:
            if priority <= job.spec.priority:
                passed += sums[-1] - sums[bisect_right(submitted, job.submitted_at_index)]
        return passed >= PASSED_OVER_MAX


def waiting_reasons(state: ClusterState, placeable: Mapping[NodeId, str]) -> dict[ReplicaKey, Reason]:
    return Planner().waiting_reasons(state, placeable)


def obstacle(state: ClusterState, spec: JobSpec) -> Reason | None:
    return Planner().obstacle(state, spec)


class Verdict(Struct, frozen=True, kw_only=True):
    """One node's result for one replica: a score if it fits, otherwise a refusal."""

    node: NodeId
    node_name: str
    score: Score | None = None
    refusal: Refusal | None = None


class ReplicaExplained(Struct, frozen=True, kw_only=True):
    """A replica's current or proposed node (None if it fits nowhere), with each node's verdict.

    For a placed replica, the verdicts reflect the current state with its own resources released.
    """

    replica: int
    is_placed: bool
    node: NodeId | None
    devices: tuple[DeviceShare, ...]
    verdicts: tuple[Verdict, ...]


def _explain_placed(
    state: ClusterState, assignment: Assignment, verdicts: Mapping[NodeId, Score | Refusal]
) -> ReplicaExplained:
    return ReplicaExplained(
        replica=assignment.replica.index,
        is_placed=True,
        node=assignment.node,
        devices=assignment.devices,
        verdicts=_verdicts(state, verdicts),
    )


def _verdicts(state: ClusterState, verdicts: Mapping[NodeId, Score | Refusal]) -> tuple[Verdict, ...]:
    return tuple(
        Verdict(node=node, node_name=state.nodes[node].name, score=found)
        if isinstance(found, Score)
        else Verdict(node=node, node_name=state.nodes[node].name, refusal=found)
        for node, found in verdicts.items()
    )


def _explain_choice(state: ClusterState, placed: Placed) -> ReplicaExplained:
    verdict = Verdict(node=placed.node, node_name=state.nodes[placed.node].name, score=placed.score)
    return ReplicaExplained(
        replica=placed.replica, is_placed=False, node=placed.node, devices=placed.devices, verdicts=(verdict,)
    )


def _explain_waiting(state: ClusterState, index: int, refusals: tuple[Refusal, ...]) -> ReplicaExplained:
    ids = {node.name: node.id for node in state.nodes.values()}
    return ReplicaExplained(
        replica=index,
        is_placed=False,
        node=None,
        devices=(),
        verdicts=tuple(
            Verdict(node=ids[refusal.node], node_name=refusal.node, refusal=refusal) for refusal in refusals
        ),
    )

"""Which waiting replica goes where now, and for the others why not. Knows capacities and rules, not processes.

plan() is a pure function of the state and the facts given with it; two leaders with the same state make the same plan,
so a plan proposed twice after an election does no harm. It runs when something changed, not by a timer
(core/leader/core.py).

The queue is by priority, then by time of submission. A job that does not fit lets those behind it pass, within two
bounds. On one node, the one nearest to having room for it, what it lacks there (GPUs, CPUs, memory or disk) is kept
from jobs of a lower priority at once, and from those of its own after PASSED_OVER_MAX of them have passed. What it does
not lack, and all other nodes, are for everybody.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from functools import cached_property
from heapq import heappop, heappush, nsmallest
from itertools import accumulate
from typing import TypeAlias

from msgspec import Struct
from msgspec.structs import replace

from gpulayer.core.placement.fit import Choice, Free, fit, left_of
from gpulayer.core.placement.index import Index
from gpulayer.core.placement.refusal import (
    DevicesInUse,
    HeldForEarlier,
    NoShareFree,
    NotAllAtOnce,
    NotEnoughGpusFree,
    NotPlaceable,
    Refusal,
    SameJobAlreadyThere,
    TooFewCpus,
    TooLittleDisk,
    TooLittleMemory,
    is_permanent,
    waiting_reason,
)
from gpulayer.core.placement.score import Score
from gpulayer.model.cluster import ClusterState, Job, Replica
from gpulayer.model.ids import JobId, NodeId, ReplicaId
from gpulayer.model.job import TOGETHER_MAX, JobSpec, Requirements
from gpulayer.model.node import Node
from gpulayer.model.replica import Assignment, DeviceShare, Reason
from gpulayer.model.units import MILLI

# Each placement is an event with a place in its entry (1,000 at most) and the whole is one entry of the log (1 MiB).
PLACEMENTS_MAX = TOGETHER_MAX
# Replicas of later jobs of the same priority that may start while one waits. Enough for short work to fill the gaps,
# few enough that a job for a whole node gets one while who submitted it still cares.
PASSED_OVER_MAX = 20
# Places that a replica could have had as well: so many are written down with the one that it got.
NEXT_BEST = 5
# Another number for each change that lets one state give another plan: nodes of two versions may work together.
RULES = 4
# Jobs that have a node kept for them at once: the first ones in the queue. More would idle what others could use now.
HOLDS_MAX = 16

ReplicaKey: TypeAlias = tuple[JobId, int]


class Placed(Struct, frozen=True, kw_only=True):
    """One choice, with what decided it. What the log records of it is cluster.commands.Placement."""

    job: JobId
    revision: int
    replica: int
    attempt: int
    node: NodeId
    devices: tuple[DeviceShare, ...]
    score: Score
    next_best: tuple[tuple[NodeId, int], ...]
    """Other places, the best first, with what others would have lost there."""


class Plan(Struct, frozen=True, kw_only=True):
    based_on: int
    placements: tuple[Placed, ...]
    refusals: Mapping[ReplicaKey, tuple[Refusal, ...]]
    """For every waiting replica that was not placed: one per node, by the node's name."""
    together: tuple[JobId, ...] = ()
    """Of these all placements hold, or none."""
    is_complete: bool = True
    """False: PLACEMENTS_MAX was reached, and what comes behind it in the queue has neither place nor refusal yet."""


def plan(state: ClusterState, placeable: Mapping[NodeId, str]) -> Plan:
    """`placeable` says why nothing may be placed on a node now; a node with an empty text, or none, is open."""
    return Planner().plan(state, placeable)


class Planner:
    """Makes one plan after another, and explains them. What it keeps between them only saves time: another one, new or
    not, says the same."""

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
        """`why_of`: the jobs whose refusals are wanted, which take longer than the plan; None: all. With a lower
        `placements_max` it is the beginning of the same plan."""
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
        """Live jobs with a replica that waits, the first to be served first."""
        return sorted(self.index.waiting.values(), key=lambda job: (-job.spec.priority, job.submitted_at_index, job.id))

    def waiting_reasons(self, state: ClusterState, placeable: Mapping[NodeId, str]) -> dict[ReplicaKey, Reason]:
        """Why each waiting replica waits, as people read it."""
        made = self.plan(state, placeable)
        known: dict[int, Reason] = {}
        reasons: dict[ReplicaKey, Reason] = {}
        for key, refusals in made.refusals.items():
            # Equal refusals of a long queue are one and the same tuple, which `made` keeps alive.
            if id(refusals) not in known:
                known[id(refusals)] = waiting_reason(refusals)
            reasons[key] = known[id(refusals)]
        for placed in made.placements:
            text = f"is about to be placed on {state.nodes[placed.node].name}"
            reasons[placed.job, placed.replica] = Reason(code="queued", text=text)
        return reasons

    def obstacle(self, state: ClusterState, spec: JobSpec) -> Reason | None:
        """What will keep a replica of a new job waiting until a person does something, however empty the nodes get;
        None where time alone may help. Whoever submits waits for it: of nodes that are alike one is asked, and of what
        has changed since the last look only the nodes matter."""
        self.index.follow(replace(self.index.state, nodes=state.nodes))
        refused: list[tuple[Refusal, Iterable[Node]]] = []
        able = 0
        for nodes in self.index.makes.values():
            first = next(iter(nodes.values()))
            found = fit(spec.requirements, first, left_of(first))
            if isinstance(found, Choice) or not is_permanent(found):
                able += len(nodes)
            else:
                refused.append((found, nodes.values()))
        if refused and not able:
            return waiting_reason(replace(found, node=node.name) for found, nodes in refused for node in nodes)
        if able and spec.spread == "node" and spec.replicas > able:
            on = "1 node" if able == 1 else f"{able} nodes"
            return Reason(
                code="no_capacity",
                text=f"{spec.replicas} replicas need as many nodes (spread=node), and {on} can run one",
                hint="add a node, or submit with --spread any so that replicas may share one",
            )
        return None

    def fits_instead(
        self, state: ClusterState, job: Job, replicas: Collection[int], placeable: Mapping[NodeId, str]
    ) -> bool:
        """Whether new copies of these replicas would all find a place, had the ones that they have ended."""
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
        """Whether the new copy that this replica waits for would find a place, were all nodes there and well."""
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
        """Per replica that has not ended: why it is where it is, or why it waits. For the waiting ones a plan is made,
        so that who comes before them in the queue counts.

        Works for a job that is not in the state too, as if it had just been submitted (`submit --dry-run`).
        """
        if job.id not in state.jobs:
            state = replace(state, jobs={**state.jobs, job.id: job})
        self.index.follow(state)
        placed: dict[int, Placed] = {}
        refusals: Mapping[ReplicaKey, tuple[Refusal, ...]] = {}
        if job.waiting_replicas():
            made = self.plan(state, placeable, why_of=(job.id,))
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

    def said_to(
        self, job: JobId, state: ClusterState, placeable: Mapping[NodeId, str], *, placed_before: int
    ) -> tuple[Verdict, ...]:
        """What each node said when a plan of this state came to its placement number `placed_before`, of this job."""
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


class _Hold(Struct, frozen=True, kw_only=True):
    """What is kept on one node for a job at the head of the queue."""

    job: str
    priority: int
    is_firm: bool
    """Passed over too often: kept from its own priority too."""
    lacks: str

    def keeps_from(self, job: Job) -> bool:
        return (self.is_firm or job.spec.priority < self.priority) and _asks_for(job.spec.requirements, self.lacks)


class _Draft:
    """A plan in the making, on an index that is put back as it was at the end. Nodes that not everybody can have are
    hidden there: closed ones, those kept for a job, and while a job is served those that it is on."""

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
        """For each placement its node, and what was free there before."""
        self._index = index
        self._why_of = why_of
        self._placements_max = placements_max
        self._closed = {
            **dict.fromkeys(index.lost, "it was given up for lost, and is not back"),
            **{node: why for node, why in placeable.items() if why},
            **index.marked,
        }
        self._held: dict[NodeId, _Hold] = {}
        self._free_before: dict[NodeId, Free] = {}
        self._passed: _PassedOver | None = None
        # Refused to a job that has nothing placed: holds for all later ones, since a plan only takes. What they are
        # told has the numbers of their place in the queue, and is the same until something is placed or kept.
        self._refused: set[Requirements] = set()
        self._told: dict[Requirements, tuple[Refusal, ...]] = {}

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
        """Place what can be placed of it, and keep a node for the rest if somebody comes after it. Of replicas that
        start together that is all or nothing; those that move run already, and go first, each by itself."""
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
            if is_new and not placed:
                self._refused.add(job.spec.requirements)
            given_back = len(starting.intersection(tried[:placed]))
            if given_back:
                self._give_back(given_back)
                placed -= given_back
                own = own_replicas(job, self._index.state)
                own.update(moving.node for moving in self.placements[len(self.placements) - placed :])
            # Replicas of a job are alike: what refuses one refuses those after it.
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
        """Per node, in order of name. What this draft has placed counts."""
        there = {node: free.replicas.get(job.id, ()) for node, free in self._index.free.items()}
        own = Counter({node: len(indexes) for node, indexes in there.items() if indexes})
        return {node.id: self._verdict(job, node, own) for node in self._by_name}

    def verdict_without(self, job: Job, assignment: Assignment) -> Score | Refusal:
        """Of the node of this assignment, as if it had given back its part."""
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
        """Where none of it is yet: the best place, and some that are next to it."""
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

    def best_except(
        self, job: Job, own: Mapping[NodeId, int], excluded: Collection[NodeId]
    ) -> list[tuple[Score, NodeId]]:
        """Return the best places outside `excluded`. Asks every node, so it is only for replicas that have failed."""
        verdicts = ((self._verdict(job, node, own), node.id) for node in self._by_name if node.id not in excluded)
        places = [(verdict, node) for verdict, node in verdicts if isinstance(verdict, Score)]
        return sorted(places, key=lambda place: place[0])[: 1 + NEXT_BEST]

    def _place_beside(self, job: Job, waiting: list[int], own: Mapping[NodeId, int]) -> int:
        """Replicas that find no node without others of their job, where that is allowed. How many found a place."""
        needs = job.spec.requirements
        places: list[tuple[Score, str, NodeId, int]] = []

        def offer(node: NodeId, there: int) -> None:
            answer = self._index.answer(needs, node)
            hold = self._held.get(node)
            if isinstance(answer, Score) and not (hold and hold.keeps_from(job)):
                heappush(places, (answer._replace(own_replicas=there), *self._named(node), there))

        for node, there in own.items():
            if node not in self._closed:
                offer(node, there)
        for number, replica in enumerate(waiting):
            if not places:
                return number
            score, _, node, there = heappop(places)
            # The next ones of a heap are among its first 2^NEXT_BEST.
            others = [(place[0], place[2]) for place in nsmallest(NEXT_BEST, places[: 2**NEXT_BEST])]
            self._take(job, replica, score, node, others)
            offer(node, there + 1)
        return len(waiting)

    def _take(self, job: Job, replica: int, score: Score, node: NodeId, others: Sequence[tuple[Score, NodeId]]) -> None:
        needs = job.spec.requirements
        free = self._index.free[node]
        found = fit(needs, self._index.state.nodes[node], free)
        assert isinstance(found, Choice), f"{node} takes {job.id} in the index and not itself"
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
        self._told = {}

    def _give_back(self, number: int) -> None:
        """The last so many placements are none."""
        for _ in range(number):
            self.placements.pop()
            self._index.put(*self._taken.pop())
        self._told = {}

    def _refusals(self, job: Job, own: Mapping[NodeId, int], given_back: int) -> tuple[Refusal, ...]:
        """`given_back`: so many had a place, which is none without the others."""
        needs = job.spec.requirements
        known = self._told.get(needs) if not own and not given_back else None
        if known is None:
            verdicts = [(node, self._verdict(job, node, own)) for node in self._by_name]
            needed = len(_starting_together(job))
            known = tuple(
                NotAllAtOnce(node=node.name, needed=needed, found=given_back) if isinstance(found, Score) else found
                for node, found in verdicts
                if given_back or not isinstance(found, Score)
            )
            if not own and not given_back:
                self._told[needs] = known
        return known

    def _verdict(self, job: Job, node: Node, own: Mapping[NodeId, int]) -> Score | Refusal:
        if node.id in self._closed:
            # What it could not take when it is open either is said first, as `obstacle` does.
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
        """Keep one node for a job that has to wait: of those where it could run if they were empty, the one that is
        nearest to having room. It only gets emptier, so the choice settles. A firm hold takes the place of one that
        is not, since the job behind that has not waited as long."""
        loose = [node for node, hold in self._held.items() if not hold.is_firm]
        is_full = len(self._held) >= HOLDS_MAX
        if is_full and not loose:
            return
        if self._passed is None:
            self._passed = _PassedOver(self._index.state)
        is_firm = self._passed.too_often(job)
        if is_full and not is_firm:
            return
        needs = job.spec.requirements
        answers = [] if is_full else list(self._index.groups(needs))
        if is_firm:
            answers += [(self._index.answer(needs, node), self._named(node)) for node in loose]
        lacking = [
            (_missing(answer), named, _lacks(answer))
            for answer, named in answers
            if not isinstance(answer, Score) and _lacks(answer)
        ]
        for _, (_, node), lacks in sorted(lacking):
            if self._fits_empty(needs, self._index.state.nodes[node]):
                self._index.hide(node)
                self._held[node] = _Hold(job=job.name, priority=job.spec.priority, is_firm=is_firm, lacks=lacks)
                self._told = {}
                return

    def _named(self, node: NodeId) -> tuple[str, NodeId]:
        return self._index.state.nodes[node].name, node

    def _fits_empty(self, needs: Requirements, node: Node) -> bool:
        return isinstance(fit(needs, node, left_of(node)), Choice)


def _starting_together(job: Job) -> frozenset[int]:
    """Those that wait for a place, of a service whose replicas start together."""
    if not job.starts_together:
        return frozenset()
    return frozenset(index for index in job.waiting_replicas() if job.replicas[index].assignment is None)


def own_replicas(job: Job, state: ClusterState) -> Counter[NodeId]:
    """How many of the job are on each node, and stay there."""
    copies = [copy for replica in job.replicas for copy in replica.copies]
    return Counter(copy.node for copy in copies if copy.node in state.nodes and not copy.leaving)


def _ends_on(node: NodeId, replica: Replica) -> bool:
    """Whether all that the log has of it there is told to stop."""
    there = [copy for copy in replica.copies if copy.node == node]
    return bool(there) and all(copy.withdrawn is not None or replica.outcome is not None for copy in there)


def _lacks(refusal: Refusal) -> str:
    """What of a node it waits for, if that is something that others may give back."""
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
    asked = {
        "gpus": needs.gpus_milli,
        "cpus": needs.cpus_milli,
        "memory": needs.memory_mib,
        "disk": needs.disk_mib,
    }
    return bool(asked[what])


def _missing(refusal: Refusal) -> int:
    """GPUs that have to become free; other shortages count as one."""
    match refusal:
        case NotEnoughGpusFree(needed=needed, free=free):
            return needed - free
        case DevicesInUse(needed_milli=needed_milli, free=free):
            return max(1, needed_milli // MILLI - free)
        case _:
            return 1


class _PassedOver:
    """How many replicas of later jobs, of the same or a lower priority, were placed while a job waited. From the state
    alone: every attempt of a job that was submitted later began later.
    Jobs that were forgotten do not count."""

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


# --- explained ----------------------------------------------------------------------------------------------------


class Verdict(Struct, frozen=True, kw_only=True):
    """What one node says to one replica: a score where it would fit, else a refusal."""

    node: NodeId
    node_name: str
    score: Score | None = None
    refusal: Refusal | None = None


class ReplicaExplained(Struct, frozen=True, kw_only=True):
    """Where a replica is, or would go now (`node`, None: nowhere), and what each node says.

    For a placed one the verdicts are as of now, with its own part given back, not as of when it was placed.
    """

    replica: int
    is_placed: bool
    node: NodeId | None
    devices: tuple[DeviceShare, ...]
    verdicts: tuple[Verdict, ...]


def explain_job(state: ClusterState, job: Job, placeable: Mapping[NodeId, str]) -> tuple[ReplicaExplained, ...]:
    return Planner().explain(state, job, placeable)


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

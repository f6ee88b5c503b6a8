"""Assign waiting replicas to nodes, and record why the others cannot be placed.

A plan is a pure function of the state and the given node restrictions. Two leaders with the same state make the same
plan, so proposing it twice after an election is harmless. Planning runs on changes, not on a timer
(core/leader/core.py).

queue.py and turns.py order the jobs, and draft.py places each in turn, within its owner's quota (shares.py). A job that
does not fit may preempt others (preemption.py) or reserve nodes (reservations.py). Claimed room is given out before
the turns (claims.py), and reserved room is lent after them (backfill.py).
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from functools import lru_cache
from itertools import islice

from msgspec import Struct
from msgspec.structs import replace

from gpulayer.core.placement.backfill import backfill
from gpulayer.core.placement.defragmentation import Defragmentation, Moves
from gpulayer.core.placement.draft import PLACEMENTS_MAX, Draft, Placed, ReplicaKey, own_replicas
from gpulayer.core.placement.fit import Choice, count_fitting, fit, left_of, without_weights
from gpulayer.core.placement.forecast import expected_start
from gpulayer.core.placement.gangs import domains
from gpulayer.core.placement.index import Index
from gpulayer.core.placement.queue import class_of
from gpulayer.core.placement.refusal import (
    HeldForEarlier,
    NotPlaceable,
    OverQuota,
    PinnedElsewhere,
    Refusal,
    is_permanent,
    quota_reason,
    waiting_reason,
)
from gpulayer.core.placement.reservations import Reservation
from gpulayer.core.placement.score import Score
from gpulayer.core.placement.turns import Turn, turns
from gpulayer.core.placement.yielding import Found, Offer, Want, Yielding, starving
from gpulayer.model.cluster import Claim, ClusterState, Job
from gpulayer.model.ids import AttemptId, JobId, NodeId
from gpulayer.model.job import REPLICAS_MAX, JobSpec
from gpulayer.model.node import Node
from gpulayer.model.outlook import Outlook
from gpulayer.model.policy import RESOURCES
from gpulayer.model.replica import Assignment, DeviceShare, Reason
from gpulayer.model.units import counted, format_gpus

# How many placements of earlier jobs an explanation works through.
EXPLAINED_AHEAD_MAX = 4 * PLACEMENTS_MAX
# The planner's version. Increase it whenever the same state can yield another plan or digest: versions may be mixed.
RULES = 14
# How many jobs at the head of the queue may have replicas moved for them.
DEFRAGMENTED_MAX = 16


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
    preemptions: Mapping[AttemptId, JobId] = {}
    """Each instance to stop, with the job that it makes room for."""
    claims: tuple[tuple[JobId, Claim], ...] = ()


def plan(state: ClusterState, placeable: Mapping[NodeId, str]) -> Plan:
    """Return a plan. `placeable` maps closed nodes to their reason; all other nodes are open."""
    return Planner().plan(state, placeable)


class Planner:
    """Makes and explains plans. Its state is only a cache: a new Planner gives the same results."""

    def __init__(self) -> None:
        self.index = Index()
        self._last_obstacle: tuple[object, Reason | None] = None, None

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
        draft, is_full = self._draft(state, placeable, why_of, placements_max, skips=why_of is not None)
        return Plan(
            based_on=state.index,
            placements=tuple(draft.placements),
            refusals=draft.refusals,
            together=tuple(draft.together),
            is_complete=not is_full and len(draft.placements) < placements_max,
            preemptions=draft.preemptor.evicted,
            claims=tuple(draft.rooms.new_claims),
        )

    def _draft(
        self,
        state: ClusterState,
        placeable: Mapping[NodeId, str],
        why_of: Collection[JobId] | None,
        placements_max: int,
        *,
        skips: bool,
    ) -> tuple[Draft, bool]:
        """Return the finished draft, and whether it had no room for the next job's placements."""
        self.index.follow(state)
        with Draft(self.index, placeable, why_of, placements_max) as draft:
            draft.place_claimed()
            for job, most, is_last, _ in turns(self.index, draft, skips=skips, wanted=why_of or ()):
                at_once = len(job.waiting_replicas()) if job.starts_together else job.at_once
                if len(draft.placements) + at_once > placements_max:
                    return draft, True
                draft.add(job, is_last=is_last, most=most)
            if draft.rooms.has_pool:
                backfill(self.index, draft)
        return draft, False

    def rooms(
        self,
        state: ClusterState,
        placeable: Mapping[NodeId, str],
        wants: Sequence[Want],
        offers: Mapping[AttemptId, Offer],
        now_utc: float,
    ) -> list[Found]:
        """Return room for each of these services that a plan gives none, in their order."""
        self.index.follow(state)
        holds: dict[JobId, Mapping[NodeId, Reservation]] = {}
        wanted = {want.job for want in wants}
        with Draft(self.index, placeable, why_of=()) as draft:
            draft.place_claimed()
            for job, most, is_last, _ in turns(self.index, draft, wanted=wanted):
                if job.id in wanted and job.id not in holds:
                    holds[job.id] = {node: hold for node, hold in draft.held.items() if hold.id not in wanted}
                draft.add(job, is_last=is_last, most=most)
            served = {each.job for each in draft.placements} | {*draft.preemptor.evicted.values()}
            early = starving(self.index, draft, wants, now_utc)
            holds |= {want.job: draft.held for want in early}
            ordered = sorted([*early, *wants], key=lambda want: -state.jobs[want.job].spec.priority)
            yielding = Yielding(self.index, draft, offers, now_utc)
            left = (want for want in ordered if want.job in holds and want.job not in served)
            return [found for want in left if (found := yielding.find(want, holds[want.job]))]

    def moves(
        self,
        state: ClusterState,
        placeable: Mapping[NodeId, str],
        is_due: Callable[[Job], bool],
        is_movable: Callable[[Job, Assignment], bool],
    ) -> Moves | None:
        """Return the moves that make the first waiting job fit which needs them, and takes no earlier job's room."""
        self.index.follow(state)
        with Draft(self.index, placeable, why_of=()) as draft:
            draft.place_claimed()
            for job, most, _, _ in islice(turns(self.index, draft), DEFRAGMENTED_MAX):
                if draft.preemptor.evicted:
                    break
                is_first = is_due(job) and all(each.job != job.id for each in draft.placements)
                if is_first and (found := Defragmentation(self.index, draft, is_movable).moves_for(job)):
                    return found
                draft.add(job, is_last=False, most=most)
        return None

    def expected_start(self, state: ClusterState, id: JobId, placeable: Mapping[NodeId, str]) -> float | None:
        """Return when a waiting job should start at the latest, if time limits allow an estimate."""
        self.index.follow(state)
        if (job := self.index.queue.jobs.get(id)) is None:
            return None
        with Draft(self.index, placeable, why_of=()) as draft:
            draft.claims.release(job)
            return expected_start(self.index, job, draft.closed) if draft.shares.room(job, 1) else None

    def outlook(self, state: ClusterState, job: Job, placeable: Mapping[NodeId, str]) -> Outlook | None:
        """Return when a job's next replica starts, or None if it has none in the queue.

        A job that is not in the state is treated as just submitted, and a service at zero as just woken.
        """
        self.index.follow(state)
        jobs = self.index.queue.jobs
        if job.id not in jobs:
            return None
        at_utc = self.expected_start(state, job.id, placeable)
        position = sum(self.index.queue.position(id) <= self.index.queue.position(job.id) for id in jobs)
        return Outlook(
            position=position, waiting=len(jobs), start="known" if at_utc else "unknown", start_by_utc=at_utc
        )

    def waiting_reasons(self, state: ClusterState, placeable: Mapping[NodeId, str]) -> Mapping[ReplicaKey, Reason]:
        """Return the user-facing reason of each waiting replica."""
        return _WaitingReasons(state, self._draft(state, placeable, None, PLACEMENTS_MAX, skips=True)[0])

    def obstacle(self, state: ClusterState, spec: JobSpec, owner: str = "") -> Reason | None:
        """Return why a new job of `owner` could not be placed even on an empty cluster, or None if it could.

        Submission waits for this, and consecutive jobs are often alike, so the last result is kept.
        """
        inputs = spec.requirements, spec.node, spec.nodes, spec.same, spec.replicas, spec.shares_nodes, state.nodes
        if inputs != self._last_obstacle[0]:
            self._last_obstacle = inputs, self._obstacle(state, spec)
        return self._last_obstacle[1] or _quota_obstacle(state, spec, owner)

    def _obstacle(self, state: ClusterState, spec: JobSpec) -> Reason | None:
        """Check one node of each kind. Only the nodes in the index are updated."""
        self.index.follow(replace(self.index.state, nodes=state.nodes))
        refused: list[tuple[Refusal, Iterable[Node]]] = []
        fitting: list[NodeId] = []
        makes: Iterable[Mapping[NodeId, Node]] = self.index.makes.values()
        if spec.node is not None:
            makes = [{id: node} for id, node in state.nodes.items() if node.name == spec.node]
            others = [node for node in state.nodes.values() if node.name != spec.node][:1]  # one stands for all
            refused += [(PinnedElsewhere(node=node.name, pinned=spec.node), [node]) for node in others]
        for nodes in makes:
            first = next(iter(nodes.values()))
            found = fit(spec.requirements, first, left_of(first))
            if isinstance(found, Choice) or not is_permanent(found):
                fitting += nodes
            else:
                refused.append((found, nodes.values()))
        if not (able := len(fitting)) and refused:
            return waiting_reason(replace(found, node=node.name) for found, nodes in refused for node in nodes)
        if spec.nodes is not None:
            return _obstacle_to_gangs(state, spec, spec.nodes, fitting) if able else None
        if able and not spec.shares_nodes and spec.replicas > able:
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
            replace(
                replica, assignment=None if job.head_of(replica.index) in replicas else replica.assignment, others=()
            )
            for replica in job.replicas
        )
        without = replace(job, replicas=freed)
        self.index.follow(replace(state, jobs=state.job_table.with_jobs((without,))))
        with Draft(self.index, placeable, why_of=()) as draft:
            draft.add(without, is_last=True)
        self.index.follow(state)
        return {placed.replica for placed in draft.placements}.issuperset(replicas)

    def fits_beside(self, state: ClusterState, job: Job, replica: int) -> bool:
        """Return whether the replica's new instance would fit beside the old one if every node were available."""
        self.index.follow(state)
        with Draft(self.index, {}, why_of=()) as draft:
            draft.add(replace(job, spec=without_weights(job.spec)), is_last=True)
        return any(placed.replica == replica for placed in draft.placements)

    def fits_elsewhere(self, state: ClusterState, job: Job, copy: Assignment, placeable: Mapping[NodeId, str]) -> bool:
        """Return whether another node, on which this instance's replica has not failed, has room for it now."""
        self.index.follow(state)
        excluded = {copy.node, *job.replica(copy.replica.index).failed_nodes(state.time_utc)}
        with Draft(self.index, placeable, why_of=()) as draft:
            draft.shares.give_back(job, copy)  # it stops first
            return bool(draft.shares.room(job, 1) and draft.best_except(job, own_replicas(job, state), excluded))

    def explain(self, state: ClusterState, job: Job, placeable: Mapping[NodeId, str]) -> tuple[ReplicaExplained, ...]:
        """Explain the placement of each replica that has not ended.

        Waiting replicas are explained by making a plan, so that earlier jobs in the queue count. A job that is not in
        the state is treated as just submitted (`submit --dry-run`).
        """
        if job.id not in state.jobs:
            job = replace(job, spec=without_weights(job.spec))
            state = replace(state, jobs=state.job_table.with_jobs((job,)))
        self.index.follow(state)
        placed: dict[int, Placed] = {}
        refusals: Mapping[ReplicaKey, tuple[Refusal, ...]] = {}
        if waiting := job.waiting_replicas():
            # The leader would commit several plans in a row for this many placements.
            most = EXPLAINED_AHEAD_MAX + len(waiting)
            made = self.plan(state, placeable, why_of=(job.id,), placements_max=most)
            placed = {found.replica: found for found in made.placements if found.job == job.id}
            refusals = made.refusals
        explained = []
        with Draft(self.index, placeable) as now:
            verdicts = now.verdicts(job) if any(replica.assignment is not None for replica in job.replicas) else {}
            for replica in map(job.replica, sorted({*waiting, *(each.index for each in job.replicas)})):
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
        job = replace(job, spec=without_weights(job.spec))
        most = REPLICAS_MAX if job.spec.shares_nodes else 1
        found: dict[str, int | Refusal] = {}
        with Draft(self.index, placeable, why_of=(), placements_max=EXPLAINED_AHEAD_MAX) as draft:
            draft.place_claimed()
            for turn in turns(self.index, draft):
                if _is_behind(turn, job, draft) or len(draft.placements) >= EXPLAINED_AHEAD_MAX:
                    break
                draft.add(turn.job, is_last=False, most=turn.most)
            for id, verdict in draft.verdicts(job).items():
                node = state.nodes[id]
                if not isinstance(verdict, Score):
                    found[node.name] = verdict
                elif len(draft.placements) >= EXPLAINED_AHEAD_MAX:
                    found[node.name] = NotPlaceable(node=node.name, reason="earlier jobs are still being placed")
                elif allowed := draft.shares.room(job, most):
                    found[node.name] = count = count_fitting(job.spec.requirements, node, self.index.free[id], allowed)
                    draft.shares.take(job, count)
                else:
                    found[node.name] = draft.shares.refusal(job, 1, node.name)
        return found

    def verdicts_for(
        self, job: JobId, state: ClusterState, placeable: Mapping[NodeId, str], *, placed_before: int
    ) -> tuple[Verdict, ...]:
        """Replay the plan for `state` up to placement `placed_before`, and return each verdict on `job`."""
        self.index.follow(state)
        with Draft(self.index, placeable, why_of=()) as draft:
            draft.place_up_to(placed_before)
            draft.place_claimed()
            if job in state.jobs and any(not room.awaited for room in draft.claims.of(state.jobs[job])):
                return self._verdicts_of_placed(draft, state.jobs[job])
            for queued, most, is_last, _ in turns(self.index, draft, wanted=(job,)):
                draft.place_up_to(placed_before if queued.id == job else PLACEMENTS_MAX)
                draft.add(queued, is_last=is_last, most=most)
                if queued.id == job and not draft.was_paused:
                    return self._verdicts_of_placed(draft, queued)
        return ()

    def _verdicts_of_placed(self, draft: Draft, job: Job) -> tuple[Verdict, ...]:
        """If every node with room was reserved, the job has borrowed one, so those count as fitting."""
        draft.claims.release(job)
        found = draft.verdicts(job)
        if not any(isinstance(each, Score) for each in found.values()):
            held = [node for node, each in found.items() if isinstance(each, HeldForEarlier)]
            found |= {node: self.index.answer(job.spec.requirements, node) for node in held}
        return _verdicts(self.index.state, found)


def _is_behind(turn: Turn, new: Job, draft: Draft) -> bool:
    """Return whether a job that is submitted now would have its first turn before this one."""
    if turn.job.spec.priority != new.spec.priority:
        return turn.job.spec.priority < new.spec.priority
    return not turn.is_ahead and draft.shares.of(turn.job.owner) > draft.shares.of(new.owner)


def _obstacle_to_gangs(state: ClusterState, spec: JobSpec, size: int, able: list[NodeId]) -> Reason | None:
    sizes = list(map(len, domains(state, spec, able)))
    what, where = "group" if spec.has_groups else "gang", "" if spec.same is None else f" in one {spec.same}"
    if not sizes:
        text = f"no node that can run this job has the label {spec.same}"
        return Reason(code="no_capacity", text=text, hint="set it under [labels] in the nodes' configuration")
    if max(sizes) < size:
        text = f"the {what} needs {size} nodes{where}, but only {counted(max(sizes), 'node')} can run this job"
        return Reason(code="no_capacity", text=text, hint="add a node, or lower --nodes")
    if spec.has_groups and (most := sum(each // size for each in sizes)) < spec.replicas:
        text = f"each group needs its own {size} nodes{where}, so only {most} of {spec.replicas} can run"
        return Reason(code="no_capacity", text=text, hint="add nodes, or lower --replicas")
    return None


def _quota_obstacle(state: ClusterState, spec: JobSpec, owner: str) -> Reason | None:
    """Return why the job could not start, or a service not run all its replicas, even if its owner ran nothing else."""
    quota, milli = state.quotas.get(owner), spec.requirements.gpus_milli
    at_once = spec.nodes or (spec.replicas if spec.on_worker_loss == "service" else 1)
    for resource in RESOURCES:
        most, needed = state.policy.quota(owner, resource), getattr(spec.requirements, resource) * at_once
        if most is not None and needed > most:
            over = OverQuota(
                node="", owner=owner, resource=resource, quota_milli=most, used_milli=0, needed_milli=needed
            )
            return quota_reason(over)
    if quota is None:
        return None
    if (needed := milli * at_once) > quota:
        return quota_reason(OverQuota(node="", owner=owner, quota_milli=quota, used_milli=0, needed_milli=needed))
    if spec.kind == "service" and spec.replicas * spec.ranks * milli > quota:
        enough = f"enough for {quota // (milli * spec.ranks)} of {spec.replicas} replicas"
        return Reason(
            code="quota",
            text=f"the GPU quota of {owner} is {format_gpus(quota)}, {enough}",
            hint="request fewer replicas, or ask an administrator to raise the quota",
        )
    return None


# In a full cluster, one plan after another has the same refusals.
_recent_waiting_reason = lru_cache(maxsize=16)(waiting_reason)


class _WaitingReasons(Mapping[ReplicaKey, Reason]):
    """Formats reasons on demand. A job that the plan skipped has the reason of the last one of its class."""

    def __init__(self, state: ClusterState, draft: Draft) -> None:
        self._state, self._refusals, self._by_class = state, draft.refusals, draft.refusals_by_class
        self._placed = {(each.job, each.replica): each.node for each in draft.placements}
        self._known: dict[int, Reason] = {}
        """By the identity of a tuple of refusals, which equal refusals share."""
        self._waiting: dict[JobId, frozenset[int]] = {}

    def __getitem__(self, key: ReplicaKey) -> Reason:
        if key in self._placed:
            return Reason(code="queued", text=f"about to be placed on {self._state.nodes[self._placed[key]].name}")
        refusals = self._refusals.get(key)
        if refusals is None:
            job = self._state.jobs[key[0]]
            if job.id not in self._waiting:
                self._waiting[job.id] = frozenset(job.waiting_replicas())
            if key[1] not in self._waiting[job.id]:
                raise KeyError(key)
            refusals = self._by_class[class_of(job)]
        if id(refusals) not in self._known:
            self._known[id(refusals)] = _recent_waiting_reason(refusals)
        return self._known[id(refusals)]

    def __iter__(self) -> Iterator[ReplicaKey]:
        keys = ((job.id, index) for job in self._state.jobs.values() for index in job.waiting_replicas())
        return (key for key in keys if key in self)

    def __len__(self) -> int:
        return sum(1 for _ in self)


def waiting_reasons(state: ClusterState, placeable: Mapping[NodeId, str]) -> Mapping[ReplicaKey, Reason]:
    return Planner().waiting_reasons(state, placeable)


def obstacle(state: ClusterState, spec: JobSpec, owner: str = "") -> Reason | None:
    return Planner().obstacle(state, spec, owner)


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

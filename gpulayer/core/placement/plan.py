"""Assign waiting replicas to nodes, and record why the others cannot be placed.

A plan is a pure function of the state, the given node restrictions and a view (view.py). Two leaders with the same
inputs make the same plan, so proposing it twice after an election is harmless.

    turns.py        the order of the waiting jobs
    draft.py        places each in its turn: on a node (choosing.py), within its owner's limits (owners.py)
    making_room.py  for a job that does not fit: stops what is in its way, or reserves a place if entitlement.py agrees
    finder.py       asks search.py for those places, from what releases.py allows
    claims.py       keeps the room that is being freed, and reservations.py the room that is waited for
    promises.py     writes the reservations and their expected starts, and forecast.py explains them

A need is the next replica, task, gang or group of a job. A place is room for all its ranks, and a spot for one of them.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Hashable, Iterator, Mapping
from functools import lru_cache

from msgspec import Struct
from msgspec.structs import replace

from gpulayer.core.placement.choosing import own_replicas
from gpulayer.core.placement.draft import PLACEMENTS_MAX, Draft, Placed, ReplicaKey
from gpulayer.core.placement.fit import count_fitting, without_weights
from gpulayer.core.placement.forecast import as_woken, outlook_of
from gpulayer.core.placement.index import Index
from gpulayer.core.placement.making_room import Clearing
from gpulayer.core.placement.obstacles import Obstacles
from gpulayer.core.placement.promises import Change
from gpulayer.core.placement.queue import class_of
from gpulayer.core.placement.refusal import NotPlaceable, Refusal, waiting_reason
from gpulayer.core.placement.releases import UNKNOWN
from gpulayer.core.placement.score import Score
from gpulayer.core.placement.turns import Turn, place_in_queue, turns
from gpulayer.core.placement.view import View
from gpulayer.model.cluster import Claim, ClusterState, Job
from gpulayer.model.ids import AttemptId, JobId, NodeId
from gpulayer.model.job import REPLICAS_MAX, JobSpec
from gpulayer.model.outlook import Outlook
from gpulayer.model.queue_view import Demand
from gpulayer.model.replica import Assignment, DeviceShare, Reason

# How many placements of earlier jobs an explanation works through.
EXPLAINED_AHEAD_MAX = 4 * PLACEMENTS_MAX
# The planner's version. Increase it whenever the same state can yield another plan or digest: versions may be mixed.
RULES = 16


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
    clearings: tuple[Clearing, ...] = ()
    reservations: tuple[Change, ...] = ()
    """Those that change."""
    lapsed_claims: tuple[tuple[JobId, Claim], ...] = ()
    feature_level: int = 0
    has_used_view: bool = False
    again_at_utc: float = UNKNOWN
    """When a plan over the same state and traffic may differ."""

    @property
    def preemptions(self) -> dict[AttemptId, JobId]:
        """Each instance that is stopped or moved, with the job that it makes room for."""
        releases = ((each.need.job.id, release) for each in self.clearings for release in each.releases)
        return {instance.id: job for job, release in releases for instance in release.instances}


def plan(state: ClusterState, placeable: Mapping[NodeId, str]) -> Plan:
    """Return a plan. `placeable` maps closed nodes to their reason; all other nodes are open."""
    return Planner().plan(state, placeable)


class Planner:
    """Makes and explains plans. Its state is only a cache: a new Planner gives the same results."""

    def __init__(self) -> None:
        self.index = Index()
        self.view_of: Callable[[ClusterState], View] = lambda state: View(state.time_utc)
        """Returns the view for a plan that is given none. On the leader, it knows the traffic."""
        self._obstacles = Obstacles()

    def plan(
        self,
        state: ClusterState,
        placeable: Mapping[NodeId, str],
        *,
        view: View | None = None,
        why_of: Collection[JobId] | None = None,
        placements_max: int = PLACEMENTS_MAX,
    ) -> Plan:
        """Return a plan. A lower `placements_max` yields a prefix of the same plan.

        Refusals cost more than the plan itself, so `why_of` can limit them to some jobs (None: all).
        """
        with self._draft(state, placeable, view, why_of=why_of, placements_max=placements_max) as draft:
            is_complete = self._give_turns(draft, placements_max)
            queued = self.index.queue.jobs
            explained = queued if why_of is None else (id for id in why_of if id in queued)
            for job in (queued[id] for id in explained if is_complete and draft.result_of(queued[id]) is None):
                refusals = draft.refusals_of_skipped(job)
                draft.refusals |= {(job.id, index): refusals for index in job.waiting_replicas()}
        return Plan(
            based_on=state.index,
            placements=tuple(draft.placements),
            refusals=draft.refusals,
            together=tuple(draft.together),
            is_complete=is_complete,
            clearings=tuple(draft.rooms.clearings),
            reservations=tuple(draft.rooms.promises.changes()),
            lapsed_claims=tuple(draft.claims.lapsed),
            feature_level=state.feature_level,
            has_used_view=draft.rooms.has_used_view,
            again_at_utc=draft.rooms.again_at_utc,
        )

    def _draft(
        self,
        state: ClusterState,
        placeable: Mapping[NodeId, str],
        view: View | None = None,
        *,
        why_of: Collection[JobId] | None = (),
        placements_max: int = PLACEMENTS_MAX,
    ) -> Draft:
        self.index.follow(state)
        return Draft(self.index, placeable, view or self.view_of(state), why_of=why_of, placements_max=placements_max)

    def _give_turns(self, draft: Draft, placements_max: int) -> bool:
        """Give every job its turn. Return False if the plan became too large for that."""
        draft.place_claimed()
        for job, most, is_ahead in turns(self.index, draft):
            at_once = len(job.waiting_replicas()) if job.starts_together else job.at_once
            if len(draft.placements) + at_once > placements_max:
                return False
            draft.add(job, most=most, is_ahead=is_ahead)
        draft.reach(0)  # drops the reservations of jobs that no longer wait
        return len(draft.placements) < placements_max

    def outlook(self, state: ClusterState, job: Job, placeable: Mapping[NodeId, str]) -> Outlook | None:
        """Return when a job's next replica starts, or None if it has none in the queue.

        A job that is not in the state is treated as just submitted, and a service at zero as just woken.
        """
        view = self.view_of(state)
        if job.id not in state.jobs:
            job = replace(job, spec=without_weights(job.spec), submitted_at_utc=view.at_utc)
            if job.spec.min_replicas == 0:
                view.demands[job.id] = Demand(job=job.id, cause="first_start", since_utc=view.at_utc)
        elif job.is_idle and job.stopping is None:
            job = as_woken(job, view.at_utc)
            view.demands[job.id] = Demand(job=job.id, cause="requests", since_utc=view.at_utc)
        if not job.is_live or not job.waiting_replicas():
            return None
        if state.jobs.get(job.id) is not job:
            state = replace(state, jobs=state.job_table.with_jobs((job,)))
        with self._draft(state, placeable, view, placements_max=EXPLAINED_AHEAD_MAX) as draft:
            position = place_in_queue(self.index, draft, job)
            self._give_turns(draft, EXPLAINED_AHEAD_MAX)
            return outlook_of(draft, job, position)

    def waiting_reasons(self, state: ClusterState, placeable: Mapping[NodeId, str]) -> Mapping[ReplicaKey, Reason]:
        """Return the user-facing reason of each waiting replica."""
        with self._draft(state, placeable, why_of=None) as draft:
            is_complete = self._give_turns(draft, PLACEMENTS_MAX)
        return _WaitingReasons(state, draft, is_complete=is_complete)

    def obstacle(self, state: ClusterState, spec: JobSpec, owner: str = "") -> Reason | None:
        """Return why a new job of `owner` could never start, or None if it could."""
        self.index.follow(state)
        return self._obstacles.of(self.index, spec, owner)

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
        with Draft(self.index, placeable) as draft:
            draft.add(without)
        self.index.follow(state)
        return {placed.replica for placed in draft.placements}.issuperset(replicas)

    def fits_beside(self, state: ClusterState, job: Job, replica: int) -> bool:
        """Return whether the replica's new instance would fit beside the old one if every node were available."""
        self.index.follow(state)
        with Draft(self.index, {}) as draft:
            draft.add(replace(job, spec=without_weights(job.spec)))
        return any(placed.replica == replica for placed in draft.placements)

    def fits_elsewhere(self, state: ClusterState, job: Job, copy: Assignment, placeable: Mapping[NodeId, str]) -> bool:
        """Return whether another node, on which this instance's replica has not failed, has room for it now."""
        self.index.follow(state)
        excluded = {copy.node, *job.replica(copy.replica.index).failed_nodes(state.time_utc)}
        with Draft(self.index, placeable) as draft:
            draft.owners.give_back(job, copy)  # it stops first
            return bool(draft.owners.room(job, 1) and draft.choice.best_except(job, own_replicas(job, state), excluded))

    def explain(self, state: ClusterState, job: Job, placeable: Mapping[NodeId, str]) -> tuple[ReplicaExplained, ...]:
        """Explain the placement of each replica that has not ended.

        Waiting replicas are explained by making a plan, so that earlier jobs in the queue count. A job that is not in
        the state is treated as just submitted (`submit --dry-run`).
        """
        if job.id not in state.jobs:
            job = replace(job, spec=without_weights(job.spec), submitted_at_utc=self.view_of(state).at_utc)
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
        job = replace(job, spec=without_weights(job.spec))
        most = REPLICAS_MAX if job.spec.shares_nodes else 1
        found: dict[str, int | Refusal] = {}
        with self._draft(state, placeable, placements_max=EXPLAINED_AHEAD_MAX) as draft:
            draft.place_claimed()
            for turn in turns(self.index, draft, lowest_priority=job.spec.priority):
                if _is_behind(turn, job, draft) or len(draft.placements) >= EXPLAINED_AHEAD_MAX:
                    break
                draft.add(turn.job, most=turn.most, is_ahead=turn.is_ahead)
            for id, verdict in draft.verdicts(job).items():
                node = state.nodes[id]
                if not isinstance(verdict, Score):
                    found[node.name] = verdict
                elif len(draft.placements) >= EXPLAINED_AHEAD_MAX:
                    found[node.name] = NotPlaceable(node=node.name, reason="earlier jobs are still being placed")
                elif allowed := draft.owners.room(job, most):
                    access = draft.choice.access(job, id)
                    assert access is not None, "the verdict is a score"
                    found[node.name] = count = count_fitting(job.spec.requirements, node, access[1], allowed)
                    draft.owners.take(job, count)
                else:
                    found[node.name] = draft.owners.refusal(job, 1, node.name)
        return found

    def verdicts_for(
        self,
        job: JobId,
        state: ClusterState,
        placeable: Mapping[NodeId, str],
        *,
        placed_before: int,
        view: View | None = None,
    ) -> tuple[Verdict, ...]:
        """Replay the plan for `state` up to placement `placed_before`, and return each verdict on `job`."""
        with self._draft(state, placeable, view, placements_max=placed_before) as draft:
            draft.place_claimed()
            has_claimed_room = job in state.jobs and any(not each.awaited for each in draft.claims.of(state.jobs[job]))
            for queued, most, is_ahead in () if has_claimed_room else turns(self.index, draft):
                draft.placements_max = placed_before if queued.id == job else PLACEMENTS_MAX
                draft.add(queued, most=most, is_ahead=is_ahead)
                if queued.id == job and len(draft.placements) >= placed_before:
                    break
            if job not in state.jobs:
                return ()
            draft.claims.release(state.jobs[job])
            return _verdicts(state, draft.verdicts(state.jobs[job]))


def _is_behind(turn: Turn, new: Job, draft: Draft) -> bool:
    """Return whether a job that is submitted now would have its first turn before this one."""
    is_fair_turn = turn.job.spec.priority == new.spec.priority and not turn.is_ahead
    return is_fair_turn and draft.owners.share(turn.job.owner) > draft.owners.share(new.owner)


# In a full cluster, one plan after another has the same refusals.
_recent_waiting_reason = lru_cache(maxsize=16)(waiting_reason)


class _WaitingReasons(Mapping[ReplicaKey, Reason]):
    """Formats reasons on demand. The refusals of a job that the plan skipped are also computed only then."""

    def __init__(self, state: ClusterState, draft: Draft, *, is_complete: bool) -> None:
        self._state, self._draft, self._is_complete = state, draft, is_complete
        self._by_class: dict[Hashable, tuple[Refusal, ...]] = {}
        self._placed = {(each.job, each.replica): each.node for each in draft.placements}
        self._known: dict[int, Reason] = {}
        """By the identity of a tuple of refusals, which equal refusals share."""
        self._waiting: dict[JobId, frozenset[int]] = {}

    def __getitem__(self, key: ReplicaKey) -> Reason:
        if key in self._placed:
            return Reason(code="queued", text=f"about to be placed on {self._state.nodes[self._placed[key]].name}")
        refusals = self._draft.refusals.get(key)
        if refusals is None:
            job = self._state.jobs[key[0]]
            if job.id not in self._waiting:
                self._waiting[job.id] = frozenset(job.waiting_replicas())
            if key[1] not in self._waiting[job.id] or not self._is_complete:
                raise KeyError(key)
            if (alike := class_of(job)) not in self._by_class:
                with self._draft:
                    self._by_class[alike] = self._draft.refusals_of_skipped(job)
            refusals = self._by_class[alike]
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

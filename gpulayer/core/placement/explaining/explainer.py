"""Tell users why a job waits, when it starts, and where it would fit, by making a plan that is never proposed."""

from collections.abc import Collection, Hashable, Iterator, Mapping
from functools import lru_cache

from msgspec import Struct
from msgspec.structs import replace

from gpulayer.core.placement.cluster.queue import class_of
from gpulayer.core.placement.cluster.view import View
from gpulayer.core.placement.draft import PLACEMENTS_MAX, Draft, Placed, ReplicaKey
from gpulayer.core.placement.explaining.forecast import as_woken, outlook_of
from gpulayer.core.placement.explaining.refusal import NotPlaceable, Refusal
from gpulayer.core.placement.explaining.waiting_reason import waiting_reason
from gpulayer.core.placement.fitting.choosing import own_replicas
from gpulayer.core.placement.fitting.fit import count_fitting, without_weights
from gpulayer.core.placement.fitting.score import Score
from gpulayer.core.placement.plan import Planner
from gpulayer.core.placement.turns import Turn, place_in_queue, places_in_queue, turns
from gpulayer.model.ids import JobId, NodeId
from gpulayer.model.jobs.limits import REPLICAS_MAX
from gpulayer.model.jobs.replicas.replica import Assignment, DeviceShare
from gpulayer.model.reasons.queue import QUEUED
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.scheduling.outlook import Outlook
from gpulayer.model.scheduling.queue_view import Demand
from gpulayer.model.state.cluster import ClusterState, Job

# How many placements of earlier jobs an explanation works through.
EXPLAINED_AHEAD_MAX = 4 * PLACEMENTS_MAX


class Verdict(Struct, frozen=True, kw_only=True):
    """One node's result for one replica: a score if it fits, otherwise a refusal."""

    node: NodeId
    node_name: str
    score: Score | None = None
    refusal: Refusal | None = None


class ReplicaExplained(Struct, frozen=True, kw_only=True):
    """A replica's current or proposed node (None if it fits nowhere), with each node's verdict.

    For a placed replica, the verdicts reflect the current state with its own resources released. A waiting replica that
    fits has only the verdict of its proposed node.
    """

    replica: int
    is_placed: bool
    node: NodeId | None
    devices: tuple[DeviceShare, ...]
    verdicts: tuple[Verdict, ...]


class Explainer:
    """Answers questions about placement without changing the state. It uses a Planner's index, and so costs nothing.

    `closed_nodes` has the reason for each node that takes no replicas now. A *turn* is a job's chance to place replicas
    (turns.py), and a *claim* keeps freed resources for one job (claims.py).
    """

    def __init__(self, planner: Planner) -> None:
        self._planner = planner
        self._index = planner.index

    def outlook(self, state: ClusterState, job: Job, closed_nodes: Mapping[NodeId, str]) -> Outlook | None:
        """Return when a job's next replica starts, or None if it has none in the queue.

        A job that is not in the state is treated as just submitted, and a service at zero as just woken.
        """
        view = self._planner.view_of(state)
        if job.id not in state.jobs:
            job = replace(job, spec=without_weights(job.spec), submitted_at_utc=view.at_utc)
            if job.spec.min_replicas == 0:
                view.demands[job.id] = Demand(job=job.id, cause="first_start", since_utc=view.at_utc)
        elif job.is_idle and job.stopping is None:
            job = as_woken(job, view.at_utc)
            view.demands[job.id] = Demand(job=job.id, cause="requests", since_utc=view.at_utc)
        if not job.is_live or not job.queueing.waiting_replicas():
            return None
        if state.jobs.get(job.id) is not job:
            state = replace(state, jobs=state.job_table.with_jobs((job,)))
        with self._planner.draft(state, closed_nodes, view, placements_max=EXPLAINED_AHEAD_MAX) as draft:
            position, waiting = place_in_queue(self._index, draft, job)
            self._planner.give_turns(draft, EXPLAINED_AHEAD_MAX)
            return outlook_of(draft, job, position, waiting)

    def queue_positions(self, state: ClusterState, closed_nodes: Mapping[NodeId, str]) -> Mapping[JobId, int]:
        """Return the place of each job in the queue, from 1, without those that can never start. It needs no plan."""
        with self._planner.draft(state, closed_nodes) as draft:
            return places_in_queue(self._index, draft)

    def waiting_reasons(self, state: ClusterState, closed_nodes: Mapping[NodeId, str]) -> Mapping[ReplicaKey, Reason]:
        """Return the user-facing reason of each waiting replica."""
        with self._planner.draft(state, closed_nodes, why_of=None) as draft:
            is_complete = self._planner.give_turns(draft, PLACEMENTS_MAX)
        return _WaitingReasons(state, draft, is_complete=is_complete)

    def explain(
        self, state: ClusterState, job: Job, closed_nodes: Mapping[NodeId, str], only: Collection[int] | None = None
    ) -> tuple[ReplicaExplained, ...]:
        """Explain the placement of each replica that has not ended, or `only` of these.

        Waiting replicas are explained by making a plan, so that earlier jobs in the queue count. A job that is not in
        the state is treated as just submitted (`submit --dry-run`).
        """
        if job.id not in state.jobs:
            job = replace(job, spec=without_weights(job.spec), submitted_at_utc=self._planner.view_of(state).at_utc)
            state = replace(state, jobs=state.job_table.with_jobs((job,)))
        self._index.follow(state)
        placed: dict[int, Placed] = {}
        refusals: Mapping[ReplicaKey, tuple[Refusal, ...]] = {}
        if waiting := job.queueing.waiting_replicas():
            # The leader would commit several plans in a row for this many placements.
            most = EXPLAINED_AHEAD_MAX + len(waiting if only is None or job.starts_together else only)
            made = self._planner.plan(state, closed_nodes, why_of=(job.id,), placements_max=most)
            placed = {found.replica: found for found in made.placements if found.job == job.id}
            refusals = made.refusals
        explained = []
        # Thousands of waiting replicas share one tuple with a refusal for each node.
        waiting_by_refusals: dict[int, ReplicaExplained] = {}
        own = own_replicas(job, state)
        with Draft(self._index, closed_nodes) as now:
            verdicts = now.verdicts(job) if any(replica.assignment is not None for replica in job.replicas) else {}
            for replica in map(job.replica, sorted({*waiting, *(each.index for each in job.replicas)})):
                if replica.outcome is not None or (only is not None and replica.index not in only):
                    continue
                if replica.assignment is not None:
                    here = {replica.assignment.node: now.verdict_without(job, replica.assignment, own)}
                    explained.append(_explain_placed(state, replica.assignment, {**verdicts, **here}))
                elif replica.index in placed:
                    explained.append(_explain_choice(state, placed[replica.index]))
                else:
                    found = refusals.get((job.id, replica.index), ())
                    if id(found) not in waiting_by_refusals:
                        waiting_by_refusals[id(found)] = _explain_waiting(state, replica.index, found)
                    explained.append(replace(waiting_by_refusals[id(found)], replica=replica.index))
        return tuple(explained)

    def room(self, state: ClusterState, job: Job, closed_nodes: Mapping[NodeId, str]) -> dict[str, int | Refusal]:
        """Return, by node name, how many replicas of a job that is submitted now could start there, or why none could.

        Waiting jobs that would be ahead of it in the queue are placed first, and keep their reservations.
        """
        job = replace(job, spec=without_weights(job.spec))
        most = REPLICAS_MAX if job.spec.shares_nodes else 1
        found: dict[str, int | Refusal] = {}
        with self._planner.draft(state, closed_nodes, placements_max=EXPLAINED_AHEAD_MAX) as draft:
            draft.place_claimed()
            for turn in turns(self._index, draft, lowest_priority=job.spec.priority):
                if _is_behind(turn, job, draft) or len(draft.placements) >= EXPLAINED_AHEAD_MAX:
                    break
                draft.add(turn.job, most=turn.most, is_ahead=turn.is_ahead)
            draft.begin_lending()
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
        closed_nodes: Mapping[NodeId, str],
        *,
        placed_before: int,
        view: View | None = None,
    ) -> tuple[Verdict, ...]:
        """Return each node's verdict on `job` at the time of a past placement, which the log does not record.

        `state` is the state on which that plan was based. Its first `placed_before` placements are replayed.
        """
        with self._planner.draft(state, closed_nodes, view, placements_max=placed_before) as draft:
            draft.place_claimed()
            has_claimed_room = job in state.jobs and any(not each.awaited for each in draft.claims.of(state.jobs[job]))
            for queued, most, is_ahead in () if has_claimed_room else turns(self._index, draft):
                draft.placements_max = placed_before if queued.id == job else PLACEMENTS_MAX
                draft.add(queued, most=most, is_ahead=is_ahead)
                if queued.id == job and len(draft.placements) >= placed_before:
                    break
            if job not in state.jobs:
                return ()
            draft.begin_lending()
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
        self._state = state
        self._draft = draft
        self._is_complete = is_complete
        self._by_class: dict[Hashable, tuple[Refusal, ...]] = {}
        self._placed = {(each.job, each.replica): each.node for each in draft.placements}
        self._known: dict[int, Reason] = {}
        """By the identity of a tuple of refusals, which equal refusals share."""
        self._skipped: dict[JobId, tuple[frozenset[int], Hashable]] = {}
        """A job's waiting replicas and its class, each of which takes a pass over all replicas."""

    def __getitem__(self, key: ReplicaKey) -> Reason:
        if key in self._placed:
            return QUEUED.reason(f"about to be placed on {self._state.nodes[self._placed[key]].name}")
        refusals = self._draft.refusals.get(key)
        if refusals is None:
            job = self._state.jobs[key[0]]
            if job.id not in self._skipped:
                self._skipped[job.id] = frozenset(job.queueing.waiting_replicas()), class_of(job)
            waiting, alike = self._skipped[job.id]
            if key[1] not in waiting or not self._is_complete:
                raise KeyError(key)
            if alike not in self._by_class:
                with self._draft:
                    self._by_class[alike] = self._draft.refusals_of_skipped(job)
            refusals = self._by_class[alike]
        if id(refusals) not in self._known:
            self._known[id(refusals)] = _recent_waiting_reason(refusals)
        return self._known[id(refusals)]

    def __iter__(self) -> Iterator[ReplicaKey]:
        keys = ((job.id, index) for job in self._state.jobs.values() for index in job.queueing.waiting_replicas())
        return (key for key in keys if key in self)

    def __len__(self) -> int:
        return sum(1 for _ in self)


def waiting_reasons(state: ClusterState, closed_nodes: Mapping[NodeId, str]) -> Mapping[ReplicaKey, Reason]:
    return Explainer(Planner()).waiting_reasons(state, closed_nodes)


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

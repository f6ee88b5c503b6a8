"""Drive the leader's duties: plan placements, commit node changes, recall unacknowledged assignments, and collect
garbage.

This module decides when to propose. placement/ decides where replicas go, and cluster/ what a command does. A deposed
leader is harmless, because apply() validates every command again.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import islice
from typing import TypeAlias, assert_never

from msgspec import Struct

from gpulayer.core.base import Tick
from gpulayer.core.cluster.commands import Command, ForgetJobs
from gpulayer.core.cluster.feature_levels import LevelRaiser
from gpulayer.core.leader.backoffs import Backoffs
from gpulayer.core.leader.device_faults import DeviceFaults
from gpulayer.core.leader.duplicate_replicas import DuplicateResolver
from gpulayer.core.leader.failed_moves import FailedMoves
from gpulayer.core.leader.failed_starts import FailedStarts
from gpulayer.core.leader.failing_replicas import FailingReplicas
from gpulayer.core.leader.group_moves import GroupMoves
from gpulayer.core.leader.node_changes import OBSERVED_SECONDS, NodeChanges
from gpulayer.core.leader.plan_commands import as_command as as_command
from gpulayer.core.leader.planning import Planning
from gpulayer.core.leader.reports import LoadObserved
from gpulayer.core.leader.rollout import Rollouts
from gpulayer.core.orders.acceptance import Acceptance
from gpulayer.core.placement.plan import Planner
from gpulayer.core.placement.view import View
from gpulayer.core.views.job_status import why_restarted
from gpulayer.model.cluster import ClusterState, Job
from gpulayer.model.fair_share import eviction_order
from gpulayer.model.ids import RETRY_KEY_PREFIX, AttemptId, NodeId
from gpulayer.model.record import NodeFacts
from gpulayer.model.replica import Assignment, Reason, ReplicaStatus
from gpulayer.model.units import NEVER, Duration, Instant

# Retention periods, in seconds of cluster time.
ENDED_JOBS_MAX = 10_000
ANSWERS_KEPT_SECONDS = 24 * 3600.0
# Longer than all of a client's tries together.
RETRY_ANSWERS_KEPT_SECONDS = 300.0
# For this long, an expired token is reported as expired rather than unknown.
JOIN_TOKENS_KEPT_SECONDS = 24 * 3600.0
# A host that is repaired within a weekend keeps its identity.
LOST_NODES_KEPT_SECONDS = 72 * 3600.0
FORGET_INTERVAL = Duration(60.0)
# Keeps a ForgetJobs entry far below 1 MiB.
FORGET_BATCH = 1000


class StateAdvanced(Struct, frozen=True, kw_only=True):
    """A newer state was applied. Intermediate states may be skipped."""

    state: ClusterState


class PlaceableChanged(Struct, frozen=True, kw_only=True):
    """Why each node is unschedulable, or an empty string if it is schedulable.

    An omitted node is unschedulable. Before the first such event, all nodes are schedulable.
    """

    placeable: Mapping[NodeId, str]


class NodeReported(Struct, frozen=True, kw_only=True):
    """A node's record: its facts and the status of its attempts.

    `is_alive` means that gossip considers the node alive. Otherwise, no new reports are expected from it.
    """

    node: NodeId
    facts: NodeFacts | None
    attempts: frozenset[AttemptId]
    ready: frozenset[AttemptId] = frozenset()
    backing_off: frozenset[AttemptId] = frozenset()
    busy: frozenset[AttemptId] = frozenset()
    """Attempts that are listening but too busy to probe. They may still be serving clients."""
    start_failed: Mapping[AttemptId, str] = {}
    """Attempts that have never been ready, with the reason code."""
    failed: Mapping[AttemptId, Reason] = {}
    """Attempts with a run that ended by its own fault, with the latest reason."""
    statuses: Mapping[AttemptId, ReplicaStatus] = {}
    is_alive: bool = True


def node_report(
    node: NodeId, facts: NodeFacts | None, replicas: Mapping[AttemptId, ReplicaStatus], *, is_alive: bool
) -> NodeReported:
    """Build a NodeReported event from a node's record."""
    return NodeReported(
        node=node,
        facts=facts,
        attempts=frozenset(replicas),
        ready=frozenset(attempt for attempt, status in replicas.items() if status.state == "ready"),
        backing_off=frozenset(attempt for attempt, status in replicas.items() if status.state == "backing_off"),
        busy=frozenset(
            attempt
            for attempt, status in replicas.items()
            if status.state == "unready" and status.reason is not None and status.reason.code == "too_busy"
        ),
        start_failed={attempt: code for attempt, status in replicas.items() if (code := status.start_failed)},
        failed={attempt: why for attempt, status in replicas.items() if (why := why_restarted(status)) is not None},
        statuses=replicas,
        is_alive=is_alive,
    )


class ProposalFailed(Struct, frozen=True, kw_only=True):
    """A proposal was rejected, may not have committed, or was skipped for the `unanswered` nodes."""

    command: Command
    unanswered: frozenset[NodeId] = frozenset()


LeaderEvent: TypeAlias = StateAdvanced | PlaceableChanged | NodeReported | LoadObserved | ProposalFailed | Tick


class Propose(Struct, frozen=True, kw_only=True):
    """Propose a command. Answered by a StateAdvanced that includes it, or by ProposalFailed."""

    command: Command
    if_there: frozenset[NodeId] = frozenset()
    """Propose only if the daemons of all these nodes respond now."""


class Leader:
    """The leader's state machine, created anew for each term. At most one plan and one ForgetJobs are in flight."""

    def __init__(
        self,
        *,
        log_end: int = 0,
        observed_interval: Duration = OBSERVED_SECONDS,
        planner: Planner | None = None,
        utc_offset: float | None = None,
    ) -> None:
        """`log_end` is the last log index at the election. Nothing is proposed before it is applied.

        `observed_interval` is the minimum time between two updates of one node. A shared `planner` saves time if it has
        already indexed the state. `utc_offset` turns an Instant into cluster time; without it, plans know no traffic.
        """
        self._log_end = log_end
        self._acceptance = Acceptance()
        self._node_changes = NodeChanges(observed_interval)
        self._level_raiser = LevelRaiser()
        self._copies = DuplicateResolver()
        self._rollouts = Rollouts(fits_instead=self._fits_instead, fits_beside=self._fits_beside)
        self._failed_starts = FailedStarts()
        self._failing = FailingReplicas(fits_elsewhere=self._fits_elsewhere)
        self._device_faults = DeviceFaults()
        self._backoffs = Backoffs()
        self._group_moves = GroupMoves(fits_instead=self._fits_instead)
        self._state = ClusterState()
        self.planner = planner or Planner()
        self._planning = Planning(self.planner, utc_offset)
        self._failed_moves = FailedMoves(self._planning.traffic.failing)
        self._forget_in_flight: ForgetJobs | None = None
        self._forget_at: Instant = NEVER

    @property
    def deadline(self) -> Instant:
        if self._state.index < self._log_end:
            return NEVER
        return min(
            self._planning.deadline,
            self._failed_moves.deadline,
            self._forget_at,
            self._acceptance.deadline,
            self._node_changes.deadline,
            self._level_raiser.deadline,
            self._copies.deadline,
            self._rollouts.deadline,
            self._failed_starts.deadline,
            self._failing.deadline,
            self._device_faults.deadline,
            self._backoffs.deadline,
            self._group_moves.deadline,
        )

    def step(self, event: LeaderEvent, now: Instant) -> list[Propose]:
        match event:
            case StateAdvanced(state=state):
                if state.index >= self._state.index:
                    before, self._state = self._state, state
                    self._acceptance.follow(before, state, now)
                    self._node_changes.follow(before, state, now)
                    self._copies.follow(before, state, now)
                    self._rollouts.follow(before, state)
                    self._device_faults.follow(before, state, now)
                    self._backoffs.follow(before, state, now)
                    self._group_moves.follow(before, state, now)
                    self._notice_commits(now)
                    self._planning.follow(before, state, now)
                    self._failed_moves.follow(before, state, now)
            case PlaceableChanged(placeable=placeable):
                self._planning.placeable_reported = dict(placeable)
            case NodeReported(node=node, facts=facts, attempts=attempts, ready=ready, is_alive=is_alive):
                self._failed_starts.observe(
                    node, ready if is_alive else frozenset(), event.start_failed if is_alive else {}, now
                )
                statuses = event.statuses if is_alive else {}
                self._planning.observe_node(node, statuses, now)
                self._acceptance.observe(node, attempts if is_alive else None, now)
                self._node_changes.observe(node, facts if is_alive else None, self._state, now)
                self._failing.observe(node, statuses, now)
                checks = {id: status.check for id, status in event.statuses.items() if status.check is not None}
                # An instance whose last check failed is still listed, but must not replace another one.
                passing = ready - {id for id, check in checks.items() if check.failures}
                self._copies.observe(node, passing if is_alive else None, now)
                self._level_raiser.observe(node, facts)
                self._group_moves.observe(node, ready if is_alive else frozenset())
                if is_alive:
                    self._rollouts.observe(
                        node,
                        now,
                        attempts=attempts,
                        ready=ready,
                        busy=event.busy,
                        backing_off=event.backing_off,
                        failed=event.failed,
                        checks=checks,
                    )
                else:
                    self._rollouts.forget(node)
            case LoadObserved():
                self._planning.observe_loads(event, now)
            case ProposalFailed(command=command):
                self._planning.notice_failure(command, event.unanswered, now)
                if command == self._forget_in_flight:
                    self._forget_in_flight = None  # retried at the next interval
            case Tick():
                pass
            case _:
                assert_never(event)
        # Reports are frequent, and only move the deadline.
        if self._state.index < self._log_end or isinstance(event, LoadObserved):
            return []
        # Node changes and recalls go before the plan, which may depend on them.
        first: list[Command] = [
            *self._level_raiser.due(self._state, now),
            *self._node_changes.due(now),
            *self._acceptance.overdue(self._state, now),
            *self._copies.due(self._state, now),
            *self._rollouts.due(self._state, now),
            *self._failed_starts.due(self._state, now),
            *self._failing.due(self._state, now),
            *self._device_faults.due(self._state, now),
            *self._backoffs.due(now),
            *self._group_moves.due(self._state, now),
            *self._failed_moves.due(self._state, now, self._planning.now_utc(now)),
        ]
        proposals = [Propose(command=command) for command in first]
        if isinstance(event, NodeReported):
            return proposals  # records are frequent, and affect plans only once committed
        plans = [Propose(command=command, if_there=nodes) for command, nodes in self._planning.due(now)]
        return [*proposals, *plans, *self._forget(now)]

    def check(self) -> None:
        """Assert the invariants that hold between steps."""
        self._acceptance.check()
        self._node_changes.check()
        self._planning.check()

    def placeable(self) -> Mapping[NodeId, str]:
        """Return why nodes are unschedulable."""
        return self._planning.placeable()

    def view(self, state: ClusterState, now: Instant) -> View:
        """Return the time and the traffic, as a plan would see them now."""
        return self._planning.view(state, now)

    def _fits_instead(self, job: Job, replicas: Sequence[int]) -> bool:
        return self.planner.fits_instead(self._state, job, replicas, self.placeable())

    def _fits_elsewhere(self, job: Job, copy: Assignment) -> bool:
        return self.planner.fits_elsewhere(self._state, job, copy, self.placeable())

    def _fits_beside(self, job: Job, replica: int) -> bool:
        return self.planner.fits_beside(self._state, job, replica)

    # --- garbage collection ---------------------------------------------------------------------------------------

    def _notice_commits(self, now: Instant) -> None:
        if self._forget_in_flight is not None and not self._still_has(self._forget_in_flight):
            was_full = _size(self._forget_in_flight) >= FORGET_BATCH
            self._forget_in_flight = None
            if was_full:
                self._forget_at = now
        if self._forget_at == NEVER and self._keeps_something():
            self._forget_at = now  # a new leader checks at once, then every FORGET_INTERVAL

    def _forget(self, now: Instant) -> list[Propose]:
        if now < self._forget_at:
            return []
        self._forget_at = Instant(now + FORGET_INTERVAL) if self._keeps_something() else NEVER
        if self._forget_in_flight is not None:
            return []
        command = overdue(self._state)
        if not _size(command):
            return []
        self._forget_in_flight = command
        return [Propose(command=command)]

    def _keeps_something(self) -> bool:
        state = self._state
        is_one_lost = any(node.lost_at_utc is not None for node in state.nodes.values())
        return bool(state.jobs or state.answers or state.join_tokens) or is_one_lost

    def _still_has(self, command: ForgetJobs) -> bool:
        return (
            any(id in self._state.jobs and not self._state.jobs[id].is_kept for id in command.jobs)
            or any(key in self._state.answers for key in command.answers)
            or any(token in self._state.join_tokens for token in command.join_tokens)
            or not set(command.nodes).isdisjoint(_long_lost(self._state))
        )


def _size(command: ForgetJobs) -> int:
    return len(command.jobs) + len(command.answers) + len(command.join_tokens) + len(command.nodes)


def overdue(state: ClusterState) -> ForgetJobs:
    """Return up to FORGET_BATCH jobs, idempotency keys, join tokens and lost nodes that have expired.

    Ended jobs beyond ENDED_JOBS_MAX are taken from the owner who has the most, so that nobody can evict the others'.
    """
    ended = sorted((at_utc, job.id, job.owner) for job in state.jobs.values() if (at_utc := job.expires_at_utc))
    jobs = [job for at_utc, job, _ in ended if at_utc <= state.time_utc]
    if (surplus := len(ended) - len(jobs) - ENDED_JOBS_MAX) > 0:
        jobs += islice(eviction_order([(job, owner, 1) for _, job, owner in ended[len(jobs) :]]), surplus)
    del jobs[FORGET_BATCH:]
    answers = sorted(
        (answer.at_utc, key)
        for key, answer in state.answers.items()
        if answer.at_utc + (RETRY_ANSWERS_KEPT_SECONDS if key.startswith(RETRY_KEY_PREFIX) else ANSWERS_KEPT_SECONDS)
        <= state.time_utc
    )[: FORGET_BATCH - len(jobs)]
    tokens = sorted(
        (token.expires_at_utc, id)
        for id, token in state.join_tokens.items()
        if token.expires_at_utc + JOIN_TOKENS_KEPT_SECONDS <= state.time_utc
    )[: FORGET_BATCH - len(jobs) - len(answers)]
    return ForgetJobs(
        jobs=tuple(jobs),
        answers=tuple(key for _, key in answers),
        join_tokens=tuple(id for _, id in tokens),
        nodes=tuple(_long_lost(state)[: FORGET_BATCH - len(jobs) - len(answers) - len(tokens)]),
    )


def _long_lost(state: ClusterState) -> list[NodeId]:
    """Return the expired lost nodes, except voters, which still count towards the quorum."""
    old = [
        node.id
        for _, node in sorted(state.nodes.items())
        if node.lost_at_utc is not None
        and node.lost_at_utc + LOST_NODES_KEPT_SECONDS <= state.time_utc
        and node.id not in state.voters | state.outgoing
    ]
    held = state.holding_nodes() if old else frozenset[NodeId]()
    return [node for node in old if node not in held]

"""Drive the leader's duties: plan placements, commit node changes, recall unacknowledged assignments, and collect
garbage.

This module decides when to propose. placement/ decides where replicas go, and cluster/ what a command does. A deposed
leader is harmless, because apply() validates every command again.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Mapping, Sequence
from itertools import islice
from typing import TypeAlias, assert_never

from msgspec import Struct
from msgspec.structs import replace

from gpulayer.core.base import Tick
from gpulayer.core.cluster.commands import Claimed, Closed, Command, CommitPlan, ForgetJobs, Placement, Preemption
from gpulayer.core.cluster.feature_levels import LevelRaiser
from gpulayer.core.leader.backoffs import Backoffs
from gpulayer.core.leader.device_faults import DeviceFaults
from gpulayer.core.leader.duplicate_replicas import DuplicateResolver
from gpulayer.core.leader.failed_starts import FailedStarts
from gpulayer.core.leader.failing_replicas import FailingReplicas
from gpulayer.core.leader.group_moves import GroupMoves
from gpulayer.core.leader.node_changes import OBSERVED_SECONDS, NodeChanges
from gpulayer.core.leader.rollout import Rollouts
from gpulayer.core.orders.acceptance import Acceptance
from gpulayer.core.placement.fit import Free
from gpulayer.core.placement.plan import RULES, Plan, Planner
from gpulayer.core.placement.score import written
from gpulayer.core.views.job_status import why_restarted
from gpulayer.model.cluster import ClusterState, Job
from gpulayer.model.fair_share import eviction_order
from gpulayer.model.ids import RETRY_KEY_PREFIX, AttemptId, NodeId
from gpulayer.model.node import Node
from gpulayer.model.record import NodeFacts
from gpulayer.model.replica import Assignment, Reason, ReplicaStatus
from gpulayer.model.shared_map import differences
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
# How long a node that missed a pre-placement probe is skipped. By then, gossip knows whether it is alive.
UNANSWERED_SECONDS = Duration(5.0)
# Keeps a ForgetJobs entry far below 1 MiB.
FORGET_BATCH = 1000
# The delay after a failed proposal: long enough not to spin on a full disk, and short enough to hide a lost race.
RETRY_DELAY = Duration(1.0)
# The delay before repeating a plan that a node refused. Its record, which says why, is committed at most every 10 s.
REFUSED_DELAY = Duration(10.0)
# How many recent plan inputs are remembered, since refused replicas can alternate between plans.
TRIED_MAX = 16
_NOT_SEEN = "admitted, but not seen yet"
_UNANSWERED = "missed a recent probe"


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


LeaderEvent: TypeAlias = StateAdvanced | PlaceableChanged | NodeReported | ProposalFailed | Tick


class Propose(Struct, frozen=True, kw_only=True):
    """Propose a command. Answered by a StateAdvanced that includes it, or by ProposalFailed."""

    command: Command
    if_there: frozenset[NodeId] = frozenset()
    """Propose only if the daemons of all these nodes respond now."""


class _Inputs(Struct, frozen=True):
    """Everything that a plan depends on. Equal inputs give equal plans."""

    queue: int | None
    """The digest of the queue, or None if it is empty."""
    free: Mapping[NodeId, Free]
    nodes: Mapping[NodeId, Node]
    placeable: Mapping[NodeId, str] = {}
    quotas: Mapping[str, int] = {}
    limits: Mapping[str, Mapping[str, float]] = {}


class Leader:
    """The leader's state machine, created anew for each term. At most one plan and one ForgetJobs are in flight."""

    def __init__(
        self, *, log_end: int = 0, observed_interval: Duration = OBSERVED_SECONDS, planner: Planner | None = None
    ) -> None:
        """`log_end` is the last log index at the election. Nothing is proposed before it is applied.

        `observed_interval` is the minimum time between two updates of one node. A shared `planner` saves time if it has
        already indexed the state.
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
        self._placeable_reported: Mapping[NodeId, str] = {}
        self.planner = planner or Planner()
        self._planned: _Inputs | None = None
        self._tried: deque[tuple[_Inputs, Instant]] = deque(maxlen=TRIED_MAX)
        """The inputs and times of recent plans, until the nodes change. A recurrence means a failed plan."""
        self._again_at: Instant = NEVER
        self._unanswered: dict[NodeId, Instant] = {}
        """Nodes that missed a pre-placement probe, and until when they are skipped."""
        self._plan_in_flight: CommitPlan | None = None
        self._retry_at: Instant = NEVER
        self._forget_in_flight: ForgetJobs | None = None
        self._forget_at: Instant = NEVER

    @property
    def deadline(self) -> Instant:
        if self._state.index < self._log_end:
            return NEVER
        return min(
            self._retry_at,
            self._again_at,
            min(self._unanswered.values(), default=NEVER),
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
                    self._notice_scaling(before)
            case PlaceableChanged(placeable=placeable):
                self._placeable_reported = dict(placeable)
            case NodeReported(node=node, facts=facts, attempts=attempts, ready=ready, is_alive=is_alive):
                self._failed_starts.observe(
                    node, ready if is_alive else frozenset(), event.start_failed if is_alive else {}, now
                )
                self._acceptance.observe(node, attempts if is_alive else None, now)
                self._node_changes.observe(node, facts if is_alive else None, self._state, now)
                self._failing.observe(node, event.statuses if is_alive else {}, now)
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
            case ProposalFailed():
                self._notice_failure(event, now)
            case Tick():
                pass
            case _:
                assert_never(event)
        if self._state.index < self._log_end:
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
        ]
        proposals = [Propose(command=command) for command in first]
        if isinstance(event, NodeReported):
            return proposals  # records are frequent, and affect plans only once committed
        return [*proposals, *self._plan(now), *self._forget(now)]

    def check(self) -> None:
        """Assert the invariants that hold between steps."""
        self._acceptance.check()
        self._node_changes.check()
        if self._plan_in_flight is not None:
            assert self._state.planned_at < self._plan_in_flight.based_on, "a committed plan is still in flight"
            assert self._planned is not None, "a plan is in flight without inputs"

    def _fits_instead(self, job: Job, replicas: Sequence[int]) -> bool:
        return self.planner.fits_instead(self._state, job, replicas, self.placeable())

    def _fits_elsewhere(self, job: Job, copy: Assignment) -> bool:
        return self.planner.fits_elsewhere(self._state, job, copy, self.placeable())

    def _fits_beside(self, job: Job, replica: int) -> bool:
        return self.planner.fits_beside(self._state, job, replica)

    # --- plans ----------------------------------------------------------------------------------------------------

    def _plan(self, now: Instant) -> list[Propose]:
        if now >= self._retry_at:
            self._retry_at = NEVER
        self._again_at = NEVER
        self._unanswered = {node: until for node, until in self._unanswered.items() if until > now}
        if self._plan_in_flight is not None or self._retry_at != NEVER:
            return []
        inputs = self._inputs()
        if inputs == self._planned:
            return []
        if inputs.queue is not None and (tried_at := self._when_tried(inputs)) + REFUSED_DELAY > now:
            self._again_at = Instant(tried_at + REFUSED_DELAY)
            return []
        self._planned = inputs
        if inputs.queue is None:
            return []
        digest = self.planner.index.digest()
        made = self.planner.plan(self._state, inputs.placeable, why_of=())
        if not made.placements and not made.preemptions:
            return []
        self._tried.append((inputs, now))
        self._plan_in_flight = replace(as_command(made), closed=_closed(inputs.placeable), inputs=digest, rules=RULES)
        return [Propose(command=self._plan_in_flight, if_there=self._must_be_there(made))]

    def _must_be_there(self, made: Plan) -> frozenset[NodeId]:
        """Return the nodes to probe before committing a plan.

        A host may have died too recently to be suspect. That would cost a batch what is usually its only attempt, and
        make a replica with a lease wait until the lease expires.
        """
        specs = ((placed.node, self._state.jobs[placed.job].spec) for placed in made.placements)
        return frozenset(
            node for node, spec in specs if spec.kind == "batch" or spec.nodes or spec.stop_after_seconds is not None
        )

    def _when_tried(self, inputs: _Inputs) -> float:
        if self._tried and self._tried[-1][0].nodes != inputs.nodes:
            self._tried.clear()
        return max((at for tried, at in self._tried if tried == inputs), default=-math.inf)

    def _inputs(self) -> _Inputs:
        index = self.planner.index
        index.follow(self._state)
        if not index.queue.jobs:  # the common case
            return _Inputs(queue=None, free={}, nodes={})
        state = self._state
        return _Inputs(
            index.queue.digest(), dict(index.free), state.nodes, self.placeable(), state.quotas, state.policy.limits
        )

    def placeable(self) -> Mapping[NodeId, str]:
        """Return why nodes are unschedulable. One that gossip has not seen may have died while joining."""
        reported = self._placeable_reported
        found = {node: reported.get(node, _NOT_SEEN) for node in self._state.nodes} if reported else {}
        return {**found, **{node: found.get(node) or _UNANSWERED for node in self._unanswered}}

    def _notice_commits(self, now: Instant) -> None:
        if self._plan_in_flight is not None and self._state.planned_at >= self._plan_in_flight.based_on:
            # States can be skipped, so a placed replica may already be waiting again with the same inputs.
            self._plan_in_flight = self._planned = None
        if self._forget_in_flight is not None and not self._still_has(self._forget_in_flight):
            was_full = _size(self._forget_in_flight) >= FORGET_BATCH
            self._forget_in_flight = None
            if was_full:
                self._forget_at = now
        if self._forget_at == NEVER and self._keeps_something():
            self._forget_at = now  # a new leader checks at once, then every FORGET_INTERVAL

    def _notice_scaling(self, before: ClusterState) -> None:
        """Forget recent plans when a job is scaled or a group restarts: replicas then wait without a refusal."""
        changes = differences(before.jobs, self._state.jobs) if self._tried else ()
        if any(old and new and new.spec.kind == "service" and _has_new_demand(old, new) for old, new in changes):
            self._tried.clear()

    def _notice_failure(self, failed: ProposalFailed, now: Instant) -> None:
        command = failed.command
        if command == self._plan_in_flight:
            self._plan_in_flight = self._planned = None
            if self._tried:
                self._tried.pop()
            if failed.unanswered:
                self._unanswered.update(dict.fromkeys(failed.unanswered, Instant(now + UNANSWERED_SECONDS)))
            else:
                self._retry_at = Instant(now + RETRY_DELAY)
        elif command == self._forget_in_flight:
            self._forget_in_flight = None  # retried at the next interval

    # --- garbage collection ---------------------------------------------------------------------------------------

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


def _has_new_demand(old: Job, new: Job) -> bool:
    return old.size != new.size or (new.spec.has_groups and len(new.claims) > len(old.claims))


def _size(command: ForgetJobs) -> int:
    return len(command.jobs) + len(command.answers) + len(command.join_tokens) + len(command.nodes)


def as_command(made: Plan) -> CommitPlan:
    """Return the log command for a plan."""
    return CommitPlan(
        based_on=made.based_on,
        placements=tuple(
            Placement(
                job=placed.job,
                revision=placed.revision,
                replica=placed.replica,
                attempt=placed.attempt,
                node=placed.node,
                devices=placed.devices,
                weighed=written(placed.score, placed.next_best),
                borrowed_from=placed.borrowed_from,
            )
            for placed in made.placements
        ),
        together=made.together,
        preemptions=tuple(Preemption(victim=victim, job=job) for victim, job in made.preemptions.items()),
        claims=tuple(Claimed(job=job, claim=claim) for job, claim in made.claims),
    )


def _closed(placeable: Mapping[NodeId, str]) -> tuple[Closed, ...]:
    nodes: dict[str, list[NodeId]] = {}
    for node, why in sorted(placeable.items()):
        if why:
            nodes.setdefault(why, []).append(node)
    return tuple(Closed(why=why, nodes=tuple(each)) for why, each in sorted(nodes.items()))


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

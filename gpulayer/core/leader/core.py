"""What a leader owes the cluster: plans as soon as one could help, nodes as they are now, an end to orders that nobody
takes up, and to what is kept too long.

Stands on cluster, placement and orders, and decides only when: where things go is placement's business, what is agreed
is cluster's. A leader that is not one any more does no harm: apply checks everything again.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Mapping, Sequence
from typing import TypeAlias, assert_never

from msgspec import Struct
from msgspec.structs import replace

from gpulayer.core.base import Tick
from gpulayer.core.cluster.commands import Closed, Command, CommitPlan, ForgetJobs, Placement
from gpulayer.core.cluster.feature_levels import LevelRaiser
from gpulayer.core.leader.device_faults import DeviceFaults
from gpulayer.core.leader.duplicate_replicas import Copies
from gpulayer.core.leader.failed_starts import FailedStarts
from gpulayer.core.leader.failing_replicas import FailingReplicas
from gpulayer.core.leader.node_changes import OBSERVED_SECONDS, NodeChanges
from gpulayer.core.leader.rollout import Rollouts
from gpulayer.core.orders.acceptance import Acceptance
from gpulayer.core.placement.fit import Free
from gpulayer.core.placement.plan import RULES, Plan, Planner
from gpulayer.core.placement.score import written
from gpulayer.core.views.job_status import why_restarted
from gpulayer.model.cluster import ClusterState, FailedPlacement, Job
from gpulayer.model.ids import AttemptId, JobId, NodeId
from gpulayer.model.node import Node
from gpulayer.model.record import NodeFacts
from gpulayer.model.replica import Assignment, Reason, ReplicaStatus
from gpulayer.model.units import NEVER, Duration, Instant

# How long things are kept, in seconds of cluster time.
ENDED_JOBS_KEPT_SECONDS = 7 * 86400.0
ENDED_JOBS_MAX = 10_000
ANSWERS_KEPT_SECONDS = 24 * 3600.0
# So long after its expiry a host that shows it is told that it has expired, and not that nobody knows it.
JOIN_TOKENS_KEPT_SECONDS = 24 * 3600.0
# A host that is mended within a weekend is the same node again.
LOST_NODES_KEPT_SECONDS = 72 * 3600.0
FORGET_INTERVAL = Duration(60.0)
# So long nothing is placed on who did not answer: by then gossip knows whether it is there.
UNANSWERED_SECONDS = Duration(5.0)
# One entry of the log with this many ids and keys stays far below 1 MiB.
FORGET_BATCH = 1000
# After a proposal that failed: long enough not to spin on a full disk, short enough that nobody notices a lost race.
RETRY_DELAY = Duration(1.0)
# After a plan that came to nothing although the state says that it fits: its node has refused it, and its record, which
# says why, is committed once in ten seconds at most.
REFUSED_DELAY = Duration(10.0)
# Replicas that are refused in turn take turns in plans; so many of these are remembered.
TRIED_MAX = 16
_NOT_SEEN = "it was let in, and has not been seen yet"
_UNANSWERED = "it did not answer a moment ago"


class StateAdvanced(Struct, frozen=True, kw_only=True):
    """A newer state was applied. Some may be skipped, the newest is always told."""

    state: ClusterState


class PlaceableChanged(Struct, frozen=True, kw_only=True):
    """Why nothing may be placed on a node now; empty text: it may. A node that is left out is closed. Before the first
    of these all are open."""

    placeable: Mapping[NodeId, str]


class NodeSaid(Struct, frozen=True, kw_only=True):
    """What a node's record says now: itself, the attempts that it has something to say about, and which of them are
    ready. `is_heard`: gossip calls it alive; while it does not, nothing new is expected of it."""

    node: NodeId
    facts: NodeFacts | None
    attempts: frozenset[AttemptId]
    ready: frozenset[AttemptId] = frozenset()
    backing_off: frozenset[AttemptId] = frozenset()
    busy: frozenset[AttemptId] = frozenset()
    """Those that listen, and are too busy to be checked: they may well serve whoever knows where they are."""
    start_failed: Mapping[AttemptId, str] = {}
    """Those of which no run has been ready, with the code of the reason."""
    failed: Mapping[AttemptId, Reason] = {}
    """Those of which a run has ended by itself, with the reason of the last one."""
    statuses: Mapping[AttemptId, ReplicaStatus] = {}
    is_heard: bool = True


def said_by(
    node: NodeId, facts: NodeFacts | None, replicas: Mapping[AttemptId, ReplicaStatus], *, is_heard: bool
) -> NodeSaid:
    """What is in a node's record."""
    return NodeSaid(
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
        is_heard=is_heard,
    )


class ProposalFailed(Struct, frozen=True, kw_only=True):
    """What was proposed was rejected, or is not known to be committed; or it was not proposed, since some of those that
    had to be there first did not answer."""

    command: Command
    unanswered: frozenset[NodeId] = frozenset()


LeaderEvent: TypeAlias = StateAdvanced | PlaceableChanged | NodeSaid | ProposalFailed | Tick


class Propose(Struct, frozen=True, kw_only=True):
    """Commit this; answered by a StateAdvanced that has it, or by ProposalFailed."""

    command: Command
    if_there: frozenset[NodeId] = frozenset()
    """Only if the daemons of all of these answer now."""


class _Inputs(Struct, frozen=True):
    """All that a plan is made from: an equal one would give an equal plan."""

    waiting: tuple[tuple[JobId, int, tuple[int, ...]], ...]
    free: Mapping[NodeId, Free]
    nodes: Mapping[NodeId, Node]
    placeable: Mapping[NodeId, str] = {}
    avoided: tuple[tuple[FailedPlacement, ...], ...] = ()
    """The nodes on which the replicas of waiting jobs have failed."""


class Leader:
    """Events in, proposals out. One plan is in flight at a time, and one ForgetJobs. A new one for each election."""

    def __init__(
        self,
        *,
        log_end: int = 0,
        observed_interval: Duration = OBSERVED_SECONDS,
        planner: Planner | None = None,
    ) -> None:
        """`log_end`: the index of the last entry of the log at the election. Before that is applied the state is not
        yet what was agreed, and nothing is proposed. `observed_interval`: between two entries about one node.
        `planner`: one that others use, too; it saves time if it knows the state already."""
        self._log_end = log_end
        self._acceptance = Acceptance()
        self._node_changes = NodeChanges(observed_interval)
        self._level_raiser = LevelRaiser()
        self._copies = Copies()
        self._rollouts = Rollouts(fits_instead=self._fits_instead, fits_beside=self._fits_beside)
        self._failed_starts = FailedStarts()
        self._failing = FailingReplicas(fits_elsewhere=self._fits_elsewhere)
        self._device_faults = DeviceFaults()
        self._state = ClusterState()
        self._placeable_told: Mapping[NodeId, str] = {}
        self._planner = planner or Planner()
        self._planned: _Inputs | None = None
        self._tried: deque[tuple[_Inputs, Instant]] = deque(maxlen=TRIED_MAX)
        """What the newest plans with placements were made from, and when, while the nodes are as they are. Inputs that
        come back have come to nothing."""
        self._again_at: Instant = NEVER
        self._unanswered: dict[NodeId, Instant] = {}
        """Who was not there for a plan, and until when nothing is placed on it for that."""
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
                    self._notice_commits(now)
            case PlaceableChanged(placeable=placeable):
                self._placeable_told = dict(placeable)
            case NodeSaid(node=node, facts=facts, attempts=attempts, ready=ready, is_heard=is_heard):
                self._failed_starts.hear(
                    node, ready if is_heard else frozenset(), event.start_failed if is_heard else {}, now
                )
                self._acceptance.hear(node, attempts if is_heard else None, now)
                self._node_changes.hear(node, facts if is_heard else None, self._state, now)
                self._failing.hear(node, event.statuses if is_heard else {}, now)
                checks = {id: status.check for id, status in event.statuses.items() if status.check is not None}
                # An instance whose last check failed is still listed, but must not replace another one.
                passing = ready - {id for id, check in checks.items() if check.failures}
                self._copies.hear(node, passing if is_heard else None, now)
                self._level_raiser.observe(node, facts)
                if is_heard:
                    self._rollouts.hear(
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
        # What a node has and what it does not take up come before the plan, which may depend on them.
        first: list[Command] = [
            *self._level_raiser.due(self._state, now),
            *self._node_changes.due(now),
            *self._acceptance.overdue(self._state, now),
            *self._copies.due(self._state, now),
            *self._rollouts.due(self._state, now),
            *self._failed_starts.due(self._state, now),
            *self._failing.due(self._state, now),
            *self._device_faults.due(self._state, now),
        ]
        said = [Propose(command=command) for command in first]
        if isinstance(event, NodeSaid):
            return said  # often, and no input of a plan before it is committed
        return [*said, *self._plan(now), *self._forget(now)]

    def check(self) -> None:
        """Asserts what must hold between two steps."""
        self._acceptance.check()
        self._node_changes.check()
        if self._plan_in_flight is not None:
            assert self._state.planned_at < self._plan_in_flight.based_on, "a plan that is through counts as in flight"
            assert self._planned is not None, "a plan is in flight that was never made"

    def _fits_instead(self, job: Job, replicas: Sequence[int]) -> bool:
        return self._planner.fits_instead(self._state, job, replicas, self._placeable())

    def _fits_elsewhere(self, job: Job, copy: Assignment) -> bool:
        return self._planner.fits_elsewhere(self._state, job, copy, self._placeable())

    def _fits_beside(self, job: Job, replica: int) -> bool:
        return self._planner.fits_beside(self._state, job, replica)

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
        if inputs.waiting and (tried_at := self._when_tried(inputs)) + REFUSED_DELAY > now:
            self._again_at = Instant(tried_at + REFUSED_DELAY)
            return []
        self._planned = inputs
        if not inputs.waiting:
            return []
        digest = self._planner.index.digest()
        made = self._planner.plan(self._state, inputs.placeable, why_of=())
        if not made.placements:
            return []
        self._tried.append((inputs, now))
        self._plan_in_flight = replace(as_command(made), closed=_closed(inputs.placeable), inputs=digest, rules=RULES)
        return [Propose(command=self._plan_in_flight, if_there=self._must_be_there(made))]

    def _must_be_there(self, made: Plan) -> frozenset[NodeId]:
        """A host that has gone a moment ago, and is not doubted yet, would cost a batch an attempt that never began;
        mostly it has no other. What has a lease would wait there until that is certainly over."""
        specs = ((placed.node, self._state.jobs[placed.job].spec) for placed in made.placements)
        return frozenset(node for node, spec in specs if spec.kind == "batch" or spec.stop_after_seconds is not None)

    def _when_tried(self, inputs: _Inputs) -> float:
        if self._tried and self._tried[-1][0].nodes != inputs.nodes:
            self._tried.clear()
        return max((at for tried, at in self._tried if tried == inputs), default=-math.inf)

    def _inputs(self) -> _Inputs:
        index = self._planner.index
        index.follow(self._state)
        waiting = tuple((job.id, job.revision, tuple(job.waiting_replicas())) for job in self._planner.queue())
        if not waiting:  # nothing else matters then, and most of the time nothing waits
            return _Inputs(waiting=(), free={}, nodes={})
        jobs = (self._state.jobs[id] for id, _, _ in waiting)
        return _Inputs(
            waiting=waiting,
            free=dict(index.free),
            nodes=self._state.nodes,
            placeable=self._placeable(),
            avoided=tuple(each.failed_placements for job in jobs for each in job.replicas if each.failed_placements),
        )

    def _placeable(self) -> Mapping[NodeId, str]:
        """A node that the log has and whoever looks has not yet seen may have died in its join, and never begin."""
        told = self._placeable_told
        found = {node: told.get(node, _NOT_SEEN) for node in self._state.nodes} if told else {}
        return {**found, **{node: found.get(node) or _UNANSWERED for node in self._unanswered}}

    def _notice_commits(self, now: Instant) -> None:
        if self._plan_in_flight is not None and self._state.planned_at >= self._plan_in_flight.based_on:
            # What was placed may wait again already, as if nothing had happened: states between are not always told.
            self._plan_in_flight = self._planned = None
        if self._forget_in_flight is not None and not self._still_has(self._forget_in_flight):
            was_full = _size(self._forget_in_flight) >= FORGET_BATCH
            self._forget_in_flight = None
            if was_full:
                self._forget_at = now
        if self._forget_at == NEVER and self._keeps_something():
            self._forget_at = now  # a new leader looks at once; after that every FORGET_INTERVAL

    def _notice_failure(self, failed: ProposalFailed, now: Instant) -> None:
        command = failed.command
        if command == self._plan_in_flight:
            self._plan_in_flight = self._planned = None
            self._tried.pop()
            if failed.unanswered:
                self._unanswered.update(dict.fromkeys(failed.unanswered, Instant(now + UNANSWERED_SECONDS)))
            else:
                self._retry_at = Instant(now + RETRY_DELAY)
        elif command == self._forget_in_flight:
            self._forget_in_flight = None  # tried again with the next interval

    # --- what is kept too long ------------------------------------------------------------------------------------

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
            any(job in self._state.jobs for job in command.jobs)
            or any(key in self._state.answers for key in command.answers)
            or any(token in self._state.join_tokens for token in command.join_tokens)
            or not set(command.nodes).isdisjoint(_long_lost(self._state))
        )


def _size(command: ForgetJobs) -> int:
    return len(command.jobs) + len(command.answers) + len(command.join_tokens) + len(command.nodes)


def as_command(made: Plan) -> CommitPlan:
    """What the log records of a plan."""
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
            )
            for placed in made.placements
        ),
        together=made.together,
    )


def _closed(placeable: Mapping[NodeId, str]) -> tuple[Closed, ...]:
    nodes: dict[str, list[NodeId]] = {}
    for node, why in sorted(placeable.items()):
        if why:
            nodes.setdefault(why, []).append(node)
    return tuple(Closed(why=why, nodes=tuple(each)) for why, each in sorted(nodes.items()))


def overdue(state: ClusterState) -> ForgetJobs:
    """Ended jobs beyond their keeping time or their number, old answers and join tokens, nodes that are long lost: the
    oldest first, FORGET_BATCH at most."""
    ended = sorted((job.ended_at_utc, job.id) for job in state.jobs.values() if job.ended_at_utc is not None)
    surplus = max(0, len(ended) - ENDED_JOBS_MAX)
    jobs = [
        job
        for place, (ended_at_utc, job) in enumerate(ended)
        if place < surplus or ended_at_utc + ENDED_JOBS_KEPT_SECONDS <= state.time_utc
    ][:FORGET_BATCH]
    answers = sorted(
        (answer.at_utc, key)
        for key, answer in state.answers.items()
        if answer.at_utc + ANSWERS_KEPT_SECONDS <= state.time_utc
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
    """Nodes that are not expected back any more. One that has a vote still, because nobody is there to take it over, is
    needed to agree on anything."""
    old = [
        node.id
        for _, node in sorted(state.nodes.items())
        if node.lost_at_utc is not None
        and node.lost_at_utc + LOST_NODES_KEPT_SECONDS <= state.time_utc
        and node.id not in state.voters | state.outgoing
    ]
    held = state.holding_nodes() if old else frozenset[NodeId]()
    return [node for node in old if node not in held]

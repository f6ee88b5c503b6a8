"""Decide when to plan, and what to propose. Pure; runs on the leader. At most one plan is in flight.

A plan is made when its inputs change, at the time that the last plan named, and when the traffic that it read changes.
Traffic alone writes nothing to the log, because a plan that changes nothing is not proposed.

A *plan* places waiting replicas, and stops others to make room (core/placement/plan.py). It is *in flight* from its
proposal until it commits or fails. core/leader/core.py passes in each state and report, and proposes what `due`
returns. The *traffic* is the load on the services, which the planner reads through a `View` (gateway/traffic.py). A
node is *closed* if the leader will not place on it for now. `closed_nodes` maps each node to the reason, and an empty
reason means that the node is open.

For example, a plan places train.0 on gpu1, which refuses it. The replica waits again, so the inputs are the same as
before. `_tried` remembers them, and delays the same plan until REFUSED_DELAY has passed.
"""

import math
from collections import deque
from collections.abc import Collection, Mapping
from typing import NamedTuple

from msgspec import Struct

from gpulayer.core.cluster.commands import Command, CommitPlan
from gpulayer.core.leader.gateway.reports import LoadObserved
from gpulayer.core.leader.gateway.traffic import Traffic
from gpulayer.core.leader.scheduling.plan_commands import as_command, changes_something, checkable
from gpulayer.core.placement.cluster.view import View
from gpulayer.core.placement.fitting.fit import Free
from gpulayer.core.placement.plan import Plan, Planner
from gpulayer.model.ids import AttemptId, JobId, NodeId
from gpulayer.model.jobs.replicas.replica import ReplicaStatus
from gpulayer.model.nodes.node import Node
from gpulayer.model.scheduling.team import Team, TeamHost
from gpulayer.model.shared_map import differences
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.units import NEVER, Duration, Instant

# How long a node that missed a pre-placement probe is skipped. By then, gossip knows whether it is alive.
UNANSWERED_SECONDS = Duration(5.0)
# The delay after a failed proposal: long enough not to spin on a full disk, and short enough to hide a lost race.
RETRY_DELAY = Duration(1.0)
# The delay before repeating a plan that a node refused. Its record, which says why, is committed at most every 10 s.
REFUSED_DELAY = Duration(10.0)
# How many recent plan inputs are remembered, since refused replicas can alternate between plans.
TRIED_MAX = 16
# A plan that has read the traffic is repeated at least this often, because reports can be lost.
TRAFFIC_POLL_SECONDS = 10.0
# Plans that only traffic has caused are spaced by the size of the cluster.
PAUSE_SECONDS_PER_NODE = 0.003
# Plans that only change reservations are written at most this often. Each plan honours what it would write.
RESERVING_PAUSE_SECONDS = 0.25
_NOT_SEEN = "admitted, but not seen yet"
_UNANSWERED = "missed a recent probe"


class Planned(NamedTuple):
    """A command to propose, only if the daemons of these nodes respond now."""

    command: Command
    if_there: frozenset[NodeId] = frozenset()


class _Inputs(Struct, frozen=True):
    """What the placements of a plan depend on."""

    queue: int | None
    """The digest of the queue, or None if it is empty."""
    free: Mapping[NodeId, Free]
    nodes: Mapping[NodeId, Node]
    closed_nodes: Mapping[NodeId, str] = {}
    quotas: Mapping[str, int] = {}
    limits: Mapping[str, Mapping[str, float]] = {}
    teams: Mapping[str, Team] = {}
    team_hosts: Mapping[str, TeamHost] = {}


class Planning:
    def __init__(self, planner: Planner, utc_offset: float | None) -> None:
        """`utc_offset` turns an Instant into cluster time. Without it, time passes only with commits."""
        self.traffic = Traffic()
        self.closed_nodes_reported: Mapping[NodeId, str] = {}
        self._planner = planner
        self._utc_offset = utc_offset
        self._state = ClusterState()
        self._planned: tuple[_Inputs, object] | None = None
        """The inputs of the last plan, and the running jobs that it saw."""
        self._planned_at = self._reserved_at = -math.inf
        self._in_flight: CommitPlan | None = None
        self._tried: deque[tuple[_Inputs, Instant]] = deque(maxlen=TRIED_MAX)
        """The inputs of recent plans, and until when a recurrence means that the plan has failed."""
        self._paused_until: Instant = NEVER
        """The end of a delay, during which nothing is planned."""
        self._again_at: Instant = NEVER
        """When the same inputs may give another plan."""
        self._demanded: Collection[JobId] = ()
        self._has_used_view = self._has_read_traffic = False
        self._unanswered: dict[NodeId, Instant] = {}
        """Nodes that missed a pre-placement probe, and until when they are skipped."""

    @property
    def deadline(self) -> Instant:
        is_waiting = self._in_flight is not None or self._paused_until != NEVER
        plan_at = self._paused_until if is_waiting else self._again_at
        return min([plan_at, *self._unanswered.values()])

    def check(self) -> None:
        if self._in_flight is not None:
            assert self._state.planned_at < self._in_flight.based_on, "a committed plan is still in flight"
            assert self._planned is not None, "a plan is in flight without inputs"

    def now_utc(self, now: Instant) -> float:
        return self._state.time_utc if self._utc_offset is None else max(self._state.time_utc, now + self._utc_offset)

    def view(self, state: ClusterState, now: Instant) -> View:
        return View(state.time_utc) if self._utc_offset is None else self.traffic.view(state, now, self.now_utc(now))

    def queued_jobs(self) -> list[Job]:
        self._planner.index.follow(self._state)
        return list(self._planner.index.queue.jobs.values())

    def closed_nodes(self) -> Mapping[NodeId, str]:
        """Return why nodes are unschedulable. One that gossip has not seen may have died while joining."""
        reported = self.closed_nodes_reported
        found = {node: reported.get(node, _NOT_SEEN) for node in self._state.nodes} if reported else {}
        return {**found, **{node: found.get(node) or _UNANSWERED for node in self._unanswered}}

    # --- inputs ---------------------------------------------------------------------------------------------------

    def follow(self, before: ClusterState, state: ClusterState, now: Instant) -> None:
        """Process a newer state."""
        self._state = state
        if self._utc_offset is not None:
            self._utc_offset = max(self._utc_offset, state.time_utc - now)  # the wall clock may have jumped ahead
        self.traffic.follow(before, state, now)
        if self._in_flight is not None and state.planned_at >= self._in_flight.based_on:
            # States can be skipped, so a placed replica may already be waiting again with the same inputs.
            self._in_flight = self._planned = None
        self._notice_scaling(before)

    def _notice_scaling(self, before: ClusterState) -> None:
        """Forget recent plans when a job is scaled or requeued, or a group restarts: no node has refused it."""
        changes = differences(before.jobs, self._state.jobs) if self._tried else ()
        if before.claimed_at != self._state.claimed_at or any(
            old and new and _has_new_demand(old, new) for old, new in changes
        ):
            self._tried.clear()

    def observe_loads(self, event: LoadObserved, now: Instant) -> None:
        for load in self.traffic.observe_loads(self._state, event, now):
            job = self._state.jobs[load.job]
            wants_a_replica = load.held or load.refused or job.serving.stand_in_job
            if wants_a_replica and load.job not in self._demanded and job.queueing.unplaced:
                self._again_at = min(self._again_at, now)
            elif self._has_read_traffic and not load.in_flight:
                self._plan_soon(now)

    def observe_node(self, node: NodeId, statuses: Mapping[AttemptId, ReplicaStatus], now: Instant) -> None:
        has_changed = self.traffic.observe_node(self._state, node, statuses, now, self.now_utc(now))
        if has_changed and self._has_used_view and self._utc_offset is not None:
            self._plan_soon(now)

    def _plan_soon(self, now: Instant) -> None:
        pause = PAUSE_SECONDS_PER_NODE * len(self._state.nodes)
        self._again_at = min(self._again_at, Instant(max(now, self._planned_at + pause)))

    def notice_failure(self, command: Command, unanswered: Collection[NodeId], now: Instant) -> None:
        if command != self._in_flight:
            return
        self._in_flight = self._planned = None
        if self._tried:
            self._tried.pop()
        if unanswered:
            self._unanswered.update(dict.fromkeys(unanswered, Instant(now + UNANSWERED_SECONDS)))
        else:
            self._paused_until = Instant(now + RETRY_DELAY)

    # --- plans ----------------------------------------------------------------------------------------------------

    def due(self, now: Instant) -> list[Planned]:
        """Return the commands to propose now."""
        if now >= self._paused_until:
            self._paused_until = NEVER
        self._unanswered = {node: until for node, until in self._unanswered.items() if until > now}
        if self._in_flight is not None or self._paused_until != NEVER:
            return []
        inputs = self._inputs()
        running = self._state.job_table.active
        is_unchanged = self._planned is not None and self._planned[0] == inputs and self._planned[1] is running
        if is_unchanged and now < self._again_at:
            return []
        self._planned = (inputs, running)
        self._again_at = NEVER
        if inputs.queue is None:
            self._demanded = ()
            self._has_used_view = False
            self._has_read_traffic = False
            return []
        if (until := self._failed_until(inputs)) > now:
            self._again_at = Instant(until)
            return []
        return self._plan(inputs, now)

    def _plan(self, inputs: _Inputs, now: Instant) -> list[Planned]:
        state = self._state
        view = self.view(self._state, now)
        digest = self._planner.index.digest()
        made = self._planner.plan(state, inputs.closed_nodes, view=view, why_of=())
        self._note_when_to_repeat(made, view, now)
        command = as_command(made, view.at_utc)
        if not changes_something(command):
            return []
        if not made.placements and not made.clearings:
            if now < (at := self._reserved_at + RESERVING_PAUSE_SECONDS) and self._utc_offset is not None:
                self._again_at = min(self._again_at, Instant(at))
                return []
            self._reserved_at = now
        self._tried.append((inputs, Instant(now + self._delay_before_repeating(made, inputs))))
        self._in_flight = checkable(command, made, view, inputs.closed_nodes, digest)
        return [Planned(self._in_flight, self._nodes_to_probe(made))]

    def _delay_before_repeating(self, made: Plan, inputs: _Inputs) -> float:
        """A stop is usually refused only because of a race, so it is tried again soon, and then ever more slowly."""
        if made.placements:
            return REFUSED_DELAY
        tries = sum(tried == inputs for tried, _ in self._tried)
        return min(REFUSED_DELAY, RETRY_DELAY * max(1, tries)) if made.clearings else 0.0

    def _note_when_to_repeat(self, made: Plan, view: View, now: Instant) -> None:
        self._planned_at, self._demanded = now, view.demands.keys()
        self._has_used_view, self._has_read_traffic = made.has_used_view, view.has_read_traffic
        if self._utc_offset is None:
            return
        # The extra millisecond makes up for rounding between the two clocks.
        times = [now + made.again_at_utc - view.at_utc + 0.001]
        if now < self.traffic.known_at:
            times.append(self.traffic.known_at)
        if view.has_read_traffic or view.demands:
            times += now + TRAFFIC_POLL_SECONDS, self.traffic.next_change(now) + 0.001
        self._again_at = Instant(min(times))

    def _nodes_to_probe(self, made: Plan) -> frozenset[NodeId]:
        """Return the nodes to probe before committing a plan.

        A host may have died too recently to be suspect. That would cost a batch what is usually its only attempt, and
        make a replica with a lease wait until the lease expires.
        """
        specs = ((placed.node, self._state.jobs[placed.job].spec) for placed in made.placements)
        return frozenset(
            node for node, spec in specs if spec.kind == "batch" or spec.nodes or spec.stop_after_seconds is not None
        )

    def _failed_until(self, inputs: _Inputs) -> float:
        if self._tried and self._tried[-1][0].nodes != inputs.nodes:
            self._tried.clear()
        return max((until for tried, until in self._tried if tried == inputs), default=-math.inf)

    def _inputs(self) -> _Inputs:
        index = self._planner.index
        index.follow(self._state)
        if not index.queue.jobs:  # the common case
            return _Inputs(queue=None, free={}, nodes={})
        state = self._state
        return _Inputs(
            index.queue.digest(),
            dict(index.free),
            state.nodes,
            self.closed_nodes(),
            state.quotas,
            state.policy.limits,
            state.teams,
            state.team_hosts,
        )


def _has_new_demand(old: Job, new: Job) -> bool:
    if new.spec.kind == "batch":
        return new.spec.slurm and sum(each.requeues for each in new.replicas) > sum(e.requeues for e in old.replicas)
    return old.size != new.size or (new.spec.has_groups and len(new.claims) > len(old.claims))

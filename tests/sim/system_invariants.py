"""Check the invariants across gossip, the log, assignments and processes. consensus_invariants.py lists them."""

from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

from msgspec.structs import replace

from gpulayer.core.cluster.applied import Applied
from gpulayer.core.cluster.apply import apply, check
from gpulayer.core.cluster.commands import (
    Command,
    CommitPlan,
    MakeRoom,
    MarkLost,
    ReplicaRefused,
    RequeueAttempts,
    StopDrained,
)
from gpulayer.core.consensus.log import Entry
from gpulayer.core.leader.nodes.node_loss import (
    BLOCKED_LOST_AFTER,
    BLOCKED_ROUNDS,
    BRAKE_NODES,
    BRAKE_PERCENT,
    BRAKE_WINDOW,
    BRAKED_INTERVAL,
    LOST_AFTER_SECONDS,
    SILENT_ROUNDS,
)
from gpulayer.core.leader.nodes.voter_selection import ChangeVoters
from gpulayer.core.leader.scheduling.plan_check import can_be_checked, difference
from gpulayer.core.orders.changes import all_orders
from gpulayer.core.orders.messages import OrderStamp
from gpulayer.core.orders.subscriber import CURRENT_SECONDS, PAUSE_SECONDS_MAX
from gpulayer.core.placement.plan import PLACEMENTS_MAX, Planner, plan
from gpulayer.core.replica.messages import AttemptEffect, Order, StartRun, StopRun
from gpulayer.core.replicated_state import PlanMade
from gpulayer.model.ids import AttemptId, JobId, NodeId, ReplicaId
from gpulayer.model.nodes.member import TCP_IMPAIRED, Member
from gpulayer.model.state.cluster import ClusterState
from gpulayer.model.state.replicas import Replica
from gpulayer.model.units import MILLI
from tests.core.cluster.batch_invariants import BatchInvariants
from tests.sim.raft_cluster import read_entry

if TYPE_CHECKING:
    from tests.sim.machines import Execution, Machine
    from tests.sim.raft_cluster import LogOf
    from tests.sim.workload_run import Leading, Obeying, Working

# The largest ratio between two hosts' clock rates.
CLOCKS = 1.1


def replayed(entries: Sequence[Entry]) -> Iterator[tuple[ClusterState, Command, Applied]]:
    """Apply a log from its first entry. Yield each command between the previous state and its result."""
    state = ClusterState()
    for entry in entries:
        if entry.kind == "command":
            logged = read_entry(entry.payload)
            applied = apply(replace(state, index=entry.index - 1), replace(logged, index=entry.index))
            yield state, logged.command, applied
            state = applied.state


def withdrawn(state: ClusterState) -> set[AttemptId]:
    return {copy.id for copy in state.instances() if copy.withdrawn is not None}


class Across:
    """The invariant checker for one simulation."""

    def __init__(self, working: Working) -> None:
        self._working = working
        self.counts: Counter[str] = Counter()
        self.parallelism: Counter[JobId] = Counter()
        """The highest parallelism of each array that a user has updated."""
        self._lost: set[AttemptId] = set()
        self._planner = Planner()
        self._planned: set[tuple[int, int, int]] = set()
        self._followed: dict[NodeId, OrderStamp] = {}
        self._ordered_to_stop: dict[AttemptId, Obeying] = {}
        self._executed: dict[ReplicaId, list[tuple[Machine, Execution]]] = defaultdict(list)
        self._tries: dict[NodeId, list[tuple[float, NodeId, bool]]] = defaultdict(list)
        self._losses: dict[tuple[NodeId, int], list[tuple[float, NodeId, int]]] = defaultdict(list)

    # --- processes ------------------------------------------------------------------------------------------------

    def executed(self, machine: Machine, run: Execution) -> None:
        """Check a run that has just started."""
        self.counts["runs"] += 1
        spec, replica = run.order.spec, run.attempt.replica
        held: Counter[str] = Counter()
        for each in machine.running():
            held.update({share.uuid: share.milli for share in each.order.assignment.devices})
        assert all(milli <= MILLI for milli in held.values()), f"a GPU of {machine.name} is held twice: {held}"
        earlier = self._executed[replica]
        if spec.kind == "batch":
            self._look_at_batch(machine, run, earlier)
        if spec.stop_after_seconds is not None:
            for where, other in earlier:
                is_alive = other.is_alive and where.is_awake and other.attempt != run.attempt
                assert not is_alive, f"{run.attempt} runs on {machine.name}, and {other.attempt} on {where.name} still"
        earlier.append((machine, run))

    def _look_at_batch(self, machine: Machine, run: Execution, earlier: Sequence[tuple[Machine, Execution]]) -> None:
        """Check that a batch replica reruns only after a committed node loss, a retry or a requested stop."""
        assert all(other.attempt != run.attempt for _, other in earlier), f"{run.attempt} is executed a second time"
        state = self._state_at(self._followed[self._working.hosts[machine.index].disk.node])
        job = state.jobs.get(run.attempt.replica.job)
        replica = job.replica(run.attempt.replica.index) if job is not None else Replica(index=0)
        again = [other for _, other in earlier if other.attempt not in self._ordered_to_stop or not other.is_gone]
        if run.order.spec.nodes is not None:  # a rank that has ended starts again with its gang
            again = [other for other in again if not other.is_gone]
        if run.order.spec.preemptible or run.order.spec.checkpoint:  # it resumes after it has died with its host
            again = [other for other in again if other.is_alive or other.exit is not None]
        allowed = replica.losses + replica.retries
        if len(again) > allowed:
            self.counts["reruns after a requeue and a loss"] += 1
            requeued = self._requeued_and_lost(state)
            # After a request to requeue, the exit code does not count, also if the run ended before its stop.
            asked = self._requeued_on_request(state)
            again = [each for each in again if each.attempt not in requeued]
            again = [each for each in again if not (each.is_gone and each.attempt in asked)]
        assert len(again) <= allowed, f"{run.attempt} runs, and so did {again[-1].attempt}, which nobody had given up"
        if run.order.spec.completions is not None:
            self._check_parallelism(run.attempt.replica.job, run.order.spec.tasks_at_once)

    def _requeued_on_request(self, state: ClusterState) -> set[AttemptId]:
        steps = replayed(self._working.promises.whole_log(state))
        asked = ((before, applied) for before, command, applied in steps if isinstance(command, RequeueAttempts))
        return {attempt for before, applied in asked for attempt in withdrawn(applied.state) - withdrawn(before)}

    def _requeued_and_lost(self, state: ClusterState) -> set[AttemptId]:
        """Return the attempts that a drain, a preemption or a request requeued before their node was marked lost.

        Their node may never have learned of the stop, and their loss uses up no retry.
        """
        requeued, lost = set[AttemptId](), set[AttemptId]()
        for before, command, applied in replayed(self._working.promises.whole_log(state)):
            is_preempting = isinstance(command, CommitPlan) and bool(command.preemptions or command.clearings)
            if is_preempting or isinstance(command, StopDrained | MakeRoom | RequeueAttempts):
                requeued |= withdrawn(applied.state) - withdrawn(before)
            elif isinstance(command, MarkLost):
                lost |= requeued & (withdrawn(before) - withdrawn(applied.state))
        return lost

    def _check_parallelism(self, job: JobId, limit: int) -> None:
        """Count an array's processes, except those of lost nodes, which the cluster cannot stop."""
        running = {run.attempt for _, run in self._working.running() if run.attempt.replica.job == job}
        assert len(running - self._lost) <= max(limit, self.parallelism[job]), f"too many tasks run: {running}"

    def check_log(self, entries: Sequence[Entry]) -> None:
        """Apply the whole log again, and check each command."""
        invariants = BatchInvariants()
        for before, command, applied in replayed(entries):
            check(applied.state)
            invariants.check(before, command, applied)
            if isinstance(command, CommitPlan) and before.quotas:
                self._check_quotas(before, applied.state)
            if isinstance(command, ReplicaRefused):
                refused = AttemptId(ReplicaId(command.job, command.replica), command.attempt)
                assert all(copy.id != refused for copy in applied.state.instances()), f"{refused} holds resources"
        self.counts.update(invariants.counts)

    def _check_quotas(self, before: ClusterState, after: ClusterState) -> None:
        old, held, added = {copy.id for copy in before.instances()}, Counter[str](), set[str]()
        for copy in after.instances():
            job = after.jobs[copy.replica.job]
            own = job.replica(copy.replica.index).assignment
            is_update = own is not None and own.revision != copy.revision and not own.device_fault
            if copy.id in old or own is copy or (is_update and not before.nodes[own.node].closed):
                held[job.owner] += sum(share.milli for share in copy.devices)
                added |= {job.owner} if copy.id not in old and copy.devices else set()
        for owner in added & before.quotas.keys():
            assert held[owner] <= before.quotas[owner], f"{owner} holds {held[owner]} of {before.quotas[owner]}"
            self.counts["plans that filled a quota"] += held[owner] == before.quotas[owner]

    # --- assignments ----------------------------------------------------------------------------------------------

    def _state_at(self, stamp: OrderStamp):  # type: ignore[no-untyped-def]
        return self._working.promises.state_at(stamp.generation, stamp.index)

    def follows(self, obeying: Obeying, orders: Sequence[Order]) -> None:
        """Check assignments that a node considers current."""
        stamp = obeying.follower.core._durable.stamp
        before = self._followed.get(obeying.node, stamp)
        assert stamp >= before, f"{obeying.process} follows orders of {stamp}, after those of {before}"
        self._followed[obeying.node] = stamp
        agreed = all_orders(self._state_at(stamp)).get(obeying.node, {})
        own = {order.assignment.id: order for order in orders}
        withdrawn = (attempt for attempt, order in own.items() if order.assignment.withdrawn is not None)
        self._ordered_to_stop |= dict.fromkeys(withdrawn, obeying)
        assert own == agreed, f"{obeying.process} follows what was not agreed at {stamp}"

    def orders_say(self, obeying: Obeying, effect: AttemptEffect) -> None:
        """Check that an assignment starts or stops a replica only under a leader with a quorum."""
        done, order = effect.effect, effect.order
        is_order = (isinstance(done, StartRun) and done.run == 1) or (
            isinstance(done, StopRun) and (order is None or order.assignment.withdrawn is not None)
        )
        if is_order and not self._ends_ordered_drain(obeying, effect):
            waited = obeying.working.now - obeying.last_seen_at
            most = CURRENT_SECONDS * CLOCKS + PAUSE_SECONDS_MAX
            text = f"{obeying.process}: {type(done).__name__} of {effect.attempt}, and no leader for {waited:.1f} s"
            assert waited <= most, text

    def _ends_ordered_drain(self, obeying: Obeying, effect: AttemptEffect) -> bool:
        """Return whether this is the stop that ends a drain which a leader ordered. The node's own clock times it."""
        stop, order, box = effect.effect, effect.order, obeying.machine.sandboxes.get(effect.attempt)
        if not isinstance(stop, StopRun) or order is None or box is None or (run := box.last) is None:
            return False
        is_ordered = order.assignment.may_drain and effect.attempt in self._ordered_to_stop
        # Without a drain, a run is still unlisted for a moment first. A later daemon knows nothing of that wait.
        is_unlisted = is_ordered and not order.spec.drain_seconds and self._ordered_to_stop[effect.attempt] is obeying
        has_waited = run.draining_since is not None or is_unlisted
        # The shim may have ended the run while its daemon was paused.
        is_first_stop = run.stopping in ("", "lease_expired")
        return is_ordered and has_waited and run.start.run == stop.run and is_first_stop

    # --- the leader -----------------------------------------------------------------------------------------------

    def tried(self, obeying: Obeying, node: NodeId, *, has_answered: bool) -> None:
        self._tries[node].append((self._working.now, obeying.node, has_answered))

    def proposed(self, leading: Leading, command: Command) -> None:
        match command:
            case CommitPlan():
                self.counts["plans"] += 1
            case MarkLost():
                self._look_at_loss(leading, command)
            case _:
                pass

    def planned(self, log: LogOf, made: PlanMade) -> None:
        """Recompute each plan once, as every voter does."""
        key = log.held.generation, made.before.index, made.command.based_on
        if key not in self._planned and can_be_checked(made):
            self._planned.add(key)
            text = difference(self._planner, made, placements_max=PLACEMENTS_MAX)
            assert not text, text

    def _look_at_loss(self, leading: Leading, lost: MarkLost) -> None:
        working, process = self._working, leading.obeying.process
        self.counts["losses"] += 1
        self._lost.update(lost.attempts)
        working.say(f"{process}: gives up {working.at[lost.node].name}: {lost.reason.text}")
        member = process.gossip.member(lost.node)
        if member is not None and member.state != "dead":
            self._look_at_blocked(leading, lost.node, member)
            return
        quiet = process.local_now - max(member.last_seen_at, member.suspected_at) if member is not None else 0.0
        specs = [leading.state.jobs[attempt.replica.job].spec for attempt in lost.attempts]
        patience = min((spec.lost_after_seconds for spec in specs), default=LOST_AFTER_SECONDS)
        tries = [has_answered for _, by, has_answered in self._tries[lost.node] if by == leading.obeying.node]
        is_silent = len(tries) >= SILENT_ROUNDS and not any(tries[-SILENT_ROUNDS:])
        if member is not None and quiet < patience:
            name = working.at[lost.node].name
            assert is_silent, f"{name} is given up after {quiet:.1f} s, and its host answers: {tries[-5:]}"
            if leading.state.nodes[lost.node].lost_at_utc is None:
                self._check_brake(leading, lost.node)

    def _look_at_blocked(self, leading: Leading, lost: NodeId, member: Member) -> None:
        """Check the loss of a node that gossip still hears: its host must have failed the leader's last probes."""
        assert member.state == "suspect" or member.flags & TCP_IMPAIRED, f"{lost} is marked lost, but is healthy"
        tries = [(at, has_answered) for at, by, has_answered in self._tries[lost] if by == leading.obeying.node]
        if len(tries) >= BLOCKED_ROUNDS and not any(has_answered for _, has_answered in tries[-BLOCKED_ROUNDS:]):
            if leading.state.nodes[lost].lost_at_utc is None:
                self._check_brake(leading, lost)
        else:
            probed = self._working.now - tries[0][0]
            assert probed * CLOCKS >= BLOCKED_LOST_AFTER, f"{lost} is marked lost, and its host answers: {tries[-5:]}"

    def _check_brake(self, leading: Leading, lost: NodeId) -> None:
        now, known = self._working.now, self._losses[leading.obeying.node, leading.term]
        nodes = leading.state.nodes
        known.append((now, lost, nodes[lost].generation))
        most = max(BRAKE_NODES, len(leading.state.nodes) * BRAKE_PERCENT // 100)
        # A node that has returned no longer counts.
        away = ((at, id) for at, id, generation in known if nodes[id].lost_at_utc or nodes[id].generation == generation)
        recent = {node for at, node in away if at > now - BRAKE_WINDOW}
        if len(recent) > most:
            gap = now - known[-2][0]
            text = f"{len(recent)} silent nodes are given up within {BRAKE_WINDOW:g} s, the last two in {gap:.1f} s"
            assert gap * CLOCKS >= BRAKED_INTERVAL, text

    def changes_voters(self, log: LogOf, change: ChangeVoters) -> None:
        """Check a change of voters that the leader proposes."""
        assert log.machine is not None
        consensus, members = log.machine.consensus, log.process.gossip.members()
        assert change.voters <= log.machine.state.nodes.keys(), "who is not in the registry shall vote"

        def alive(nodes: frozenset[NodeId]) -> int:
            return sum(
                node == log.node or ((seen := members.get(node)) is not None and seen.state != "dead") for node in nodes
            )

        before, after = consensus.config.voters, change.voters
        had = 2 * alive(before) > len(before)
        assert not had or 2 * alive(after) > len(after), f"{change.why}: then most voters are away"

    # --- final state ----------------------------------------------------------------------------------------------

    def unwell(self) -> str:
        """Return the first difference between the requested and the actual state, or an empty string."""
        working = self._working
        led = working.leading()
        leading = working.obeying[led.process].leading if led is not None else None
        if leading is None:
            return "nobody leads"
        state = leading.state
        lost = [node.name for node in state.nodes.values() if node.lost_at_utc is not None]
        if lost:
            return f"{lost} are still given up"
        said = {
            attempt: status
            for obeying in working.obeying.values()
            for attempt, status in obeying.agent.core.statuses().items()
        }
        agreed = set[tuple[NodeId, AttemptId]]()
        is_closed = any(node.closed for node in state.nodes.values())
        for job in state.jobs.values():
            is_updated = job.is_live and job.stopping is None and job.rollout is not None
            if is_updated and not job.queueing.waiting_replicas() and not is_closed:
                return f"{job.name} is on its way to revision {job.revision} still: {job.rollout}"
            for replica in job.replicas if job.is_live else ():
                agreed |= {(copy.node, copy.id) for copy in replica.instances}
                if job.stopping is not None or replica.others:
                    here = {str(copy.id): said.get(copy.id) for copy in replica.instances}
                    return f"{job.name}.{replica.index} is to end, or has copies that are: {replica}, {here}"
                own = replica.assignment
                if own is not None and own.revision != job.revision and job.rollout is None:
                    return f"{own.id} is of revision {own.revision}, and {job.name} of {job.revision}"
                if own is not None:
                    status = said.get(own.id)
                    if status is None or status.state not in ("ready", "backing_off"):
                        return f"{own.id} is {status}"
        waiting = [
            (job.name, *job.queueing.waiting_replicas())
            for job in state.jobs.values()
            if job.queueing.waiting_replicas()
        ]
        if waiting and plan(state, {}).placements:
            return f"{waiting} wait, and there is room"
        for machine, run in working.running():
            if (working.hosts[machine.index].disk.node, run.attempt) not in agreed:
                return f"{run.attempt} runs on {machine.name}, and nobody has asked for it"
        return ""

"""Run jobs on simulated hosts: the worker's and the leader's side, on top of the Raft log.

`Obeying` stands in for node/worker/leader_session.py, node/worker/orders.py and node/daemon.py, and `Leading` for
node/leader/leader_loop.py. The product's cores make every decision: core/agent, core/leader and core/orders.
machines.py simulates the processes, and system_invariants.py checks them.
"""

import math
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, Literal

from msgspec.structs import replace

from gpulayer.core.agent.core import Agent
from gpulayer.core.base import Tick
from gpulayer.core.cluster.commands import Command, FilesArrived, FilesFound, Reconcile, ReplicaPrepared
from gpulayer.core.cluster.nodes.maintenance import overdue_drains
from gpulayer.core.cluster.nodes.node_blocks import overdue_blocks
from gpulayer.core.consensus.messages import ReadWanted
from gpulayer.core.diagnosis.outage import ALONE_NODES_MAX
from gpulayer.core.gossip.messages import MemberChanged, RecordChanged
from gpulayer.core.leader.core import ClosedNodesChanged, Leader, ProposalFailed, Propose, StateAdvanced
from gpulayer.core.leader.nodes.node_loss import (
    FailoverPauseChanged,
    GiveLease,
    HostProbed,
    HostsClassified,
    LeaseAsked,
    LossDetector,
    LossEffect,
    MembersObserved,
    ProbeHost,
    member_view,
)
from gpulayer.core.leader.nodes.node_reports import node_report
from gpulayer.core.leader.nodes.voter_selection import ChangeVoters
from gpulayer.core.leader.services.autoscaler import Autoscaler, LoadObserved
from gpulayer.core.orders.leader_discovery import LeaderSearch
from gpulayer.core.orders.lease import Leases
from gpulayer.core.orders.messages import (
    FollowOrders,
    FromLeader,
    LeaderReached,
    LeaderUnreached,
    LeaseGiven,
    LeaseWanted,
    OrdersAsked,
    OrdersDenied,
    OrdersHeard,
    OrdersPersisted,
    Paused,
    Persist,
    ReceivedOrders,
    ReportAnswered,
    Reported,
    Returned,
    ReturnWanted,
    SubscriberEffect,
    ToLeader,
)
from gpulayer.core.orders.publisher import (
    LeadershipLost,
    NodeGone,
    OrderPublisher,
    OrdersAcknowledged,
    OrdersRequested,
    TermStarted,
    ToNode,
    whose_report,
)
from gpulayer.core.orders.reports import LogReport, report_of
from gpulayer.core.orders.subscriber import PAUSE_SECONDS_MAX, OrderSubscriber
from gpulayer.core.replica.messages import (
    AgentEffect,
    AttemptEffect,
    AttemptsFound,
    Order,
    OrdersChanged,
    ServeAlone,
    StartRun,
)
from gpulayer.core.replicated_state import Accepted, CommandWanted, Decided, PlanMade
from gpulayer.core.views.node_table import make_table, why_closed
from gpulayer.model.ids import AttemptId, NodeId
from gpulayer.model.jobs.replicas.replica import ReplicaStatus
from gpulayer.model.nodes.node import Capabilities
from gpulayer.model.nodes.record import NodeFacts, NodeRecord, ReplicaRecord
from gpulayer.model.state.cluster import ClusterState
from gpulayer.model.state.features import SUPPORTED_LEVEL
from gpulayer.node.leader.closed_nodes import POLL_SECONDS
from gpulayer.node.leader.leader_loop import PLAN_PAUSE_SECONDS
from gpulayer.node.leader.timed_duties import MARK_POLL_SECONDS
from gpulayer.node.node_context import TRY_SECONDS
from gpulayer.node.worker.node_record import PUBLISH_SECONDS
from gpulayer.node.worker.orders import BEAT_SECONDS, LEASE_SECONDS, PERSIST_AGAIN_SECONDS
from gpulayer.wire.codec import encode
from gpulayer.wire.peer.messages import HostTryAnswered, HostTryWanted, LoadReported
from gpulayer.wire.peer.record import ReadRecord, changes, entries_of, key_of, read
from tests.core.cluster.states import capabilities, gpu
from tests.sim.machines import Machine
from tests.sim.network import Link
from tests.sim.processes import CONNECT_TIMEOUT, Host, Process
from tests.sim.raft_cluster import LogOf, Together
from tests.sim.system_invariants import Across

if TYPE_CHECKING:
    from collections.abc import Iterable

GPUS = 2
# Hosts have plenty of CPUs, so only GPUs are scarce.
_FRAME_BYTES = 300


GATE_SECONDS = 0.1


class Driven:
    """Drives a core like runtime/drive.py: input first, then timers."""

    def __init__(self, process: Process, core: Any, perform: Callable[[Any], None], *, checks: bool = True) -> None:
        """With `checks`, assert the core's invariants after each step."""
        self.core, self._checks = core, checks
        self.is_over = False
        self._process, self._perform = process, perform
        self._inbox: deque[Any] = deque()
        self._is_in_turn = False
        self._wake_at = math.inf

    def put(self, event: Any) -> None:
        self._inbox.append(event)
        if self._process.is_asleep:
            self._process._put(self.turn)
        else:
            self.turn()

    def turn(self) -> None:
        if self._is_in_turn:
            return
        process, core, inbox = self._process, self.core, self._inbox
        self._is_in_turn = True
        while not self.is_over and not process.has_ended:
            now = process.local_now
            if inbox:
                event = inbox.popleft()
            elif core.deadline <= now:
                event = Tick()
            else:
                self._sleep(core.deadline)
                break
            effects = core.step(event, now)
            if self._checks:
                core.check()
            for effect in effects:
                self._perform(effect)
        self._is_in_turn = False

    def _sleep(self, deadline: float) -> None:
        if deadline == math.inf:
            return
        timeline = self._process.cluster.timeline
        due = max(self._process.host.clock.due(deadline), timeline.now) + 1e-6
        if due < self._wake_at or self._wake_at <= timeline.now:
            self._wake_at = due
            timeline.at(due, self._wake, due)

    def _wake(self, due: float) -> None:
        if due >= self._wake_at:
            self._wake_at = math.inf
        if not self.is_over:
            self._process._put(self.turn)


# --- links ------------------------------------------------------------------------------------------------------------


@dataclass(slots=True, frozen=True)
class Parcel:
    """A frame on a link. Its exact size does not matter."""

    frame: Any

    def __len__(self) -> int:
        return _FRAME_BYTES


class End:
    """One end of a link between two daemons, for network.py."""

    def __init__(self, obeying: Obeying, to: NodeId) -> None:
        self.obeying, self.to, self.host = obeying, to, obeying.host
        self.link: Link | None = None

    @property
    def has_ended(self) -> bool:
        return self.obeying.process.has_ended

    def take_link(self, link: Link) -> None:
        """Accept a link."""
        self.obeying.process._put(self.obeying.take_link, self, link)

    def take_frame(self, link: Link, parcel: Parcel) -> None:
        self.obeying.process._put(self.obeying.observe, self, parcel.frame)

    def take_link_end(self, link: Link, why: str) -> None:
        self.obeying.process._put(self.obeying.lose_link, self)


# --- worker -----------------------------------------------------------------------------------------------------------


@dataclass(slots=True)
class Kept:
    """A node's stored assignments and last leader."""

    heard: ReceivedOrders | None = None
    leader: NodeId | None = None


class Obeying:
    """One run of a daemon, apart from its Raft server."""

    def __init__(self, working: Working, host: Host, log: LogOf) -> None:
        assert host.process is not None
        self.working, self.host, self.process, self.log = working, host, host.process, log
        self.node = self.process.run.node
        self.machine, self.kept = working.machines[host.index], working.kept[self.node]
        self.leading: Leading | None = None
        self.orders: dict[AttemptId, Order] = {}
        self.last_seen_at = -math.inf
        """When the last message from the leader arrived."""
        self.links: dict[NodeId, End] = {}
        self._calling: set[NodeId] = set()
        self._search = LeaderSearch(self.kept.leader)
        self._asked: NodeId | None = None
        self._leases = Leases()
        self._beat = self.machine.uptime
        self._records: dict[NodeId, ReadRecord] = {}
        self._encoded: dict[AttemptId, tuple[ReplicaStatus, Order, bytes]] = {}
        self._is_publishing = False
        self._standing: tuple[str, NodeId | None] = ("", None)
        self.agent = Driven(self.process, Agent(self.node, host.address.host), self._do)
        self.follower = Driven(self.process, OrderSubscriber(self.kept.heard), self._obey)
        self.machine.leased_since = -math.inf
        self.machine.tell = self._hear_of_run
        log.on_stepped = self.look_at_log
        self.follower.turn()
        self.agent.put(AttemptsFound(found=self.machine.find()))
        self._look()
        if len(self.working.hosts) <= ALONE_NODES_MAX:
            # Much sooner than a daemon, so that short faults reach this case.
            self.working.timeline.after(2.0, self.process._put, self.agent.put, ServeAlone())
        self._each(BEAT_SECONDS, self._look_at_clock)
        self._each(LEASE_SECONDS, self._keep_leases)

    def _each(self, seconds: float, call: Callable[[], None]) -> None:
        if not self.process.has_ended:
            self.working.timeline.after(seconds, self.process._put, self._do_each, seconds, call)

    def _do_each(self, seconds: float, call: Callable[[], None]) -> None:
        call()
        self._each(seconds, call)

    def _hear_of_run(self, event: Any) -> None:
        self.agent.put(event)
        self.publish()

    def is_withdrawn(self, attempt: AttemptId) -> bool:
        order = self.orders.get(attempt)
        return order is None or order.assignment.withdrawn is not None

    # --- leader discovery -----------------------------------------------------------------------------------------

    def look_at_log(self) -> None:
        """React to a step of the local Raft server."""
        machine = self.log.machine if not self.log.failed else None
        role, leader = "", None
        if machine is not None:
            consensus = machine.consensus
            role, leader = consensus.role, consensus.leader
            is_settled = consensus.is_settled and machine.state.term == consensus.term
            if self.leading is not None and not (is_settled and consensus.term == self.leading.term):
                self._end_leading(leader)
            if is_settled and self.leading is None:
                self.leading = Leading(self, consensus.term)
                self.leading.begin()
        elif self.leading is not None:
            self._end_leading(None)
        if (role, leader) != self._standing:
            self._standing = role, leader
            self._search.leader_elected(leader if role in ("leader", "follower") else None)
            self._look()

    def _end_leading(self, leader: NodeId | None) -> None:
        leading, self.leading = self.leading, None
        assert leading is not None
        leading.end(leader)

    def _voters(self) -> list[NodeId]:
        """Return the nodes whose records say that they vote."""
        members = self.process.gossip.members()
        return [
            node
            for node, member in members.items()
            if node != self.node and member.state in ("alive", "suspect") and self.working.says_that_it_votes(node)
        ]

    def _look(self) -> None:
        search = self._search
        search.poll(self._voters(), self.process.local_now)
        if search.asked != self._asked:
            if self._asked is not None:
                self.follower.put(LeaderUnreached())
            self._asked = search.asked
            if self._asked is not None and self._reach(self._asked):
                self.follower.put(LeaderReached(node=self._asked))
        if search.leader is not None:
            self.kept.leader = search.leader
        if search.deadline != math.inf:
            due = self.host.clock.due(search.deadline) + 1e-6
            self.working.timeline.at(due, self.process._put, self._look_again, search.deadline)

    def _look_again(self, deadline: float) -> None:
        if self._search.deadline == deadline:
            self._look()

    # --- links ----------------------------------------------------------------------------------------------------

    def _reach(self, node: NodeId) -> bool:
        """Return whether a link is open. If not, start opening one."""
        if node == self.node or node in self.links:
            return True
        if node not in self._calling:
            self._calling.add(node)
            self._call(node)
        return False

    def _call(self, node: NodeId) -> None:
        network, target = self.working.network, self.working.at[node]
        there_and_back = network.latency(self.host, target) + network.latency(target, self.host)
        obeying = self.working.obeying.get(target.process) if target.process is not None else None
        if not network.can_stream(self.host, target):
            self.working.timeline.after(CONNECT_TIMEOUT, self.process._put, self._not_reached, node)
        elif obeying is None or self.host.index in target.refuses:
            self.working.timeline.after(there_and_back, self.process._put, self._not_reached, node)
        else:
            wait = there_and_back + network.retransmissions(self.host, target)
            self.working.timeline.after(wait, self.process._put, self._reached, node, obeying)

    def _not_reached(self, node: NodeId) -> None:
        self._calling.discard(node)
        self._link_changed(node, is_up=False)

    def _reached(self, node: NodeId, other: Obeying) -> None:
        self._calling.discard(node)
        if other.process.has_ended:
            self._link_changed(node, is_up=False)
        elif node not in self.links:
            own, theirs = End(self, node), End(other, self.node)
            own.link = theirs.link = Link(self.working.network, own, theirs)  # type: ignore[arg-type]
            self.links[node] = own
            own.link.send_up()
            self._link_changed(node, is_up=True)

    def take_link(self, end: End, link: Link) -> None:
        """Send on the newest link, because an older one may be broken unnoticed. Receive on both."""
        self.links[end.to] = end
        self._link_changed(end.to, is_up=True)

    def lose_link(self, end: End) -> None:
        if self.links.get(end.to) is end:
            del self.links[end.to]
            self._link_changed(end.to, is_up=False)

    def _link_changed(self, node: NodeId, *, is_up: bool) -> None:
        if not is_up and self.leading is not None:
            self.leading.book.put(NodeGone(node=node))
        if node == self._asked:
            if is_up:
                self.follower.put(LeaderReached(node=node))
            else:
                self._search.unreached(node)
                self._asked = None
                self.follower.put(LeaderUnreached())
                self._look()

    def send(self, node: NodeId, frame: Any) -> None:
        if node == self.node:
            self.working.timeline.after(0.0, self.process._put, self.hear_of, node, frame)
            return
        end = self.links.get(node)
        if end is None:
            self._reach(node)  # the message is retried
        else:
            assert end.link is not None
            end.link.send(end, Parcel(frame))  # type: ignore[arg-type]

    def observe(self, end: End, frame: Any) -> None:
        self.hear_of(end.to, frame)

    def hear_of(self, node: NodeId, frame: Any) -> None:
        match frame:
            case ReportAnswered():
                pass  # the agent repeats the report until it is committed
            case LeaseGiven(serial=serial):
                since = self._leases.given(serial) if node == self._asked else None
                if since is not None:
                    self.machine.renew_leases(since)
            case HostTryWanted(node=tried):
                self.try_host(tried, lambda has: self.send(node, HostTryAnswered(node=tried, has_answered=has)))
            case (
                OrdersAsked()
                | OrdersHeard()
                | Reported()
                | Returned()
                | LeaseWanted()
                | HostTryAnswered()
                | LoadReported()
            ):
                if self.leading is not None:
                    self.leading.observe(node, frame)
                elif isinstance(frame, OrdersAsked) and self._standing[0] != "leader":
                    self.send(node, OrdersDenied(serial=frame.serial, leader=self._search.leader))
            case _:
                self._hear_leader(node, frame)

    def _hear_leader(self, node: NodeId, frame: Any) -> None:
        if not isinstance(frame, OrdersDenied) and self._search.confirmed(node):
            self._look()
        self._look_at_clock()
        if node == self._asked:
            self.last_seen_at = self.working.now
        self.follower.put(FromLeader(node=node, message=frame))
        if isinstance(frame, ReturnWanted) and node == self._asked:
            found = self.agent.core.found_here()
            if found is not None:
                self.send(node, Returned(generation=frame.generation, found=found))
        if isinstance(frame, OrdersDenied) and node == self._asked:
            self._search.denied(node, frame.leader)
            self._look()

    # --- assignments ----------------------------------------------------------------------------------------------

    def _look_at_clock(self) -> None:
        now = self.machine.uptime
        stood_still, self._beat = now - self._beat - BEAT_SECONDS, now
        if stood_still > PAUSE_SECONDS_MAX:
            self.follower.put(Paused(seconds=stood_still))

    def _keep_leases(self) -> None:
        if self._asked is not None and (wanted := self._leases.ask(self.orders.values(), self.machine.uptime)):
            self.send(self._asked, wanted)

    def _obey(self, effect: SubscriberEffect) -> None:
        match effect:
            case ToLeader(node=node, message=message):
                self.send(node, message)
            case Persist(stamp=stamp, orders=orders, registry=registry):
                heard = ReceivedOrders(stamp=stamp, orders=orders, registry=registry)
                self.working.timeline.after(self.log.kept.sync_seconds, self._persist, heard)
            case FollowOrders(orders=orders, is_current=is_current):
                self.orders = {order.assignment.id: order for order in orders}
                if is_current:
                    self.working.across.follows(self, orders)
                self.agent.put(OrdersChanged(orders=orders, is_current=is_current))
                self._report_files()
                self.publish()
            case _:
                pass  # the registry comes from cluster.py

    def _report_files(self) -> None:
        """Answer as node/worker/file_reports.py does. Simulated services write nothing."""
        instances = (order.assignment for order in self.orders.values())
        asked = [each.id for each in instances if each.own_files == "asked" and each.withdrawn is None]
        for id in asked:
            self.report(FilesFound(job=id.replica.job, replica=id.replica.index, attempt=id.attempt, files="none"))
        if asked:
            self.working.timeline.after(GATE_SECONDS, self.process._put, self._report_files)

    def _persist(self, heard: ReceivedOrders) -> None:
        if self.process.has_ended:
            return
        if self.log.kept.is_hung or self.log.kept.fails:
            self.working.timeline.after(PERSIST_AGAIN_SECONDS, self._persist, heard)
            return
        self.kept.heard = heard
        self.process._put(self._persisted, heard)

    def _persisted(self, heard: ReceivedOrders) -> None:
        self._look_at_clock()
        self.follower.put(OrdersPersisted(stamp=heard.stamp))

    def _do(self, effect: AgentEffect) -> None:
        report = report_of(effect)
        if report is None:
            self.working.across.orders_say(self, effect)
            self._perform(effect)
        else:
            self.report(report)
        self.publish()

    def _perform(self, effect: AttemptEffect) -> None:
        """A run waits at its gate, as in runtime/process/start/gate.py."""
        attempt, is_withdrawn = effect.attempt, self.is_withdrawn(effect.attempt)
        is_gated = isinstance(effect.effect, StartRun) and not is_withdrawn
        if is_gated and (gate := self.orders[attempt].assignment.gate) != "open":
            job, index = attempt.replica.job, attempt.replica.index
            if self.orders[attempt].assignment.awaits_files:
                self.report(FilesArrived(job=job, replica=index, attempt=attempt.attempt))
            elif gate == "closed":
                self.report(ReplicaPrepared(job=job, replica=index, attempt=attempt.attempt))
            self.working.timeline.after(GATE_SECONDS, self.process._put, self._perform, effect)
        else:
            self.machine.perform(attempt, effect.order, effect.effect, is_withdrawn=is_withdrawn)

    def report(self, report: LogReport) -> None:
        if self._asked is not None:
            self.send(self._asked, Reported(serial=0, report=report))

    # --- node record ----------------------------------------------------------------------------------------------

    def publish(self) -> None:
        if not self._is_publishing:
            self._is_publishing = True
            self.working.timeline.after(PUBLISH_SECONDS, self.process._put, self._publish)

    def _publish(self) -> None:
        self._is_publishing = False
        process = self.process
        entries = dict(self.working.first_record(self.host))
        if self.leading is not None and (silent := self.leading.hosts.silent):
            entries |= entries_of(facts=replace(self.working.facts(self.host), hosts_silent=tuple(sorted(silent))))
        known, self._encoded = self._encoded, {}
        for attempt, status in self.agent.core.statuses().items():
            order = self.orders.get(attempt)
            if order is None:
                continue
            was = known.get(attempt)
            is_same = was is not None and was[0] == status and was[1] is order
            self._encoded[attempt] = was if is_same and was is not None else (status, order, _encoded(status, order))
            entries[key_of(attempt)] = self._encoded[attempt][2]
        changed = changes(process.gossip.record(self.node), entries)
        if changed:
            process.set_own(changed)
        if self.leading is not None:
            self.leading.hear_self()

    def record(self, node: NodeId) -> NodeRecord:
        found = self._records[node] = read(self.process.gossip.record(node), self._records.get(node))
        return found.record

    # --- probes ---------------------------------------------------------------------------------------------------

    def try_host(self, node: NodeId, answered: Callable[[bool], None]) -> None:
        """Probe a node's daemon and endpoints. Even a refused connection counts as a response."""
        network, target = self.working.network, self.working.at[node]
        wait = network.latency(self.host, target) + network.latency(target, self.host)
        wait += network.retransmissions(self.host, target)
        has_answered = network.can_stream(self.host, target) and wait < TRY_SECONDS
        self.working.across.tried(self, node, has_answered=has_answered)
        self.working.timeline.after(min(wait, TRY_SECONDS), self.process._put, answered, has_answered)

    def ask_whether_there(self, nodes: frozenset[NodeId], answered: Callable[[frozenset[NodeId]], None]) -> None:
        """Probe the nodes' daemons, and pass those that timed out to `answered`."""
        network, waits, unanswered = self.working.network, [0.0], set()
        for node in nodes - {self.node}:
            target = self.working.at[node]
            wait = network.latency(self.host, target) + network.latency(target, self.host)
            wait += network.retransmissions(self.host, target)
            is_there = network.can_stream(self.host, target) and target.is_live and wait < TRY_SECONDS
            waits.append(wait if is_there else TRY_SECONDS)
            if not is_there:
                unanswered.add(node)
        self.working.timeline.after(max(waits), self.process._put, answered, frozenset(unanswered))


def _encoded(status: ReplicaStatus, order: Order) -> bytes:
    assignment = order.assignment
    return encode(
        ReplicaRecord(
            status=status,
            job_name=order.job_name,
            kind=order.spec.kind,
            revision=assignment.revision,
            devices=assignment.devices,
            ranks=order.spec.ranks,
        )
    )


# --- leader -----------------------------------------------------------------------------------------------------------


class Leading:
    """The leader loop for one term."""

    def __init__(self, obeying: Obeying, term: int) -> None:
        self.obeying, self.term, self.working = obeying, term, obeying.working
        process, node = obeying.process, obeying.node
        leader = Leader(log_end=self.state.index, utc_offset=self.working.now_utc - process.local_now)
        self.leader = Driven(process, leader, self._propose)
        self.losses = Driven(process, LossDetector(node, process.local_now), self._judge)
        self.autoscaler = Driven(
            process,
            Autoscaler(process.local_now, self.working.now_utc),
            lambda effect: self.propose(effect.command),
            checks=False,
        )
        # Across.follows compares the assignments with the committed state, which is cheaper.
        self.book = Driven(process, OrderPublisher(), self._tell, checks=False)
        self.is_over = False
        self.hosts = HostsClassified()
        self._is_following = False
        self._closed_nodes: Mapping[NodeId, str] = {}

    @property
    def state(self) -> ClusterState:
        assert self.obeying.log.machine is not None
        return self.obeying.log.machine.state

    def begin(self) -> None:
        self.book.put(StateAdvanced(state=self.state))
        self.book.put(TermStarted(term=self.term))
        self.look_at_members()
        for node in self.obeying.process.gossip.members():
            self.look_at_record(node)
        self.hear_self()
        self.follow()
        self._each(MARK_POLL_SECONDS, self._look_at_marks)
        self._each(POLL_SECONDS, self._look_at_places)

    def end(self, leader: NodeId | None) -> None:
        for told in self.book.core.step(LeadershipLost(leader=leader), self.obeying.process.local_now):
            self._tell(told)
        self.is_over = self.leader.is_over = self.losses.is_over = self.book.is_over = True
        self.autoscaler.is_over = True

    def _each(self, seconds: float, call: Callable[[], None]) -> None:
        def again() -> None:
            if not self.is_over:
                call()
                self._each(seconds, call)

        self.working.timeline.after(seconds, self.obeying.process._put, again)

    def follow(self) -> None:
        """Take a new state. Changes that arrive together are planned together."""
        if not self._is_following:
            self._is_following = True
            self.working.timeline.after(PLAN_PAUSE_SECONDS, self.obeying.process._put, self._follow)

    def _follow(self) -> None:
        self._is_following = False
        if not self.is_over:
            for core in (self.leader, self.losses, self.book, self.autoscaler):
                core.put(StateAdvanced(state=self.state))

    # --- inputs ---------------------------------------------------------------------------------------------------

    def look_at_members(self) -> None:
        members = self.obeying.process.gossip.members()
        seen = {
            id: member_view(each, self.obeying.record(id)) for id, each in members.items() if id != self.obeying.node
        }
        self.losses.put(MembersObserved(members=seen))

    def look_at_record(self, node: NodeId) -> None:
        if node == self.obeying.node:
            return
        gossip, record = self.obeying.process.gossip, self.obeying.record(node)
        member = gossip.member(node)
        is_alive = member is not None and member.state == "alive" and not gossip.is_stale(node)
        self._receive(node, record.facts, {id: said.status for id, said in record.replicas.items()}, is_alive)
        if member is not None and member_view(member, record).outcomes:
            self.look_at_members()
        self._look_at_places()

    def hear_self(self) -> None:
        node = self.obeying.node
        self._receive(node, self.working.facts(self.obeying.host), self.obeying.agent.core.statuses(), True)

    def _receive(
        self, node: NodeId, facts: NodeFacts | None, said: Mapping[AttemptId, ReplicaStatus], is_alive: bool
    ) -> None:
        report = node_report(node, facts, said, is_alive=is_alive)
        self.leader.put(report)
        self.autoscaler.put(report)

    def _look_at_places(self) -> None:
        """Update the closed nodes, like node/leader/closed_nodes.py."""
        obeying = self.obeying
        gossip, kept = obeying.process.gossip, obeying.log.kept
        members = gossip.members()
        table = make_table(
            own=obeying.node,
            members=members,
            records={node: obeying.record(node) for node in members},
            registry={node.id: node.name for node in self.state.nodes.values()},
            now=obeying.process.local_now,
            last_seen_at=gossip.last_seen_at,
            is_isolated=gossip.is_isolated,
            leader=obeying.node,
            stale=[node for node in members if gossip.is_stale(node)],
        )
        trouble = "its disk is nearly full" if kept.is_low else ""
        closed_nodes = {node.id: trouble or why_closed(node) for node in table.nodes.values()}
        if closed_nodes != self._closed_nodes:
            self._closed_nodes = closed_nodes
            self.leader.put(ClosedNodesChanged(closed_nodes=closed_nodes))

    # --- effects --------------------------------------------------------------------------------------------------

    def propose(self, command: Command, failed: Callable[[], None] = lambda: None) -> None:
        def answered(answer: object) -> None:
            if not isinstance(answer, Decided) or not isinstance(answer.result, Accepted):
                failed()

        at_utc = self.working.now_utc
        self.obeying.log.ask(lambda id: CommandWanted(id=id, command=command, at_utc=at_utc), answered)

    def _propose(self, effect: Propose) -> None:
        if effect.if_there:
            self.obeying.ask_whether_there(effect.if_there, partial(self._propose_if_there, effect))
        else:
            self._propose_now(effect)

    def _propose_if_there(self, effect: Propose, unanswered: frozenset[NodeId]) -> None:
        if unanswered:
            self.leader.put(ProposalFailed(command=effect.command, unanswered=unanswered))
        elif not self.is_over:
            self._propose_now(effect)

    def _propose_now(self, effect: Propose) -> None:
        self.working.across.proposed(self, effect.command)
        self.propose(effect.command, partial(self.leader.put, ProposalFailed(command=effect.command)))

    def _judge(self, effect: LossEffect) -> None:
        match effect:
            case ProbeHost(node=node, by=by) if by == self.obeying.node:
                self.obeying.try_host(node, lambda has: self.losses.put(HostProbed(node=node, by=by, has_answered=has)))
            case ProbeHost(node=node, by=by):
                self.obeying.send(by, HostTryWanted(node=node))
            case Propose(command=command):
                self.working.across.proposed(self, command)
                self.propose(command, partial(self.losses.put, ProposalFailed(command=command)))
            case GiveLease(node=node, serial=serial):
                self.obeying.send(node, LeaseGiven(serial=serial))
            case HostsClassified():
                self.hosts = effect
                self.obeying.publish()
            case FailoverPauseChanged(text=text):
                self.working.say(f"{self.obeying.process}: {text}")

    def _tell(self, told: ToNode) -> None:
        self.obeying.send(told.node, told.message)

    def _look_at_marks(self) -> None:
        now_utc = self.working.now_utc
        for command in (*overdue_drains(self.state, now_utc), *overdue_blocks(self.state, now_utc)):
            self.propose(command)

    def observe(self, node: NodeId, frame: Any) -> None:
        match frame:
            case OrdersAsked():
                self._if_it_leads(partial(self._answer, node, frame))
            case LeaseWanted(serial=serial):
                self._if_it_leads(partial(self.losses.put, LeaseAsked(node=node, serial=serial)))
            case LoadReported(worker=worker, loads=loads):
                for core in (self.autoscaler, self.leader):
                    core.put(LoadObserved(node=node, worker=worker, loads=loads))
            case OrdersHeard():
                self.book.put(OrdersAcknowledged(node=node, message=frame))
            case Reported(report=report):
                if whose_report(self.state, frame) == node:
                    self.propose(report)
            case Returned(generation=generation, found=found):
                self.propose(Reconcile(node=node, generation=generation, found=found))
            case HostTryAnswered(node=tried, has_answered=has_answered):
                self.losses.put(HostProbed(node=tried, by=node, has_answered=has_answered))

    def _if_it_leads(self, then: Callable[[], None]) -> None:
        """Call `then` once a quorum has confirmed this node's leadership."""

        def answered(answer: object) -> None:
            if isinstance(answer, Decided) and not self.is_over:
                then()

        self.obeying.log.ask(lambda id: ReadWanted(id=id), answered)

    def _answer(self, node: NodeId, asked: OrdersAsked) -> None:
        self.book.put(StateAdvanced(state=self.state))
        self.book.put(OrdersRequested(node=node, message=asked))


# --- the cluster ------------------------------------------------------------------------------------------------------


class Working(Together):
    """A cluster with Raft that runs jobs."""

    def __init__(self, seed: int | str, size: int, **more: Any) -> None:
        self.obeying: dict[Process, Obeying] = {}
        self.across = Across(self)
        super().__init__(seed, size, **more)
        self.machines = [Machine(self, host.index) for host in self.hosts]
        self.kept = {node: Kept() for node in self.at}
        self.record_listeners.append(self._record_changed)
        self._facts = {host.index: self._facts_of(host) for host in self.hosts}
        self._records = {index: dict(entries_of(facts=facts)) for index, facts in self._facts.items()}

    @property
    def now_utc(self) -> float:
        return 1000.0 + self.now

    def _facts_of(self, host: Host) -> NodeFacts:
        gpus = [gpu(f"{host.name}-g{number}") for number in range(GPUS)]
        return NodeFacts(
            name=host.name,
            advertise=host.address.host,
            capabilities=capabilities(*gpus, host=host.name),
            # The cluster is founded at level 0, so every run includes a raise of the feature level.
            supported_level=SUPPORTED_LEVEL,
            pinned_level=SUPPORTED_LEVEL,
        )

    def capabilities(self, host: Host) -> Capabilities:
        return self._facts[host.index].capabilities

    def spoil_gpu(self, host: Host, fault: Literal["lost", "errors", ""]) -> None:
        """Set the fault of the host's first GPU; an empty string clears it."""
        first, *others = self.capabilities(host).accelerators
        self.change_capabilities(host, accelerators=(replace(first, unhealthy=fault, fault=fault), *others))

    def change_capabilities(self, host: Host, **changes: Any) -> None:
        facts = self._facts[host.index]
        self._facts[host.index] = facts = replace(facts, capabilities=replace(facts.capabilities, **changes))
        self._records[host.index] = dict(entries_of(facts=facts))
        obeying = self.obeying.get(host.process) if host.process is not None else None
        if obeying is not None:
            obeying.publish()

    def facts(self, host: Host) -> NodeFacts:
        return self._facts[host.index]

    def first_record(self, host: Host) -> Mapping[str, bytes]:
        return self._records[host.index]

    def says_that_it_votes(self, node: NodeId) -> bool:
        log = self.log_on(node)
        return log is not None and log.machine is not None and node in log.machine.consensus.config.electors

    # --- processes ------------------------------------------------------------------------------------------------

    def start(self, host: Host, seeds=None) -> Process:  # type: ignore[no-untyped-def]
        process = super().start(host, seeds)
        self.obeying[process] = Obeying(self, host, self.logs[process])
        return process

    def _crash(self, host: Host) -> None:
        super()._crash(host)
        if host.process is not None and self.obeying.pop(host.process, None) is not None:
            self.machines[host.index].tell = None

    def power_off(self, host: Host) -> None:
        super().power_off(host)
        self.machines[host.index].lose_power()

    # --- observers ------------------------------------------------------------------------------------------------

    def advanced(self, log: LogOf, plan: PlanMade | None) -> None:
        if plan is not None:
            self.across.planned(log, plan)
        obeying = self.obeying.get(log.process)
        if obeying is not None and obeying.leading is not None:
            obeying.leading.follow()

    def changes_voters(self, log: LogOf, change: ChangeVoters) -> None:
        self.across.changes_voters(log, change)

    def _member_changed(self, process: Process, change: MemberChanged) -> None:
        super()._member_changed(process, change)
        obeying, node = self.obeying.get(process), change.after.id
        if obeying is None or node == obeying.node:
            return
        if change.after.state == "dead" and (end := obeying.links.get(node)) is not None:
            assert end.link is not None
            end.link.close(end, "goodbye")  # type: ignore[arg-type]
            obeying.lose_link(end)
        leading = obeying.leading
        if leading is not None:
            leading.look_at_record(node)
            leading.look_at_members()

    def _record_changed(self, process: Process, change: RecordChanged) -> None:
        obeying = self.obeying.get(process)
        if obeying is not None and obeying.leading is not None:
            obeying.leading.look_at_record(change.node)

    def running(self) -> Iterable[tuple[Machine, Any]]:
        """Yield every run that still has a process, on hosts that are powered on."""
        return [(machine, run) for machine in self.machines for run in machine.running()]

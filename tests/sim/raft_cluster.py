"""Add Raft to a simulated cluster: each host's disk and Raft state, and the links between them.

LogOf stands in for the shells in node/raft, and leaves every decision to the product's cores, including start-up and
recovery. Raft shares the network and the processes with gossip (cluster.py).
"""

import random
from collections.abc import Callable
from functools import lru_cache, partial

from gpulayer.core.base import Tick
from gpulayer.core.cluster.commands import LogEntry
from gpulayer.core.cluster.nodes.recovery import recovered_state
from gpulayer.core.consensus.core import Consensus
from gpulayer.core.consensus.messages import (
    Append,
    ConfigWanted,
    Install,
    Message,
    Persist,
    Persisted,
    Received,
    Restarted,
    RoleChanged,
    Send,
    SendSnapshot,
    SnapshotMade,
    SnapshotSent,
    TransferWanted,
    Unreachable,
    Vouched,
)
from gpulayer.core.consensus.rollback_guard import DiskHeld, HighWaterMarks
from gpulayer.core.consensus.settings import Profile
from gpulayer.core.consensus.startup import StoredLog, judge_log, resume
from gpulayer.core.gossip.messages import MemberChanged, SetSelf
from gpulayer.core.leader.nodes.voter_selection import (
    Candidate,
    ChangeCommitted,
    ChangeDeclined,
    ChangeVoters,
    Follower,
    View,
    ViewObserved,
    VoterSelector,
)
from gpulayer.core.replicated_state import (
    Advanced,
    CommandWanted,
    Decided,
    NotDecided,
    PlanMade,
    ReplicatedState,
    ReplicatedStateEvent,
    StateArrived,
    base_of,
)
from gpulayer.core.usage.meter import HoldChange
from gpulayer.model.ids import AttemptId, NodeId
from gpulayer.model.nodes.member import DISK_LOW
from gpulayer.model.nodes.node import Capabilities
from gpulayer.model.state.cluster import ClusterState
from gpulayer.model.units import NEVER, Instant
from gpulayer.node.raft.peers import POLL_SECONDS, SILENT_SECONDS
from gpulayer.node.raft.proposals import ENDING
from gpulayer.wire.codec import decode, encode
from gpulayer.wire.peer.messages import RaftBatch
from tests.core.cluster.states import capabilities
from tests.sim.cluster import Cluster
from tests.sim.consensus_invariants import Promises, before
from tests.sim.log_disks import LogDisk
from tests.sim.processes import Host, Process

SNAPSHOT_EVERY = 40
PROFILE = Profile(trailing=20)
GREETS_EVERY = 0.5
GREETING = encode(RaftBatch(messages=()))


@lru_cache(maxsize=1000)
def read_entry(payload: bytes) -> LogEntry:
    """Decode an entry once for all nodes, because decoding costs as much as applying."""
    return decode(LogEntry, payload)


@lru_cache(maxsize=100)
def written(message: Message) -> bytes:
    """Encode a message once, because a leader mostly sends the same one to every follower."""
    return encode(RaftBatch(messages=(message,)))


@lru_cache(maxsize=100)
def heard(data: bytes) -> RaftBatch:
    return decode(RaftBatch, data)


class LogOf:
    """The Raft server of one daemon run."""

    def __init__(self, together: Together, host: Host) -> None:
        assert host.process is not None
        self.together, self.host, self.process = together, host, host.process
        self.node = self.process.run.node
        self.kept = together.disks[self.node]
        self.machine: ReplicatedState | None = None
        self._holders: set[AttemptId] = set()
        """The instances that hold GPUs, according to the hold changes."""
        self.failed = ""
        """Why storage has failed, or an empty string."""
        self.held = DiskHeld(epoch=self.process.run.epoch, generation=0, term=0, last_index=0)
        self.marks = HighWaterMarks(self.kept.marks)
        self.distrusted: set[NodeId] = set()
        self.waiting: dict[int, Callable[[object], None]] = {}
        self.voters: VoterSelector | None = None
        self.waits_since = NEVER
        """When the pending sync began."""
        self.on_stepped: Callable[[], None] = lambda: None
        self._writes: list[Persist | Install] = []
        self._syncing: list[Persist | Install] = []
        self._arrived: dict[int, ClusterState] = {}
        self._trusted: set[tuple[NodeId, DiskHeld, DiskHeld]] = set()
        self._generation = 0
        """The highest cluster generation that a peer has reported."""
        self._epochs: dict[NodeId, int] = {}
        self._appended_at = self.process.local_now
        self._was_member = False
        self._wake_at = NEVER
        if self.kept.is_lost or self.kept.found is not None:
            self._start_up()
        self._greet()
        self._look()

    @property
    def is_over(self) -> bool:
        return self.process.has_ended

    @property
    def leads(self) -> bool:
        """Whether this node is the leader and has applied all earlier entries."""
        return self.machine is not None and not self.failed and self.machine.consensus.is_settled

    def open(self, generation: int = 0) -> None:
        disk = self.kept.open(generation)
        state = decode(ClusterState, encode(disk.state)) if disk.state else ClusterState()
        stored = StoredLog(
            base=disk.base,
            entries=disk.entries,
            term=disk.term,
            voted_for=disk.voted_for,
            generation=self.kept.generation,
            snapshot_generation=state.generation,
        )
        resumed = resume(
            self.node,
            stored,
            cluster_generation=generation,
            profile=self.together.consensus_profile,
            random=random.Random(self.together.chance.getrandbits(64)),
            now=self.process.local_now,
        )
        consensus = resumed.consensus
        self.held = DiskHeld(
            epoch=self.held.epoch, generation=resumed.generation, term=consensus.term, last_index=consensus.log.last
        )
        self.machine = ReplicatedState(consensus, state, write=encode, read=read_entry)
        self._follow_holds(state, None)
        self._sleep()

    def _start_up(self) -> None:
        found = "unreadable" if self.kept.is_damaged else "missing" if self.kept.found is None else "ours"
        action = judge_log(found, has_other_copies=self.kept.has_others)
        assert action != "refuse_to_start", "the only copy of the log is lost"
        if action == "use":
            self.open()
        else:
            self.together.say(f"{self.process}: has lost its log")
            self._discard(is_lost=True, keeps_copy=action == "set_aside")

    def _discard(self, *, is_lost: bool = False, keeps_copy: bool = False) -> None:
        self.kept.discard(is_lost=is_lost, keeps_copy=keeps_copy)
        self.machine, self._was_member = None, False
        self._writes, self._syncing, self.waits_since = [], [], NEVER
        self.held = DiskHeld(epoch=self.held.epoch, generation=0, term=0, last_index=0, is_lost=is_lost)
        self._answer_none("it has no log any more")
        self.on_stepped()

    def recover(self, generation: int) -> None:
        """`gpulayer cluster recover`."""
        machine = self.machine
        assert machine is not None
        machine.look_ahead(machine.consensus.log.last)
        state = recovered_state(machine.tip, self.node, generation)
        self._writes, self._syncing, self.waits_since = [], [], NEVER
        self._answer_none("the cluster is recovered")
        self.kept.snapshot(base_of(state), state, 0)
        assert self.kept.found is not None
        self.kept.found.entries = []
        self.kept.sync()
        self.together.say(f"{self.process}: goes on alone, in generation {generation}")
        self.open()

    # --- stepping -------------------------------------------------------------------------------------------------

    def put(self, event: ReplicatedStateEvent) -> None:
        """Queue an event for when the process is awake."""
        self.process._put(self._step, event)

    def _step(self, event: ReplicatedStateEvent) -> None:
        machine = self.machine
        if machine is None or self.failed or self.is_over:
            return
        promises, was = self.together.promises, before(machine.consensus)
        effects = machine.step(event, self.process.local_now)
        machine.check()
        promises.stepped(self, event, was, effects)
        for effect in effects:
            match effect:
                case Persist() | Install():
                    self._persist(effect)
                case Send(to=to, message=message):
                    self.together.carry(self, to, message)
                case SendSnapshot():
                    self.together.carry_state(self, effect)
                case Advanced(state=state, plan=plan, holds=holds):
                    self._follow_holds(state, holds)
                    promises.advanced(self, state)
                    self.together.advanced(self, plan)
                    self._note_members(machine.consensus)
                case RoleChanged(role=role, term=term, why=why):
                    self.together.say(f"{self.process}: {role} in term {term}: {why}")
                    self.voters = None
                    if role == "leader":
                        promises.elected(self, term)
                        self.voters = VoterSelector(self.node, self.process.local_now)
                        self.together.look_later(self, self.voters)
                case Decided(id=id) | NotDecided(id=id):
                    answer = self.waiting.pop(id, None)
                    if answer is not None:
                        answer(effect)
        self._snapshot(machine)  # after this step's writes
        self._sleep()
        self.on_stepped()

    def _follow_holds(self, state: ClusterState, holds: tuple[HoldChange, ...] | None) -> None:
        """Check that each hold begins and ends exactly once, also across truncations and snapshots."""
        holders = {copy.id for copy in state.instances() if copy.devices}
        for change in holds or ():
            assert (change.attempt in self._holders) != bool(change.held), change
            self._holders ^= {change.attempt}
        assert holds is None or self._holders == holders
        self._holders = holders

    def _sleep(self) -> None:
        if self.machine is None or self.failed or self.machine.deadline == NEVER:
            return
        timeline = self.together.timeline
        due = max(self.host.clock.due(self.machine.deadline), timeline.now) + 1e-6
        if due < self._wake_at or self._wake_at <= timeline.now:
            self._wake_at = Instant(due)
            timeline.at(due, self._wake, due)

    def _wake(self, due: float) -> None:
        if due >= self._wake_at:
            self._wake_at = NEVER
        if not self.is_over:
            self.process._put(self._tick)

    def _tick(self) -> None:
        if self.machine is not None and not self.is_over:
            if self.machine.deadline <= self.process.local_now:
                self._step(Tick())
            else:
                self._sleep()

    def ask(self, event: Callable[[int], ReplicatedStateEvent], answered: Callable[[object], None]) -> None:
        """Submit a request. `answered` is called on refusal too."""
        id = self.together.next_id()
        wanted = event(id)
        ends_something = not isinstance(wanted, CommandWanted) or isinstance(wanted.command, ENDING)
        if self.failed or self.machine is None or (self.kept.is_low and not ends_something):
            answered(NotDecided(id=id, code="refused", text=self.failed or "no room, or no log"))
            return
        self.waiting[id] = answered
        self.put(wanted)

    def _answer_none(self, why: str) -> None:
        """Fail all pending requests with an unknown outcome."""
        waiting, self.waiting = self.waiting, {}
        for id, answer in waiting.items():
            answer(NotDecided(id=id, code="unknown", text=why))

    # --- the disk -------------------------------------------------------------------------------------------------

    def _persist(self, write: Persist | Install) -> None:
        self._writes.append(write)
        if not self._syncing:
            self._sync()

    def _sync(self) -> None:
        """Sync all queued writes in one transaction."""
        self.waits_since = self.process.local_now
        self._syncing, self._writes = self._writes, []
        wait = self.kept.sync_seconds * self.together.chance.uniform(0.5, 2.0)
        self.together.timeline.after(wait, self._synced, self._syncing)

    def _synced(self, batch: list[Persist | Install]) -> None:
        if self.is_over or self.failed or self._syncing is not batch:
            return
        if self.kept.fails:
            self._latch("the disk says: input/output error")
            return
        if self.kept.is_hung:
            self.together.timeline.after(0.1, self._synced, batch)
            return
        self.kept.write(batch, self._arrived)
        self.kept.sync()
        self._syncing, self.waits_since = [], NEVER
        if self._writes:
            self._sync()
        self.put(Persisted(seq=batch[-1].seq))

    def _latch(self, why: str) -> None:
        """Stop Raft after a storage failure. Gossip continues."""
        self.together.say(f"{self.process}: storage failed: {why}")
        self.kept.leave(self._syncing, self._arrived, self.together.chance)
        self.failed, self.voters = why, None
        self._answer_none(why)
        self.on_stepped()

    def crash(self) -> None:
        if not self.failed:
            self.kept.leave(self._syncing, self._arrived, self.together.chance)
        self.machine = None

    def _snapshot(self, machine: ReplicatedState) -> None:
        kept, disk, state = self.kept, self.kept.found, machine.state
        if disk is None or self._syncing or kept.is_hung or kept.fails:
            return
        if state.index >= disk.base.index + SNAPSHOT_EVERY and disk.last >= state.index:
            kept.snapshot(base_of(state), state, self.together.consensus_profile.trailing)
            self.put(SnapshotMade(index=state.index))

    # --- membership -----------------------------------------------------------------------------------------------

    def _note_members(self, consensus: Consensus) -> None:
        members = consensus.config.members
        if self.node in members:
            self._was_member, self.kept.has_others = True, len(members) > 1

    def _look(self) -> None:
        """Store the marks and discard a surplus log, every few seconds like node/raft/peers.py."""
        if self.is_over:
            return
        self.kept.marks = dict(self.marks.known)
        if self.machine is not None and not self.failed:
            self.together.promises.looked(self)
            led = self.together.leading()
            is_unheard = led is not None and self.process.local_now - self._appended_at > SILENT_SECONDS
            if self.machine.is_surplus(was_member=self._was_member, is_unheard=is_unheard):
                self.together.say(f"{self.process}: has the log no more")
                self._discard()
        self.together.timeline.after(POLL_SECONDS, self.process._put, self._look)

    # --- peers ----------------------------------------------------------------------------------------------------

    def _greet(self) -> None:
        """Keep the links to all members open, even when they are idle."""
        if self.is_over:
            return
        if self.machine is not None:
            for node in sorted(self.machine.consensus.config.members - {self.node}):
                self.together.carry(self, node, None)
        self.together.timeline.after(GREETS_EVERY, self.process._put, self._greet)

    def observe(self, source: LogOf, data: bytes) -> None:
        """Handle data from a peer. The process must be awake."""
        if self.is_over or not self.trusts(source) or data is GREETING:
            return
        self.process.gossip.saw_other_traffic(source.process.run, self.process.local_now)
        for message in heard(data).messages:
            self.marks.observe(source.node, source.process.run.epoch, message)
            if isinstance(message, Append):
                self._appended_at = self.process.local_now
                if self.machine is None:
                    self.open(self._generation)
            self._step(Received(source=source.node, message=message))

    def trusts(self, source: LogOf) -> bool:
        """Run the rollback guard in both directions, and return whether both disks are trusted."""
        key = source.node, source.held, self.held
        if key in self._trusted:
            return True
        of_source, of_self = self._objection(source), source._objection(self)
        if not of_source and not source.held.is_lost:
            source.put(Vouched())
        if not of_self and not self.held.is_lost:
            if self.process.has_backlog:
                self._step(Vouched())  # `put` would handle the next message within this one, and so on for all
            else:
                self.put(Vouched())
        if not of_source and not of_self:
            self._trusted.add(key)
            return True
        return False

    def _objection(self, other: LogOf) -> str:
        if self.held.is_outdated_by(other.held):
            self.process._put(self._give_way, other.held.generation)
        self._generation = max(self._generation, other.held.generation)
        electors = self.machine.consensus.config.electors if self.machine is not None else frozenset()
        text = self.marks.objection(other.node, other.held, own=self.held, is_elector=other.node in electors)
        is_right = other.kept.was_given_up or other.held.generation != self.held.generation
        assert not text or is_right, f"{self.process} does not believe {other.process}, whose disk is well: {text}"
        if text:
            self.distrusted.add(other.node)
            return text
        self.distrusted.discard(other.node)
        if self._epochs.get(other.node) != other.held.epoch:
            self._epochs[other.node] = other.held.epoch
            self.put(Restarted(node=other.node))
        return ""

    def _give_way(self, generation: int) -> None:
        """Discard a log that predates a recovery of the cluster."""
        if 0 < self.held.generation < generation:
            self.together.say(f"{self.process}: gives way to generation {generation}")
            self._discard(keeps_copy=True)

    # --- voter selection ------------------------------------------------------------------------------------------

    def look_at_voters(self, core: VoterSelector) -> None:
        if self.voters is not core or self.machine is None or self.is_over:
            return
        view = self._view(self.machine)
        if view is not None:
            for change in core.step(ViewObserved(view=view), self.process.local_now):
                self.together.say(f"{self.process}: {change.kind} {sorted(change.voters)}: {change.why}")
                self.together.changes_voters(self, change)
                if change.kind == "lend":
                    self.together.usual_voters.add(self.node)
                self.ask(partial(_config_wanted, change), partial(self._changed, core))
            self._hand_over_if_in_trouble(view)
        self.together.look_later(self, core)

    def _changed(self, core: VoterSelector, answer: object) -> None:
        if self.voters is core:
            core.step(ChangeCommitted() if isinstance(answer, Decided) else ChangeDeclined(), self.process.local_now)

    def _hand_over_if_in_trouble(self, view: View) -> None:
        others = view.config.voters - {self.node}
        able = [node.id for node in view.nodes if node.id in others and node.state == "alive" and not node.conditions]
        if self.kept.is_low and able:
            self.put(TransferWanted(id=self.together.next_id(), to=min(able)))

    def _view(self, machine: ReplicatedState) -> View | None:
        consensus, members = machine.consensus, self.process.gossip.members()
        if not consensus.is_settled or consensus.config.members - {self.node} - consensus.followers.keys():
            return None
        nodes = []
        for id, node in machine.state.nodes.items():
            member = members.get(id)
            nodes.append(
                Candidate(
                    id=id,
                    name=node.name,
                    state="alive" if id == self.node else member.state if member is not None else None,
                    conditions=("disk_low",) if member is not None and member.flags & DISK_LOW else (),
                    is_stopping=id in self.together.stopping or "draining" in node.marks,
                    is_usual_voter=id in self.together.usual_voters,
                )
            )
        return View(
            config=consensus.config,
            is_changing=consensus.config.is_joint or consensus.log.config_index > consensus.commit,
            has_majority=consensus.has_quorum or consensus.config.is_alone,
            nodes=tuple(nodes),
            followers={
                node: Follower(
                    silent_since=progress.acked_at if progress.acked_at is not None else progress.since,
                    caught_up_since=progress.caught_up_since,
                    is_distrusted=node in self.distrusted,
                )
                for node, progress in consensus.followers.items()
            },
        )


def _config_wanted(change: ChangeVoters, id: int) -> ConfigWanted:
    return ConfigWanted(id=id, voters=change.voters, learners=change.learners)


class Together(Cluster):
    """A cluster with Raft, which the first host bootstraps."""

    def __init__(
        self, seed: int | str, size: int, *, clock_rates: Callable[[random.Random], float] | None = None
    ) -> None:
        self.consensus_profile = PROFILE
        self.logs: dict[Process, LogOf] = {}
        self.promises = Promises(self)
        self.stopping: set[NodeId] = set()
        self.usual_voters: set[NodeId] = set()
        self._id = 0
        super().__init__(seed, size, has_leader=False, clock_rates=clock_rates)
        self.change_listeners.append(self._member_changed)
        self.at = {host.disk.node: host for host in self.hosts}
        self.disks = {node: LogDisk() for node in self.at}
        founder = self.hosts[0].disk.node
        self.disks[founder].found_cluster(founder)

    def advanced(self, log: LogOf, plan: PlanMade | None) -> None:
        """Observe a new state. `plan` is another node's plan among the new entries."""

    def changes_voters(self, log: LogOf, change: ChangeVoters) -> None:
        """Observe a proposed change of voters."""

    def capabilities(self, host: Host) -> Capabilities:
        """Return the capabilities with which a host is admitted."""
        return capabilities()

    def next_id(self) -> int:
        self._id += 1
        return self._id

    def disk_of(self, host: int) -> LogDisk:
        return self.disks[self.hosts[host].disk.node]

    # --- processes ------------------------------------------------------------------------------------------------

    def start(self, host: Host, seeds=None) -> Process:  # type: ignore[no-untyped-def]
        process = super().start(host, seeds)
        self.logs[process] = LogOf(self, host)
        return process

    def kill(self, host: Host) -> None:
        self._crash(host)
        super().kill(host)

    def power_off(self, host: Host) -> None:
        self._crash(host)
        self.disks[host.disk.node].lose_power(self.chance)
        super().power_off(host)

    def _crash(self, host: Host) -> None:
        log = self.logs.pop(host.process, None) if host.process is not None else None
        if log is not None:
            log.crash()

    def restart(self, host: Host) -> None:
        self.kill(host)
        self.start(host)

    def log_on(self, node: NodeId) -> LogOf | None:
        process = self.at[node].process
        return self.logs.get(process) if process is not None else None

    def has_log(self, node: NodeId) -> bool:
        log = self.log_on(node)
        return log is not None and log.machine is not None

    def _member_changed(self, process: Process, change: MemberChanged) -> None:
        log = self.logs.get(process)
        if change.after.state == "dead" and log is not None:
            log.put(Unreachable(node=change.after.id, refused=False))

    def note_room(self, host: int, *, is_low: bool) -> None:
        """Set whether a host's disk is nearly full, and gossip the flag."""
        self.disk_of(host).is_low = is_low
        process = self.hosts[host].process
        if process is not None:
            process.tell(SetSelf(flags_on=DISK_LOW) if is_low else SetSelf(flags_off=DISK_LOW))

    # --- network --------------------------------------------------------------------------------------------------

    def carry(self, source: LogOf, to: NodeId, message: Message | None) -> None:
        """Send a message, or a handshake if it is None. Messages on a broken link are lost."""
        host = self.at[to]
        there = self.network.latency(source.host, host)
        if not self.network.can_stream(source.host, host):
            return
        if host.process is None or source.host.index in host.refuses:
            back = there + self.network.latency(host, source.host)
            self.timeline.after(back, source.put, Unreachable(node=to, refused=True))
            return
        wait = there + self.network.retransmissions(source.host, host)
        data = GREETING if message is None else written(message)
        self.timeline.after(wait, self._arrive, source, source.held, host.process, data)

    def _arrive(self, source: LogOf, held: DiskHeld, process: Process, data: bytes) -> None:
        """Deliver data, unless the sender's log was discarded or created since, which closes its links."""
        log = self.logs.get(process)
        if log is not None and process.host.is_on and source.held is held:
            process._put(log.observe, source, data)

    def carry_state(self, source: LogOf, wanted: SendSnapshot) -> None:
        assert source.machine is not None
        state, target = source.machine.state, self.log_on(wanted.to)
        ok = target is not None and self.network.can_stream(source.host, target.host) and target.trusts(source)
        if ok:
            assert target is not None
            target.process._put(self._take_state, target, source.node, wanted, encode(state))
        sent = SnapshotSent(to=wanted.to, session=wanted.session, index=wanted.index, ok=ok)
        self.timeline.after(0.05, source.put, sent)

    def _take_state(self, target: LogOf, source: NodeId, wanted: SendSnapshot, blob: bytes) -> None:
        if target.machine is None:
            return
        handle, state = self.next_id(), decode(ClusterState, blob)
        target._arrived[handle] = state
        target._step(StateArrived(source=source, term=wanted.term, session=wanted.session, state=state, handle=handle))

    # --- leadership -----------------------------------------------------------------------------------------------

    def look_later(self, log: LogOf, core: VoterSelector) -> None:
        due = log.host.clock.due(max(core.deadline, log.process.local_now + 0.1))
        self.timeline.at(max(due, self.now), log.process._put, log.look_at_voters, core)

    def leading(self) -> LogOf | None:
        led = [log for log in self.logs.values() if log.leads]
        return max(led, key=lambda log: (log.held.generation, log.machine.consensus.term), default=None)  # type: ignore[union-attr]

    def can_spare(self, host: int) -> bool:
        """Return whether the leader's whole log is durable on a quorum even without this host's disk."""
        led = self.leading()
        if led is None:
            return False
        assert led.machine is not None
        consensus, node = led.machine.consensus, self.hosts[host].disk.node
        last, term = consensus.log.last, consensus.log.last_term
        others = [each for each in consensus.config.electors - {node} if self.disks[each].holds(last, term)]
        return self.disks[node].has_others and consensus.config.has_majority(others)

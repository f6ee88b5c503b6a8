"""Run this node's Raft server: core/replicated_state.py with a disk and links.

Nothing is acted on before it is committed. A node that is neither voter nor standby has no log until a leader starts
replicating to it. The first failed write stops Raft on this node until a restart, and nothing else: its replicas keep
running and the other voters carry on (P10).
"""

import math
import secrets
from collections.abc import Awaitable, Callable, Sequence
from hashlib import sha256
from pathlib import Path

import structlog
import trio
from msgspec import Struct
from msgspec.structs import replace

from gpulayer.core.base import Tick
from gpulayer.core.cluster.applied import Accepted
from gpulayer.core.cluster.apply import check
from gpulayer.core.cluster.commands import Command, ForgetJobs, RewindTime, SkipTime
from gpulayer.core.cluster.nodes.recovery import recovered_state
from gpulayer.core.consensus import messages as raft
from gpulayer.core.consensus.configuration import Config
from gpulayer.core.consensus.log import Log
from gpulayer.core.consensus.rollback_guard import DiskHeld
from gpulayer.core.consensus.settings import Profile
from gpulayer.core.consensus.startup import recovery_generation
from gpulayer.core.metrics.leader_counts import LeaderCounts
from gpulayer.core.placement.explaining.explainer import Verdict
from gpulayer.core.replicated_state import (
    Advanced,
    CommandsWanted,
    CommandWanted,
    Decided,
    NotDecided,
    PlanMade,
    ReplicatedState,
    ReplicatedStateEffect,
    ReplicatedStateEvent,
    StateArrived,
)
from gpulayer.core.steady_clock import JUMP_SECONDS_MIN, SteadyClock
from gpulayer.core.usage.meter import UsageChange
from gpulayer.model.errors import GpulayerError, StorageFailed
from gpulayer.model.ids import AttemptId, NodeId
from gpulayer.model.state.cluster import ClusterState
from gpulayer.model.state.event import Event
from gpulayer.model.units import NEVER, Instant
from gpulayer.node.raft.log_files import decode_state, load_log, replay, set_log_aside, stored_entry, unlink_log
from gpulayer.node.raft.proposals import ENDING, RETRY_HINT, NotLeader, OutcomeUnknown, PendingProposals, Proposal
from gpulayer.node.raft.snapshots import TRAILING_ENTRIES, Snapshots
from gpulayer.runtime.drive import Inbox, drive, now
from gpulayer.runtime.failpoints import failpoint
from gpulayer.runtime.storage.raft_store import HardState, LogStore, open_store
from gpulayer.runtime.ticks import next_tick
from gpulayer.runtime.watch import Watch
from gpulayer.wire.codec import DecodeError, encode_large

log = structlog.get_logger()

# While a write has been pending for this long, commands are refused instead of queued.
HUNG_SECONDS = 10.0
DISK_POLL_SECONDS = 1.0
EVENTS_HELD_MAX = 1000


class RaftStatus(Struct, frozen=True, kw_only=True):
    """This node's current Raft role."""

    role: str = "none"
    """One of none (no log), follower, precandidate, candidate, leader and failed."""
    term: int = 0
    leader: NodeId | None = None
    is_settled: bool = False
    """Whether this node is the leader and has applied all earlier entries."""
    why: str = ""


class RaftCallbacks(Struct, frozen=True, kw_only=True):
    """The Raft server's callbacks into the rest of the node. The synchronous ones must not block."""

    now_utc: Callable[[], float]
    on_events: Callable[[tuple[Event, ...]], None]
    before_snapshot: Callable[[], Awaitable[None]]
    """Flushes the events and the usage that could not be derived again after a snapshot."""
    on_holds: Callable[[ClusterState, Sequence[UsageChange] | None], None] = lambda state, holds: None
    """Called with each committed state, and the hold changes that led to it; None for a state from a snapshot."""
    send: Callable[[NodeId, raft.Message], None] = lambda node, message: None
    send_snapshot: Callable[[raft.SendSnapshot, bytes], Awaitable[bool]] | None = None
    on_plan: Callable[[PlanMade], None] = lambda plan: None
    """Called for each plan that another node made."""
    on_members: Callable[[Config, bool], None] = lambda config, has_log: None
    """Called with each new configuration, and whether this node is in it."""


class RaftServer:
    """This node's Raft log and replicated state. Call `run` once; `state` and `status` may be read at any time."""

    def __init__(
        self,
        path: Path,
        *,
        own: NodeId,
        epoch: int,
        cluster_id: str,
        callbacks: RaftCallbacks,
        snapshot_every: int,
        disk_free_min_mib: int,
        profile: Profile | None = None,
    ) -> None:
        self.own = own
        self.callbacks = callbacks
        self._opened_at: int | None = None
        """The index of the snapshot that the log was opened with."""
        self.state: Watch[ClusterState] = Watch(ClusterState(cluster_id=cluster_id))
        self.status: Watch[RaftStatus] = Watch(RaftStatus())
        self.failed: StorageFailed | None = None
        self.stalled: StorageFailed | None = None
        """Set until a long write returns. Only its result says whether the disk has failed."""
        self.store: LogStore | None = None
        self.replicated: ReplicatedState | None = None
        self.disk = DiskHeld(epoch=epoch, generation=0, term=0, last_index=0)
        """What the disk held at the start of this run."""
        self.rejections: dict[NodeId, str] = {}
        """Why each peer distrusts this node's disk."""
        self.missing = ""
        """A description of the acknowledged entries that were missing when the log was opened."""
        self._path = path
        self._cluster_id = cluster_id
        self._profile = profile or Profile(trailing=TRAILING_ENTRIES)
        self._disk_free_min_mib = disk_free_min_mib
        self._inbox: Inbox[ReplicatedStateEvent] = Inbox()
        self._changing = trio.Lock()
        """Held while the log is opened, discarded or recovered."""
        self._wanted: list[CommandWanted] = []
        self.counts = LeaderCounts()
        self._pending = PendingProposals(self.counts.commit_duration)
        self._snapshots = Snapshots(snapshot_every)
        self._stamped_utc, self._stamped_at = 0.0, now()
        """The latest committed timestamp, and when it arrived."""
        self._clock = SteadyClock(self.callbacks.now_utc(), now())
        self._is_rewinding = False
        self._events: list[Event] = []
        self._members: tuple[Config, bool] | None = None
        self._nursery: trio.Nursery | None = None

    # --- opening ----------------------------------------------------------------------------------------------------

    @property
    def has_log(self) -> bool:
        return self.replicated is not None

    async def open(self, *, may_bootstrap: bool, is_lost: bool = False, generation: int = 0) -> None:
        """Open the log or create an empty one. Raise StorageFailed if the disk holds something else.

        With `may_bootstrap`, a new log starts a cluster with this node as its voter. `is_lost` means that an earlier
        log was lost. `generation` is the cluster's, for a new log."""
        async with self._changing:
            if self.replicated is None:
                await self._open(may_bootstrap=may_bootstrap, is_lost=is_lost, generation=generation)

    async def _open(self, *, may_bootstrap: bool, is_lost: bool = False, generation: int = 0) -> None:
        self._inbox.take_nowait(len(self._inbox))  # drop events for the previous log
        self._wanted = []
        store, recovered = await open_store(
            self._path, node_id=self.own, disk_free_min_bytes=self._disk_free_min_mib * 2**20
        )
        try:
            loaded = await load_log(
                self._path,
                recovered,
                own=self.own,
                may_bootstrap=may_bootstrap,
                generation=generation,
                profile=self._profile,
            )
        except BaseException:
            with trio.CancelScope(shield=True):
                await store.close()
            raise
        consensus = loaded.replicated.consensus
        state = loaded.replicated.state
        self.missing = loaded.missing or self.missing
        self._cluster_id = self._cluster_id or loaded.cluster_id
        term = consensus.term
        index = consensus.log.last
        self.disk = DiskHeld(
            epoch=self.disk.epoch, generation=loaded.generation, term=term, last_index=index, is_lost=is_lost
        )
        self.store, self.replicated, self._opened_at = store, loaded.replicated, state.index
        self._snapshots.start_from(state)
        self.callbacks.on_holds(state, None)
        self._publish(state)
        digest = sha256(encode_large(state) if recovered.snapshot is None else recovered.snapshot[2]).hexdigest()
        log.info("voter.recovered", index=index, term=term, snapshot=state.index, digest=digest[:16])
        self._inbox.put_nowait(CommandsWanted())  # wake the loop, whose deadline is stale

    async def close(self) -> None:
        if self.store is not None:
            await self.store.close()

    @property
    def last_known(self) -> ClusterState:
        """The state to display. After a start this includes uncommitted entries, until a leader commits some."""
        state = self.state.value
        return self.replicated.tip if self.replicated is not None and state.index == self._opened_at else state

    @property
    def cluster_id(self) -> str:
        """The cluster id in the local log, committed or not; empty if there is none."""
        return self.replicated.tip.cluster_id if self.replicated is not None else ""

    async def discard(self, *, is_lost: bool = False, keeps_copy: bool = False, older_than: int | None = None) -> None:
        """Delete the local log; the other members carry on.

        `is_lost` means that acknowledged entries are gone. `keeps_copy` sets the files aside, because they may hold
        entries that the others lack. With `older_than`, only a log of an earlier generation is discarded.
        """
        async with self._changing:
            if older_than is None or 0 < self.disk.generation < older_than:
                await self._discard(is_lost=is_lost, keeps_copy=keeps_copy)

    async def _discard(self, *, is_lost: bool, keeps_copy: bool) -> None:
        store = self.store
        self.store = None
        self.replicated = None
        # Pending proposals may have reached other voters.
        self._pending.fail_all(OutcomeUnknown("this node no longer has a Raft log", hint=RETRY_HINT))
        self.state.set(ClusterState(cluster_id=self._cluster_id))
        self.status.set(RaftStatus(why="this node is not a Raft member"))
        self.disk = DiskHeld(epoch=self.disk.epoch, generation=0, term=0, last_index=0, is_lost=is_lost)
        if store is not None:
            await store.close()
        if keeps_copy:
            await trio.to_thread.run_sync(set_log_aside, self._path)
        await trio.to_thread.run_sync(unlink_log, self._path)
        self._notify_members(Config(voters=frozenset()), False)
        log.info("voter.discarded")

    async def recover(self, *, is_restored: bool = False) -> None:
        """Make this node the sole voter of a new generation. Entries that only other nodes have are lost.

        `is_restored` means that the log is an old copy, so that the time since its last entry is unaccounted for.
        Raise NotLeader if there is no log, and StorageFailed if the write fails.
        """
        async with self._changing:
            await self._recover_alone(is_restored)

    async def _recover_alone(self, is_restored: bool) -> None:
        replicated = self.replicated
        store = self.store
        if self.failed is not None:
            raise _again(self.failed)
        if replicated is None or store is None:
            raise NotLeader("this node has no Raft log", hint="recover the cluster on a voter or a standby")
        # From here on, acknowledge nothing to the former peers.
        self.replicated = None
        self._pending.fail_all(OutcomeUnknown("the cluster is being recovered from this node's log", hint=RETRY_HINT))
        self.status.set(RaftStatus(term=replicated.consensus.term, why="the cluster is being recovered"))
        await replay(replicated)
        generation = recovery_generation(self.disk.generation, secrets.SystemRandom())
        state = recovered_state(replicated.tip, self.own, generation)
        self.callbacks.on_holds(state, replicated.uncommitted_holds())
        self._hand_over_events()
        await self.callbacks.before_snapshot()
        if is_restored:
            state = replace(state, time_utc=max(state.time_utc, self.callbacks.now_utc()))
        try:
            blob = await trio.to_thread.run_sync(encode_large, state)
            # One atomic write sets both the generation and the voter.
            await store.save_snapshot(state.index, state.term, blob, keep_entries=0)
        except StorageFailed as error:
            self._fail(error)
            raise
        await store.close()
        await self._open(may_bootstrap=False)
        log.warning("cluster.recovered", generation=generation, index=state.index)

    # --- requests ---------------------------------------------------------------------------------------------------

    @property
    def leads(self) -> bool:
        return self.status.value.is_settled

    @property
    def electors(self) -> frozenset[NodeId]:
        """The voters according to the local log; empty if there is none."""
        return frozenset() if self.replicated is None else self.replicated.consensus.config.electors

    @property
    def is_elector(self) -> bool:
        """Whether this node's vote counts."""
        return self.own in self.electors

    @property
    def is_alone(self) -> bool:
        """Whether this node is the only voter."""
        return self.electors == {self.own}

    @property
    def age_seconds(self) -> float:
        """An upper bound on the local state's staleness: the time since the last heartbeat, or else the last entry."""
        age = self.replicated.consensus.age(now()) if self.replicated is not None else math.inf
        return age if age < math.inf else max(0.0, self.callbacks.now_utc() - self.last_known.time_utc)

    @property
    def trouble(self) -> str:
        """Why the log cannot be written, or an empty string."""
        if self.failed is not None:
            return "the leader's storage has failed, so placements cannot be committed"
        if self.store is not None and self.store.disk_low:
            return "the leader's disk is nearly full, so placements cannot be committed"
        return ""

    @property
    def term(self) -> int:
        return self.status.value.term

    def now_utc(self) -> float:
        """Return cluster time. It keeps advancing if the wall clock is set back, so that timeouts expire."""
        if self._is_rewinding:
            return self.callbacks.now_utc()
        continued_utc = self._continued_utc()
        return max(self._clock.read(self.callbacks.now_utc(), now(), continued_utc), continued_utc)

    async def rewind_time(self) -> None:
        """Set cluster time back to the wall clock. Raises like `propose`."""
        # A later entry with the old time would undo it.
        self._is_rewinding = True
        try:
            await self.propose(RewindTime(to_utc=self.callbacks.now_utc()))
        finally:
            self._is_rewinding = False

    def _continued_utc(self) -> float:
        return self._stamped_utc + now() - self._stamped_at

    async def propose(self, command: Command, *, by: str = "") -> Accepted:
        """Commit a command, and return once it is durable on a quorum and applied locally.

        Raise the command's rejection, NotLeader or StorageFailed (not committed), or OutcomeUnknown (outcome unknown).
        """
        return await self.propose_nowait(command, by=by).wait()

    def propose_nowait(self, command: Command, *, by: str = "") -> Proposal:
        """Propose a command without waiting. Commands enter the log in call order."""
        is_ahead = self.now_utc() - self._continued_utc() > JUMP_SECONDS_MIN
        if self._clock.has_jumped:
            self._clock.has_jumped = False
            if is_ahead:
                self.propose_nowait(SkipTime(since_utc=self._continued_utc()))
        proposal = Proposal(command, proposed_at=now())
        ends_something = isinstance(command, ENDING)
        # The free space is checked once per batch, and again if the batch has only passed the laxer check.
        has_room = bool(self._wanted) and (ends_something or not isinstance(self._wanted[0].command, ENDING))
        is_open = self.failed is None and self.store is not None
        refused = None if has_room and is_open else self.refusal(ends_something=ends_something)
        if refused is not None:
            proposal.resolve(refused)
        else:
            id = self._pending.add(proposal)
            self._wanted.append(CommandWanted(id=id, command=command, at_utc=self.now_utc(), by=by))
            if len(self._wanted) == 1:
                # Commands that arrive before the next step join this batch.
                self._inbox.put_nowait(CommandsWanted())
        return proposal

    def refusal(self, *, ends_something: bool) -> GpulayerError | None:
        """Return the error with which a command would be refused now, if any."""
        if error := self.failed or self.stalled:
            return _again(error)
        if self.store is None:
            return NotLeader("this node has no Raft log", hint="send the request to the leader")
        full = self.store.refusal(ends_something=ends_something)
        nodes = self.state.value.nodes
        if full is not None and len(nodes) > 1 and self.own in nodes:
            # Name the node, because the path is the same on every host.
            return StorageFailed(
                f"on the leader {nodes[self.own].name}: {full.message}", hint=full.hint, code=full.code
            )
        return full

    async def read(self) -> None:
        """Wait until the local state is at least as new as this call (Raft §6.4). Raise NotLeader or OutcomeUnknown."""
        await self._ask(lambda id: raft.ReadWanted(id=id))

    async def when_placed(self, attempt: AttemptId) -> tuple[Verdict, ...] | None:
        """Return each node's verdict when the attempt was placed, or None if those entries are compacted."""
        if self.replicated is None:
            return None
        return await self._snapshots.when_placed(attempt, self.replicated, self.state.value.index)

    async def change_members(self, voters: frozenset[NodeId], learners: frozenset[NodeId]) -> None:
        """Commit a configuration change. Raise Refused if it is not possible now."""
        await self._ask(lambda id: raft.ConfigWanted(id=id, voters=voters, learners=learners))

    def hand_over(self, to: NodeId | None = None) -> None:
        """Start a leadership transfer. `status` shows the result."""
        if self.replicated is not None:
            self._inbox.put_nowait(raft.TransferWanted(id=self._pending.next_id(), to=to))

    async def _ask(self, event: Callable[[int], ReplicatedStateEvent]) -> None:
        if self.failed is not None:
            raise _again(self.failed)
        if self.store is None:
            raise NotLeader("this node has no Raft log", hint="send the request to the leader")
        placeholder = Proposal(ForgetJobs())  # a placeholder; only the result is used
        self._inbox.put_nowait(event(self._pending.add(placeholder)))
        await placeholder.wait()

    # --- peer events ------------------------------------------------------------------------------------------------

    def observe(self, node: NodeId, message: raft.Message) -> None:
        if self.replicated is not None and self.failed is None:
            self._do(raft.Received(source=node, message=message))

    def unreachable(self, node: NodeId, *, refused: bool) -> None:
        if self.replicated is not None and self.failed is None:
            self._inbox.put_nowait(raft.Unreachable(node=node, refused=refused))

    def strained(self, factor: int) -> None:
        if self.replicated is not None and self.failed is None:
            self._inbox.put_nowait(raft.Strained(factor=factor))

    def restarted(self, node: NodeId) -> None:
        """Take note of a peer's new run. Call this before passing on its messages."""
        if self.replicated is not None and self.failed is None:
            self._do(raft.Restarted(node=node))

    def record_verdict(self, node: NodeId, rejection: str) -> None:
        """Record a peer's verdict on this node's disk. An empty rejection vouches for it."""
        if rejection:
            self.rejections[node] = rejection
        else:
            self.rejections.pop(node, None)
            if self.replicated is not None and not self.disk.is_lost:
                self._inbox.put_nowait(raft.Vouched())

    async def take_snapshot(self, node: NodeId, term: int, session: int, blob: bytes) -> bool:
        """Queue a snapshot from the leader, and return whether it was accepted."""
        try:
            state = await decode_state(blob)
            check(state)
        except (DecodeError, AssertionError) as error:
            log.error("snapshot.unreadable", node=node, reason=str(error))
            return False
        if self.replicated is None:
            return False
        handle = self._pending.next_id()
        self._snapshots.hold(handle, state, blob)
        self._inbox.put_nowait(StateArrived(source=node, term=term, session=session, state=state, handle=handle))
        return True

    # --- event loop -------------------------------------------------------------------------------------------------

    async def run(self) -> None:
        async with trio.open_nursery() as self._nursery:
            self._nursery.start_soon(self._watch_disk)
            await drive(self, self._inbox, self._perform)

    async def _watch_disk(self) -> None:
        stall = StorageFailed(
            f"the disk of {self._path} has not responded for over {HUNG_SECONDS:g} s",
            hint="check that disk and its load; this node goes on by itself once the write has ended",
        )
        late = 0
        while self.failed is None:
            await next_tick(DISK_POLL_SECONDS)
            self._hand_over_events()
            is_late = self.store is not None and self.store.stats().oldest_pending_seconds > HUNG_SECONDS
            # A single late poll may mean that this process was paused.
            late = late + 1 if is_late else 0
            if late == 2:
                log.error("voter.storage_stalled", reason=stall.message)
            self.stalled = stall if late >= 2 else None

    @property
    def deadline(self) -> Instant:
        return self.replicated.deadline if self.replicated is not None and self.failed is None else NEVER

    def step(self, event: ReplicatedStateEvent | Tick, now: Instant) -> list[ReplicatedStateEffect]:
        replicated = self.replicated
        if replicated is None or self.failed is not None:
            self._wanted = []
            return []
        if isinstance(event, CommandsWanted):
            event = CommandsWanted(commands=tuple(self._wanted))
            self._wanted = []
        return replicated.step(event, now)

    def _do(self, event: ReplicatedStateEvent) -> None:
        """Step at once unless events are queued. This saves a 0.1 ms loop turn on every node for each commit."""
        if len(self._inbox) or self._nursery is None:
            self._inbox.put_nowait(event)
            return
        before = self.deadline
        for effect in self.step(event, now()):
            self._perform(effect)
        if self.deadline < before:
            self._inbox.wake()

    def _perform(self, effect: ReplicatedStateEffect) -> None:
        match effect:
            case raft.Persist():
                self._persist(effect)
            case raft.Install(seq=seq, base=base, handle=handle):
                blob = self._snapshots.install(handle)
                self._write(
                    lambda done: self._store.save_snapshot_soon(
                        base.index, base.term, blob, keep_entries=TRAILING_ENTRIES, done=done
                    ),
                    raft.Persisted(seq=seq),
                )
            case raft.Send(to=to, message=message):
                self.callbacks.send(to, message)
            case raft.SendSnapshot():
                assert self._nursery is not None
                self._nursery.start_soon(self._send_snapshot, effect)
            case Advanced(state=state, events=events, plan=plan, holds=holds):
                failpoint("voter.after_append")
                self._publish(state)
                self.counts.advanced(state, events, leads=self.leads)
                self._events += events
                # Only the leader's feed has readers, so a follower writes its own in batches.
                if self.status.value.role != "follower" or len(self._events) >= EVENTS_HELD_MAX:
                    self._hand_over_events()
                self.callbacks.on_holds(state, holds)
                if plan is not None:
                    self.callbacks.on_plan(plan)
                assert self.replicated is not None
                if self._snapshots.is_due(state, entries := self.replicated.consensus.log):
                    self._snapshots.is_saving = True
                    assert self._nursery is not None
                    self._nursery.start_soon(self._snapshot, entries)
            case Decided() | NotDecided():
                self._pending.resolve(effect)
            case raft.RoleChanged(role=role, term=term, leader=leader, why=why):
                if role in ("leader", "follower") and role != self.status.value.role:
                    log.info(
                        f"voter.{'leads' if role == 'leader' else 'follows'}", term=term, leader=leader, reason=why
                    )
                self._update_status(why)

    def _hand_over_events(self) -> None:
        if self._events:
            self.callbacks.on_events(tuple(self._events))
            self._events.clear()

    @property
    def _store(self) -> LogStore:
        assert self.store is not None
        return self.store

    def _publish(self, state: ClusterState) -> None:
        is_rewound = state.time_utc < self.state.value.time_utc
        if is_rewound or state.time_utc > self._stamped_utc:
            self._stamped_utc, self._stamped_at = state.time_utc, now()
        self.state.set(state)
        self._update_status("")
        replicated = self.replicated
        if replicated is not None:
            config = replicated.consensus.log.config
            self._notify_members(config, self.own in config.members)

    def _notify_members(self, config: Config, has_log: bool) -> None:
        if self._members != (config, has_log):
            self._members = config, has_log
            self.callbacks.on_members(config, has_log)

    def _update_status(self, why: str) -> None:
        replicated = self.replicated
        if replicated is None:
            return
        consensus = replicated.consensus
        before = self.status.value
        is_settled = consensus.is_settled and replicated.state.term == consensus.term
        found = RaftStatus(
            role=consensus.role,
            term=consensus.term,
            leader=consensus.leader,
            is_settled=is_settled,
            why=why or before.why,
        )
        if found != before:
            self.status.set(found)

    # --- storage ----------------------------------------------------------------------------------------------------

    def _persist(self, wanted: raft.Persist) -> None:
        hard = HardState(
            cluster_id=self._cluster_id, generation=self.disk.generation, term=wanted.term, voted_for=wanted.voted_for
        )
        entries = [stored_entry(entry) for entry in wanted.entries]
        self._write(
            lambda done: self._store.append_soon(
                entries, hard_state=hard, truncate_from=wanted.truncate_from, done=done
            ),
            raft.Persisted(seq=wanted.seq),
        )

    def _write(
        self, begin: Callable[[Callable[[StorageFailed | ValueError | None], None]], None], then: ReplicatedStateEvent
    ) -> None:
        def done(error: StorageFailed | ValueError | None) -> None:
            if isinstance(error, ValueError):
                raise error  # a bug that would corrupt the log
            if error is not None:
                self._fail(error)
            elif self.failed is None:
                self._do(then)

        try:
            begin(done)
        except StorageFailed as error:
            self._fail(error)

    def _fail(self, error: StorageFailed) -> None:
        """Stop Raft after a storage failure, because the disk's content is now unknown."""
        if self.failed is not None:
            return
        self.failed = error
        log.error("voter.storage_failed", reason=error.message, hint=error.hint)
        # Pending proposals may have reached other voters, or this disk.
        self._pending.fail_all(OutcomeUnknown(error.message, hint=RETRY_HINT))
        self.status.set(RaftStatus(role="failed", term=self.status.value.term, why=error.message))

    async def _snapshot(self, entries: Log) -> None:
        """Write a snapshot, so that old entries can be dropped."""
        try:
            state = self.state.value  # entries that commit during the flush must stay in the log
            self._hand_over_events()
            await self.callbacks.before_snapshot()
            if await self._snapshots.save(state, entries, lambda: self.store):
                self._inbox.put_nowait(raft.SnapshotMade(index=state.index))
        except StorageFailed as error:
            self._fail(error)
        finally:
            self._snapshots.is_saving = False

    async def _send_snapshot(self, wanted: raft.SendSnapshot) -> None:
        ok = False
        if self.callbacks.send_snapshot is not None:
            blob = await trio.to_thread.run_sync(encode_large, self.state.value)
            ok = await self.callbacks.send_snapshot(wanted, blob)
        self._inbox.put_nowait(raft.SnapshotSent(to=wanted.to, session=wanted.session, index=wanted.index, ok=ok))


def _again(error: StorageFailed) -> StorageFailed:
    """Copy the exception, because one that is raised twice collects both tracebacks."""
    return StorageFailed(error.message, hint=error.hint, code=error.code)

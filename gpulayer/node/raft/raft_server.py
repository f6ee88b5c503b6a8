"""This node's copy of the log and its part in agreeing on it: core/replicated_state.py with a disk and links.

Nothing is acted on before it is committed. A node that is no member of the log has an empty one, and gets it when
a leader wants to have it there; one that was taken out of the members throws it away. The first write that fails ends
all of this for good, and nothing else of the node: its replicas run on, others vote (lifecycle of a voter's disk, P10).
"""

from __future__ import annotations

import math
import secrets
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from random import Random

import structlog
import trio
from msgspec import Struct
from msgspec.structs import replace

from gpulayer.core.base import Tick
from gpulayer.core.cluster.applied import Accepted, Rejected, counted
from gpulayer.core.cluster.apply import check
from gpulayer.core.cluster.commands import (
    AdmitNode,
    Command,
    ForgetJobs,
    KeepCopy,
    LogEntry,
    MarkLost,
    Reconcile,
    RemoveNode,
    ReplicaAccepted,
    ReplicaEnded,
    ReplicaRefused,
    ReplicaReleased,
    RevokeToken,
    StopDrained,
    StopJob,
)
from gpulayer.core.cluster.recovery import gone_on_from
from gpulayer.core.consensus import log as core_log
from gpulayer.core.consensus.configuration import Config
from gpulayer.core.consensus.core import Consensus
from gpulayer.core.consensus.log import Base, Log
from gpulayer.core.consensus.messages import (
    ConfigWanted,
    Install,
    Message,
    Persist,
    Persisted,
    ReadWanted,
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
from gpulayer.core.consensus.rollback_guard import DiskHeld
from gpulayer.core.consensus.settings import Profile
from gpulayer.core.leader.plan_check import when_placed
from gpulayer.core.placement.plan import Verdict
from gpulayer.core.replicated_state import (
    Advanced,
    Agreement,
    AgreementEffect,
    AgreementEvent,
    CommandsWanted,
    CommandWanted,
    Decided,
    NotDecided,
    PlanMade,
    StateArrived,
    base_of,
)
from gpulayer.model import errors
from gpulayer.model.cluster import ClusterState
from gpulayer.model.errors import BY_CODE, GpulayerError, InvalidRequest, NotFound, Refused, StorageFailed
from gpulayer.model.event import Event
from gpulayer.model.features import SUPPORTED_LEVEL
from gpulayer.model.ids import AttemptId, NodeId
from gpulayer.model.units import NEVER, Instant
from gpulayer.runtime.drive import Inbox, drive, now
from gpulayer.runtime.failpoints import failpoint
from gpulayer.runtime.storage.ack_watermark import SUFFIX as PROMISED
from gpulayer.runtime.storage.raft_store import Entry, HardState, LogStore, Recovered, open_store
from gpulayer.runtime.ticks import next_look
from gpulayer.runtime.watch import Watch
from gpulayer.wire.codec import DecodeError, decode, digest, encode, encode_large

log = structlog.get_logger()

# Commands that are accepted on a full disk too: with them people and nodes get rid of what fills it.
ENDING = (
    StopJob,
    ReplicaEnded,
    ReplicaReleased,
    ReplicaRefused,
    ReplicaAccepted,
    MarkLost,
    Reconcile,
    KeepCopy,
    StopDrained,
    RemoveNode,
    ForgetJobs,
    RevokeToken,
)
# An election takes one second, and what an old leader has left is decided by the next one at once.
DECIDED_SECONDS_MAX = 10.0
# Entries kept behind a snapshot, for members that are a little behind and for people who explain a decision.
TRAILING_ENTRIES = 2_000
# States at snapshots, from which what the entries behind them say is made again.
BASES_KEPT = 3
# A disk that has not answered for so long is taken for one that has failed.
HUNG_SECONDS = 10.0
DISK_LOOKS_SECONDS = 1.0
GENERATIONS_APART = 1_000_000
# What fits a frame between nodes, with its company.
ENTRY_BYTES_MAX = 1024 * 1024
STATE_BYTES_MAX = 1024 * 1024 * 1024
# Of a start with a long log: so many entries, and then others get their turn.
REPLAYED_AT_ONCE = 100


@dataclass(slots=True, eq=False)
class Proposal:
    """A command on its way into the log."""

    command: Command
    _done: trio.Event = field(default_factory=trio.Event)
    _answer: Accepted | GpulayerError | None = None

    def resolve(self, answer: Accepted | GpulayerError) -> None:
        self._answer = answer
        self._done.set()

    async def wait(self) -> Accepted:
        """The answer, or its error; NotKnown where there is none in time. A caller that is cancelled loses the answer,
        not the commit."""
        with trio.move_on_after(DECIDED_SECONDS_MAX):
            await self._done.wait()
        if self._answer is None:
            raise NotKnown(
                f"no majority of the voters has answered for {DECIDED_SECONDS_MAX:g} s",
                hint="it may still be done; look before you ask again. gpulayer cluster status shows who is missing",
            )
        if isinstance(self._answer, GpulayerError):
            raise self._answer
        return self._answer


class NotKnown(errors.Unreachable):
    """It was asked for, and may be done or not."""

    default_code = "no_answer"


class NotLeader(errors.Unreachable):
    """This node cannot commit anything; nothing was done."""

    default_code = "no_leader"


class Standing(Struct, frozen=True, kw_only=True):
    """What this node is in its cluster's agreement now."""

    role: str = "none"
    """none (it has no log), follower, precandidate, candidate, leader, failed."""
    term: int = 0
    leader: NodeId | None = None
    """As far as it is known here."""
    is_settled: bool = False
    """It leads, and all that was agreed before is applied."""
    why: str = ""


class Outside(Struct, frozen=True, kw_only=True):
    """What a log asks of the rest of its node. None of it waits but `before_snapshot` and `send_snapshot`."""

    now_utc: Callable[[], float]
    on_events: Callable[[tuple[Event, ...]], None]
    before_snapshot: Callable[[], Awaitable[None]]
    """Makes the events durable that could not be derived again."""
    send: Callable[[NodeId, Message], None] = lambda node, message: None
    send_snapshot: Callable[[SendSnapshot, bytes], Awaitable[bool]] | None = None
    on_plan: Callable[[PlanMade], None] = lambda plan: None
    """Another node has planned."""
    on_members: Callable[[Config, bool], None] = lambda config, has_log: None
    """Who is of the log, as agreed, and whether this node is."""


class Voter:
    """`state` and `standing` may be read by anyone at any time. `run` it once."""

    def __init__(
        self,
        path: Path,
        *,
        own: NodeId,
        epoch: int,
        cluster_id: str,
        outside: Outside,
        snapshot_every: int,
        disk_free_min_mib: int,
        profile: Profile | None = None,
    ) -> None:
        self.own, self.outside = own, outside
        self._opened_at: int | None = None
        """The index of the snapshot that the log was opened with."""
        self.state: Watch[ClusterState] = Watch(ClusterState(cluster_id=cluster_id))
        self.standing: Watch[Standing] = Watch(Standing())
        self.failed: StorageFailed | None = None
        self.store: LogStore | None = None
        self.agreement: Agreement | None = None
        self.disk = DiskHeld(epoch=epoch, generation=0, term=0, last_index=0)
        """At the start of this run."""
        self.objections: dict[NodeId, str] = {}
        """What other members have against this disk."""
        self.missing = ""
        """What had been acknowledged and was not on the disk any more when the log was opened, in a sentence."""
        self._path, self._cluster_id = path, cluster_id
        self._profile = profile or Profile(trailing=TRAILING_ENTRIES)
        self._snapshot_every, self._disk_free_min_mib = snapshot_every, disk_free_min_mib
        self._inbox: Inbox[AgreementEvent] = Inbox()
        self._replays = trio.CapacityLimiter(1)
        self._changing = trio.Lock()
        """Held while the log is opened, thrown away or recovered."""
        self._wanted: list[CommandWanted] = []
        self._waiting: dict[int, Proposal] = {}
        self._id = 0
        self._arrived: dict[int, tuple[ClusterState, bytes]] = {}
        self._snapshot_index = 0
        self._stamped_utc, self._stamped_at = 0.0, now()
        """The newest time that was agreed on, and when it came."""
        self._bases: deque[ClusterState] = deque(maxlen=BASES_KEPT)
        self._is_snapshotting = False
        self._members: tuple[Config, bool] | None = None
        self._nursery: trio.Nursery | None = None

    # --- opening ----------------------------------------------------------------------------------------------------

    @property
    def has_log(self) -> bool:
        return self.agreement is not None

    async def open(self, *, founds: bool, is_lost: bool = False, generation: int = 0) -> None:
        """Reads the log at its path, or makes an empty one. `founds`: a log that nobody has told us of is the first one
        of its cluster, and this node its voter. `is_lost`: there was one. `generation`: of the cluster, for a new log.
        StorageFailed for whatever the disk holds that is not a log of this node."""
        async with self._changing:
            if self.agreement is None:
                await self._open(founds=founds, is_lost=is_lost, generation=generation)

    async def _open(self, *, founds: bool, is_lost: bool = False, generation: int = 0) -> None:
        self._inbox.take_nowait(len(self._inbox))  # of a log before this one
        self._wanted = []
        store, recovered = await open_store(
            self._path, node_id=self.own, disk_free_min_bytes=self._disk_free_min_mib * 2**20
        )
        try:
            await self._recover(store, recovered, founds=founds, is_lost=is_lost, generation=generation)
        except BaseException:
            with trio.CancelScope(shield=True):
                await store.close()
            raise
        self._inbox.put_nowait(CommandsWanted())  # the loop sleeps by what there was before

    async def _recover(
        self, store: LogStore, recovered: Recovered, *, founds: bool, is_lost: bool, generation: int
    ) -> None:
        state = ClusterState()
        if recovered.snapshot is not None:
            index, _, blob = recovered.snapshot
            try:
                state = await trio.to_thread.run_sync(partial(decode, ClusterState, blob, bytes_max=STATE_BYTES_MAX))
            except DecodeError as error:
                raise _unreadable(self._path, f"snapshot at index {index}", error) from error
            if not state.voters:  # of a version whose logs had one voter only
                state = replace(state, voters=frozenset({self.own}))
        entries = [_entry_of(self._path, stored) for stored in recovered.entries]
        base = base_of(state)
        if recovered.snapshot is None:
            base = Base(config=Config(voters=self._founders(entries, founds=founds)))
        hard = recovered.hard_state
        term = max(hard.term if hard is not None else 0, entries[-1].term if entries else base.term)
        held, promised = Log(base, entries), recovered.promised
        if promised is not None and held.config.electors == {self.own}:
            # Whatever was said in the terms that are gone is older than what is said from now on. With other voters it
            # is they who judge this disk.
            term = max(term, promised.term)
        if promised is not None and promised.index > held.last:
            self.missing = (
                f"its disk has lost {counted(promised.index - held.last, 'change')} that this node had acknowledged "
                f"(the end of {self._path}, up to entry {promised.index})"
            )
        consensus = Consensus(
            self.own,
            held,
            term=term,
            voted_for=hard.voted_for if hard is not None and hard.term == term else None,
            is_vouched=False,
            profile=self._profile,
            random=Random(secrets.randbits(64)),
            now=now(),
        )
        agreement = Agreement(consensus, state, write=_written, read=partial(decode, LogEntry))
        try:
            while agreement.look_ahead(REPLAYED_AT_ONCE):
                await trio.lowlevel.checkpoint()
        except DecodeError as error:
            raise _unreadable(self._path, "an entry", error) from error
        if agreement.tip.feature_level > SUPPORTED_LEVEL:
            raise StorageFailed(
                f"{self._path} requires feature level {agreement.tip.feature_level}, and this version supports level "
                f"{SUPPORTED_LEVEL}",
                hint="run the newer version of gpulayer that wrote it",
            )
        self._cluster_id = self._cluster_id or (hard.cluster_id if hard is not None else "") or state.cluster_id
        self.disk = DiskHeld(
            epoch=self.disk.epoch,
            generation=max(hard.generation if hard is not None else generation, state.generation),
            term=term,
            last_index=consensus.log.last,
            is_lost=is_lost,
        )
        self.store, self.agreement, self._snapshot_index = store, agreement, state.index
        self._bases, self._opened_at = deque([state], maxlen=BASES_KEPT), state.index
        self._publish(state)
        log.info(
            "voter.recovered", index=consensus.log.last, term=term, snapshot=state.index, digest=digest(state)[:16]
        )

    def _founders(self, entries: list[core_log.Entry], *, founds: bool) -> frozenset[NodeId]:
        """Who voted before anything was agreed on."""
        for entry in entries:
            if entry.kind == "command":
                command = decode(LogEntry, entry.payload).command
                if isinstance(command, AdmitNode):
                    return frozenset({command.node})
        return frozenset({self.own}) if founds else frozenset()

    async def close(self) -> None:
        if self.store is not None:
            await self.store.close()

    @property
    def last_known(self) -> ClusterState:
        """`state`, to be shown. After a start only a leader can say what is committed: until then, all of the log."""
        state = self.state.value
        return self.agreement.tip if self.agreement is not None and state.index == self._opened_at else state

    @property
    def cluster_id(self) -> str:
        """By the log that lies here, also by what is not known to be committed yet; empty where it does not say."""
        return self.agreement.tip.cluster_id if self.agreement is not None else ""

    async def discard(self, *, is_lost: bool = False, keeps_copy: bool = False, older_than: int | None = None) -> None:
        """The log, which others go on with. `is_lost`: what it had promised is gone. `keeps_copy`: it may have what the
        others lack, so that it is put aside. `older_than`: only if it is of an earlier generation."""
        async with self._changing:
            if older_than is None or 0 < self.disk.generation < older_than:
                await self._discard(is_lost=is_lost, keeps_copy=keeps_copy)

    async def _discard(self, *, is_lost: bool, keeps_copy: bool) -> None:
        store, self.store, self.agreement = self.store, None, None
        # What was on its way may be with the others.
        self._fail_waiting(
            NotKnown("this node has no log any more", hint="look whether it is done before you ask again")
        )
        self.state.set(ClusterState(cluster_id=self._cluster_id))
        self.standing.set(Standing(why="it is no member of the log"))
        self.disk = DiskHeld(epoch=self.disk.epoch, generation=0, term=0, last_index=0, is_lost=is_lost)
        if store is not None:
            await store.close()
        if keeps_copy:
            await trio.to_thread.run_sync(_put_aside, self._path)
        await trio.to_thread.run_sync(unlink_log, self._path)
        self._tell_members(Config(voters=frozenset()), False)
        log.info("voter.discarded")

    async def recover(self) -> None:
        """What lies here becomes the whole log, with this node as its only voter, in a new generation. What others had
        agreed on beyond it is lost. NotLeader: there is none. StorageFailed: it is as it was, or fails for good."""
        async with self._changing:
            await self._recover_alone()

    async def _recover_alone(self) -> None:
        agreement, store = self.agreement, self.store
        if self.failed is not None:
            raise _again(self.failed)
        if agreement is None or store is None:
            raise NotLeader("this node has no log", hint="recover the cluster on one that has")
        # From here on it promises nothing to those that it agreed with.
        self.agreement = None
        self._fail_waiting(NotKnown("the cluster is recovered from this node's log", hint="look whether it is done"))
        self.standing.set(Standing(term=agreement.consensus.term, why="the cluster is recovered"))
        while agreement.look_ahead(REPLAYED_AT_ONCE):
            await trio.lowlevel.checkpoint()
        # Of two nodes that are recovered at a time one is to give way.
        generation = self.disk.generation + 1 + secrets.randbelow(GENERATIONS_APART)
        state = gone_on_from(agreement.tip, self.own, generation)
        try:
            blob = await trio.to_thread.run_sync(encode_large, state)
            # One write: it has the generation and the voter, or it is as before.
            await store.save_snapshot(state.index, state.term, blob, keep_entries=0)
        except StorageFailed as error:
            self._latch(error)
            raise
        await store.close()
        await self._open(founds=False)
        log.warning("cluster.recovered", generation=generation, index=state.index)

    # --- what is asked of it ----------------------------------------------------------------------------------------

    @property
    def leads(self) -> bool:
        return self.standing.value.is_settled

    @property
    def electors(self) -> frozenset[NodeId]:
        """Whose votes count, by its copy of the log; empty where it has none."""
        return frozenset() if self.agreement is None else self.agreement.consensus.config.electors

    @property
    def is_elector(self) -> bool:
        """Whether its vote counts."""
        return self.own in self.electors

    @property
    def is_alone(self) -> bool:
        """Whether it is the only one that votes."""
        return self.electors == {self.own}

    @property
    def age_seconds(self) -> float:
        """How old the state here is at most, as a copy of what was agreed: since a leader was heard; before that, since
        its last entry was made."""
        age = self.agreement.consensus.age(now()) if self.agreement is not None else math.inf
        return age if age < math.inf else max(0.0, self.outside.now_utc() - self.last_known.time_utc)

    @property
    def trouble(self) -> str:
        """Why nothing can be written into the log here; empty while it can."""
        if self.failed is not None:
            return "its storage failed, and a placement has to be written down"
        if self.store is not None and self.store.disk_low:
            return "its disk is nearly full, and a placement has to be written down"
        return ""

    @property
    def term(self) -> int:
        return self.standing.value.term

    def now_utc(self) -> float:
        """Cluster time. Where the host's clock was set back since something was agreed on, it goes on by the monotonic
        one: else a block of an hour would last until the clock has caught up."""
        return max(self.outside.now_utc(), self._stamped_utc + now() - self._stamped_at)

    async def propose(self, command: Command) -> Accepted:
        """Commit a command. Returns once it is durable with a majority, and applied here.

        Raises what a Rejected says, NotLeader or StorageFailed (nothing was done), NotKnown (it may be)."""
        return await self.propose_nowait(command).wait()

    def propose_nowait(self, command: Command) -> Proposal:
        """The order of the calls is the order in the log. The answer is the proposal's to tell."""
        proposal = Proposal(command)
        refused = self.refusal(ends_something=isinstance(command, ENDING))
        if refused is not None:
            proposal.resolve(refused)
        else:
            id = self._wait(proposal)
            self._wanted.append(CommandWanted(id=id, command=command, at_utc=self.now_utc()))
            if len(self._wanted) == 1:
                # With what comes until it is looked at.
                self._inbox.put_nowait(CommandsWanted())
        return proposal

    def refusal(self, *, ends_something: bool) -> GpulayerError | None:
        """Why nothing is taken here now."""
        if self.failed is not None:
            return _again(self.failed)
        if self.store is None:
            return NotLeader("this node has no log", hint="ask the leader")
        full = self.store.refusal(ends_something=ends_something)
        nodes = self.state.value.nodes
        if full is not None and len(nodes) > 1 and self.own in nodes:
            # Whoever asked elsewhere would look at the disk there: the path is the same on every host.
            return StorageFailed(
                f"on {nodes[self.own].name}, which leads: {full.message}", hint=full.hint, code=full.code
            )
        return full

    async def read(self) -> None:
        """Until the state here is at least as new as this call (§6.4 of Raft). NotLeader, NotKnown."""
        await self._ask(lambda id: ReadWanted(id=id))

    async def when_placed(self, attempt: AttemptId) -> tuple[Verdict, ...] | None:
        """What each node said then; None: the log has forgotten it."""
        if self.agreement is None:
            return None
        log, replay = self.agreement.consensus.log, self.agreement.replay
        entries = log.slice(log.first, self.state.value.index)
        if not entries:
            return None
        made_again = partial(
            when_placed, attempt, tuple(self._bases), entries, read=partial(decode, LogEntry), replay=replay
        )
        return await trio.to_thread.run_sync(made_again, abandon_on_cancel=True, limiter=self._replays)

    async def change_members(self, voters: frozenset[NodeId], learners: frozenset[NodeId]) -> None:
        """Returns when the change is in the log for good. Refused: it cannot be, now."""
        await self._ask(lambda id: ConfigWanted(id=id, voters=voters, learners=learners))

    def hand_over(self, to: NodeId | None = None) -> None:
        """Somebody else shall lead. What comes of it is told by `standing`."""
        if self.agreement is not None:
            self._id += 1
            self._inbox.put_nowait(TransferWanted(id=self._id, to=to))

    async def _ask(self, event: Callable[[int], AgreementEvent]) -> None:
        if self.failed is not None:
            raise _again(self.failed)
        if self.store is None:
            raise NotLeader("this node has no log", hint="ask the leader")
        question = Proposal(ForgetJobs())  # of which only the answer matters
        self._inbox.put_nowait(event(self._wait(question)))
        await question.wait()

    def _wait(self, proposal: Proposal) -> int:
        self._id += 1
        self._waiting[self._id] = proposal
        return self._id

    # --- what it is told --------------------------------------------------------------------------------------------

    def hear(self, node: NodeId, message: Message) -> None:
        if self.agreement is not None and self.failed is None:
            self._do(Received(source=node, message=message))

    def unreachable(self, node: NodeId, *, refused: bool) -> None:
        if self.agreement is not None and self.failed is None:
            self._inbox.put_nowait(Unreachable(node=node, refused=refused))

    def restarted(self, node: NodeId) -> None:
        """Before anything is heard of this run of it."""
        if self.agreement is not None and self.failed is None:
            self._do(Restarted(node=node))

    def judged(self, node: NodeId, objection: str) -> None:
        """Another member of the log has looked at what this disk held."""
        if objection:
            self.objections[node] = objection
        else:
            self.objections.pop(node, None)
            if self.agreement is not None and not self.disk.is_lost:
                self._inbox.put_nowait(Vouched())

    async def take_snapshot(self, node: NodeId, term: int, session: int, blob: bytes) -> bool:
        """A whole state that a leader has sent; whether it can be read."""
        try:
            state = await trio.to_thread.run_sync(partial(decode, ClusterState, blob, bytes_max=STATE_BYTES_MAX))
            check(state)
        except (DecodeError, AssertionError) as error:
            log.error("snapshot.unreadable", node=node, reason=str(error))
            return False
        if self.agreement is None:
            return False
        self._id += 1
        self._arrived[self._id] = state, blob
        self._inbox.put_nowait(StateArrived(source=node, term=term, session=session, state=state, handle=self._id))
        return True

    # --- life -------------------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """For good."""
        async with trio.open_nursery() as self._nursery:
            self._nursery.start_soon(self._look_at_disk)
            await drive(self, self._inbox, self._perform)

    async def _look_at_disk(self) -> None:
        """Consensus gives up leading on a disk that hangs within seconds. One that hangs for good may come back with
        anything: nothing of it is believed then before a restart has read it."""
        late = 0
        while self.failed is None:
            await next_look(DISK_LOOKS_SECONDS)
            is_late = self.store is not None and self.store.stats().oldest_pending_seconds > HUNG_SECONDS
            # Once may be this process, which stood still itself.
            late = late + 1 if is_late else 0
            if late >= 2:
                self._latch(
                    StorageFailed(
                        f"voter: storage failed: {self._path} has not answered for {HUNG_SECONDS:g} s",
                        hint="this node votes no more until it is restarted; look at the disk first. Replicas go on",
                    )
                )

    @property
    def deadline(self) -> Instant:
        return self.agreement.deadline if self.agreement is not None and self.failed is None else NEVER

    def step(self, event: AgreementEvent | Tick, now: Instant) -> list[AgreementEffect]:
        agreement = self.agreement
        if agreement is None or self.failed is not None:
            self._wanted = []
            return []
        if isinstance(event, CommandsWanted):
            event, self._wanted = CommandsWanted(commands=tuple(self._wanted)), []
        return agreement.step(event, now)

    def _do(self, event: AgreementEvent) -> None:
        """At once, unless others wait before it: each turn of the loop is a tenth of a millisecond, and a commit needs
        one of these on every node."""
        if len(self._inbox) or self._nursery is None:
            self._inbox.put_nowait(event)
            return
        before = self.deadline
        for effect in self.step(event, now()):
            self._perform(effect)
        if self.deadline < before:
            self._inbox.wake()

    def _perform(self, effect: AgreementEffect) -> None:
        match effect:
            case Persist():
                self._persist(effect)
            case Install(seq=seq, base=base, handle=handle):
                arrived, blob = self._arrived.pop(handle)
                self._bases = deque([arrived], maxlen=BASES_KEPT)
                self._arrived.clear()
                self._snapshot_index = base.index
                self._write(
                    lambda done: self._store.save_snapshot_soon(
                        base.index, base.term, blob, keep_entries=TRAILING_ENTRIES, done=done
                    ),
                    Persisted(seq=seq),
                )
            case Send(to=to, message=message):
                self.outside.send(to, message)
            case SendSnapshot():
                assert self._nursery is not None
                self._nursery.start_soon(self._send_snapshot, effect)
            case Advanced(state=state, events=events, plan=plan):
                failpoint("voter.after_append")
                self._publish(state)
                self.outside.on_events(events)
                if plan is not None:
                    self.outside.on_plan(plan)
                if state.index - self._snapshot_index >= self._snapshot_every and not self._is_snapshotting:
                    self._is_snapshotting = True
                    assert self._nursery is not None
                    self._nursery.start_soon(self._snapshot)
            case Decided(id=id, result=result):
                self._resolve(id, error_of(result) if isinstance(result, Rejected) else result)
            case NotDecided():
                self._resolve(effect.id, _not_decided(effect))
            case RoleChanged(role=role, term=term, leader=leader, why=why):
                if role in ("leader", "follower") and role != self.standing.value.role:
                    log.info(
                        f"voter.{'leads' if role == 'leader' else 'follows'}", term=term, leader=leader, reason=why
                    )
                self._stand(why)

    @property
    def _store(self) -> LogStore:
        assert self.store is not None
        return self.store

    def _publish(self, state: ClusterState) -> None:
        if state.time_utc > self._stamped_utc:
            self._stamped_utc, self._stamped_at = state.time_utc, now()
        self.state.set(state)
        self._stand("")
        agreement = self.agreement
        if agreement is not None:
            config = agreement.consensus.log.config
            self._tell_members(config, self.own in config.members)

    def _tell_members(self, config: Config, has_log: bool) -> None:
        if self._members != (config, has_log):
            self._members = config, has_log
            self.outside.on_members(config, has_log)

    def _stand(self, why: str) -> None:
        agreement = self.agreement
        if agreement is None:
            return
        consensus, before = agreement.consensus, self.standing.value
        is_settled = consensus.is_settled and agreement.state.term == consensus.term
        found = Standing(
            role=consensus.role,
            term=consensus.term,
            leader=consensus.leader,
            is_settled=is_settled,
            why=why or before.why,
        )
        if found != before:
            self.standing.set(found)

    def _resolve(self, id: int, answer: Accepted | GpulayerError) -> None:
        proposal = self._waiting.pop(id, None)
        if proposal is not None:
            proposal.resolve(answer)

    def _fail_waiting(self, error: GpulayerError) -> None:
        waiting, self._waiting = self._waiting, {}
        for proposal in waiting.values():
            proposal.resolve(type(error)(error.message, hint=error.hint, code=error.code))

    # --- the disk ---------------------------------------------------------------------------------------------------

    def _persist(self, wanted: Persist) -> None:
        hard = HardState(
            cluster_id=self._cluster_id,
            generation=self.disk.generation,
            term=wanted.term,
            voted_for=wanted.voted_for,
        )
        entries = [_stored(entry) for entry in wanted.entries]
        self._write(
            lambda done: self._store.append_soon(
                entries, hard_state=hard, truncate_from=wanted.truncate_from, done=done
            ),
            Persisted(seq=wanted.seq),
        )

    def _write(
        self, begin: Callable[[Callable[[StorageFailed | ValueError | None], None]], None], then: AgreementEvent
    ) -> None:
        def done(error: StorageFailed | ValueError | None) -> None:
            if isinstance(error, ValueError):
                raise error  # our mistake: the log would not be one any more
            if error is not None:
                self._latch(error)
            elif self.failed is None:
                self._do(then)

        try:
            begin(done)
        except StorageFailed as error:
            self._latch(error)

    def _latch(self, error: StorageFailed) -> None:
        """Nobody knows what is on the disk now: this node promises nothing any more."""
        if self.failed is not None:
            return
        self.failed = error
        log.error("voter.storage_failed", reason=error.message, hint=error.hint)
        # Other voters may have it, and so may this disk.
        self._fail_waiting(NotKnown(error.message, hint="look whether it is done before you ask again"))
        self.standing.set(Standing(role="failed", term=self.standing.value.term, why=error.message))

    async def _snapshot(self) -> None:
        """The whole state, so that old entries can go."""
        try:
            # Events of entries that the snapshot replaces could not be derived again.
            await self.outside.before_snapshot()
            state = self.state.value
            # In a thread: 10,000 jobs take a quarter of a second to encode. The value is frozen.
            blob = await trio.to_thread.run_sync(encode_large, state)
            if state.index > self._snapshot_index and self.store is not None:
                await self.store.save_snapshot(state.index, state.term, blob, keep_entries=TRAILING_ENTRIES)
                self._snapshot_index = state.index
                self._bases.append(state)
                self._inbox.put_nowait(SnapshotMade(index=state.index))
                log.info("voter.snapshot", index=state.index, jobs=len(state.jobs))
        except StorageFailed as error:
            self._latch(error)
        except ValueError:
            log.info("voter.snapshot_not_needed", index=state.index)  # a newer one has come from the leader meanwhile
        finally:
            self._is_snapshotting = False

    async def _send_snapshot(self, wanted: SendSnapshot) -> None:
        ok = False
        if self.outside.send_snapshot is not None:
            blob = await trio.to_thread.run_sync(encode_large, self.state.value)
            ok = await self.outside.send_snapshot(wanted, blob)
        self._inbox.put_nowait(SnapshotSent(to=wanted.to, session=wanted.session, index=wanted.index, ok=ok))


def _put_aside(path: Path) -> None:
    # One that could not be read was not closed either: a part of it is in its write-ahead log.
    for suffix in ("", "-wal"):
        with suppress(FileNotFoundError):
            Path(f"{path}{suffix}").replace(path.with_name(f"log-given-up.db{suffix}"))


def unlink_log(path: Path) -> None:
    """All files of one that is closed. OSError."""
    for suffix in ("", "-wal", "-shm", "-journal", PROMISED):
        Path(f"{path}{suffix}").unlink(missing_ok=True)


def _written(entry: LogEntry) -> bytes:
    """ValueError: the log cannot hold it."""
    payload = encode(entry)
    if len(payload) > ENTRY_BYTES_MAX:
        raise ValueError(f"it has {len(payload)} bytes, an entry {ENTRY_BYTES_MAX} at most")
    return payload


def _stored(entry: core_log.Entry) -> Entry:
    payload = entry.payload if entry.config is None else encode(entry.config)
    return Entry(index=entry.index, term=entry.term, kind=entry.kind, payload=payload)


def _entry_of(path: Path, stored: Entry) -> core_log.Entry:
    match stored.kind:
        case "command" | "noop":
            return core_log.Entry(index=stored.index, term=stored.term, kind=stored.kind, payload=stored.payload)
        case "config":
            try:
                config = decode(Config, stored.payload)
            except DecodeError as error:
                raise _unreadable(path, f"entry {stored.index}", error) from error
            return core_log.Entry(index=stored.index, term=stored.term, kind="config", config=config)
        case _:
            raise _unreadable(path, f"entry {stored.index}", ValueError(f"it is of kind {stored.kind!r}"))


def _not_decided(answer: NotDecided) -> GpulayerError:
    match answer.code:
        case "unknown":
            return NotKnown(answer.text, hint="look whether it is done before you ask again")
        case "refused":
            return Refused(answer.text, hint="try again later")
        case "too_much":
            return NotLeader(answer.text, hint="try again in a moment", code="busy")
        case _:
            return NotLeader(answer.text, hint="ask again")


def error_of(rejected: Rejected) -> GpulayerError:
    kinds = {"not_found": NotFound, "invalid_request": InvalidRequest}
    kind = kinds.get(rejected.code, BY_CODE.get(rejected.code, Refused))
    return kind(rejected.message, hint=rejected.hint, code=rejected.code)


def _again(error: StorageFailed) -> StorageFailed:
    """A new exception with the same words, because one raised twice collects both callers' tracebacks."""
    return StorageFailed(error.message, hint=error.hint, code=error.code)


def _unreadable(path: Path, what: str, error: Exception) -> StorageFailed:
    return StorageFailed(
        f"{path}: {what} cannot be read: {error}",
        hint="it was written by another version of gpulayer, or damaged; start that version, or restore a backup",
    )

"""This node's copy of the log and its part in agreeing on it: core/replicated_state.py with a disk and links.

Nothing is acted on before it is committed. A node that is no member of the log has an empty one, and gets it when
a leader wants to have it there; one that was taken out of the members throws it away. The first write that fails ends
all of this for good, and nothing else of the node: its replicas run on, others vote (lifecycle of a voter's disk, P10).
"""

from __future__ import annotations

import math
import secrets
from collections.abc import Awaitable, Callable
from pathlib import Path

import structlog
import trio
from msgspec import Struct

from gpulayer.core.base import Tick
from gpulayer.core.cluster.applied import Accepted
from gpulayer.core.cluster.apply import check
from gpulayer.core.cluster.commands import (
    Command,
    ForgetJobs,
)
from gpulayer.core.cluster.recovery import gone_on_from
from gpulayer.core.consensus.configuration import Config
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
from gpulayer.core.consensus.startup import recovery_generation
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
)
from gpulayer.model.cluster import ClusterState
from gpulayer.model.errors import GpulayerError, StorageFailed
from gpulayer.model.event import Event
from gpulayer.model.ids import AttemptId, NodeId
from gpulayer.model.units import NEVER, Instant
from gpulayer.node.raft.log_files import decode_state, load_log, replay, set_log_aside, stored_entry, unlink_log
from gpulayer.node.raft.proposals import ENDING, NotKnown, NotLeader, PendingProposals, Proposal
from gpulayer.node.raft.proposals import error_of as error_of
from gpulayer.node.raft.snapshots import TRAILING_ENTRIES, Snapshots
from gpulayer.runtime.drive import Inbox, drive, now
from gpulayer.runtime.failpoints import failpoint
from gpulayer.runtime.storage.raft_store import HardState, LogStore, open_store
from gpulayer.runtime.ticks import next_look
from gpulayer.runtime.watch import Watch
from gpulayer.wire.codec import DecodeError, digest, encode_large

log = structlog.get_logger()

# A disk that has not answered for so long is taken for one that has failed.
HUNG_SECONDS = 10.0
DISK_LOOKS_SECONDS = 1.0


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
        self._disk_free_min_mib = disk_free_min_mib
        self._inbox: Inbox[AgreementEvent] = Inbox()
        self._changing = trio.Lock()
        """Held while the log is opened, thrown away or recovered."""
        self._wanted: list[CommandWanted] = []
        self._pending = PendingProposals()
        self._snapshots = Snapshots(snapshot_every)
        self._stamped_utc, self._stamped_at = 0.0, now()
        """The newest time that was agreed on, and when it came."""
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
            loaded = await load_log(
                self._path, recovered, own=self.own, may_bootstrap=founds, generation=generation, profile=self._profile
            )
        except BaseException:
            with trio.CancelScope(shield=True):
                await store.close()
            raise
        consensus, state = loaded.agreement.consensus, loaded.agreement.state
        self.missing = loaded.missing or self.missing
        self._cluster_id = self._cluster_id or loaded.cluster_id
        term, index = consensus.term, consensus.log.last
        self.disk = DiskHeld(
            epoch=self.disk.epoch, generation=loaded.generation, term=term, last_index=index, is_lost=is_lost
        )
        self.store, self.agreement, self._opened_at = store, loaded.agreement, state.index
        self._snapshots.start_from(state)
        self._publish(state)
        log.info("voter.recovered", index=index, term=term, snapshot=state.index, digest=digest(state)[:16])
        self._inbox.put_nowait(CommandsWanted())  # the loop sleeps by what there was before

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
        self._pending.fail_all(
            NotKnown("this node has no log any more", hint="look whether it is done before you ask again")
        )
        self.state.set(ClusterState(cluster_id=self._cluster_id))
        self.standing.set(Standing(why="it is no member of the log"))
        self.disk = DiskHeld(epoch=self.disk.epoch, generation=0, term=0, last_index=0, is_lost=is_lost)
        if store is not None:
            await store.close()
        if keeps_copy:
            await trio.to_thread.run_sync(set_log_aside, self._path)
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
        self._pending.fail_all(
            NotKnown("the cluster is recovered from this node's log", hint="look whether it is done")
        )
        self.standing.set(Standing(term=agreement.consensus.term, why="the cluster is recovered"))
        await replay(agreement)
        generation = recovery_generation(self.disk.generation, secrets.SystemRandom())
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
            id = self._pending.add(proposal)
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
        return await self._snapshots.when_placed(attempt, self.agreement, self.state.value.index)

    async def change_members(self, voters: frozenset[NodeId], learners: frozenset[NodeId]) -> None:
        """Returns when the change is in the log for good. Refused: it cannot be, now."""
        await self._ask(lambda id: ConfigWanted(id=id, voters=voters, learners=learners))

    def hand_over(self, to: NodeId | None = None) -> None:
        """Somebody else shall lead. What comes of it is told by `standing`."""
        if self.agreement is not None:
            self._inbox.put_nowait(TransferWanted(id=self._pending.next_id(), to=to))

    async def _ask(self, event: Callable[[int], AgreementEvent]) -> None:
        if self.failed is not None:
            raise _again(self.failed)
        if self.store is None:
            raise NotLeader("this node has no log", hint="ask the leader")
        question = Proposal(ForgetJobs())  # of which only the answer matters
        self._inbox.put_nowait(event(self._pending.add(question)))
        await question.wait()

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
            state = await decode_state(blob)
            check(state)
        except (DecodeError, AssertionError) as error:
            log.error("snapshot.unreadable", node=node, reason=str(error))
            return False
        if self.agreement is None:
            return False
        handle = self._pending.next_id()
        self._snapshots.hold(handle, state, blob)
        self._inbox.put_nowait(StateArrived(source=node, term=term, session=session, state=state, handle=handle))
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
                blob = self._snapshots.install(handle)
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
                if self._snapshots.is_due(state):
                    self._snapshots.is_saving = True
                    assert self._nursery is not None
                    self._nursery.start_soon(self._snapshot)
            case Decided() | NotDecided():
                self._pending.resolve(effect)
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

    # --- the disk ---------------------------------------------------------------------------------------------------

    def _persist(self, wanted: Persist) -> None:
        hard = HardState(
            cluster_id=self._cluster_id,
            generation=self.disk.generation,
            term=wanted.term,
            voted_for=wanted.voted_for,
        )
        entries = [stored_entry(entry) for entry in wanted.entries]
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
        self._pending.fail_all(NotKnown(error.message, hint="look whether it is done before you ask again"))
        self.standing.set(Standing(role="failed", term=self.standing.value.term, why=error.message))

    async def _snapshot(self) -> None:
        """The whole state, so that old entries can go."""
        try:
            # Events of entries that the snapshot replaces could not be derived again.
            await self.outside.before_snapshot()
            state = self.state.value
            if await self._snapshots.save(state, lambda: self.store):
                self._inbox.put_nowait(SnapshotMade(index=state.index))
        except StorageFailed as error:
            self._latch(error)
        finally:
            self._snapshots.is_saving = False

    async def _send_snapshot(self, wanted: SendSnapshot) -> None:
        ok = False
        if self.outside.send_snapshot is not None:
            blob = await trio.to_thread.run_sync(encode_large, self.state.value)
            ok = await self.outside.send_snapshot(wanted, blob)
        self._inbox.put_nowait(SnapshotSent(to=wanted.to, session=wanted.session, index=wanted.index, ok=ok))


def _again(error: StorageFailed) -> StorageFailed:
    """A new exception with the same words, because one raised twice collects both callers' tracebacks."""
    return StorageFailed(error.message, hint=error.hint, code=error.code)

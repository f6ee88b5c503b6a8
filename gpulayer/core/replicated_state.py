"""The log and what it means: consensus, and the state that its entries make, as one machine.

Stands on consensus and cluster. A leader judges a command before it has a place in the log, against the state that all
before it will have made; what is refused, or was done before, costs no entry. Nobody is answered before everything
that the answer stands on is committed, and no "no" is given by a leader that may have been replaced: it is a read.

Bytes are others' business: how an entry is written is handed in.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from typing import Literal, TypeAlias, assert_never

from msgspec import Struct
from msgspec.structs import replace

from gpulayer.core.base import Tick
from gpulayer.core.cluster.applied import Accepted, Applied, Rejected, Result
from gpulayer.core.cluster.apply import apply
from gpulayer.core.cluster.commands import Command, CommitPlan, LogEntry
from gpulayer.core.cluster.feature_levels import rejection
from gpulayer.core.consensus.configuration import Config
from gpulayer.core.consensus.core import Consensus
from gpulayer.core.consensus.log import Base, Entry
from gpulayer.core.consensus.messages import (
    Apply,
    ConfigWanted,
    ConsensusEvent,
    Declined,
    Install,
    Persist,
    Persisted,
    Proposed,
    ProposedTogether,
    ReadReady,
    ReadWanted,
    Received,
    Restarted,
    RoleChanged,
    Send,
    SendSnapshot,
    SnapshotArrived,
    SnapshotMade,
    SnapshotSent,
    Taken,
    TransferWanted,
    Unreachable,
    Vouched,
)
from gpulayer.model.cluster import ClusterState
from gpulayer.model.event import Event
from gpulayer.model.ids import NodeId
from gpulayer.model.units import Instant

# Decisions that wait for a majority. Consensus takes fewer commands than that.
PENDING_MAX = 20_000
# States before the newest one, for plans that were made from them. Between a plan and its entry there are mostly two or
# three others; of ten thousand jobs each state takes half a megabyte of its own.
RECENT_MAX = 16


class CommandWanted(Struct, frozen=True, kw_only=True):
    """Commit this. `at_utc`: the clock of whoever proposes, for cluster time. Answered by Decided or NotDecided."""

    id: int
    command: Command
    at_utc: float


class StateArrived(Struct, frozen=True, kw_only=True):
    """A whole state that a leader has sent, and what the shell calls it."""

    source: NodeId
    term: int
    session: int
    state: ClusterState
    handle: int


class CommandsWanted(Struct, frozen=True, kw_only=True):
    """Several that came together: they are written, and sent to the others, together."""

    commands: tuple[CommandWanted, ...] = ()


AgreementEvent: TypeAlias = (
    Received
    | Persisted
    | CommandWanted
    | CommandsWanted
    | ReadWanted
    | ConfigWanted
    | TransferWanted
    | SnapshotMade
    | SnapshotSent
    | StateArrived
    | Unreachable
    | Restarted
    | Vouched
    | Tick
)


class Decided(Struct, frozen=True, kw_only=True):
    """A command is committed, or refused for good by what is committed. Of a read or a change of voters: `result` is an
    empty Accepted, and the state here is at least as new as the asking, or has the change."""

    id: int
    result: Result


class NotDecided(Struct, frozen=True, kw_only=True):
    """`unknown`: it may be in the log, or not. Any other code: it is not, and never will be."""

    id: int
    code: Literal["not_leader", "transferring", "too_much", "refused", "unknown"]
    text: str
    leader: NodeId | None = None


class PlanMade(Struct, frozen=True, kw_only=True):
    """A plan of the log, with the state that it was made from."""

    before: ClusterState
    command: CommitPlan


class Advanced(Struct, frozen=True, kw_only=True):
    """What was agreed makes this of the state. `events`: of the entries, in their order. `plan`: the newest one of
    another node, if what it was made from is still here."""

    state: ClusterState
    events: tuple[Event, ...] = ()
    plan: PlanMade | None = None


AgreementEffect: TypeAlias = Persist | Install | Send | SendSnapshot | RoleChanged | Advanced | Decided | NotDecided


class _Pending(Struct, frozen=True):
    """An answer that stands on the entry at `index` being that of `term`."""

    index: int
    term: int
    id: int
    result: Result


def config_of(state: ClusterState) -> Config:
    return Config(voters=state.voters, outgoing=state.outgoing, learners=state.standbys)


def base_of(state: ClusterState) -> Base:
    """What a snapshot of this state stands for in the log."""
    return Base(index=state.index, term=state.term, config=config_of(state))


class Agreement:
    """`state`: as of `consensus.log.base`; the entries behind it come to be applied as they are found committed.

    `read`: the command of an entry's payload. It raises what it likes where it cannot: this node cannot go on then.
    """

    def __init__(
        self,
        consensus: Consensus,
        state: ClusterState,
        *,
        write: Callable[[LogEntry], bytes],
        read: Callable[[bytes], LogEntry],
    ) -> None:
        """`write` raises ValueError for a command that the log cannot hold."""
        self.consensus = consensus
        self.state = state
        self._write, self._read = write, read
        self._tip: ClusterState | None = None
        """What the state will be when the log up to there is committed. One, and none for each entry before it: a state
        of ten thousand jobs has tables of half a megabyte."""
        self._tip_events: list[Event] = []
        """Of the entries between the state and the tip."""
        self._pending: deque[_Pending] = deque()
        """In the order of their indexes."""
        self._doubted: dict[int, _Pending] = {}
        """What is refused, until it is sure that this node still led when it was asked."""
        self._reads: list[tuple[int, int]] = []
        """(index to be read at, id) of reads that wait for entries."""
        self._effects: list[AgreementEffect] = []
        self._events: list[Event] = []
        self._plan: PlanMade | None = None
        self._recent: deque[ClusterState] = deque(maxlen=RECENT_MAX)
        """The newest states of a node that follows, one for each entry."""

    @property
    def deadline(self) -> Instant:
        return self.consensus.deadline

    def step(self, event: AgreementEvent, now: Instant) -> list[AgreementEffect]:
        before = self.state
        match event:
            case CommandWanted():
                self._want((event,), now)
            case CommandsWanted(commands=commands):
                self._want(commands, now)
            case StateArrived():
                self._arrived(event, now)
            case _:
                self._follow(event, now)
        if self.state is not before:
            # At its place among the effects: behind what has to be on the disk, before whoever waited for it is told.
            place = next((at for at, each in enumerate(self._effects) if isinstance(each, Decided)), len(self._effects))
            self._effects.insert(place, Advanced(state=self.state, events=tuple(self._events), plan=self._plan))
            self._events, self._plan = [], None
        effects, self._effects = self._effects, []
        return effects

    # --- commands -------------------------------------------------------------------------------------------------

    def _want(self, commands: Sequence[CommandWanted], now: Instant) -> None:
        consensus = self.consensus
        if consensus.role != "leader":
            text = "this node does not lead"
            self._effects += [
                NotDecided(id=wanted.id, code="not_leader", text=text, leader=consensus.leader) for wanted in commands
            ]
            return
        tip, proposed, doubted = self._look_ahead(), list[Proposed](), list[_Pending]()
        for wanted in commands:
            if len(self._pending) + len(self._doubted) >= PENDING_MAX:
                text = f"{PENDING_MAX} commands wait for a majority already"
                self._effects.append(NotDecided(id=wanted.id, code="too_much", text=text))
                continue
            stamp = max(tip.time_utc, wanted.at_utc)
            entry = LogEntry(index=tip.index + 1, term=consensus.term, at_utc=stamp, command=wanted.command)
            applied = apply(tip, entry)
            if isinstance(applied.result, Rejected) or applied.result.replayed:
                doubted.append(_Pending(tip.index, tip.term, wanted.id, applied.result))
                continue
            if (too_new := rejection(wanted.command, tip.feature_level)) is not None:
                doubted.append(_Pending(tip.index, tip.term, wanted.id, too_new))
                continue
            try:
                payload = self._write(entry)
            except ValueError as error:
                # One command that is no good must not take the voter away from all others.
                refused = Rejected(
                    code="invalid_request", message=f"the log cannot hold it: {error}", hint="report it, please"
                )
                doubted.append(_Pending(tip.index, tip.term, wanted.id, refused))
                continue
            self._tip = tip = applied.state
            self._tip_events += applied.events
            self._pending.append(_Pending(entry.index, entry.term, wanted.id, applied.result))
            proposed.append(Proposed(id=wanted.id, term=entry.term, payload=payload))
        if proposed:
            self._follow(ProposedTogether(proposed=tuple(proposed)), now)
        for pending in doubted:
            # A "no" of a leader that was replaced may be of yesterday.
            self._doubted[pending.id] = pending
            self._follow(ReadWanted(id=pending.id), now)

    def look_ahead(self, entries_max: int) -> bool:
        """Applies so many entries of the log in advance. Whether there are more: for a start, with its thousands."""
        log, tip = self.consensus.log, self._valid_tip()
        upto = min(log.last, tip.index + entries_max)
        for entry in log.slice(tip.index + 1, upto):
            applied = self._applied(tip, entry)
            tip = applied.state
            self._tip_events += applied.events
        self._tip = tip
        return upto < log.last

    def _look_ahead(self) -> ClusterState:
        """The state with all of the log applied, what others have left in it included."""
        self.look_ahead(self.consensus.log.last)
        assert self._tip is not None
        return self._tip

    @property
    def tip(self) -> ClusterState:
        """As look_ahead() has left it."""
        return self._valid_tip()

    def _valid_tip(self) -> ClusterState:
        """Where the log is still the one that it was made of; else the state, which always is."""
        tip = self._tip
        if tip is None or tip.index < self.state.index or self.consensus.log.term_at(tip.index) != tip.term:
            self._tip, self._tip_events = None, []
            return self.state
        return tip

    # --- consensus ------------------------------------------------------------------------------------------------

    def _follow(self, event: ConsensusEvent, now: Instant) -> None:
        for effect in self.consensus.step(event, now):
            match effect:
                case Apply(entries=entries):
                    self._apply(entries)
                    self._read_on()
                case Taken():
                    if isinstance(event, ConfigWanted):
                        self._pending.append(_Pending(effect.index, effect.term, effect.id, Accepted()))
                case Declined():
                    self._declined(effect)
                case ReadReady(id=id, index=index):
                    self._ready(id, index)
                case Persist() | Install() | Send() | SendSnapshot() | RoleChanged():
                    self._effects.append(effect)
                case _:
                    assert_never(effect)

    def _apply(self, entries: Sequence[Entry]) -> None:
        assert entries[0].index == self.state.index + 1, (entries[0].index, self.state.index)
        tip, last = self._valid_tip(), entries[-1].index
        if self.state.index < tip.index <= last:
            self.state = tip
            self._events += self._tip_events
            self._tip, self._tip_events = None, []
        for entry in entries:
            if entry.index > self.state.index:
                applied = self._applied(self.state, entry)
                self._recent.append(self.state)
                self.state = applied.state
                self._look_for_plan(entry)
                self._events += applied.events
                # The tip is made of the same entries, and tells their events no more.
                del self._tip_events[: len(applied.events)]
            while self._pending and self._pending[0].index <= entry.index:
                self._answer(self._pending.popleft(), entry.term)

    def _look_for_plan(self, entry: Entry) -> None:
        """After it was applied."""
        planned_at = self.state.planned_at
        if planned_at == self._recent[-1].planned_at:
            return
        command = self._read(entry.payload).command
        before = next((state for state in self._recent if state.index == planned_at), None)
        if before is not None and isinstance(command, CommitPlan):
            self._plan = PlanMade(before=before, command=command)

    def _answer(self, pending: _Pending, term: int) -> None:
        """The entry that it stands on is committed, or another in its place."""
        if pending.term == term:
            self._effects.append(Decided(id=pending.id, result=pending.result))
        else:
            text = "another node leads since, and its log does not have it"
            self._effects.append(NotDecided(id=pending.id, code="not_leader", text=text, leader=self.consensus.leader))

    def _applied(self, state: ClusterState, entry: Entry) -> Applied:
        if entry.kind == "command":
            return apply(state, replace(self._read(entry.payload), index=entry.index, term=entry.term))
        state = replace(state, index=entry.index, term=entry.term)
        if entry.config is not None:
            config = entry.config
            state = replace(state, voters=config.voters, outgoing=config.outgoing, standbys=config.learners)
        return Applied(state=state, result=Accepted())

    def replay(self, state: ClusterState, entries: Sequence[Entry]) -> ClusterState:
        """What they make of a state before them. Changes nothing here, and may take its time in a thread."""
        for entry in entries:
            state = self._applied(state, entry).state
        return state

    def _declined(self, declined: Declined) -> None:
        self._doubted.pop(declined.id, None)
        if any(pending.id == declined.id for pending in self._pending):
            # It was judged a moment ago and did not get its place; nor did those after it.
            self._pending = deque(pending for pending in self._pending if pending.id != declined.id)
            self._tip, self._tip_events = None, []
        self._effects.append(NotDecided(id=declined.id, code=declined.code, text=declined.text, leader=declined.leader))

    # --- reads ----------------------------------------------------------------------------------------------------

    def _ready(self, id: int, index: int) -> None:
        doubted = self._doubted.pop(id, None)
        if doubted is None:
            self._reads.append((index, id))
            self._read_on()
        elif doubted.index <= self.state.index:
            # Committed since, and nobody else has led: else the read would have been declined.
            self._effects.append(Decided(id=id, result=doubted.result))
        else:
            self._pending.append(doubted)
            self._pending = deque(sorted(self._pending, key=lambda pending: pending.index))

    def _read_on(self) -> None:
        ready = [id for index, id in self._reads if index <= self.state.index]
        if ready:
            self._reads = [read for read in self._reads if read[0] > self.state.index]
            self._effects += [Decided(id=id, result=Accepted()) for id in ready]

    # --- snapshots ------------------------------------------------------------------------------------------------

    def _arrived(self, arrived: StateArrived, now: Instant) -> None:
        commit = self.consensus.commit
        base = base_of(arrived.state)
        event = SnapshotArrived(
            source=arrived.source, term=arrived.term, session=arrived.session, base=base, handle=arrived.handle
        )
        self._follow(event, now)
        if self.consensus.commit > commit and self.consensus.log.base == base:
            self.state, self._tip, self._tip_events = arrived.state, None, []
            while self._pending and self._pending[0].index <= base.index:
                pending = self._pending.popleft()
                text = "another node leads since; whether its log has it cannot be told here any more"
                self._effects.append(NotDecided(id=pending.id, code="unknown", text=text))
            self._read_on()

    def is_surplus(self, *, was_member: bool, is_unheard: bool) -> bool:
        """Whether this log is one too many, and to be thrown away. `was_member`: the node was one by it. `is_unheard`:
        somebody leads, and has long said nothing of the log to this node."""
        consensus = self.consensus
        if consensus.role == "leader":
            return False
        if consensus.is_removed:
            return True
        if consensus.own in consensus.config.electors:
            return False
        if was_member and consensus.own not in consensus.config.members:
            return consensus.log.config_index <= consensus.commit
        return is_unheard

    def check(self) -> None:
        """Asserts what must hold between two steps."""
        self.consensus.check()
        assert self.state.index == self.consensus.commit, (self.state.index, self.consensus.commit)
        assert [each.index for each in self._pending] == sorted(each.index for each in self._pending)
        assert all(pending.index > self.state.index for pending in self._pending)

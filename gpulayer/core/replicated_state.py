"""Combine Raft (consensus/) and the cluster state machine (cluster/) into one replicated state machine.

The leader validates a command before appending it, against the state that all earlier entries will produce. Rejected
and replayed commands therefore need no log entry.

Invariants:
- No result is returned before every entry that it depends on is committed.
- A rejection is a linearizable read, so a deposed leader never returns one.

The caller provides the functions that encode and decode entries.
"""

from collections import deque
from collections.abc import Callable, Sequence
from typing import Literal, assert_never

from msgspec import Struct
from msgspec.structs import replace

from gpulayer.core.base import Tick
from gpulayer.core.cluster.applied import Accepted, Applied, Rejected, Result
from gpulayer.core.cluster.apply import apply
from gpulayer.core.cluster.commands import Command, CommitPlan, LogEntry
from gpulayer.core.cluster.nodes.feature_levels import pause_rejection, rejection, waits_for_raise
from gpulayer.core.cluster.request_limits import obstacle_to_request
from gpulayer.core.consensus import messages as raft
from gpulayer.core.consensus.configuration import Config
from gpulayer.core.consensus.core import Consensus
from gpulayer.core.consensus.log import Base, Entry
from gpulayer.core.usage.meter import UsageChange, hold_changes, interrupted_holds, refunds_of
from gpulayer.model.ids import NodeId
from gpulayer.model.state.cluster import ClusterState
from gpulayer.model.state.event import Event
from gpulayer.model.units import Instant

# The limit on results that are waiting for a quorum. Raft's own limit on commands is lower.
PENDING_MAX = 20_000
# How many past states are kept for checking plans. A plan usually commits two or three entries after its base. With
# 10,000 jobs, each state costs half a megabyte.
RECENT_MAX = 16
# Each holds a state, of up to 0.5 MB.
PROPOSED_MAX = 32


class CommandWanted(Struct, frozen=True, kw_only=True):
    """Propose a command. `at_utc` is the proposer's clock, for cluster time. Answered by Decided or NotDecided."""

    id: int
    command: Command
    at_utc: float
    by: str = ""


class StateArrived(Struct, frozen=True, kw_only=True):
    """A snapshot from the leader. `handle` identifies it to the shell."""

    source: NodeId
    term: int
    session: int
    state: ClusterState
    handle: int


class CommandsWanted(Struct, frozen=True, kw_only=True):
    """A batch of commands, which are persisted and replicated together."""

    commands: tuple[CommandWanted, ...] = ()


type ReplicatedStateEvent = (
    raft.Received
    | raft.Persisted
    | CommandWanted
    | CommandsWanted
    | raft.ReadWanted
    | raft.ConfigWanted
    | raft.TransferWanted
    | raft.SnapshotMade
    | raft.SnapshotSent
    | StateArrived
    | raft.Unreachable
    | raft.Restarted
    | raft.Vouched
    | raft.Strained
    | Tick
)


class Decided(Struct, frozen=True, kw_only=True):
    """A command was committed, or definitively rejected by the committed state.

    For a read or a configuration change, `result` is an empty Accepted, and the local state is now up to date.
    """

    id: int
    result: Result


class NotDecided(Struct, frozen=True, kw_only=True):
    """A request failed. With code `unknown` it may still commit; with any other code it never will."""

    id: int
    code: Literal["not_leader", "transferring", "too_much", "refused", "unknown"]
    text: str
    leader: NodeId | None = None


class PlanMade(Struct, frozen=True, kw_only=True):
    """A committed plan, with the state that it was made from."""

    before: ClusterState
    command: CommitPlan


class Advanced(Struct, frozen=True, kw_only=True):
    """The committed state has advanced. `events` are in log order.

    `plan` is the latest plan made by another node, if its base state is still available.
    """

    state: ClusterState
    events: tuple[Event, ...] = ()
    plan: PlanMade | None = None
    holds: tuple[UsageChange, ...] | None = ()
    """The GPU holds that the entries began, ended and refunded, in log order; None if the state is from a snapshot."""


type ReplicatedStateEffect = (
    raft.Persist | raft.Install | raft.Send | raft.SendSnapshot | raft.RoleChanged | Advanced | Decided | NotDecided
)


class _Pending(Struct, frozen=True):
    """A result that is valid if the entry at `index` commits with `term`."""

    index: int
    term: int
    id: int
    result: Result


def _outputs(before: ClusterState, applied: Applied) -> list[Event | UsageChange]:
    if applied.events and (event := applied.events[0]).kind == "clock.jumped":
        return [event, *interrupted_holds(applied.state, max(before.time_utc, float(dict(event.data)["since_utc"])))]
    return [*applied.events, *hold_changes(before, applied.state), *refunds_of(before, applied.state)]


def config_of(state: ClusterState) -> Config:
    return Config(voters=state.voters, outgoing=state.outgoing, learners=state.standbys)


def base_of(state: ClusterState) -> Base:
    """Return the log position and configuration that a snapshot of this state replaces."""
    return Base(index=state.index, term=state.term, config=config_of(state))


class ReplicatedState:
    """One node's replicated state machine.

    `state` is the state at `consensus.log.base`. `read` decodes an entry; any exception from it is fatal to this node.
    """

    def __init__(
        self,
        consensus: Consensus,
        state: ClusterState,
        *,
        write: Callable[[LogEntry], bytes],
        read: Callable[[bytes], LogEntry],
    ) -> None:
        """`write` encodes an entry, and raises ValueError if it cannot."""
        self.consensus = consensus
        self.state = state
        self._write = write
        self._read = read
        self._tip: ClusterState | None = None
        """The state after the uncommitted entries."""
        self._tip_events: list[Event | UsageChange] = []
        """The events and hold changes of the entries between `state` and the tip."""
        self._proposed: deque[tuple[bytes, Applied]] = deque(maxlen=PROPOSED_MAX)
        """The payloads and results of the latest proposals, which a busy leader would otherwise apply twice."""
        self._pending: deque[_Pending] = deque()
        """Sorted by index."""
        self._unconfirmed: dict[int, _Pending] = {}
        """Results without a log entry, held until a read confirms that this node was still the leader."""
        self._reads: list[tuple[int, int]] = []
        """The (read index, id) of reads that are waiting for entries to be applied."""
        self._effects: list[ReplicatedStateEffect] = []
        self._events: list[Event | UsageChange] = []
        self._has_installed = False
        self._plan: PlanMade | None = None
        self._recent: deque[ClusterState] = deque(maxlen=RECENT_MAX)
        """A follower's most recent states, one per entry."""

    @property
    def deadline(self) -> Instant:
        return self.consensus.deadline

    def step(self, event: ReplicatedStateEvent, now: Instant) -> list[ReplicatedStateEffect]:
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
            # Advanced must follow the disk writes and precede the results.
            place = next((at for at, each in enumerate(self._effects) if isinstance(each, Decided)), len(self._effects))
            events = tuple(each for each in self._events if isinstance(each, Event))
            holds = (
                None if self._has_installed else tuple(each for each in self._events if isinstance(each, UsageChange))
            )
            self._effects.insert(place, Advanced(state=self.state, events=events, plan=self._plan, holds=holds))
            self._events = []
            self._plan = None
            self._has_installed = False
        effects = self._effects
        self._effects = []
        return effects

    # --- commands -------------------------------------------------------------------------------------------------

    def _want(self, commands: Sequence[CommandWanted], now: Instant) -> None:
        consensus = self.consensus
        if consensus.role != "leader":
            text = "this node is not the leader"
            self._effects += [
                NotDecided(id=wanted.id, code="not_leader", text=text, leader=consensus.leader) for wanted in commands
            ]
            return
        tip = self._look_ahead()
        proposed = list[raft.Proposed]()
        unconfirmed = list[_Pending]()
        for wanted in commands:
            if len(self._pending) + len(self._unconfirmed) >= PENDING_MAX:
                text = f"{PENDING_MAX} commands are already waiting for a quorum"
                self._effects.append(NotDecided(id=wanted.id, code="too_much", text=text))
                continue
            if waits_for_raise(tip, wanted.command, is_requested=bool(wanted.by)):
                unconfirmed.append(_Pending(tip.index, tip.term, wanted.id, pause_rejection()))
                continue
            stamp = max(tip.time_utc, wanted.at_utc)
            entry = LogEntry(
                index=tip.index + 1, term=consensus.term, at_utc=stamp, command=wanted.command, by=wanted.by
            )
            applied = apply(tip, entry)
            if isinstance(applied.result, Rejected) or applied.result.replayed:
                unconfirmed.append(_Pending(tip.index, tip.term, wanted.id, applied.result))
                continue
            obstacle = rejection(wanted.command, tip.feature_level)
            if obstacle is None and wanted.by:
                obstacle = obstacle_to_request(tip, wanted.command, applied.state)
            if obstacle is not None:
                unconfirmed.append(_Pending(tip.index, tip.term, wanted.id, obstacle))
                continue
            try:
                payload = self._write(entry)
            except ValueError as error:
                # One unencodable command must not crash the Raft server.
                refused = Rejected(
                    code="invalid_request",
                    message=f"cannot encode the command for the log: {error}",
                    hint="report this as a bug",
                )
                unconfirmed.append(_Pending(tip.index, tip.term, wanted.id, refused))
                continue
            self._tip_events += _outputs(tip, applied)
            self._proposed.append((payload, applied))
            self._tip = tip = applied.state
            self._pending.append(_Pending(entry.index, entry.term, wanted.id, applied.result))
            proposed.append(raft.Proposed(id=wanted.id, term=entry.term, payload=payload))
        if proposed:
            self._follow(raft.ProposedTogether(proposed=tuple(proposed)), now)
        for pending in unconfirmed:
            # A deposed leader's rejection may be stale.
            self._unconfirmed[pending.id] = pending
            self._follow(raft.ReadWanted(id=pending.id), now)

    def look_ahead(self, entries_max: int) -> bool:
        """Apply up to `entries_max` entries to the tip, and return whether more remain. For long logs at startup."""
        log = self.consensus.log
        tip = self._valid_tip()
        upto = min(log.last, tip.index + entries_max)
        for entry in log.slice(tip.index + 1, upto):
            applied = self._applied(tip, entry)
            self._tip_events += _outputs(tip, applied)
            tip = applied.state
        self._tip = tip
        return upto < log.last

    def _look_ahead(self) -> ClusterState:
        """Return the state after the entire log, including uncommitted entries from earlier leaders."""
        self.look_ahead(self.consensus.log.last)
        assert self._tip is not None
        return self._tip

    @property
    def tip(self) -> ClusterState:
        """The state that look_ahead() has reached."""
        return self._valid_tip()

    def uncommitted_holds(self) -> tuple[UsageChange, ...]:
        """Return the hold changes between `state` and `tip`."""
        self._valid_tip()
        return tuple(each for each in self._tip_events if isinstance(each, UsageChange))

    def _valid_tip(self) -> ClusterState:
        """Return the tip if the log still contains its entries, otherwise the committed state."""
        tip = self._tip
        if tip is None or tip.index < self.state.index or self.consensus.log.term_at(tip.index) != tip.term:
            self._tip = None
            self._tip_events = []
            return self.state
        return tip

    # --- consensus ------------------------------------------------------------------------------------------------

    def _follow(self, event: raft.ConsensusEvent, now: Instant) -> None:
        for effect in self.consensus.step(event, now):
            match effect:
                case raft.Apply(entries=entries):
                    self._apply(entries)
                    self._read_on()
                case raft.Taken():
                    if isinstance(event, raft.ConfigWanted):
                        self._pending.append(_Pending(effect.index, effect.term, effect.id, Accepted()))
                case raft.Declined():
                    self._declined(effect)
                case raft.ReadReady(id=id, index=index):
                    self._ready(id, index)
                case raft.Persist() | raft.Install() | raft.Send() | raft.SendSnapshot() | raft.RoleChanged():
                    self._effects.append(effect)
                case _:
                    assert_never(effect)

    def _apply(self, entries: Sequence[Entry]) -> None:
        assert entries[0].index == self.state.index + 1, (entries[0].index, self.state.index)
        tip = self._valid_tip()
        last = entries[-1].index
        if self.state.index < tip.index <= last:
            self.state = tip
            self._events += self._tip_events
            self._tip = None
            self._tip_events = []
        for entry in entries:
            if entry.index > self.state.index:
                own = self._own_result(entry)
                applied = own or self._applied(self.state, entry)
                outputs = _outputs(self.state, applied)
                self._recent.append(self.state)
                self.state = applied.state
                if own is None:
                    self._record_plan(entry)
                self._events += outputs
                # The tip produced the same events. Do not emit them twice.
                del self._tip_events[: len(outputs)]
            while self._pending and self._pending[0].index <= entry.index:
                self._answer(self._pending.popleft(), entry.term)
        while self._proposed and self._proposed[0][1].state.index <= last:
            self._proposed.popleft()

    def _own_result(self, entry: Entry) -> Applied | None:
        for payload, applied in self._proposed:
            if payload is entry.payload and applied.state.index == entry.index:
                return applied
        return None

    def _record_plan(self, entry: Entry) -> None:
        """Record the entry that was just applied if it is a plan whose base state is available."""
        planned_at = self.state.planned_at
        if planned_at == self._recent[-1].planned_at:
            return
        command = self._read(entry.payload).command
        before = next((state for state in self._recent if state.index == planned_at), None)
        if before is not None and isinstance(command, CommitPlan):
            self._plan = PlanMade(before=before, command=command)

    def _answer(self, pending: _Pending, term: int) -> None:
        """Return a pending result, now that an entry with `term` has committed at its index."""
        if pending.term == term:
            self._effects.append(Decided(id=pending.id, result=pending.result))
        else:
            text = "the leader changed, and the request was not committed"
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
        """Return `state` after `entries`. This has no side effects, so it may run in a thread."""
        for entry in entries:
            state = self._applied(state, entry).state
        return state

    def _declined(self, declined: raft.Declined) -> None:
        self._unconfirmed.pop(declined.id, None)
        if any(pending.id == declined.id for pending in self._pending):
            # The tip includes a command that was not appended, and so do the commands after it.
            self._pending = deque(pending for pending in self._pending if pending.id != declined.id)
            self._tip = None
            self._tip_events = []
        self._effects.append(NotDecided(id=declined.id, code=declined.code, text=declined.text, leader=declined.leader))

    # --- reads ----------------------------------------------------------------------------------------------------

    def _ready(self, id: int, index: int) -> None:
        unconfirmed = self._unconfirmed.pop(id, None)
        if unconfirmed is None:
            self._reads.append((index, id))
            self._read_on()
        elif unconfirmed.index <= self.state.index:
            # Its base has committed, and the read confirmed that there was no other leader.
            self._effects.append(Decided(id=id, result=unconfirmed.result))
        else:
            self._pending.append(unconfirmed)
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
        event = raft.SnapshotArrived(
            source=arrived.source, term=arrived.term, session=arrived.session, base=base, handle=arrived.handle
        )
        self._follow(event, now)
        if self.consensus.commit > commit and self.consensus.log.base == base:
            self.state = arrived.state
            self._tip = None
            self._tip_events = []
            self._has_installed = True
            while self._pending and self._pending[0].index <= base.index:
                pending = self._pending.popleft()
                text = "the leader changed, and this node cannot tell whether the request was committed"
                self._effects.append(NotDecided(id=pending.id, code="unknown", text=text))
            self._read_on()

    def is_surplus(self, *, was_member: bool, is_unheard: bool) -> bool:
        """Return whether this node no longer needs its log and should delete it.

        `was_member`: the log once listed this node. `is_unheard`: there is a leader, but it stopped replicating to this
        node.
        """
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
        """Assert the invariants that hold between steps."""
        self.consensus.check()
        assert self.state.index == self.consensus.commit, (self.state.index, self.consensus.commit)
        assert [each.index for each in self._pending] == sorted(each.index for each in self._pending)
        assert all(pending.index > self.state.index for pending in self._pending)

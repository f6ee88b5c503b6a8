"""What must hold of consensus, looked at after every step of every machine, against what the disks hold.

Each has the number that it has in the plan of the tests. Where the simulator cannot look, a test elsewhere does.

| promise | looked at |
| --- | --- |
| 1 one leader a term | elected() |
| 2 a leader only adds to its log | stepped() |
| 3 same index and term: same log up to there | _written() |
| 4 what is committed is in the log of every later leader | elected() |
| 5 same index: same state | advanced() |
| 6 terms, votes and commits do not go back | stepped(); over restarts Disk.persist(), and 7 |
| 7 what is said to be on the disk survives a power cut | _said() |
| 8 what is committed is on the disks of a majority | _look_at_commit() |
| 9 one change of voters at a time; no two majorities that miss each other | _look_at_change() |
| 10 who does not vote neither leads nor counts | elected(), _look_at_commit() |
| 11 a leader without a majority steps down | _look_at_leader() |
| 12 who cannot write says nothing | _said() |
| 13 the question before an election changes nothing | stepped() |
| 14 in calm nobody is disturbed | calm() of consensus_run.py, and test_faults.py of the core |
| 15, 16 reads are true; one key, one effect | the clients' history is linearizable: consensus_run.py |
| 17 a snapshot and what follows it are the whole log | all is applied anew in the end: consensus_run.py |
| 17 a half-written snapshot is none | tests/runtime/storage/test_raft_store.py |
| 18 the log goes on where its snapshot ends | Consensus.check(), after each step |
| 19 calm brings a leader within seconds, and commits | calm(); with a slow disk, or amid a change: test_faults.py |
| 20 a hand-over ends with its time or its leader | _look_at_leader() |
| 21 answers of an earlier session move nothing | test_faults.py of the core; here what would come of it (8) |
| 22 a broken disk loses nothing that was acknowledged | all of it is there in the end: consensus_run.py |
| 23 one founder; two clusters never speak | tests/hosts/test_joining.py: the links tell clusters apart |
| 24 nothing grows without end | looked(), every few seconds |

And between the log, gossip, orders and processes, in system_invariants.py:

| promise | looked at |
| --- | --- |
| X1 no node follows orders that are older than what it has followed | follows() |
| X2 of what may not run twice no two runs live at an instant | executed() |
| X3 a node is given up only with evidence: dead by gossip, and silent or away for long | _look_at_loss() |
| X4 without a leader that has a majority no replica starts or stops by an order | follows(), orders_say() |
| X5 the same state and places give the same plan | planned() |
| X6 who votes is in the registry, and no change leaves most voters away | changes_voters() |
| X7 in calm what was asked for runs within 30 s, and nothing else does | unwell(), in calm() of consensus_run.py |
| X8 of many silent nodes one is given up in ten seconds | _look_at_brake() |
| X9 a removed node is never admitted after its leave grace period | _admits() of processes.py |
| a GPU is held once; a batch is executed again only after a loss | executed() |
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, TypeAlias

from gpulayer.core.consensus.configuration import Config
from gpulayer.core.consensus.core import Consensus
from gpulayer.core.consensus.log import Entry
from gpulayer.core.consensus.messages import (
    Append,
    Appended,
    Message,
    Persist,
    PreVoteAnswered,
    PreVoteAsked,
    Received,
    Send,
    VoteAnswered,
    VoteAsked,
)
from gpulayer.core.replicated_state import AgreementEffect, AgreementEvent
from gpulayer.model.cluster import ClusterState
from gpulayer.model.ids import NodeId

if TYPE_CHECKING:
    from tests.sim.raft_cluster import LogOf, Together

Before: TypeAlias = tuple[int, NodeId | None, int, str, int, int]
# A write can be this late at a step that has not looked at the time yet.
HAIR = 1e-3


def before(consensus: Consensus) -> Before:
    """What a step is compared with."""
    log = consensus.log
    return consensus.term, consensus.voted_for, consensus.commit, consensus.role, log.last, log.last_term


@dataclass(frozen=True, slots=True)
class _Placed:
    entry: Entry
    term_before: int | None
    """Of the entry before it; None: it is in a snapshot."""


@dataclass(frozen=True, slots=True)
class _Committed:
    index: int
    term: int
    known_in: int
    """The term of the leader that found it."""


class Promises:
    """Of one history. A recovery begins another log, under a generation of its own."""

    def __init__(self, together: Together) -> None:
        self._together = together
        self.elections = 0
        self._leaders: dict[tuple[int, int], NodeId] = {}
        self._states: dict[tuple[int, int], ClusterState] = {}
        self._placed: dict[tuple[int, int, int], _Placed] = {}
        self._committed: dict[int, list[_Committed]] = {}

    # --- after each step ------------------------------------------------------------------------------------------

    def stepped(self, log: LogOf, event: AgreementEvent, was: Before, effects: Sequence[AgreementEffect]) -> None:
        assert log.machine is not None
        consensus, (term, voted_for, commit, role, last, last_term) = log.machine.consensus, was
        assert consensus.term >= term, "a term went back"
        assert consensus.commit >= commit, "a commit was taken back"
        assert consensus.term > term or voted_for in (None, consensus.voted_for), "a vote was changed"
        if isinstance(event, Received) and isinstance(event.message, PreVoteAsked):
            same = (consensus.term, consensus.voted_for, consensus.log.last) == (term, voted_for, last)
            assert same, "a question before an election has changed something"
        if consensus.role == "leader":
            if role == "leader":
                assert consensus.log.term_at(last) == last_term, "a leader has taken back an entry of its own"
            self._look_at_leader(log, consensus)
            if consensus.commit > commit:
                self._look_at_commit(log, consensus)
        for effect in effects:
            if isinstance(effect, Send):
                self._said(log, consensus, effect.to, effect.message)
            elif isinstance(effect, Persist) and effect.entries:
                self._written(log, consensus, effect.entries)

    def _look_at_leader(self, log: LogOf, consensus: Consensus) -> None:
        profile, now = self._together.consensus_profile, log.process.local_now
        if not consensus.config.is_alone:
            # One more heartbeat until it looks, and it may be late itself.
            most = profile.election_min + profile.heartbeat + profile.late_wake
            assert consensus.age(now) <= most, f"it leads, and no majority has answered for {consensus.age(now):.3f} s"
        leading = consensus._leading
        assert leading is not None
        assert leading.transfer is None or now <= leading.transfer.until + profile.late_wake, "it hands over for ever"

    def _look_at_commit(self, log: LogOf, consensus: Consensus) -> None:
        index, term = consensus.commit, consensus.log.term_at(consensus.commit)
        assert term is not None
        disks = self._together.disks
        holders = {node for node in consensus.config.electors if disks[node].holds(index, term)}
        assert consensus.config.has_majority(holders), f"entry {index} is committed, and on the disks of {holders} only"
        known = self._committed.setdefault(log.held.generation, [])
        if not known or index > known[-1].index:
            known.append(_Committed(index, term, consensus.term))

    def _written(self, log: LogOf, consensus: Consensus, entries: Sequence[Entry]) -> None:
        generation = log.held.generation
        for entry in entries:
            placed = _Placed(entry, consensus.log.term_at(entry.index - 1))
            known = self._placed.setdefault((generation, entry.index, entry.term), placed)
            assert known.entry == entry, f"two entries at {entry.index} in term {entry.term}"
            terms = {known.term_before, placed.term_before} - {None}
            assert len(terms) <= 1, (
                f"two logs with the same entry {entry.index} of term {entry.term}: {terms} before it"
            )
            if entry.config is not None and consensus.role == "leader":
                self._look_at_change(consensus, entry.index, entry.config)

    def _look_at_change(self, consensus: Consensus, index: int, config: Config) -> None:
        log = consensus.log
        old = log.config_at(index - 1)
        open_changes = [at for at in range(consensus.commit + 1, index) if log.entry_at(at).config is not None]
        assert not open_changes, f"a change of voters at {index}, and those at {open_changes} are not agreed"
        keeps = config.outgoing == frozenset() and config.voters == old.voters
        assert keeps or (config.outgoing == old.voters and not old.is_joint), f"{old} -> {config}: majorities may miss"

    def _said(self, log: LogOf, consensus: Consensus, to: NodeId, message: Message) -> None:
        disk = log.kept.synced
        assert disk is not None
        match message:
            case VoteAnswered(term=term, granted=True):
                assert disk.term > term or (disk.term, disk.voted_for) == (term, to), "a vote that is not on the disk"
            case VoteAsked(term=term):
                assert disk.term >= term, "its own vote is not on the disk"
            case Appended(term=term, rejected=None, durable=durable):
                assert disk.term >= term, "a term that is not on the disk"
                if durable > consensus.log.base.index and consensus.term == term:
                    there = disk.holds(durable, consensus.log.term_at(durable) or -1)
                    assert there, f"entry {durable} is not on the disk"
            case Append() | PreVoteAnswered(granted=True):
                pass
            case _:
                return
        late = log.waits_since + self._together.consensus_profile.stall_quiet + HAIR
        assert log.process.local_now <= late, f"its disk does not answer, and it says {type(message).__name__}"

    # --- now and then ---------------------------------------------------------------------------------------------

    def elected(self, log: LogOf, term: int) -> None:
        assert log.machine is not None
        consensus, generation = log.machine.consensus, log.held.generation
        self.elections += 1
        first = self._leaders.setdefault((generation, term), log.node)
        assert first == log.node, f"two leaders in term {term}"
        assert log.node in consensus.config.electors, "who does not vote leads"
        disk = log.kept.synced
        assert disk is not None
        assert (disk.term, disk.voted_for) == (term, log.node), "its own vote is not on its disk"
        # One that stood still may find out late that it was elected, when others have led since.
        earlier = (each for each in reversed(self._committed.get(generation, [])) if each.known_in < term)
        newest = next(earlier, None)
        if newest is not None and newest.index > consensus.log.base.index:
            there = consensus.log.term_at(newest.index)
            assert there == newest.term, f"the leader of term {term} lacks entry {newest.index}, which is committed"

    def advanced(self, log: LogOf, state: ClusterState) -> None:
        """Two that are equal are one from then on: they share what is the same, so that it is compared once."""
        assert log.machine is not None
        known = self._states.setdefault((state.generation, state.index), state)
        assert known == state, f"two states at entry {state.index}"
        if log.machine.state is state:
            log.machine.state = known

    def state_at(self, generation: int, index: int) -> ClusterState:
        """Of those that were told somewhere."""
        return self._states[generation, index]

    def looked(self, log: LogOf) -> None:
        """Every few seconds."""
        assert log.machine is not None
        consensus, profile = log.machine.consensus, self._together.consensus_profile
        kept = consensus.log.base.index - consensus.log.first + 1
        assert kept <= profile.trailing, f"{kept} entries are kept behind a snapshot"
        waiting = consensus.log.last - consensus.commit
        assert waiting <= profile.uncommitted_max, f"{waiting} entries wait for a majority"

    # --- the whole log --------------------------------------------------------------------------------------------

    def whole_log(self, state: ClusterState) -> list[Entry]:
        """From the first entry to the one that has made this state."""
        entries, term = list[Entry](), state.term
        for index in range(state.index, 0, -1):
            placed = self._placed[state.generation, index, term]
            entries.append(placed.entry)
            assert placed.term_before is not None
            term = placed.term_before
        return entries[::-1]

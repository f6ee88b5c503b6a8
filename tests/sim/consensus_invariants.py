"""Check Raft's invariants against the simulated disks, after every step of every node.

The numbers are those of the test plan. Invariants that the simulator cannot see are tested elsewhere.

| invariant | checked in |
| --- | --- |
| 1 at most one leader per term | elected() |
| 2 a leader only appends to its log | stepped() |
| 3 logs with the same index and term match up to there | _written() |
| 4 every later leader has all committed entries | elected() |
| 5 the same index gives the same state | advanced() |
| 6 terms, votes and commits never regress | stepped(); across restarts Disk.persist(), and 7 |
| 7 an acknowledged write survives a power cut | _said() |
| 8 a committed entry is durable on a quorum | _look_at_commit() |
| 9 one configuration change at a time; all quorums overlap | _look_at_change() |
| 10 a non-voter neither leads nor counts | elected(), _look_at_commit() |
| 11 a leader without a quorum steps down | _look_at_leader() |
| 12 a node that cannot write sends nothing | _said() |
| 13 a pre-vote changes no state | stepped() |
| 14 without faults the leader is stable | calm() of consensus_run.py, and the core's test_faults.py |
| 15, 16 reads are linearizable; an idempotency key has one effect | the clients' history: consensus_run.py |
| 17 a snapshot and the later entries equal the whole log | the final replay: consensus_run.py |
| 17 a half-written snapshot is ignored | tests/runtime/storage/test_raft_store.py |
| 18 the log continues where its snapshot ends | Consensus.check(), after each step |
| 19 after faults, a leader commits within seconds | calm(); with a slow disk or during a change: test_faults.py |
| 20 a leadership transfer ends with its timeout or its leader | _look_at_leader() |
| 21 responses from an earlier session have no effect | the core's test_faults.py; here through 8 |
| 22 a failed disk loses no acknowledged write | the final state: consensus_run.py |
| 23 one node bootstraps; two clusters never talk | tests/hosts/test_joining.py |
| 24 nothing grows without bound | looked(), every few seconds |

Invariants across the log, gossip, assignments and processes are in system_invariants.py:

| invariant | checked in |
| --- | --- |
| X1 a node never follows older assignments than before | follows() |
| X2 an at-most-once replica never runs twice at the same time | executed() |
| X3 a node is marked lost only if it is dead or blocked, and silent or long gone | _look_at_loss() |
| X4 no assignment starts or stops a replica without a leader that has a quorum | follows(), orders_say() |
| X5 the same inputs give the same plan | planned() |
| X6 voters are in the registry, and no change loses the live quorum | changes_voters() |
| X7 after faults, exactly the requested replicas run within 30 s | unwell(), in calm() of consensus_run.py |
| X8 when many nodes are silent, one is marked lost every ten seconds | _look_at_brake() |
| X9 a removed node is never admitted after its leave grace period | _admits() of processes.py |
| X10 work leaves a host that a firewall blocks, unless only UDP is cut | test_firewalls.py |
| a GPU is never overcommitted; a batch job reruns only after a node loss or with a retry | executed() |
| no attempt runs twice; an array has no more processes than its parallelism | executed() |
| gangs start whole; dependents start after success; a plan stops only lower, borrowing or warm work | check_log() |
| no placement takes an owner above the quota, except to leave a drained or failing place | check_log() |
| after faults, every batch job ends | calm() of consensus_run.py, with --batches |
"""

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
from gpulayer.core.replicated_state import ReplicatedStateEffect, ReplicatedStateEvent
from gpulayer.model.ids import NodeId
from gpulayer.model.state.cluster import ClusterState

if TYPE_CHECKING:
    from tests.sim.raft_cluster import LogOf, Together

Before: TypeAlias = tuple[int, NodeId | None, int, str, int, int]
# Slack for a step that has not checked its timers yet.
HAIR = 1e-3


def before(consensus: Consensus) -> Before:
    """Capture the state that a step is compared with."""
    log = consensus.log
    return consensus.term, consensus.voted_for, consensus.commit, consensus.role, log.last, log.last_term


@dataclass(frozen=True, slots=True)
class _Placed:
    entry: Entry
    term_before: int | None
    """The previous entry's term, or None if it is in a snapshot."""


@dataclass(frozen=True, slots=True)
class _Committed:
    index: int
    term: int
    known_in: int
    """The term of the leader that committed it."""


class Promises:
    """The invariant checker for one simulation. A recovery starts a separate log in a new generation."""

    def __init__(self, together: Together) -> None:
        self._together = together
        self.elections = 0
        self._leaders: dict[tuple[int, int], NodeId] = {}
        self._states: dict[tuple[int, int], ClusterState] = {}
        self._placed: dict[tuple[int, int, int], _Placed] = {}
        self._committed: dict[int, list[_Committed]] = {}

    # --- after each step ------------------------------------------------------------------------------------------

    def stepped(
        self, log: LogOf, event: ReplicatedStateEvent, was: Before, effects: Sequence[ReplicatedStateEffect]
    ) -> None:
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
            # It checks at the next heartbeat, which may itself be late.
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

    # --- occasional checks ----------------------------------------------------------------------------------------

    def elected(self, log: LogOf, term: int) -> None:
        assert log.machine is not None
        consensus, generation = log.machine.consensus, log.held.generation
        self.elections += 1
        first = self._leaders.setdefault((generation, term), log.node)
        assert first == log.node, f"two leaders in term {term}"
        # A voter may have to lead once more, to commit the entry that ends its vote (Ongaro's dissertation, §4.2.2).
        uncommitted = range(consensus.commit, consensus.log.last + 1)
        assert any(log.node in consensus.log.config_at(at).electors for at in uncommitted), "who does not vote leads"
        disk = log.kept.synced
        assert disk is not None
        assert (disk.term, disk.voted_for) == (term, log.node), "its own vote is not on its disk"
        # A paused node may learn of its election after others have led.
        earlier = (each for each in reversed(self._committed.get(generation, [])) if each.known_in < term)
        newest = next(earlier, None)
        if newest is not None and newest.index > consensus.log.base.index:
            there = consensus.log.term_at(newest.index)
            assert there == newest.term, f"the leader of term {term} lacks entry {newest.index}, which is committed"

    def advanced(self, log: LogOf, state: ClusterState) -> None:
        """Compare states at the same index. Equal states are then shared, so that their parts are compared only
        once."""
        assert log.machine is not None
        known = self._states.setdefault((state.generation, state.index), state)
        assert known == state, f"two states at entry {state.index}"
        if log.machine.state is state:
            log.machine.state = known

    def state_at(self, generation: int, index: int) -> ClusterState:
        """Return a state that some node has published."""
        return self._states[generation, index]

    def looked(self, log: LogOf) -> None:
        """Check the size bounds. Called every few seconds."""
        assert log.machine is not None
        consensus, profile = log.machine.consensus, self._together.consensus_profile
        kept = consensus.log.base.index - consensus.log.first + 1
        assert kept <= profile.trailing, f"{kept} entries are kept behind a snapshot"
        waiting = consensus.log.last - consensus.commit
        assert waiting <= profile.uncommitted_max, f"{waiting} entries wait for a majority"

    # --- the whole log --------------------------------------------------------------------------------------------

    def whole_log(self, state: ClusterState) -> list[Entry]:
        """Return the entries from the first one to the one that produced this state."""
        entries, term = list[Entry](), state.term
        for index in range(state.index, 0, -1):
            placed = self._placed[state.generation, index, term]
            entries.append(placed.entry)
            assert placed.term_before is not None
            term = placed.term_before
        return entries[::-1]

"""When a node is lost: evidence before verdict. The leader's, and pure.

Gossip says who is doubted. From then on the leader and two other members try its host once a second (TryHost).
Anything that answers, a refusal too, shows that the host is up: its daemon alone is gone, and its replicas have
`lost_after` until they are given up. Where gossip calls it dead and nothing has answered anybody, the host is silent:
services with a port are given up at once, everything else `lost_after_silent` later.

Who reaches less than half of the members gives up nobody. Where many go silent together it is the network, or this
node: nobody is given up for a minute (the brake), and then one at a time. A leader that stood still itself has missed
what came meanwhile, and begins anew.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from typing import TypeAlias, assert_never

from msgspec import Struct

from gpulayer.core.base import Tick
from gpulayer.core.cluster.applied import counted
from gpulayer.core.cluster.commands import MarkLost, ReplicaEnded
from gpulayer.core.leader.core import ProposalFailed, Propose, StateAdvanced
from gpulayer.model.cluster import ClusterState
from gpulayer.model.ids import AttemptId, NodeId
from gpulayer.model.job import LOST_AFTER_SECONDS, JobSpec
from gpulayer.model.member import Member, MemberState
from gpulayer.model.node import Node
from gpulayer.model.record import NodeRecord, ReplicaRecord
from gpulayer.model.replica import Assignment, Outcome, Reason
from gpulayer.model.units import NEVER, Duration, Instant, format_duration

TRY_INTERVAL = Duration(1.0)
HELPERS = 2
# One connection that is not answered in time may be a packet that was lost.
SILENT_ROUNDS = 2
RETRY_DELAY = Duration(1.0)
# Later than this after its deadline, a step means that this process stood still.
LATE_WAKE = Duration(1.0)
# Then so long nobody is given up: whoever came back meanwhile is heard within a round or two.
AWAKE_FOR = Duration(3.0)
# Clocks of two hosts may run apart, and a process needs its moment to end.
LEASE_FACTOR = 1.1
LEASE_MARGIN = Duration(5.0)
# The brake: more than so many, and than this part of the nodes, silent within the window.
BRAKE_NODES = 2
BRAKE_PERCENT = 30
BRAKE_WINDOW = Duration(60.0)
BRAKE_HOLDS = Duration(60.0)
BRAKED_INTERVAL = Duration(10.0)


def while_away(specs: Collection[JobSpec], *, others: int) -> str:
    """What becomes of these replicas when the daemon of their node is stopped; `others`: nodes that see it."""
    if not specs:
        return ""
    if not others:
        return "they go on, and are taken up as they are when it is back; until then nobody restarts one that ends"
    patience = format_duration(min(spec.lost_after_seconds for spec in specs))
    return (
        f"they go on, and are taken up as they are when it is back; if it is not back within {patience} (--lost-after) "
        "services are placed elsewhere, and a batch ends as lost unless --retry-max-attempts lets it begin anew"
    )


class Sight(Struct, frozen=True, kw_only=True):
    """One node as gossip has it here."""

    state: MemberState
    last_word: Instant
    """Of its daemon, to anybody."""
    outcomes: Mapping[AttemptId, Outcome] = {}
    """Ends that its record tells of. They may not be in the log."""


class Looked(Struct, frozen=True, kw_only=True):
    """Every member but this node, now. A node of the registry that is not among them was never heard here."""

    members: Mapping[NodeId, Sight]


class HostTried(Struct, frozen=True, kw_only=True):
    """`by` has tried the host of a node: did anything answer?"""

    node: NodeId
    by: NodeId
    has_answered: bool


class LeaseAsked(Struct, frozen=True, kw_only=True):
    """A node wants its replicas with `stop_after` to go on. This one leads, by a majority's word since then."""

    node: NodeId
    serial: int


LossEvent: TypeAlias = StateAdvanced | Looked | HostTried | LeaseAsked | ProposalFailed | Tick


class TryHost(Struct, frozen=True, kw_only=True):
    """`by` shall connect to the node's daemon and to what it lists; HostTried says what came of it."""

    node: NodeId
    by: NodeId


class Braked(Struct, frozen=True, kw_only=True):
    """Nobody is given up for a while, or that is over: for people."""

    is_on: bool
    text: str


class GiveLease(Struct, frozen=True, kw_only=True):
    """They may go on, counted from the asking."""

    node: NodeId
    serial: int


class HostsJudged(Struct, frozen=True, kw_only=True):
    """What is known of the hosts of all those that gossip calls dead. Said when it changes."""

    up: frozenset[NodeId] = frozenset()
    """Something there answers: their daemons alone are gone, or hang."""
    silent: frozenset[NodeId] = frozenset()
    """Nothing does any more, whatever it was when their daemons went."""


LossEffect: TypeAlias = TryHost | Propose | Braked | GiveLease | HostsJudged


def sight_of(member: Member, record: NodeRecord) -> Sight:
    quiet_since = max(member.heard_at, member.doubted_at) or member.changed_at
    outcomes = outcomes_said(record.replicas) if member.state == "dead" else {}
    return Sight(state=member.state, last_word=Instant(quiet_since), outcomes=outcomes)


def outcomes_said(replicas: Mapping[AttemptId, ReplicaRecord]) -> dict[AttemptId, Outcome]:
    """What a node's record tells of attempts that ended by themselves, for good. It may have died before it said so to
    the log."""
    found = {}
    for attempt, said in replicas.items():
        status, exit = said.status, said.status.last_exit
        if status.state == "ended" and status.reason is not None and exit is not None and exit.ended_by == "itself":
            found[attempt] = Outcome(
                result="succeeded" if exit.succeeded and said.kind == "batch" else "failed",
                reason=status.reason,
                exit=exit,
                restarts=status.restarts,
            )
    return found


def given_up(
    node: Node, copies: Iterable[Assignment], outcomes: Mapping[AttemptId, Outcome], why: Reason
) -> tuple[list[ReplicaEnded], MarkLost]:
    """What is to be committed, in this order, when a node is lost with these: what has ended keeps its outcome."""
    attempts = sorted(copy.id for copy in copies)
    reports = [
        ReplicaEnded(
            job=id.replica.job, replica=id.replica.index, attempt=id.attempt, outcome=outcomes[id], released=True
        )
        for id in attempts
        if id in outcomes
    ]
    lost = tuple(id for id in attempts if id not in outcomes)
    generation = node.generation + (node.lost_at_utc is None)
    return reports, MarkLost(node=node.id, generation=generation, attempts=lost, reason=why)


@dataclass(slots=True, kw_only=True)
class _Doubt:
    """What is found out about the host of a node that gossip doubts."""

    since: Instant
    try_at: Instant
    asked: frozenset[NodeId] = frozenset()
    """In this round, which is over when all have said something, when the next one begins, or with an answer."""
    unanswered: set[NodeId] = field(default_factory=set)
    rounds: int = 0
    """In a row, in which nothing answered anybody."""
    silent_since: Instant = NEVER


class Losses:
    """Events in, effects out. A new one for each election: what was found out before counts no more."""

    def __init__(self, own: NodeId, now: Instant) -> None:
        self._own, self._began = own, now
        self._woke_at: Instant = Instant(-NEVER)
        self._state = ClusterState()
        self._members: Mapping[NodeId, Sight] = {}
        self._doubts: dict[NodeId, _Doubt] = {}
        self._answering: set[NodeId] = set()
        """Doubted, or dead, and something on its host has answered since."""
        self._silent: set[NodeId] = set()
        """Doubted, or dead, and nothing on its host answers."""
        self._judged = HostsJudged()
        self._given_up: set[NodeId] = set()
        """With all that was on them. Nothing new comes to such a node before it is back."""
        self._leased_at: dict[NodeId, Instant] = {}
        self._in_flight: dict[NodeId, MarkLost] = {}
        self._retry_at: dict[NodeId, Instant] = {}
        self._held: dict[NodeId, list[tuple[Assignment, JobSpec]]] | None = None
        """By node; None: to be looked up, in a newer state. Nobody asks while nobody is doubted."""
        self._silences: dict[NodeId, Instant] = {}
        """Who has gone silent within the window, and when."""
        self._braked_until: Instant | None = None
        self._last_loss_at: Instant = Instant(-NEVER)
        self._due_at: Instant = NEVER

    @property
    def deadline(self) -> Instant:
        return min(self._due_at, min((doubt.try_at for doubt in self._doubts.values()), default=NEVER))

    def step(self, event: LossEvent, now: Instant) -> list[LossEffect]:
        if now > self.deadline + LATE_WAKE:
            self._doubts, self._woke_at = {}, now
        match event:
            case StateAdvanced(state=state):
                if state.index > self._state.index:
                    self._state, self._held = state, None
                    self._notice_commits()
            case Looked(members=members):
                self._members = members
            case HostTried():
                self._tried(event, now)
            case LeaseAsked(node=node, serial=serial):
                known = self._state.nodes.get(node)
                if known is None or known.lost_at_utc is not None or node in self._in_flight:
                    return []
                self._leased_at[node] = now
                return [GiveLease(node=node, serial=serial)]
            case ProposalFailed(command=command):
                for node in [node for node, mine in self._in_flight.items() if mine is command]:
                    del self._in_flight[node]
                    self._retry_at[node] = Instant(now + RETRY_DELAY)
            case Tick():
                pass
            case _:
                assert_never(event)
        self._doubt(now)
        effects: list[LossEffect] = [*self._try(now), *self._look_at_brake(now), *self._judge_hosts()]
        return [*effects, *self._give_up(now)]

    def host_answers(self, node: NodeId) -> bool:
        """Whether something on its host has, since it is doubted or dead."""
        return node in self._answering

    def check(self) -> None:
        """Asserts what must hold between two steps."""
        for node, doubt in self._doubts.items():
            assert node != self._own, "a leader that doubts itself"
            assert (doubt.silent_since != NEVER) == (doubt.rounds >= SILENT_ROUNDS), "silent without evidence"
            assert doubt.unanswered < doubt.asked or not doubt.asked, "a round that is over is open"

    # --- evidence -------------------------------------------------------------------------------------------------

    def _state_of(self, node: NodeId) -> MemberState:
        sight = self._members.get(node)
        return sight.state if sight is not None else "dead"

    def _last_word(self, node: NodeId) -> Instant:
        """Of one that was never heard here, when it was missed: it may have been let in a moment ago."""
        sight = self._members.get(node)
        return sight.last_word if sight is not None else self._doubts[node].since

    def _doubt(self, now: Instant) -> None:
        for node in self._state.nodes.values():
            if node.lost_at_utc is None:
                self._given_up.discard(node.id)
            elif node.id not in self._given_up and not self._of(node.id):
                self._given_up.add(node.id)
            is_doubted = node.id != self._own and self._state_of(node.id) in ("suspect", "dead")
            if not is_doubted or (node.id in self._given_up and self._is_settled(node.id)):
                self._doubts.pop(node.id, None)
            elif node.id not in self._doubts:
                self._doubts[node.id] = _Doubt(since=now, try_at=now)
        for gone in self._doubts.keys() - self._state.nodes.keys():
            del self._doubts[gone]
        away = {node for node in self._state.nodes if self._state_of(node) in ("suspect", "dead")}
        self._answering &= away
        self._silent &= away

    def _is_settled(self, node: NodeId) -> bool:
        """Of one that was given up, maybe by another leader: only what people are told of its host hangs on it."""
        return node not in self._members or node in self._answering or node in self._silent

    def _judge_hosts(self) -> list[LossEffect]:
        judged = HostsJudged(up=self._dead_of(self._answering), silent=self._dead_of(self._silent))
        if judged == self._judged:
            return []
        self._judged = judged
        return [judged]

    def _dead_of(self, nodes: Iterable[NodeId]) -> frozenset[NodeId]:
        return frozenset(node for node in nodes if self._state_of(node) == "dead")

    def _try(self, now: Instant) -> list[LossEffect]:
        wanted: list[LossEffect] = []
        for node, doubt in sorted(self._doubts.items()):
            if doubt.try_at > now:
                continue
            if node not in self._members:
                doubt.try_at = Instant(now + TRY_INTERVAL)  # nobody knows where it is
                continue
            if self._own in doubt.unanswered:
                self._unanswered_round(node, doubt, now)  # a helper that says nothing is no answer
            helpers = [id for id, seen in sorted(self._members.items()) if seen.state == "alive" and id != node]
            doubt.asked = frozenset({self._own, *helpers[:HELPERS]})
            doubt.unanswered = set()
            doubt.try_at = Instant(now + TRY_INTERVAL)
            wanted += [TryHost(node=node, by=by) for by in sorted(doubt.asked)]
        return wanted

    def _tried(self, tried: HostTried, now: Instant) -> None:
        doubt = self._doubts.get(tried.node)
        if doubt is None:
            return
        if tried.has_answered:
            doubt.rounds, doubt.silent_since = 0, NEVER
            doubt.asked, doubt.unanswered = frozenset(), set()
            self._silences.pop(tried.node, None)
            self._answering.add(tried.node)
            self._silent.discard(tried.node)
        elif tried.by in doubt.asked:
            doubt.unanswered.add(tried.by)
            if doubt.unanswered == doubt.asked:
                self._unanswered_round(tried.node, doubt, now)

    def _unanswered_round(self, node: NodeId, doubt: _Doubt, now: Instant) -> None:
        doubt.asked, doubt.unanswered = frozenset(), set()
        doubt.rounds += 1
        if doubt.rounds == SILENT_ROUNDS:
            doubt.silent_since = now
            self._answering.discard(node)
            self._silent.add(node)
        if node not in self._given_up:
            self._silences.setdefault(node, now)

    # --- the brake ------------------------------------------------------------------------------------------------

    def _look_at_brake(self, now: Instant) -> list[LossEffect]:
        here = {node.id for node in self._state.nodes.values() if node.lost_at_utc is None}
        self._silences = {
            node: since
            for node, since in self._silences.items()
            if since + BRAKE_WINDOW > now and node in self._state.nodes and self._state_of(node) != "alive"
        }
        most = max(BRAKE_NODES, len(here | self._silences.keys()) * BRAKE_PERCENT // 100)
        if len(self._silences) > most and self._braked_until is None:
            self._braked_until = Instant(now + BRAKE_HOLDS)
            text = (
                f"{counted(len(self._silences), 'node')} went silent within {format_duration(BRAKE_WINDOW)}: that may "
                f"be the network, so nothing of them is placed again for {format_duration(BRAKE_HOLDS)}, and then one "
                f"node in {format_duration(BRAKED_INTERVAL)}"
            )
            return [Braked(is_on=True, text=text)]
        if self._braked_until is not None and self._braked_until <= now and not self._doubts:
            self._braked_until = None
            return [Braked(is_on=False, text="every node is back, or was given up")]
        return []

    def _may_from(self) -> Instant:
        """When the next node may be given up, as far as it is not for its own sake."""
        awake_at = Instant(self._woke_at + AWAKE_FOR)
        if self._braked_until is None:
            return awake_at
        return max(awake_at, self._braked_until, Instant(self._last_loss_at + BRAKED_INTERVAL))

    # --- verdicts -------------------------------------------------------------------------------------------------

    def _reaches_half(self) -> bool:
        members = [node.id for node in self._state.nodes.values() if node.lost_at_utc is None]
        reached = sum(node == self._own or self._state_of(node) == "alive" for node in members)
        return 2 * reached >= len(members)

    def _give_up(self, now: Instant) -> list[LossEffect]:
        self._due_at = NEVER
        if not self._doubts or not self._reaches_half():
            return []
        found: list[LossEffect] = []
        for node, doubt in sorted(self._doubts.items()):
            if node in self._in_flight or self._state_of(node) != "dead":
                continue
            not_before = max(self._may_from(), self._retry_at.get(node, now))
            held = [(max(not_before, self._lost_at(node, doubt, spec)), copy) for copy, spec in self._of(node)]
            if not held and self._state.nodes[node].lost_at_utc is None:
                lost_at = max(not_before, self._lost_at(node, doubt, None))
            else:
                lost_at = min((at for at, _ in held), default=NEVER)
            if lost_at > now:
                self._due_at = min(self._due_at, lost_at)
                continue
            found += self._proposals(node, doubt, [copy for at, copy in held if at <= now], now)
            self._due_at = min([self._due_at, *(at for at, _ in held if at > now)])
            self._last_loss_at = now
        return found

    def _lost_at(self, node: NodeId, doubt: _Doubt, spec: JobSpec | None) -> Instant:
        """When a replica of this specification is given up there. None: a node with nothing on it."""
        lost_at = self._lost_without_lease(node, doubt, spec)
        if spec is None or spec.stop_after_seconds is None:
            return lost_at
        # It stops by itself when its lease is over. Whoever led before may have given the last one until this election.
        # And what was begun by current orders has one before its node has asked; since it is doubted it has none.
        leased_at = max(self._leased_at.get(node, self._began), self._began, doubt.since)
        lasts = spec.stop_after_seconds + spec.stop_grace_seconds
        return max(lost_at, Instant(leased_at + LEASE_FACTOR * lasts + LEASE_MARGIN))

    def _lost_without_lease(self, node: NodeId, doubt: _Doubt, spec: JobSpec | None) -> Instant:
        if doubt.silent_since != NEVER:
            return Instant(doubt.silent_since + (spec.patience_with_silence if spec is not None else 0.0))
        return Instant(self._last_word(node) + (spec.lost_after_seconds if spec is not None else LOST_AFTER_SECONDS))

    def _proposals(self, node: NodeId, doubt: _Doubt, due: Iterable[Assignment], now: Instant) -> list[LossEffect]:
        """What has ended there keeps its outcome; the rest is lost."""
        known, sight = self._state.nodes[node], self._members.get(node)
        outcomes = sight.outcomes if sight is not None else {}
        quiet = format_duration(max(1, round(now - self._last_word(node))))
        what = "nothing on its host answers" if doubt.silent_since != NEVER else "its daemon is gone"
        why = Reason(code="node_lost", text=f"{what}, and {known.name} has said nothing for {quiet}")
        reports, command = given_up(known, due, outcomes, why)
        self._in_flight[node] = command
        return [*(Propose(command=report) for report in reports), Propose(command=command)]

    def _notice_commits(self) -> None:
        for node, command in list(self._in_flight.items()):
            known = self._state.nodes.get(node)
            if known is None or known.generation >= command.generation:
                held = {copy.id for copy, _ in self._of(node)} if known is not None else set()
                if held.isdisjoint(command.attempts):
                    del self._in_flight[node]

    # --- what is where --------------------------------------------------------------------------------------------

    def _of(self, node: NodeId) -> list[tuple[Assignment, JobSpec]]:
        if self._held is None:
            self._held = {}
            for job in self._state.jobs.values():
                for replica in job.replicas if job.is_live else ():
                    for copy in replica.copies:
                        self._held.setdefault(copy.node, []).append((copy, job.spec))
        return self._held.get(node, [])

"""Decide when a node is lost, so that its replicas fail over. Pure; runs on the leader.

Once gossip suspects a node, the leader and two other members probe its host every second (ProbeHost):
- Any response, even a refused connection, means that only the daemon is down. Its replicas are lost after `lost_after`.
- If gossip declares the node dead and no probe is answered, the host is silent. Services with a port are lost at once,
  and everything else after `lost_after_silent`.
- A batch keeps its assignment for longer, although its node is lost, because starting over would cost its work. This
  *patience* is 5 minutes by default (core/cluster/nodes/outages.py). If its retry would share its directory, only the
  time for which the host has been silent counts.
- A host that was shut down needs no probes. A service with files there waits for it (core/cluster/nodes/shutdowns.py).

A firewall can block a node that gossip never declares dead: one that sends but does not receive stays suspect, and one
without TCP stays alive with the flag TCP_IMPAIRED. Neither can get assignments, so both are probed too. The same rules
apply to them, with more evidence: BLOCKED_ROUNDS for a silent host, and at least BLOCKED_LOST_AFTER otherwise.

A node that the leader's gossip has never seen, as after a power cut of all hosts, counts as dead. If it has replicas,
it is probed at its remembered address. Its host may still be booting, so silence loses nothing within BOOT_SECONDS.

Safeguards against false failovers:
- A leader that reaches fewer than half of the members declares nothing lost.
- Many nodes going silent together suggests a partition, so failover pauses for a minute (the brake) and then proceeds
  one node at a time.
- A leader that was stalled has missed messages, so it pauses and probes each suspect afresh.
"""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from typing import assert_never

from msgspec import Struct

from gpulayer.core.base import Tick
from gpulayer.core.cluster.commands import MarkLost, ReplicaEnded
from gpulayer.core.cluster.jobs import shared_directory
from gpulayer.core.cluster.nodes import shutdowns
from gpulayer.core.cluster.nodes.outages import patience_seconds, shared_directory_seconds
from gpulayer.core.leader.core import ProposalFailed, Propose, StateAdvanced
from gpulayer.model.ids import AttemptId, NodeId
from gpulayer.model.jobs.declarations import LOST_AFTER_SECONDS
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.replicas.replica import Assignment, Outcome
from gpulayer.model.nodes.address import Address
from gpulayer.model.nodes.member import ADDRESS_LOST, TCP_IMPAIRED, Member, MemberState
from gpulayer.model.nodes.node import Node
from gpulayer.model.nodes.record import NodeRecord, ReplicaRecord
from gpulayer.model.reasons.nodes import NODE_LOST
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.state.cluster import ClusterState
from gpulayer.model.units import NEVER, Duration, Instant, counted, format_duration

TRY_INTERVAL = Duration(1.0)
HELPERS = 2
# A single unanswered probe may be a lost packet.
SILENT_ROUNDS = 2
# For a node that is not dead. Longer than the shortest suspicion, so that a brief cut moves nothing.
BLOCKED_ROUNDS = 5
# Longer than an unconfirmed suspicion, so that a short `lost_after` does not overtake gossip.
BLOCKED_LOST_AFTER = Duration(30.0)
# How much later than the quorum a host may boot. It responds to probes as soon as its network is up.
BOOT_SECONDS = Duration(15.0)
RETRY_DELAY = Duration(1.0)
# A step this long after its deadline means that this process was stalled.
LATE_WAKE = Duration(1.0)
# The failover pause after a stall. A node that returned in the meantime is seen within a round or two.
AWAKE_FOR = Duration(3.0)
# Allow for clock drift between hosts, and for the time that a process needs to exit.
LEASE_FACTOR = 1.1
LEASE_MARGIN = Duration(5.0)
# The brake engages if more than this number, and this share, of the nodes go silent within the window.
BRAKE_NODES = 2
BRAKE_PERCENT = 30
BRAKE_WINDOW = Duration(60.0)
BRAKE_HOLDS = Duration(60.0)
BRAKED_INTERVAL = Duration(10.0)


def while_away(specs: Collection[JobSpec], *, others: int) -> str:
    """Describe what happens to these replicas while their daemon is stopped. `others` counts the node's peers."""
    if not specs:
        return ""
    if not others:
        return "they keep running and are adopted when the daemon returns; until then, one that exits is not restarted"
    text = "they keep running and are adopted when the daemon returns"
    if times := [spec.lost_after_seconds for spec in specs if spec.kind == "service" and not spec.stateful]:
        text += f"; after {format_duration(min(times))} (--lost-after), services are rescheduled"
    return text


class MemberView(Struct, frozen=True, kw_only=True):
    """The local gossip view of one node."""

    state: MemberState
    last_seen: Instant
    """When any member last heard from its daemon."""
    outcomes: Mapping[AttemptId, Outcome] = {}
    """Outcomes in its record, which may not be committed."""
    has_lost_address: bool = False
    is_tcp_impaired: bool = False
    """It reports that it has no connection to any member."""


class MembersObserved(Struct, frozen=True, kw_only=True):
    """The current view of all other members. A registered node that is missing has never been seen here."""

    members: Mapping[NodeId, MemberView]


class HostProbed(Struct, frozen=True, kw_only=True):
    """The result of a probe of `node`'s host by the member `by`."""

    node: NodeId
    by: NodeId
    has_answered: bool


class LeaseAsked(Struct, frozen=True, kw_only=True):
    """A node requests a lease for its replicas with `stop_after`. A quorum has confirmed our leadership since."""

    node: NodeId
    serial: int


type LossEvent = StateAdvanced | MembersObserved | HostProbed | LeaseAsked | ProposalFailed | Tick


class ProbeHost(Struct, frozen=True, kw_only=True):
    """Have `by` probe the node's daemon and listed endpoints. Answered by HostProbed."""

    node: NodeId
    by: NodeId


class FailoverPauseChanged(Struct, frozen=True, kw_only=True):
    """Tell users that failover was paused or resumed."""

    is_on: bool
    text: str


class GiveLease(Struct, frozen=True, kw_only=True):
    """Grant a lease, which counts from when it was requested."""

    node: NodeId
    serial: int


class HostsClassified(Struct, frozen=True, kw_only=True):
    """The probe results for the nodes that are dead or blocked. Emitted when they change."""

    up: frozenset[NodeId] = frozenset()
    """The host responds, so only the daemon is down or hung."""
    silent: frozenset[NodeId] = frozenset()
    """The host does not respond, even if it did when the daemon went down."""
    refusing: tuple[Address, ...] = ()
    """Added by the driver, only for display: the entrances of the replicas on `up` that refuse connections."""


type LossEffect = ProbeHost | Propose | FailoverPauseChanged | GiveLease | HostsClassified


def member_view(member: Member, record: NodeRecord) -> MemberView:
    quiet_since = max(member.last_seen_at, member.suspected_at) or member.changed_at
    is_tcp_impaired = bool(member.flags & TCP_IMPAIRED)
    outcomes = recorded_outcomes(record.replicas) if member.state != "alive" or is_tcp_impaired else {}
    return MemberView(
        state=member.state,
        last_seen=Instant(quiet_since),
        outcomes=outcomes,
        is_tcp_impaired=is_tcp_impaired,
        has_lost_address=bool(member.flags & ADDRESS_LOST),
    )


def recorded_outcomes(replicas: Mapping[AttemptId, ReplicaRecord]) -> dict[AttemptId, Outcome]:
    """Return the final outcomes in a node's record. The node may have died before it committed them."""
    found = {}
    for attempt, reported in replicas.items():
        status = reported.status
        exit = reported.status.last_exit
        if status.state == "ended" and status.reason is not None and exit is not None and exit.ended_by == "itself":
            found[attempt] = Outcome(
                result="succeeded" if exit.succeeded and reported.kind == "batch" else "failed",
                reason=status.reason,
                exit=exit,
                restarts=status.restarts,
            )
    return found


def loss_commands(
    node: Node, instances: Iterable[Assignment], outcomes: Mapping[AttemptId, Outcome], why: Reason
) -> tuple[list[ReplicaEnded], MarkLost]:
    """Return the commands that declare a node lost, in commit order. Attempts that have ended keep their outcomes."""
    attempts = sorted(instance.id for instance in instances)
    reports = [
        ReplicaEnded(
            job=id.replica.job, replica=id.replica.index, attempt=id.attempt, outcome=outcomes[id], released=True
        )
        for id in attempts
        if id in outcomes
    ]
    lost = tuple(id for id in attempts if id not in outcomes)
    is_newly_lost = node.lost_at_utc is None
    generation = node.generation + 1 if is_newly_lost else node.generation
    return reports, MarkLost(node=node.id, generation=generation, attempts=lost, reason=why)


@dataclass(slots=True, kw_only=True)
class _Suspect:
    """The probe state of a node that is suspect, dead or without TCP."""

    since: Instant
    probe_at: Instant
    asked: frozenset[NodeId] = frozenset()
    """The probers of this round. It ends with a response, when all have failed, or when the next round starts."""
    unanswered: set[NodeId] = field(default_factory=set)
    rounds: int = 0
    """Consecutive rounds without a response."""
    confirmed_rounds: int = 0
    """Those of the rounds in which a helper reported the same, or there was no helper."""
    silent_since: Instant = NEVER


class LossDetector:
    """The failover state machine. Each term has a new one, so that earlier evidence is discarded."""

    def __init__(self, own: NodeId, now: Instant) -> None:
        self._own = own
        self._began = now
        self._woke_at: Instant = Instant(-NEVER)
        self._state = ClusterState()
        self._follows_shutdowns = False
        """Most voters were shut down before this term, so the log may lack the shutdowns of other hosts."""
        self._members: Mapping[NodeId, MemberView] = {}
        self._suspects: dict[NodeId, _Suspect] = {}
        self._answering: set[NodeId] = set()
        """Suspect or dead nodes whose host has responded."""
        self._silent: set[NodeId] = set()
        """Suspect or dead nodes whose host is silent."""
        self._blocked: set[NodeId] = set()
        """Nodes whose host has been silent for BLOCKED_ROUNDS, which suffices even if gossip still hears them."""
        self._judged = HostsClassified()
        self._given_up: set[NodeId] = set()
        """Lost nodes with no assignments left. They get none until they return."""
        self._leased_at: dict[NodeId, Instant] = {}
        self._in_flight: dict[NodeId, MarkLost] = {}
        self._retry_at: dict[NodeId, Instant] = {}
        self._held: dict[NodeId, list[tuple[Assignment, JobSpec]]] | None = None
        """A cache of the assignments by node, built on demand and cleared by a newer state."""
        self._silences: dict[NodeId, Instant] = {}
        """When each node went silent, within the brake window."""
        self._braked_until: Instant | None = None
        self._last_loss_at: Instant = Instant(-NEVER)
        self._due_at: Instant = NEVER

    @property
    def deadline(self) -> Instant:
        return min(self._due_at, min((suspect.probe_at for suspect in self._suspects.values()), default=NEVER))

    def step(self, event: LossEvent, now: Instant) -> list[LossEffect]:
        if now > self.deadline + LATE_WAKE:
            self._suspects = {}
            self._woke_at = now
        match event:
            case StateAdvanced(state=state):
                if not self._state.index:
                    self._follows_shutdowns = shutdowns.has_ended_quorum(state)
                if state.index > self._state.index:
                    self._state = state
                    self._held = None
                    self._notice_commits()
            case MembersObserved(members=members):
                self._members = members
            case HostProbed():
                self._record_probe(event, now)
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
        self._update_suspects(now)
        effects: list[LossEffect] = [*self._send_probes(now), *self._check_brake(now), *self._judge_hosts()]
        return [*effects, *self._give_up(now)]

    def host_answers(self, node: NodeId) -> bool:
        """Return whether the node's host has responded since the node became suspect or dead."""
        return node in self._answering

    def check(self) -> None:
        """Assert the invariants that hold between steps."""
        for node, suspect in self._suspects.items():
            assert node != self._own, "the leader suspects itself"
            assert (suspect.silent_since != NEVER) == (suspect.rounds >= SILENT_ROUNDS), "silent without evidence"
            assert suspect.unanswered < suspect.asked or not suspect.asked, "a finished round is still open"

    # --- evidence -------------------------------------------------------------------------------------------------

    def _state_of(self, node: NodeId) -> MemberState:
        view = self._members.get(node)
        return view.state if view is not None else "dead"

    def _is_away(self, node: NodeId) -> bool:
        """Return whether a peer is suspect, dead or without TCP."""
        state = self._state_of(node)
        is_cut = state == "alive" and self._members[node].is_tcp_impaired
        return node != self._own and (is_cut or state in ("suspect", "dead"))

    def _is_reachable(self, node: NodeId) -> bool:
        return node == self._own or (self._state_of(node) == "alive" and not self._is_away(node))

    def _last_seen(self, node: NodeId) -> Instant:
        """Return when a dead node was last heard. For one that is blocked or never seen, return when it was missed."""
        view = self._members.get(node)
        return view.last_seen if view is not None and view.state == "dead" else self._suspects[node].since

    def _update_suspects(self, now: Instant) -> None:
        for node in self._state.nodes.values():
            if node.lost_at_utc is None:
                self._given_up.discard(node.id)
            elif node.id not in self._given_up and not self._assignments_on(node.id):
                self._given_up.add(node.id)
            if not self._is_away(node.id) or (node.id in self._given_up and self._is_settled(node.id)):
                self._suspects.pop(node.id, None)
            elif node.id not in self._suspects:
                self._suspects[node.id] = _Suspect(since=now, probe_at=now)
        for gone in self._suspects.keys() - self._state.nodes.keys():
            del self._suspects[gone]
        away = {node for node in self._state.nodes if self._is_away(node)}
        self._answering &= away
        self._blocked &= away
        self._silent &= away

    def _is_settled(self, node: NodeId) -> bool:
        """Return whether a lost node's host status is known. It only affects what users are shown."""
        silent = self._silent if self._state_of(node) == "dead" else self._blocked
        return node not in self._members or node in self._answering or node in silent

    def _judge_hosts(self) -> list[LossEffect]:
        judged = HostsClassified(up=self._dead_of(self._answering), silent=self._dead_of(self._silent) | self._blocked)
        if judged == self._judged:
            return []
        self._judged = judged
        return [judged]

    def _dead_of(self, nodes: Iterable[NodeId]) -> frozenset[NodeId]:
        return frozenset(node for node in nodes if self._state_of(node) == "dead")

    def _send_probes(self, now: Instant) -> list[LossEffect]:
        wanted: list[LossEffect] = []
        for node, suspect in sorted(self._suspects.items()):
            if suspect.probe_at > now:
                continue
            if node not in self._members and not self._assignments_on(node):
                suspect.probe_at = Instant(now + TRY_INTERVAL)  # it may be joining, with no known address
                continue
            if self._own in suspect.unanswered:
                self._unanswered_round(node, suspect, now)  # a helper that does not report counts as no response
            helpers = [id for id in sorted(self._members) if self._is_reachable(id)]
            suspect.asked = frozenset({self._own, *helpers[:HELPERS]})
            suspect.unanswered = set()
            suspect.probe_at = Instant(now + TRY_INTERVAL)
            wanted += [ProbeHost(node=node, by=by) for by in sorted(suspect.asked)]
        return wanted

    def _record_probe(self, probe: HostProbed, now: Instant) -> None:
        suspect = self._suspects.get(probe.node)
        if suspect is None:
            return
        if probe.has_answered:
            suspect.rounds = 0
            suspect.confirmed_rounds = 0
            suspect.silent_since = NEVER
            suspect.asked, suspect.unanswered = frozenset(), set()
            self._silences.pop(probe.node, None)
            self._answering.add(probe.node)
            self._silent.discard(probe.node)
            self._blocked.discard(probe.node)
        elif probe.by in suspect.asked:
            suspect.unanswered.add(probe.by)
            if suspect.unanswered == suspect.asked:
                self._unanswered_round(probe.node, suspect, now)

    def _unanswered_round(self, node: NodeId, suspect: _Suspect, now: Instant) -> None:
        has_enough_witnesses = len(suspect.unanswered) >= min(2, len(suspect.asked))
        if has_enough_witnesses:
            suspect.confirmed_rounds += 1
        if suspect.confirmed_rounds >= BLOCKED_ROUNDS:
            self._blocked.add(node)
        suspect.asked, suspect.unanswered = frozenset(), set()
        suspect.rounds += 1
        if suspect.rounds == SILENT_ROUNDS:
            suspect.silent_since = now
            self._answering.discard(node)
            self._silent.add(node)
        if node in self._state.nodes and self._state.nodes[node].lost_at_utc is None:
            self._silences.setdefault(node, now)

    # --- the brake ------------------------------------------------------------------------------------------------

    def _check_brake(self, now: Instant) -> list[LossEffect]:
        here = {node.id for node in self._state.nodes.values() if node.lost_at_utc is None}
        self._silences = {
            node: since
            for node, since in self._silences.items()
            if since + BRAKE_WINDOW > now and node in self._state.nodes and not self._is_reachable(node)
        }
        most = max(BRAKE_NODES, len(here | self._silences.keys()) * BRAKE_PERCENT // 100)
        if len(self._silences) > most and self._braked_until is None:
            self._braked_until = Instant(now + BRAKE_HOLDS)
            text = (
                f"failover paused for {format_duration(BRAKE_HOLDS)}: {counted(len(self._silences), 'node')} "
                f"went silent within {format_duration(BRAKE_WINDOW)}, which may be a network partition; "
                f"afterwards, one node fails over every {format_duration(BRAKED_INTERVAL)}"
            )
            return [FailoverPauseChanged(is_on=True, text=text)]
        if self._braked_until is not None and self._braked_until <= now and not self._suspects:
            self._braked_until = None
            return [
                FailoverPauseChanged(
                    is_on=False, text="failover is back to normal: every node has returned or was declared lost"
                )
            ]
        return []

    def _may_from(self) -> Instant:
        """Return when the stall guard and the brake allow the next node to be declared lost."""
        awake_at = Instant(self._woke_at + AWAKE_FOR)
        if self._braked_until is None:
            return awake_at
        return max(awake_at, self._braked_until, Instant(self._last_loss_at + BRAKED_INTERVAL))

    # --- verdicts -------------------------------------------------------------------------------------------------

    def _reaches_half(self) -> bool:
        members = [node.id for node in self._state.nodes.values() if node.lost_at_utc is None]
        reached = sum(map(self._is_reachable, members))
        return 2 * reached >= len(members)

    def _give_up(self, now: Instant) -> list[LossEffect]:
        self._due_at = NEVER
        if not self._suspects or not self._reaches_half():
            return []
        found: list[LossEffect] = []
        for node, suspect in sorted(self._suspects.items()):
            if node in self._in_flight:
                continue
            not_before = max(self._may_from(), self._retry_at.get(node, now))
            held = [
                (max(not_before, self._unassign_at(suspect, each, spec)), each)
                for each, spec in self._assignments_on(node)
            ]
            if self._state.nodes[node].lost_at_utc is None:
                specs: list[JobSpec | None] = [spec for _, spec in self._assignments_on(node)]
                lost_at = max(not_before, min(self._lost_at(node, suspect, spec) for spec in specs or [None]))
            else:
                lost_at = min((at for at, _ in held), default=NEVER)
            if lost_at > now:
                self._due_at = min(self._due_at, lost_at)
                continue
            found += self._proposals(node, suspect, [instance for at, instance in held if at <= now], now)
            self._due_at = min([self._due_at, *(at for at, _ in held if at > now)])
            self._last_loss_at = now
        return found

    def _unassign_at(self, suspect: _Suspect, instance: Assignment, spec: JobSpec) -> Instant:
        """Return when an instance loses its assignment."""
        lost_at = self._lost_at(instance.node, suspect, spec)
        view = self._members.get(instance.node)
        if view is not None and instance.id in view.outcomes:
            return lost_at
        node = self._state.nodes[instance.node]
        may_be_unrecorded = self._follows_shutdowns and view is None
        if seconds := shutdowns.wait_seconds(node, spec, instance, may_be_unrecorded=may_be_unrecorded):
            # The hosts that have just made a quorum may have been switched on together with this one.
            return max(lost_at, Instant(max(self._last_seen(instance.node), self._began) + seconds))
        job = self._state.jobs[instance.replica.job]
        replica = job.replica(instance.replica.index)
        patience = patience_seconds(job, replica, instance)
        if shared_directory.may_meet_a_retry(self._state, job, replica, instance):
            # The host counts as answering until probes say otherwise, so that a new leader waits for its own.
            given_up_at = self._last_seen(instance.node) + max(patience, shared_directory_seconds(job))
            return max(lost_at, Instant(min(given_up_at, suspect.silent_since + patience)))
        return max(lost_at, Instant(self._last_seen(instance.node) + patience)) if patience else lost_at

    def _lost_at(self, node: NodeId, suspect: _Suspect, spec: JobSpec | None) -> Instant:
        """Return when this spec allows the node to be declared lost. `spec` is None for a node without replicas."""
        lost_at = self._lost_without_lease(node, suspect, spec)
        if spec is None or spec.stop_after_seconds is None:
            return lost_at
        # Wait for the lease to expire. The previous leader may have granted one up to this election. A replica started
        # from current assignments has an implicit lease, granted no later than when the node became suspect.
        leased_at = max(self._leased_at.get(node, self._began), self._began, suspect.since)
        lasts = spec.stop_after_seconds + spec.stop_grace_seconds
        return max(lost_at, Instant(leased_at + LEASE_FACTOR * lasts + LEASE_MARGIN))

    def _lost_without_lease(self, node: NodeId, suspect: _Suspect, spec: JobSpec | None) -> Instant:
        is_dead = self._state_of(node) == "dead"
        lost_after = spec.lost_after_seconds if spec is not None else LOST_AFTER_SECONDS
        silent_since = suspect.silent_since if self._state.nodes[node].shutdown is None else suspect.since
        if silent_since != NEVER and (is_dead or node in self._blocked):
            lost_at = silent_since + (spec.silent_host_grace_seconds if spec is not None else 0.0)
            booted_at = suspect.since + (0.0 if node in self._members else min(BOOT_SECONDS, lost_after))
            return Instant(max(lost_at, booted_at))
        return Instant(self._last_seen(node) + (lost_after if is_dead else max(lost_after, BLOCKED_LOST_AFTER)))

    def _proposals(self, node: NodeId, suspect: _Suspect, due: Iterable[Assignment], now: Instant) -> list[LossEffect]:
        """Propose the outcomes in the node's record, and declare the other attempts lost."""
        known = self._state.nodes[node]
        view = self._members.get(node)
        outcomes = view.outcomes if view is not None else {}
        quiet = format_duration(max(1, round(now - self._last_seen(node))))
        what = "the host is not responding" if suspect.silent_since != NEVER else "the daemon is down"
        if view is not None and view.has_lost_address:
            what = "its host no longer has its advertised address"
        elif self._state_of(node) == "suspect":
            what = "the host is down, or a firewall blocks it"
        elif self._state_of(node) != "dead":
            what = "it sends gossip, but cannot be connected to; check its firewall"
        why = NODE_LOST.reason(f"{known.name} unreachable for {quiet} ({what})")
        if known.shutdown is not None:
            why = NODE_LOST.reason(f"{known.name} was {known.shutdown.text}")
        reports, command = loss_commands(known, due, outcomes, why)
        self._in_flight[node] = command
        return [*(Propose(command=report) for report in reports), Propose(command=command)]

    def _notice_commits(self) -> None:
        for node, command in list(self._in_flight.items()):
            known = self._state.nodes.get(node)
            if known is None or known.generation >= command.generation:
                held = {instance.id for instance, _ in self._assignments_on(node)} if known is not None else set()
                if held.isdisjoint(command.attempts):
                    del self._in_flight[node]

    # --- assignments ----------------------------------------------------------------------------------------------

    def _assignments_on(self, node: NodeId) -> list[tuple[Assignment, JobSpec]]:
        if self._held is None:
            self._held = {}
            for job in self._state.job_table.active.values():
                for replica in job.replicas:
                    for instance in replica.instances:
                        self._held.setdefault(instance.node, []).append((instance, job.spec))
        return self._held.get(node, [])

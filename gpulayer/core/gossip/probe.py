"""Schedule probe rounds, and track the pings relayed for other members.

A round follows SWIM §3.1 with Lifeguard's nacks. It starts with a direct ping. After the direct timeout, the ping is
repeated through relays and over TCP. Without any ack, the round fails. This module only reports which steps are due;
detection.py sends the messages and handles failures.
"""

from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from random import Random

from msgspec import Struct

from gpulayer.core.gossip.settings import Profile
from gpulayer.model.ids import NodeId
from gpulayer.model.nodes.address import Address
from gpulayer.model.nodes.member import Member, Run
from gpulayer.model.units import NEVER, Instant

# The limit on concurrent rounds, scheduled or triggered (broken link, refusal). It prevents probe storms.
ROUNDS_MAX = 16
# The limits on concurrent relayed pings, in total and per requester. Excess requests get no response, not even a nack.
RELAYED_MAX = 256
RELAYED_PER_ASKER_MAX = ROUNDS_MAX
# How many direct pings are remembered after their round, so that a late ack still shows its delay.
PINGS_KEPT = 32


@dataclass(slots=True)
class Round:
    """One probe of one member."""

    seq: int
    target: Run
    indirect_at: Instant
    ends_at: Instant
    announced_version: int
    """The version of our record that the ping announced."""
    asked_at: Instant = NEVER
    """When the indirect probes started, or NEVER."""
    is_refused_by_stream: bool = False
    relays: dict[NodeId, bool] = field(default_factory=dict)
    """For each relay, whether it sent a nack."""
    sent: int = 0
    """The number of packets sent in this round."""
    failed: set[Address] = field(default_factory=set)
    """The addresses to which a send failed during this round. A round sends one packet per address."""

    @property
    def is_indirect(self) -> bool:
        return self.asked_at != NEVER

    @property
    def deadline(self) -> Instant:
        return self.ends_at if self.is_indirect else self.indirect_at

    @property
    def is_our_fault(self) -> bool:
        """Whether every send of this round failed locally."""
        return self.sent > 0 and len(self.failed) >= self.sent


class Relayed(Struct, frozen=True):
    """A ping sent on behalf of another member."""

    seq: int
    """Our sequence number for the ping to the target."""
    asker: Run
    asked_seq: int
    target: NodeId
    epoch: int
    nack_at: Instant


class Probes:
    """The probe schedule. `rng` chooses the order of targets, the relays and the jitter."""

    def __init__(self, profile: Profile, rng: Random) -> None:
        self._profile = profile
        self._random = rng
        self._seq = 0
        self._turns = 0
        self._order: list[NodeId] = []
        """The remaining targets of this pass, the next one last."""
        self._rounds: dict[int, Round] = {}
        self._proofs: dict[NodeId, tuple[int, Instant]] = {}
        """For each member's last UDP ack: the record version that we had announced, and the time."""
        self._relayed: dict[int, Relayed] = {}
        self._pinged: dict[int, tuple[NodeId, Instant]] = {}
        self.next_at: Instant = NEVER
        """When the next scheduled round starts."""

    def joined(self, node: NodeId) -> None:
        """Insert a member at a random position in the current pass, so it waits half a pass on average (SWIM §4.3)."""
        if node not in self._order:
            self._order.insert(self._random.randint(0, len(self._order)), node)

    def schedule(self, now: Instant, interval: float) -> None:
        """Schedule the next round one interval from now, with jitter."""
        jitter = self._profile.probe_jitter
        self.next_at = Instant(now + interval * self._random.uniform(1 - jitter, 1 + jitter))

    def neighbour_in_turn(self, own: NodeId, live: Collection[NodeId]) -> NodeId | None:
        """Return our successor in the ring of ids if this is its turn, otherwise None. Call this once per turn."""
        self._turns += 1
        if len(live) < self._profile.neighbour_above or self._turns % self._profile.neighbour_every:
            return None
        return min((node for node in live if node > own), default=None) or min(live)

    def next_target(
        self, live: Collection[NodeId], is_known_to_live: Callable[[NodeId], bool] = lambda node: False
    ) -> NodeId | None:
        """Return the next member to probe. Each pass is a new shuffle, and skips those known to be alive."""
        skipped: set[NodeId] = set()
        while len(skipped) < len(live):
            if not self._order:
                self._order = sorted(node for node in live if node not in skipped)
                self._random.shuffle(self._order)
            target = self._order.pop()
            if target in live and target not in skipped:
                if not is_known_to_live(target):
                    return target
                skipped.add(target)
        return None

    def next_seq(self) -> int:
        self._seq += 1
        return self._seq

    def begin(
        self,
        target: Member,
        now: Instant,
        interval: float,
        *,
        announced_version: int = 0,
        strain: int = 1,
    ) -> Round | None:
        """Start a round. Return None if the member is already being probed, or too many rounds are running."""
        if len(self._rounds) >= ROUNDS_MAX or self.of(target.id) is not None:
            return None
        seq = self.next_seq()
        round_ = Round(
            seq,
            target.run,
            indirect_at=Instant(now + min(self._profile.direct_timeout * strain, interval)),
            ends_at=Instant(now + interval),
            announced_version=announced_version,
        )
        self._rounds[seq] = round_
        self._pinged[seq] = target.id, now
        if len(self._pinged) > PINGS_KEPT:
            del self._pinged[next(iter(self._pinged))]
        return round_

    def round_trip(self, seq: int, node: NodeId, now: Instant) -> float | None:
        """Return the seconds since the direct ping that this ack is the first to answer, or None."""
        if seq not in self._pinged or self._pinged[seq][0] != node:
            return None
        return now - self._pinged.pop(seq)[1]

    def of(self, node: NodeId) -> Round | None:
        return next((r for r in self._rounds.values() if r.target.node == node), None)

    def get(self, seq: int) -> Round | None:
        return self._rounds.get(seq)

    def with_packets_to(self, node: NodeId) -> list[Round]:
        return [r for r in self._rounds.values() if r.target.node == node or node in r.relays]

    def proved(self, round_: Round, now: Instant) -> None:
        """Record that the target acknowledged directly over UDP."""
        self._proofs[round_.target.node] = round_.announced_version, now

    def has_proof(self, node: NodeId, version: int, now: Instant) -> bool:
        """Return whether UDP recently worked in both directions, and the member knows of our record at `version`."""
        announced, at = self._proofs.get(node, (-1, Instant(0.0)))
        return announced == version and now - at < self._profile.proof_life

    def forget(self, node: NodeId) -> None:
        """Clear the state of a member that is no longer live or has restarted."""
        round_ = self.of(node)
        if round_ is not None:
            self.end(round_)
        self._proofs.pop(node, None)

    def end(self, round_: Round) -> None:
        self._rounds.pop(round_.seq, None)

    def due(self, now: Instant) -> list[Round]:
        """Return the rounds whose indirect step or end is due."""
        return [r for r in self._rounds.values() if r.deadline <= now]

    def relays_for(self, target: NodeId, live: Collection[NodeId]) -> list[NodeId]:
        """Choose relays at random. A small cluster uses all members, so that the only working path is not missed."""
        others = [node for node in live if node != target]
        return self._random.sample(others, min(self._profile.relays, len(others)))

    def relay(self, asker: Run, asked_seq: int, target: NodeId, epoch: int, now: Instant) -> Relayed | None:
        """Register a relayed ping. Return None for a duplicate request, or if there are too many."""
        if len(self._relayed) >= RELAYED_MAX:
            return None
        asked = [r.asked_seq for r in self._relayed.values() if r.asker == asker]
        if asked_seq in asked or len(asked) >= RELAYED_PER_ASKER_MAX:
            return None
        # Use the unscaled window, so that the nack is in time even for a requester with perfect health.
        window = self._profile.probe_interval - self._profile.direct_timeout
        nack_at = Instant(now + self._profile.nack_part * window)
        relayed = Relayed(self.next_seq(), asker, asked_seq, target, epoch, nack_at)
        self._relayed[relayed.seq] = relayed
        return relayed

    def take_relayed(self, seq: int, by: Run) -> Relayed | None:
        """Remove and return the relayed ping that an ack from `by` answers, if any."""
        relayed = self._relayed.get(seq)
        if relayed is None or (relayed.target, relayed.epoch) != (by.node, by.epoch):
            return None
        return self._relayed.pop(seq)

    def take_relayed_for(self, target: NodeId) -> list[Relayed]:
        """Remove and return all relayed pings for a target whose host refused."""
        found = [r for r in self._relayed.values() if r.target == target]
        for relayed in found:
            del self._relayed[relayed.seq]
        return found

    def take_unanswered(self, now: Instant) -> list[Relayed]:
        found = [r for r in self._relayed.values() if r.nack_at <= now]
        for relayed in found:
            del self._relayed[relayed.seq]
        return found

    @property
    def deadline(self) -> Instant:
        steps = min([r.deadline for r in self._rounds.values()], default=NEVER)
        nacks = min([r.nack_at for r in self._relayed.values()]) if self._relayed else NEVER
        return min(self.next_at, steps, nacks)

    def cancel_overdue(self, now: Instant) -> int:
        """Cancel the overdue rounds after a stall, since their acks may have been missed. Return how many."""
        overdue = self.due(now)
        for round_ in overdue:
            self.end(round_)
        self.take_unanswered(now)
        return len(overdue)

    def check(self) -> None:
        assert len(self._rounds) <= ROUNDS_MAX
        assert len(self._relayed) <= RELAYED_MAX
        targets = [r.target.node for r in self._rounds.values()]
        assert len(targets) == len(set(targets)), targets
        assert len(self._order) == len(set(self._order))
        for round_ in self._rounds.values():
            assert not round_.relays or round_.is_indirect, round_

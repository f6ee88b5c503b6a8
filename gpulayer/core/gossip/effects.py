"""Collect a gossip step's effects, piggyback rumours on its packets, and keep each member's history."""

from collections import Counter, deque
from collections.abc import Callable, Collection, Sequence
from random import Random

from gpulayer.core.gossip.anti_entropy import frames
from gpulayer.core.gossip.broadcast import RumourQueue
from gpulayer.core.gossip.members import Accusation, Members
from gpulayer.core.gossip.messages import (
    Alive,
    Dead,
    GossipEffect,
    Left,
    MemberChanged,
    MemberForgotten,
    Message,
    SendDatagram,
    SendFrame,
    Suspect,
    Warned,
)
from gpulayer.core.gossip.settings import Profile
from gpulayer.core.gossip.suspicion import Suspicions
from gpulayer.model.ids import NodeId
from gpulayer.model.nodes.address import Address
from gpulayer.model.nodes.member import Member
from gpulayer.model.units import Instant

HISTORY_LINES = 64
# Histories outlive their members, up to this limit.
HISTORIES_MAX = 4096
# The minimum interval between two warnings about the same subject.
WARNING_INTERVAL = 300.0
WARNINGS_MAX = 256
# A part starts with its index and the number of parts.
PART_HEAD_BYTES = 2


class Outbox:
    """The effects of the current step. `room` is a packet's capacity in bytes, and `rng` chooses gossip targets."""

    def __init__(
        self,
        members: Members,
        suspicions: Suspicions,
        spread: RumourQueue,
        profile: Profile,
        *,
        size_of: Callable[[Message], int],
        room: int,
        rng: Random,
    ) -> None:
        self._members = members
        self._suspicions = suspicions
        self._spread = spread
        self._profile = profile
        self._size_of = size_of
        self._room = room
        self._random = rng
        self._effects: list[GossipEffect] = []
        self._stories: dict[NodeId, deque[tuple[Instant, str]]] = {}
        self._warned: dict[tuple[str, str], Instant] = {}
        self._observed: dict[NodeId, Address] = {}
        """The source address of a member's datagrams, if it is not one that the member advertises (NAT)."""
        self.over_stream: set[NodeId] = set()
        """Members that datagrams do not reach. Their messages go over a link."""
        self.counters: Counter[str] = Counter()

    def take(self) -> list[GossipEffect]:
        effects = self._effects
        self._effects = []
        return effects

    def do(self, effect: GossipEffect) -> None:
        self._effects.append(effect)

    def datagram(self, to: NodeId, messages: Sequence[Message], now: Instant, at: Address | None = None) -> None:
        """Send one packet, filled up with rumours. `at` overrides the address, for a reply."""
        address = at or self.address_of(to)
        if address is None:
            return
        packed = self._with_accusation(to, messages)
        room = self._room - sum(map(self._size_of, packed))
        assert room >= 0, (room, packed)
        # A suspect may be down, so a send to it does not count as a transmission unless there is no other member.
        members = self._members
        is_reachable = members.get(to) is None or members.all[to].state == "alive" or members.well == 1
        packed += self._spread.pack(room, self._members.count, now, tuple(packed), is_reachable=is_reachable)
        if packed:
            self.counters["datagrams_sent"] += 1
            self.do(SendDatagram(to=to, address=address, messages=tuple(packed)))

    def frame(self, to: NodeId, messages: Sequence[Message]) -> None:
        """Send messages over the link in as many frames as needed, opening the link if there is none."""
        member = self._members.get(to)
        addresses = member.addresses if member else ()
        for packed in frames(self._with_accusation(to, messages), self._size_of):
            self.counters["frames_sent"] += 1
            self.do(SendFrame(to=to, addresses=addresses, messages=packed))

    def send(self, to: NodeId, messages: Sequence[Message], now: Instant, at: Address | None = None) -> None:
        """Send messages in one datagram if they fit and UDP works, otherwise over the link."""
        fits = sum(map(self._size_of, self._with_accusation(to, messages))) <= self._room
        if fits and to not in self.over_stream and (at or self.address_of(to)):
            self.datagram(to, messages, now, at)
        else:
            self.frame(to, messages)

    def in_parts(self, to: NodeId, messages: Sequence[Message], at: Address, parts: int) -> bool:
        """Send messages that exceed one datagram in several, if that many suffice. Return whether they do."""
        size = sum(map(self._size_of, messages))
        if is_sent := self._room < size <= parts * (self._room - PART_HEAD_BYTES) and to not in self.over_stream:
            self.do(SendDatagram(to=to, address=at, messages=tuple(messages)))
        return is_sent

    def fits(self, message: Message, bytes_max: int) -> bool:
        return self._size_of(message) <= min(bytes_max, self._room)

    def gossip(self, now: Instant, without: Collection[NodeId] = ()) -> None:
        """Send rumours to a few live members. Suspects are chosen only if there are no others."""
        if self._members.well > 1:
            without = {*without, *self._members.suspects}
        for node in self.some_live(self._profile.gossip_fanout, without):
            if not self._spread.is_pressing:
                return
            if node in self.over_stream:
                self.frame(node, self._spread.pack(self._room, self._members.count, now))
            else:
                self.datagram(node, (), now)

    def some_live(self, count: int, without: Collection[NodeId] = ()) -> list[NodeId]:
        live = [node for node in self._members.live if node not in without]
        return self._random.sample(live, min(count, len(live)))

    def address_of(self, node: NodeId) -> Address | None:
        member = self._members.get(node)
        if member is None or not member.addresses:
            return self._observed.get(node)
        return member.addresses[0]

    def other_addresses_of(self, node: NodeId) -> list[Address]:
        """Return a member's secondary and observed addresses."""
        member = self._members.get(node)
        known = list(member.addresses[1:]) if member else []
        observed = self._observed.get(node)
        return [*known, observed] if observed and observed not in known else known

    def observed_at(self, node: NodeId, address: Address) -> None:
        member = self._members.get(node)
        if member is None:
            return
        if address in member.addresses:
            self._observed.pop(node, None)
        else:
            self._observed[node] = address

    def accusation_of(self, member: Member) -> Accusation | None:
        """Return the current accusation against a member, for it to refute."""
        if member.state == "left":
            return Left(node=member.id, epoch=member.run.epoch, incarnation=member.incarnation)
        if member.state == "dead" and member.cause is not None:
            return Dead(
                node=member.id,
                epoch=member.run.epoch,
                incarnation=member.incarnation,
                cause=member.cause,
                reporter=self._members.own.id,
            )
        suspicion = self._suspicions.get(member.id)
        if member.state == "suspect" and suspicion is not None:
            return Suspect(
                node=member.id,
                epoch=member.run.epoch,
                incarnation=member.incarnation,
                cause="refused" if suspicion.refused else "timeout",
                reporter=suspicion.first,
            )
        return None

    def changed(self, before: Member | None, node: NodeId, text: str, now: Instant) -> None:
        after = self._members.get(node)
        assert after is not None, node
        self.note(node, text, now)
        self.do(MemberChanged(before=before, after=after, text=text))

    def forgotten(self, node: NodeId, text: str, now: Instant) -> None:
        self._observed.pop(node, None)
        self.over_stream.discard(node)
        self.note(node, text, now)
        self.do(MemberForgotten(node=node))

    def warn(self, code: str, subject: str, text: str, now: Instant) -> None:
        """Emit a warning, rate-limited by code and subject."""
        if now < self._warned.get((code, subject), Instant(-WARNING_INTERVAL)) + WARNING_INTERVAL:
            return
        self._warned[code, subject] = now
        if len(self._warned) > WARNINGS_MAX:
            del self._warned[next(iter(self._warned))]
        self.do(Warned(code=code, text=text, subject=subject))

    def note(self, node: NodeId, text: str, now: Instant) -> None:
        """Append a line to a member's history."""
        story = self._stories.pop(node, None)
        if story is None:
            story = deque(maxlen=HISTORY_LINES)
            if len(self._stories) >= HISTORIES_MAX:
                del self._stories[next(iter(self._stories))]
        story.append((now, text))
        self._stories[node] = story

    def story(self, node: NodeId) -> tuple[tuple[Instant, str], ...]:
        return tuple(self._stories.get(node, ()))

    def _with_accusation(self, to: NodeId, messages: Sequence[Message]) -> list[Message]:
        """Prepend any accusation against the recipient (Lifeguard's buddy system), and our Alive on first contact."""
        member = self._members.get(to)
        packed = list(messages)
        if member is None or member.last_seen_at == 0.0:
            own = self._members.rumour_of(self._members.own.id)
            if self._members.own.state == "alive" and not any(
                isinstance(m, Alive) and m.run == own.run for m in packed
            ):
                packed.insert(0, own)
        accusation = self.accusation_of(member) if member else None
        if accusation is not None and not any(_same_accusation(accusation, m) for m in packed):
            packed.insert(0, accusation)
        return packed


def _same_accusation(accusation: Accusation, message: Message) -> bool:
    return isinstance(message, Suspect | Dead | Left) and message.node == accusation.node

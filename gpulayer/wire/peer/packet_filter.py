"""Authenticate gossip datagrams and reject replays. Pure, with bounded state.

A sliding window per daemon run rejects duplicates. An unknown run has no window yet, so its packets are held while it
is challenged to echo a token, which only the live run can do. A replayed packet therefore cannot revive a dead node or
impersonate a restarted one, and no clocks are compared. A run that has authenticated on a TLS link needs no challenge.
"""

import hmac
import struct
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from msgspec import Struct

from gpulayer.core.gossip.messages import Message, Received
from gpulayer.model.access.trust import KeyRing
from gpulayer.model.ids import NodeId
from gpulayer.model.nodes.address import Address
from gpulayer.model.nodes.member import Run
from gpulayer.wire.codec import DecodeError, EncodeError
from gpulayer.wire.peer.datagram import (
    ANSWER,
    CHALLENGE,
    DATAGRAM_BYTES_MAX,
    MESSAGES,
    OVERHEAD,
    PART,
    Header,
    RunCipher,
    RunKeys,
    packed_run,
    read_header,
)
from gpulayer.wire.peer.gossip import decode_and_count, encode
from gpulayer.wire.peer.replay import ReplayWindow

# The cluster size limit (Profile.members_max). Beyond it, the longest-silent run is evicted.
KNOWN_MAX = 4096
UNKNOWN_MAX = 256
KEPT_PACKETS_MAX = 4
KEPT_SECONDS = 2.0
CHALLENGE_SECONDS = 0.1
# How long packets that a challenge response overtook are still accepted. Later ones may be replays of packets sent to
# this node's previous run.
OVERTAKEN_SECONDS = 0.25
# A token is valid for one to two such periods: longer than any round trip, but too short to stockpile.
TOKEN_SECONDS = 2.0
UNKNOWN_KEY_SECONDS = 1.0
_MARK_SECONDS = 0.25
_TOKEN_BYTES = 16
PARTS_MAX = 8
_PART = struct.Struct(">BB")
_ANSWER = struct.Struct(f">{_TOKEN_BYTES}sQ")


class Opened(Struct, frozen=True, kw_only=True):
    """The result of one datagram; empty if it was dropped."""

    received: tuple[Received, ...] = ()
    """In order of arrival."""
    replies: tuple[bytes, ...] = ()
    """Datagrams to send back to the source address."""
    unknown_key: int | None = None
    """The id of a key that is not in the ring, which may be outdated. Unauthenticated; at most once per second."""
    duplicate: Run | None = None
    """A run, proven live, that has this node's id or the same node and epoch as another run."""


_NOTHING = Opened()


@dataclass(slots=True)
class _KnownRun:
    run: Run
    window: ReplayWindow
    since: float
    last_seen_at: float
    ciphers: dict[int, RunCipher] = field(default_factory=dict)
    """By key id; only for keys that have opened one of its packets."""
    answer: int = 0
    """The counter of its challenge response, until the window is closed below it."""
    first_part: int = 0
    parts: dict[int, bytes] = field(default_factory=dict)


@dataclass(slots=True)
class _HeldPacket:
    header: Header
    body: bytes
    at: Address


@dataclass(slots=True)
class _UnknownRun:
    since: float
    kept: list[_HeldPacket] = field(default_factory=list)
    challenged_at: float = float("-inf")
    answered_at: float = float("-inf")
    answered: list[int] = field(default_factory=list)
    """The counters of its challenges that were answered, which count as seen once it is known."""


class PacketFilter:
    """Seals and opens a daemon's datagrams. `allow` filters senders before any decryption."""

    def __init__(
        self,
        own: Run,
        cluster_id: str,
        ring: KeyRing,
        challenge_secret: bytes,
        *,
        allow: Callable[[NodeId], bool] | None = None,
        packet_bytes_max: int = DATAGRAM_BYTES_MAX,
    ) -> None:
        """`challenge_secret` is 32 random bytes, private to this process."""
        assert len(challenge_secret) >= 32, "the challenge secret is too short"
        self._own = own
        self._cluster_id = cluster_id
        self._secret = challenge_secret
        self._allow = allow
        self.packet_bytes_max = packet_bytes_max
        self._sent = 0
        self._known: dict[NodeId, _KnownRun] = {}
        self._unknown: dict[Run, _UnknownRun] = {}
        self._marks: deque[tuple[float, int]] = deque()
        self._opened_at = 0.0
        self._key_reported_at = float("-inf")
        self._counters: dict[str, int] = {}
        self.set_ring(ring)

    # --- updates ---

    def set_ring(self, ring: KeyRing) -> None:
        """Seal with the ring's first key, and open with any. A key that is being installed comes last."""
        assert ring.keys, "the key ring is empty"
        self._keys = {key.id: RunKeys(key, self._cluster_id) for key in ring.keys}
        self._sealing = self._keys[ring.keys[0].id].cipher(self._own)
        for known in self._known.values():
            known.ciphers.clear()

    def set_allowed(self, allow: Callable[[NodeId], bool] | None) -> None:
        """Set the sender filter. None accepts any holder of a key."""
        self._allow = allow

    def link_verified(self, run: Run, datagrams_sent: int) -> bool:
        """Accept a run that authenticated on a TLS link; its first `datagrams_sent` datagrams count as seen.

        Return False, changing nothing, if another run of that node with the same or a later epoch is known.
        """
        known = self._known.get(run.node)
        if known is not None and known.run == run:
            return True
        if run.node == self._own.node or (known is not None and run.epoch <= known.run.epoch):
            return False
        self._learn(run, ReplayWindow(above=datagrams_sent), self._opened_at)
        return True

    def forget(self, node: NodeId) -> None:
        """Forget a node that has left or was removed, so that it would be challenged again."""
        self._known.pop(node, None)
        for run in [run for run in self._unknown if run.node == node]:
            del self._unknown[run]

    # --- queries ---

    @property
    def datagrams_sent(self) -> int:
        """The number of datagrams that this run has sealed, for its Hello."""
        return self._sent

    def is_known(self, run: Run) -> bool:
        known = self._known.get(run.node)
        return known is not None and known.run == run

    def counters(self) -> dict[str, int]:
        """Return the numbers of datagrams sealed, opened and dropped, by reason."""
        return {"sealed": self._sent, **self._counters}

    def is_own(self, packet: bytes) -> bool:
        """Return whether a packet quoted in an ICMP error is ours. Its random 64-bit run id prevents blind forgery."""
        header = read_header(packet)
        return isinstance(header, Header) and header.run == self._own and 0 < header.counter <= self._sent

    def check(self) -> None:
        assert len(self._known) <= KNOWN_MAX
        assert len(self._unknown) <= UNKNOWN_MAX
        assert all(len(unknown.kept) <= KEPT_PACKETS_MAX for unknown in self._unknown.values())
        assert all(node == known.run.node and node != self._own.node for node, known in self._known.items())
        assert all(known.ciphers.keys() <= self._keys.keys() for known in self._known.values())
        assert not any(self.is_known(run) for run in self._unknown)
        assert all(len(unknown.answered) <= KEPT_SECONDS / CHALLENGE_SECONDS + 1 for unknown in self._unknown.values())

    # --- sending ---

    def seal(self, messages: Sequence[Message], to: NodeId) -> bytes:
        """Return a datagram that only `to` can open. Raises EncodeError if the messages are invalid or too large."""
        body = encode(messages)
        if OVERHEAD + len(body) > self.packet_bytes_max:
            raise EncodeError(
                f"{len(messages)} messages make a datagram of {OVERHEAD + len(body)} bytes; the limit is "
                f"{self.packet_bytes_max}"
            )
        return self._sealed(MESSAGES, body, to)

    def seal_in_parts(self, messages: Sequence[Message], to: NodeId) -> list[bytes]:
        """Like `seal`, but split messages that need several datagrams. Only a node that asked for parts reads them."""
        body = encode(messages)
        room = self.packet_bytes_max - OVERHEAD - _PART.size
        count = -(-len(body) // room)
        if len(body) <= room + _PART.size or count > PARTS_MAX:
            return [self.seal(messages, to)]
        return [self._sealed(PART, _PART.pack(at, count) + body[at * room :][:room], to) for at in range(count)]

    def _sealed(self, kind: int, body: bytes, to: NodeId) -> bytes:
        self._sent += 1
        return self._sealing.seal(kind, self._sent, body, to)

    # --- receiving ---

    def open(self, data: bytes, at: Address, now: float) -> Opened:
        """Process a datagram from `at`. Never raises. The clock of `now` must count time spent suspended."""
        if len(data) > self.packet_bytes_max:
            return self._drop("oversize")
        header = read_header(data)
        if not isinstance(header, Header):
            return self._drop(header)
        run = header.run
        if run == self._own:
            return self._drop("own")
        if self._allow is not None and not self._allow(run.node):
            return self._drop("not_allowed")
        newest = self._known.get(run.node)
        if newest is not None and run.epoch < newest.run.epoch:
            return self._drop("old_epoch")
        known = newest if newest is not None and newest.run == run else None
        if known is not None and known.answer and now >= known.since + OVERTAKEN_SECONDS:
            known.window.close(known.answer)
            known.answer = 0
        if known is not None and not known.window.is_fresh(header.counter):
            return self._drop("replayed")
        keys = self._keys.get(header.key_id)
        if keys is None:
            return self._with_unknown_key(data, header, now)
        cipher = (known.ciphers.get(header.key_id) if known is not None else None) or keys.cipher(run)
        body = cipher.open(data, header.counter, self._own.node)
        if body is None:
            return self._drop("forged")
        self._count("opened")
        self._opened_at = now
        self._mark(now)
        if known is None:
            return self._from_unknown(header, body, at, now)
        known.ciphers[header.key_id] = cipher
        known.window.accept(header.counter)
        known.last_seen_at = now
        return self._from_known(header, body, at, now)

    def _with_unknown_key(self, data: bytes, header: Header, now: float) -> Opened:
        # A dummy decryption, so that timing does not reveal which keys are in the ring.
        self._sealing.open(data, header.counter, self._own.node)
        self._count("unknown_key")
        if now < self._key_reported_at + UNKNOWN_KEY_SECONDS:
            return _NOTHING
        self._key_reported_at = now
        return Opened(unknown_key=header.key_id)

    def _from_known(self, header: Header, body: bytes, at: Address, now: float) -> Opened:
        if header.kind == MESSAGES:
            received = self._read(header.run, body, at)
            return _NOTHING if received is None else Opened(received=(received,))
        if header.kind == CHALLENGE:
            return Opened(received=(_sign_of_life(header.run, at),), replies=self._answer(header.run, body, now))
        if header.kind == ANSWER:
            return Opened(received=(_sign_of_life(header.run, at),))
        if header.kind == PART:
            return self._part(header, body, at)
        return self._drop("unknown_kind")

    def _part(self, header: Header, body: bytes, at: Address) -> Opened:
        """Collect the parts of a run's latest payload. Their counters are consecutive."""
        index, count = _PART.unpack_from(body.ljust(_PART.size))
        known = self._known[header.run.node]
        first = header.counter - index
        if not index < count <= PARTS_MAX or first < known.first_part:
            return self._drop("stray_part")
        if first > known.first_part:
            known.first_part = first
            known.parts = {}
        known.parts[index] = body[_PART.size :]
        if len(known.parts) < count:
            return _NOTHING
        parts = known.parts
        known.parts = {}
        received = self._read(header.run, b"".join(parts[each] for each in sorted(parts)), at)
        return _NOTHING if received is None else Opened(received=(received,))

    def _from_unknown(self, header: Header, body: bytes, at: Address, now: float) -> Opened:
        if header.kind == ANSWER:
            return self._answered(header, body, at, now)
        unknown = self._unknown_run(header.run, now)
        if header.kind == CHALLENGE:
            if now < unknown.answered_at + CHALLENGE_SECONDS:
                return self._drop("challenged_again")
            unknown.answered_at = now
            unknown.answered.append(header.counter)
            return Opened(replies=self._answer(header.run, body, now))
        if header.kind not in (MESSAGES, PART):
            return self._drop("unknown_kind")
        if len(unknown.kept) < KEPT_PACKETS_MAX:
            unknown.kept.append(_HeldPacket(header, body, at))
            self._count("kept")
        else:
            self._count("kept_too_many")
        if now < unknown.challenged_at + CHALLENGE_SECONDS:
            return _NOTHING
        unknown.challenged_at = now
        self._count("challenged")
        return Opened(replies=(self._sealed(CHALLENGE, self._token(header.run, at, now), header.run.node),))

    def _answer(self, to: Run, body: bytes, now: float) -> tuple[bytes, ...]:
        """Build a challenge response. It is no longer than the challenge, which prevents amplification."""
        if len(body) < _ANSWER.size:
            self._count("undecodable")
            return ()
        return (self._sealed(ANSWER, _ANSWER.pack(body[:_TOKEN_BYTES], self._recent_from(now)), to.node),)

    def _answered(self, header: Header, body: bytes, at: Address, now: float) -> Opened:
        run = header.run
        if len(body) < _ANSWER.size:
            return self._drop("undecodable")
        token, recent_from = _ANSWER.unpack_from(body)
        if not self._is_token(token, run, at, now) or header.counter <= recent_from:
            return self._drop("wrong_token")
        self._expire(now)
        other = self._known.get(run.node)
        if run.node == self._own.node or (other is not None and other.run.epoch == run.epoch):
            self._unknown.pop(run, None)
            self._count("duplicate")
            return Opened(duplicate=run)
        unknown = self._unknown.pop(run, None) or _UnknownRun(now)
        window = ReplayWindow(above=recent_from)
        for counter in (header.counter, *unknown.answered):
            window.accept(counter)
        self._learn(run, window, now, answer=header.counter)
        received: list[Received] = []
        for each in unknown.kept:
            # A packet from another address may have been relayed by an attacker, and must not trigger a reply.
            if each.at == at and window.accept(each.header.counter):
                received += self._from_known(each.header, each.body, at, now).received
        return Opened(received=tuple(received) or (_sign_of_life(run, at),))

    def _read(self, run: Run, body: bytes, at: Address) -> Received | None:
        try:
            messages, ignored = decode_and_count(body)
        except DecodeError:
            self._count("undecodable")
            return None
        if ignored:
            self._count("unknown_messages", ignored)
        return Received(source=run, messages=messages, at=at)

    # --- known runs ---

    def _learn(self, run: Run, window: ReplayWindow, now: float, answer: int = 0) -> None:
        self._known.pop(run.node, None)
        if len(self._known) >= KNOWN_MAX:
            del self._known[min(self._known.values(), key=lambda known: known.last_seen_at).run.node]
        self._known[run.node] = _KnownRun(run, window, since=now, last_seen_at=now, answer=answer)
        self._unknown.pop(run, None)

    def _unknown_run(self, run: Run, now: float) -> _UnknownRun:
        self._expire(now)
        if run not in self._unknown and len(self._unknown) >= UNKNOWN_MAX:
            del self._unknown[next(iter(self._unknown))]
        return self._unknown.setdefault(run, _UnknownRun(now))

    def _expire(self, now: float) -> None:
        while self._unknown:
            oldest, unknown = next(iter(self._unknown.items()))
            if now < unknown.since + KEPT_SECONDS:
                return
            del self._unknown[oldest]

    # --- challenges ---

    def _token(self, run: Run, at: Address, now: float, ago: int = 0) -> bytes:
        """Return a stateless token, derived from the run, its address, the time and the secret."""
        period = int(now // TOKEN_SECONDS) - ago
        about = b"".join((packed_run(run), str(at).encode(), period.to_bytes(8, "big", signed=True)))
        # Pad, so that a challenge is never shorter than its response.
        return hmac.digest(self._secret, about, "sha256")[:_TOKEN_BYTES] + bytes(_ANSWER.size - _TOKEN_BYTES)

    def _is_token(self, token: bytes, run: Run, at: Address, now: float) -> bool:
        return any(hmac.compare_digest(token, self._token(run, at, now, ago)[:_TOKEN_BYTES]) for ago in (0, 1))

    def _mark(self, now: float) -> None:
        """Record the send counter over time, for the last KEPT_SECONDS."""
        if self._marks and now >= self._marks[-1][0] + KEPT_SECONDS:
            # After a suspension or silence, treat everything sent so far as old.
            self._marks = deque([(now - KEPT_SECONDS, self._sent), (now, self._sent)])
        elif not self._marks or now >= self._marks[-1][0] + _MARK_SECONDS:
            self._marks.append((now, self._sent))
            while len(self._marks) > 1 and self._marks[1][0] <= now - KEPT_SECONDS:
                self._marks.popleft()

    def _recent_from(self, now: float) -> int:
        """Return the counter from before any packet that a peer may still be holding. Packets up to it are replays."""
        return max((sent for marked_at, sent in self._marks if marked_at <= now - KEPT_SECONDS), default=0)

    def _drop(self, reason: str) -> Opened:
        self._count(reason)
        return _NOTHING

    def _count(self, what: str, by: int = 1) -> None:
        self._counters[what] = self._counters.get(what, 0) + by


def _sign_of_life(run: Run, at: Address) -> Received:
    return Received(source=run, messages=(), at=at)

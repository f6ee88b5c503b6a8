"""Encrypt and decrypt gossip datagrams. Pure: the caller supplies the counters.

    magic 2 | version 1 | flags 1 | key id 4 | node 8 | epoch 8 | run id 8 | counter 8 | body … | tag 16

Integers are big endian. The header is plaintext, authenticated together with the cluster id and the recipient's id, so
a packet captured on its way to one node is invalid for any other. The body is encrypted with ChaCha20-Poly1305 (RFC
8439). Each daemon run has its own key, so its counter is a unique nonce. That key is HKDF-SHA256 (RFC 5869) of the
cluster's gossip key over the run and a purpose string.
"""

import hmac
import struct
from functools import lru_cache
from typing import Literal

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305
from msgspec import Struct

from gpulayer.model.access.trust import GossipKey
from gpulayer.model.ids import NodeId
from gpulayer.model.nodes.member import Run
from gpulayer.wire.peer.gossip import pack_node_id, unpack_node_id

MAGIC = b"gG"
VERSION = 1
CHANNEL = 1
"""The low four bits of the flags. A packet sealed for one channel is invalid on any other."""
MESSAGES = 0
"""The high four bits of the flags give the kind. This kind's body is a gossip payload (gossip.py)."""
CHALLENGE = 1
"""The body is a token, which the recipient echoes to prove that it is live."""
ANSWER = 2
"""The body is the echoed token, and the counter above which the sender's packets are recent."""
PART = 3
"""A piece of a MESSAGES body, after its index and the number of pieces."""

_HEADER = struct.Struct(">2sBB4s24sQ")
_COUNTER = struct.Struct(">Q")
HEADER_BYTES = _HEADER.size
TAG_BYTES = 16
OVERHEAD = HEADER_BYTES + TAG_BYTES
"""The size of a datagram beyond its body."""
# Fits the minimum IPv6 MTU (1,280 bytes, RFC 8200 §5), with room for the headers of a tunnel.
DATAGRAM_BYTES_MAX = 1200

_RUN = struct.Struct(">8sQQ")
# The cache needs one entry per node.
RUNS_KEPT = 4096
_PURPOSE = b"gpulayer gossip datagram 1"
_NO_SALT = bytes(32)
_CHANNEL_IN_NONCE = CHANNEL.to_bytes(4, "big")

type Malformed = Literal["truncated", "other_protocol", "other_version", "other_channel"]


class Header(Struct, frozen=True):
    """A datagram's plaintext header, which is unauthenticated until the body is opened."""

    kind: int
    key_id: int
    run: Run
    counter: int


def read_header(packet: bytes) -> Header | Malformed:
    """Parse the header, or return why it is malformed."""
    if len(packet) < OVERHEAD:
        return "truncated"
    magic, version, flags, key_id, run, counter = _HEADER.unpack_from(packet)
    if magic != MAGIC:
        return "other_protocol"
    if version != VERSION:
        return "other_version"
    if flags & 0x0F != CHANNEL:
        return "other_channel"
    return Header(flags >> 4, int.from_bytes(key_id, "big"), _unpacked_run(run), counter)


@lru_cache(maxsize=RUNS_KEPT)
def _unpacked_run(packed: bytes) -> Run:
    node, epoch, run_id = _RUN.unpack(packed)
    return Run(unpack_node_id(node), epoch, run_id)


def packed_run(run: Run) -> bytes:
    return _RUN.pack(pack_node_id(run.node), run.epoch, run.run_id)


class RunCipher:
    """Seals or opens the datagrams of one run, under one gossip key."""

    __slots__ = ("_aead", "_cluster_id", "_key_id", "_run")

    def __init__(self, key: bytes, key_id: int, run: Run, cluster_id: bytes) -> None:
        self._aead = ChaCha20Poly1305(key)
        self._key_id = key_id.to_bytes(4, "big")
        self._run = packed_run(run)
        self._cluster_id = cluster_id

    def seal(self, kind: int, counter: int, body: bytes, to: NodeId) -> bytes:
        """Return a complete datagram. A run must never reuse `counter`, for any kind, key or recipient."""
        head = b"".join((MAGIC, bytes((VERSION, CHANNEL | kind << 4)), self._key_id, self._run, _COUNTER.pack(counter)))
        return head + self._aead.encrypt(_nonce(counter), body, head + pack_node_id(to) + self._cluster_id)

    def open(self, packet: bytes, counter: int, to: NodeId) -> bytes | None:
        """Return the body, or None if authentication fails. `counter` comes from the header."""
        head = packet[:HEADER_BYTES]
        try:
            return self._aead.decrypt(
                _nonce(counter), packet[HEADER_BYTES:], head + pack_node_id(to) + self._cluster_id
            )
        except InvalidTag:
            return None


def _nonce(counter: int) -> bytes:
    return _CHANNEL_IN_NONCE + _COUNTER.pack(counter)


class RunKeys:
    """Derives each run's key from one gossip key, on demand."""

    __slots__ = ("_cluster_id", "_extracted", "key_id")

    def __init__(self, key: GossipKey, cluster_id: str) -> None:
        self.key_id = key.id
        self._cluster_id = cluster_id.encode()
        self._extracted = hmac.digest(_NO_SALT, key.secret, "sha256")

    def cipher(self, run: Run) -> RunCipher:
        # Expanding to 32 bytes is one HMAC (RFC 5869 §2.3), which is cheap enough even for forged packets.
        key = hmac.digest(self._extracted, packed_run(run) + _PURPOSE + b"\x01", "sha256")
        return RunCipher(key, self.key_id, run, self._cluster_id)

"""Encode and decode gossip messages as compact CBOR, for datagrams and frames. Pure, strict and bounded.

The format is shared between versions:

- A payload is an array with a three-byte head, so its size is that plus the sizes of its messages.
- A message is an array [kind, field, …] in declaration order. Trailing fields that equal their default are omitted.
  Readers ignore unknown trailing items and unknown kinds.
- A node id is eight bytes, an address is [packed address, port], and a Literal is its index in the type. None, bool,
  text, bytes, arrays and unsigned 64-bit integers are native CBOR.

A new message takes the next number in KINDS. A new field needs a default. New fields and Literal values go last.
"""

import types
import typing
from collections.abc import Callable, Sequence
from functools import lru_cache
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import Any, Literal

import cbor2
from msgspec import Struct
from msgspec.structs import fields

from gpulayer.core.gossip import messages as msg
from gpulayer.model.ids import NodeId
from gpulayer.model.nodes.address import Address
from gpulayer.model.nodes.record import RECORD_BYTES_MAX
from gpulayer.wire.codec import INT_MAX, DecodeError, EncodeError, parse

_Coder = Callable[[Any], Any]

KINDS: dict[int, type[Struct]] = {
    1: msg.Ping,
    2: msg.Ack,
    3: msg.PingRequest,
    4: msg.Nack,
    5: msg.Alive,
    6: msg.Suspect,
    7: msg.Dead,
    8: msg.Left,
    9: msg.Vouch,
    10: msg.Delta,
    11: msg.Pull,
    12: msg.SyncBuckets,
    13: msg.SyncDigests,
    14: msg.SyncMembers,
    15: msg.Newer,
}
HEAD_BYTES = 3
"""The payload's overhead: its size is HEAD_BYTES plus the `size_of` each message."""
# Fits a whole node record in one message, and the payload in one frame.
PAYLOAD_BYTES_MAX = 1024 * 1024
MESSAGES_MAX = 4096
# A sync can list every member (Profile.members_max).
ITEMS_MAX = 4096
NUMBERS_MAX = 1024
ADDRESSES_MAX = 4
# The same node ids are converted several times in every packet.
NODES_KEPT = 8192
TEXT_BYTES_MAX = 256

# Encodings are cached, because a rumour is measured once and then sent a dozen times.
KEPT_MAX = 4096
KEPT_BYTES_MAX = 1200
"""Only messages that fit in a datagram are cached."""

_HEAD = b"\x99"  # an array with a two-byte length (RFC 8949 §3)
_NODE_ID_BYTES = 8


def encode(messages: Sequence[msg.Message]) -> bytes:
    """Encode a payload. Raises EncodeError if a message violates its type hints or a limit."""
    if len(messages) > MESSAGES_MAX:
        raise EncodeError(f"payload has {len(messages)} messages; the limit is {MESSAGES_MAX}")
    payload = b"".join((_HEAD, len(messages).to_bytes(2, "big"), *map(written, messages)))
    if len(payload) > PAYLOAD_BYTES_MAX:
        raise EncodeError(f"payload has {len(payload)} bytes; the limit is {PAYLOAD_BYTES_MAX}")
    return payload


def size_of(message: msg.Message) -> int:
    """Return the exact number of bytes that the message adds to a payload."""
    return len(written(message))


def decode(data: bytes) -> tuple[msg.Message, ...]:
    """Return the messages of known kinds. Any invalid message raises DecodeError for the whole payload."""
    return decode_and_count(data)[0]


def decode_and_count(data: bytes) -> tuple[tuple[msg.Message, ...], int]:
    """Like `decode`, but also return the number of skipped messages of unknown kinds."""
    if len(data) > PAYLOAD_BYTES_MAX:
        raise DecodeError(f"payload has {len(data)} bytes; the limit is {PAYLOAD_BYTES_MAX}")
    raw = parse(data)
    if type(raw) is not list or len(raw) > MESSAGES_MAX:
        raise DecodeError(f"expected an array of at most {MESSAGES_MAX} messages")
    found: list[msg.Message] = []
    for item in raw:
        if type(item) is not list or not item or type(item[0]) is not int:
            raise DecodeError("a message must be an array that starts with its kind")
        layout = _BY_KIND.get(item[0])
        if layout is not None:
            found.append(layout.read(item, 1))
    return tuple(found), len(raw) - len(found)


_kept: dict[int, tuple[msg.Message, bytes]] = {}
"""Recent encodings by id(). Each entry holds its immutable message, so the id cannot be reused."""


def written(message: msg.Message) -> bytes:
    """Return the encoding of one message."""
    kept = _kept.get(id(message))
    if kept is not None:
        return kept[1]
    layout = _BY_CLASS.get(type(message))
    if layout is None:
        raise EncodeError(f"{type(message).__name__} is not a gossip message")
    try:
        encoded = cbor2.dumps(layout.write(message, [layout.kind]))
    except UnicodeEncodeError as exc:
        raise EncodeError(f"{layout.name}: invalid Unicode: {exc.reason}") from exc
    if len(encoded) <= KEPT_BYTES_MAX:
        if len(_kept) >= KEPT_MAX:
            _kept.clear()
        _kept[id(message)] = message, encoded
    return encoded


# --- classes ---


class _Layout:
    """The positional encoding of one class. Fields with defaults must come last."""

    __slots__ = ("_build", "_defaults", "_fields", "_readers", "_required", "kind", "name")

    def __init__(self, kind_of: type[Struct], kind: int = 0) -> None:
        self.kind = kind
        self.name = kind_of.__name__
        self._build = kind_of
        self._fields: list[tuple[str, _Coder, _Coder]] = []
        self._defaults: list[object] = []
        for field in fields(kind_of):
            write, read = _coders(field.type, f"{self.name}.{field.name}")
            self._fields.append((field.name, write, read))
            if not field.required:
                self._defaults.append(write(field.default))
            elif self._defaults:
                raise TypeError(f"{self.name}.{field.name} has no default, but follows a field that has one")
        self._readers = [(name, read) for name, _, read in self._fields]
        self._required = len(self._fields) - len(self._defaults)

    def write(self, value: Any, head: list[Any]) -> list[Any]:
        if type(value) is not self._build:
            raise EncodeError(f"expected {self.name}, found {type(value).__name__}")
        for name, write, _ in self._fields:
            try:
                head.append(write(getattr(value, name)))
            except EncodeError as exc:
                raise EncodeError(f"{self.name}.{name}: {exc}") from None
        for default in reversed(self._defaults):
            if head[-1] != default:
                break
            head.pop()
        return head

    def read(self, raw: Any, begin: int = 0) -> Any:
        if type(raw) is not list:
            raise DecodeError(f"expected {self.name} as an array, found {type(raw).__name__}")
        if len(raw) - begin < self._required:
            raise DecodeError(f"{self.name}: {self._fields[len(raw) - begin][0]} is missing")
        arguments = {}
        # Extra items come from a newer version, and missing ones take their defaults.
        for (name, read), item in zip(self._readers, raw[begin:] if begin else raw, strict=False):
            try:
                arguments[name] = read(item)
            except DecodeError as exc:
                raise DecodeError(f"{self.name}.{name}: {exc}") from None
        return self._build(**arguments)


# --- type hints ---


def _coders(hint: Any, where: str) -> tuple[_Coder, _Coder]:
    """Return the encoder and decoder for a type hint. Raises TypeError at import time if it is unsupported."""
    if hint in _PLAIN:
        return _PLAIN[hint]
    origin = typing.get_origin(hint)
    arguments = typing.get_args(hint)
    if isinstance(hint, type) and issubclass(hint, Struct):
        layout = _Layout(hint)
        return lambda value: layout.write(value, []), layout.read
    if origin is Literal:
        return _literal(arguments)
    if origin is tuple and arguments[1:] == (Ellipsis,):
        return _many(*_coders(arguments[0], where), _length_max(arguments[0]))
    if origin is tuple:
        return _fixed([_coders(argument, where) for argument in arguments])
    if origin in (typing.Union, types.UnionType) and len(arguments) == 2 and arguments[1] is type(None):
        return _optional(*_coders(arguments[0], where))
    raise TypeError(f"{where}: unsupported type {hint}")


def _length_max(item_hint: Any) -> int:
    """Return how many items of this type a tuple may have."""
    if item_hint is Address:
        return ADDRESSES_MAX
    if item_hint is int:
        return NUMBERS_MAX
    return ITEMS_MAX


def _write_int(value: Any) -> int:
    if type(value) is not int or not 0 <= value <= INT_MAX:
        raise EncodeError(f"expected an unsigned 64-bit integer, found {value!r:.80}")
    return value


def _read_int(raw: Any) -> int:
    if type(raw) is not int or not 0 <= raw <= INT_MAX:
        raise DecodeError(f"expected an unsigned 64-bit integer, found {type(raw).__name__}")
    return raw


def _write_bool(value: Any) -> bool:
    if type(value) is not bool:
        raise EncodeError(f"expected bool, found {type(value).__name__}")
    return value


def _read_bool(raw: Any) -> bool:
    if type(raw) is not bool:
        raise DecodeError(f"expected bool, found {type(raw).__name__}")
    return raw


def _write_text(value: Any) -> str:
    # A character takes at most four bytes, so short strings need no encoding to check their length.
    if type(value) is not str or (
        len(value) * 4 > TEXT_BYTES_MAX and len(value.encode("utf-8", "replace")) > TEXT_BYTES_MAX
    ):
        raise EncodeError(f"expected text of at most {TEXT_BYTES_MAX} bytes, found {value!r:.80}")
    return value


def _read_text(raw: Any) -> str:
    if type(raw) is not str or (len(raw) * 4 > TEXT_BYTES_MAX and len(raw.encode()) > TEXT_BYTES_MAX):
        raise DecodeError(f"expected text of at most {TEXT_BYTES_MAX} bytes, found {type(raw).__name__}")
    return raw


def _write_bytes(value: Any) -> bytes:
    if type(value) is not bytes or len(value) > RECORD_BYTES_MAX:
        raise EncodeError(f"expected at most {RECORD_BYTES_MAX} bytes, found {type(value).__name__}")
    return value


def _read_bytes(raw: Any) -> bytes:
    if type(raw) is not bytes or len(raw) > RECORD_BYTES_MAX:
        raise DecodeError(f"expected at most {RECORD_BYTES_MAX} bytes, found {type(raw).__name__}")
    return raw


def pack_node_id(node: Any) -> bytes:
    """Pack `n-` and 16 lower-case hex digits into eight bytes. Raises EncodeError for anything else."""
    if type(node) is not str:
        raise EncodeError(f"expected a node id, found {node!r:.80}")
    return _packed_node_id(node)


@lru_cache(maxsize=NODES_KEPT)
def _packed_node_id(node: str) -> bytes:
    try:
        packed = bytes.fromhex(node[2:])
    except ValueError:
        packed = b""
    if len(packed) != _NODE_ID_BYTES or unpack_node_id(packed) != node:
        raise EncodeError(f"expected a node id, found {node!r:.80}")
    return packed


@lru_cache(maxsize=NODES_KEPT)
def unpack_node_id(packed: bytes) -> NodeId:
    return NodeId("n-" + packed.hex())


def _read_node_id(raw: Any) -> NodeId:
    if type(raw) is not bytes or len(raw) != _NODE_ID_BYTES:
        raise DecodeError(f"expected a node id of {_NODE_ID_BYTES} bytes, found {type(raw).__name__}")
    return unpack_node_id(raw)


def _write_address(value: Any) -> list[Any]:
    if type(value) is not Address or type(value.port) is not int or not 1 <= value.port <= 65535:
        raise EncodeError(f"expected an address with a port, found {value!r:.80}")
    return [_packed(value.host), value.port]


def _read_address(raw: Any) -> Address:
    if type(raw) is not list or len(raw) < 2 or type(raw[0]) is not bytes or len(raw[0]) not in (4, 16):
        raise DecodeError("expected an address of 4 or 16 bytes and a port")
    if type(raw[1]) is not int or not 1 <= raw[1] <= 65535:
        raise DecodeError("expected a port between 1 and 65535")
    return _address(raw[0], raw[1])


@lru_cache(maxsize=NODES_KEPT)
def _address(packed: bytes, port: int) -> Address:
    return Address(_unpacked(packed), port)


@lru_cache(maxsize=4096)
def _packed(host: str) -> bytes:
    try:
        address = ip_address(host)
    except ValueError:
        raise EncodeError(f"expected an IP address, found {host!r:.80}") from None
    mapped = address.ipv4_mapped if isinstance(address, IPv6Address) else None
    if mapped is not None:
        return mapped.packed
    return address.packed


@lru_cache(maxsize=4096)
def _unpacked(packed: bytes) -> str:
    if len(packed) == 4:
        return str(IPv4Address(packed))
    address = IPv6Address(packed)
    # Python versions format IPv4-mapped addresses differently, so use the IPv4 form.
    return str(address.ipv4_mapped or address)


def _literal(allowed: tuple[str, ...]) -> tuple[_Coder, _Coder]:
    places = {literal: place for place, literal in enumerate(allowed)}
    what = "one of " + ", ".join(allowed)

    def write(value: Any) -> int:
        if type(value) is not str or value not in places:
            raise EncodeError(f"expected {what}, found {value!r:.80}")
        return places[value]

    def read(raw: Any) -> str:
        if type(raw) is not int or not 0 <= raw < len(allowed):
            raise DecodeError(f"expected the index of {what}")
        return allowed[raw]

    return write, read


def _many(write_item: _Coder, read_item: _Coder, most: int) -> tuple[_Coder, _Coder]:
    def write(value: Any) -> list[Any]:
        if type(value) is not tuple or len(value) > most:
            raise EncodeError(f"expected a tuple of at most {most} items, found {type(value).__name__}")
        return [write_item(item) for item in value]

    def read(raw: Any) -> tuple[Any, ...]:
        if type(raw) is not list or len(raw) > most:
            raise DecodeError(f"expected an array of at most {most} items, found {type(raw).__name__}")
        return tuple([read_item(item) for item in raw])

    return write, read


def _fixed(coders: list[tuple[_Coder, _Coder]]) -> tuple[_Coder, _Coder]:
    size = len(coders)

    def write(value: Any) -> list[Any]:
        if type(value) is not tuple or len(value) != size:
            raise EncodeError(f"expected a tuple of {size}, found {type(value).__name__}")
        return [write_one(item) for (write_one, _), item in zip(coders, value, strict=True)]

    def read(raw: Any) -> tuple[Any, ...]:
        if type(raw) is not list or len(raw) != size:
            raise DecodeError(f"expected an array of {size}, found {type(raw).__name__}")
        return tuple([read_one(item) for (_, read_one), item in zip(coders, raw, strict=True)])

    return write, read


def _optional(write_one: _Coder, read_one: _Coder) -> tuple[_Coder, _Coder]:
    def write(value: Any) -> Any:
        return None if value is None else write_one(value)

    def read(raw: Any) -> Any:
        return None if raw is None else read_one(raw)

    return write, read


_PLAIN: dict[Any, tuple[_Coder, _Coder]] = {
    int: (_write_int, _read_int),
    bool: (_write_bool, _read_bool),
    str: (_write_text, _read_text),
    bytes: (_write_bytes, _read_bytes),
    NodeId: (pack_node_id, _read_node_id),
    Address: (_write_address, _read_address),
}
_BY_KIND = {number: _Layout(kind, number) for number, kind in KINDS.items()}
_BY_CLASS: dict[type, _Layout] = {KINDS[number]: layout for number, layout in _BY_KIND.items()}

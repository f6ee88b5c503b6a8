"""Encode frozen msgspec structs as canonical CBOR and decode them, by their type hints. Pure, strict and bounded.

The format is shared between the peers and logs of different versions:

- A struct is a map from field name to value. Fields that equal their default are omitted, unknown fields are ignored,
  and missing fields take their default, so a field with a default can be added or removed compatibly.
- At the top level and in a union of several structs, the map holds the class name under the key "".
- A mapping with text keys is a map; any other is an array of [key, value]. Both are sorted by encoded key.
- A tuple is an array, and a frozenset is an array sorted by encoded item.
- None, bool, int, float, str and bytes are native CBOR. Floats are finite and take nine bytes.

Class and field names are wire names (model/wire_names.py), which default to the Python names. Equal values give equal
bytes, regardless of insertion order and hash seed. CBOR tags and indefinite lengths are not allowed.
"""

import math
import types
import typing
from collections.abc import Callable, Mapping
from functools import cached_property
from hashlib import sha256
from io import BytesIO
from typing import Any, Literal, NewType, NoReturn, TypeGuard, Union, cast, overload

import cbor2
from msgspec import NODEFAULT, UNSET, Struct

from gpulayer.model.wire_names import WireField, wire_fields, wire_name

_Coder = Callable[[Any], Any]
type _Entries = dict[str, tuple[object, bytes]]
type EntryCache = dict[str, _Entries]
"""By field and key: each value of a large mapping, with the encoded entry."""

# Limits what a peer can make this node read; a normal message has at most 1 MiB of entries.
BYTES_MAX = 16 * 1024 * 1024
# The deepest value, from the cluster state down to a replica's exit, has about twelve levels.
DEPTH_MAX = 32
INT_MIN = -(2**63)
INT_MAX = 2**64 - 1
_TAG = ""
_TEXT_MAX_IN_MESSAGE = 80
_SMALL_MAP_MAX = 64


class DecodeError(ValueError):
    """The bytes are invalid. `decode` raises nothing else for any input."""


class EncodeError(ValueError):
    """The value violates its type hints, which is a local bug."""


def encode(value: Any) -> bytes:
    """Encode a struct, tagged with its class."""
    if not isinstance(value, Struct):
        raise EncodeError(f"{type(value).__name__} is not a struct")
    try:
        record = _record(type(value))
        return cbor2.dumps({_TAG: record.name, **record.encode(value)})
    except UnicodeEncodeError as exc:
        raise EncodeError(f"{type(value).__name__}: invalid Unicode: {exc.reason}") from exc


def encode_large(value: Any, cache: EntryCache | None = None) -> bytes:
    """Return the same bytes as `encode`, but encode large mappings by entry, to save memory and yield the GIL.

    With the `cache` of an earlier call, only the entries that have been replaced since then are encoded.
    """
    record = _record(type(value))
    fields_written = record.encode_parts(value, {} if cache is None else cache)
    name = cbor2.dumps(_TAG) + cbor2.dumps(record.name)
    return b"".join([_map_head(len(fields_written) + 1), name, *(part for each in fields_written for part in each)])


def digest(value: Any) -> str:
    """Return the hex SHA-256 of the encoded value, which is the same on every node."""
    return sha256(encode_large(value)).hexdigest()


@overload
def decode[T](kind: type[T], data: bytes, *, bytes_max: int = BYTES_MAX) -> T: ...
@overload
def decode(kind: object, data: bytes, *, bytes_max: int = BYTES_MAX) -> Any: ...
def decode(kind: Any, data: bytes, *, bytes_max: int = BYTES_MAX) -> Any:
    """Decode a struct of class `kind`, or of a member if `kind` is a union. Raises DecodeError."""
    chosen = _choices(kind)
    if len(data) > bytes_max:
        raise DecodeError(f"message has {len(data)} bytes; the limit is {bytes_max}")
    raw = parse(data)
    if type(raw) is not dict:
        raise DecodeError(f"expected a map, found {_found(raw)}")
    return chosen(raw)


def parse(data: bytes) -> Any:
    """Parse exactly one CBOR value, without type checks. Raises DecodeError. The caller limits the length."""
    stream = BytesIO(data)
    # Outside the try: an option that cbor2 before 6.2 lacks is not the message's fault.
    decoder = cbor2.CBORDecoder(
        stream,
        tag_hook=_refuse_tag,
        semantic_decoders=_REFUSE_EVERY_TAG,
        max_depth=DEPTH_MAX,
        allow_indefinite=False,
        allow_duplicate_keys=False,
        strict_hashable_types=True,
    )
    try:
        raw = decoder.decode()
    except Exception as exc:
        # cbor2 documents CBORDecodeError, but malformed input can raise other exceptions too.
        raise DecodeError(_shortened(str(exc.__cause__ or exc) or type(exc).__name__)) from exc
    if stream.tell() != len(data):
        raise DecodeError(f"{len(data) - stream.tell()} bytes follow the value")
    return raw


def _refuse_tag(*_: object) -> NoReturn:
    raise DecodeError("tags are not allowed")


class _RejectTags(dict[int, Callable[..., Any]]):
    """Rejects every tag, including cbor2's built-in ones, which compile regexes, divide bignums or build cycles."""

    def get(self, key: int, default: object = None) -> Any:
        return _refuse_tag

    def __getitem__(self, key: int) -> Callable[..., Any]:
        return _refuse_tag

    def __contains__(self, key: object) -> bool:
        return True


_REFUSE_EVERY_TAG = _RejectTags()


def _is_str(value: object) -> bool:
    return type(value) is str


def _encoded_entries(content: Mapping[str, Any], write: _Coder, known: _Entries) -> _Entries:
    """Return the entries in canonical order."""
    entries: _Entries = {}
    for name, item in sorted(content.items(), key=_by_encoded_text):
        entry = known.get(name)
        if entry is None or entry[0] is not item:
            entry = item, cbor2.dumps(write({name: item}))[1:]  # without the head of the map
        entries[name] = entry
    return entries


def _map_head(size: int) -> bytes:
    """Return the head of a CBOR map (RFC 8949 §3.1, major type 5)."""
    if size < 24:
        return bytes([0xA0 | size])
    for code, width in ((0xB8, 1), (0xB9, 2), (0xBA, 4)):
        if size < 1 << 8 * width:
            return bytes([code]) + size.to_bytes(width, "big")
    raise EncodeError(f"a map of {size} entries is too large")


def _found(raw: object) -> str:
    match raw:
        case str():
            return f"text {raw[:_TEXT_MAX_IN_MESSAGE]!r}"
        case bool() | int() | float() | None:
            return repr(raw)
        case bytes():
            return f"{len(raw)} bytes"
        case list() | tuple():
            return f"an array of {len(raw)}"
        case dict():
            return f"a map of {len(raw)}"
        case _:
            return f"a value of type {type(raw).__name__}"


def _shortened(text: str) -> str:
    return text if len(text) <= 400 else text[:400] + "…"


# --- classes ---


class _Record:
    """The encoder and decoder of one struct. `compile` is a separate step, because a class may contain itself."""

    def __init__(self, kind: type[Struct]) -> None:
        self.kind = kind
        self.name = wire_name(kind)

    # A daemon uses few of the types that its messages could hold, so each is compiled when a value of it comes up.
    @cached_property
    def _fields(self) -> list[tuple[WireField, _Coder, _Coder]]:
        return [(field, *_coders(field.hint, f"{self.name}.{field.name}")) for field in wire_fields(self.kind)]

    @cached_property
    def _writers(self) -> list[tuple[str, str, _Coder, object, object]]:
        writers = []
        for field, write, _ in self._fields:
            default = UNSET if field.default is NODEFAULT else field.default
            written_default = UNSET if default is UNSET else write(default)
            writers.append((field.name, field.attribute, write, default, written_default))
        # Canonical CBOR order is by length, then by bytes.
        return sorted(writers, key=lambda writer: (len(writer[0].encode()), writer[0].encode()))

    @cached_property
    def _readers(self) -> dict[str, tuple[str, _Coder]]:
        return {field.name: (field.attribute, read) for field, _, read in self._fields}

    @cached_property
    def _required(self) -> tuple[str, ...]:
        return tuple(field.name for field, _, _ in self._fields if field.default is NODEFAULT)

    def encode(self, value: object) -> dict[str, Any]:
        if type(value) is not self.kind:
            raise EncodeError(f"expected {self.name}, found {type(value).__name__}")
        written: dict[str, Any] = {}
        for name, attribute, write, default, written_default in self._writers:
            content = getattr(value, attribute)
            if content is default:
                continue
            try:
                raw = write(content)
            except EncodeError as exc:
                raise EncodeError(f"{self.name}.{name}: {exc}") from None
            # Compare encoded values, so that a frozen mapping equals a dict and -0.0 equals 0.0.
            if raw != written_default:
                written[name] = raw
        return written

    def encode_parts(self, value: object, cache: EntryCache) -> list[list[bytes]]:
        """Return the CBOR chunks of each field that `encode` would write."""
        if type(value) is not self.kind:
            raise EncodeError(f"expected {self.name}, found {type(value).__name__}")
        written = []
        for name, attribute, write, _, written_default in self._writers:
            content = getattr(value, attribute)
            try:
                if isinstance(content, Mapping) and len(content) > _SMALL_MAP_MAX and all(map(_is_str, content)):
                    entries = cache[name] = _encoded_entries(content, write, cache.get(name, {}))
                    parts = [_map_head(len(entries)), *(data for _, data in entries.values())]
                else:
                    cache.pop(name, None)
                    raw = write(content)
                    if raw == written_default:
                        continue
                    parts = [cbor2.dumps(raw)]
            except (EncodeError, UnicodeEncodeError) as exc:
                raise EncodeError(f"{self.name}.{name}: {exc}") from None
            written.append([cbor2.dumps(name), *parts])
        return written

    def decode(self, raw: Any) -> Any:
        if type(raw) is not dict:
            raise DecodeError(f"expected {self.name}, found {_found(raw)}")
        arguments: dict[str, Any] = {}
        readers = self._readers
        for name, content in raw.items():
            reader = readers.get(name)
            if reader is None:
                continue
            attribute, read = reader
            try:
                arguments[attribute] = read(content)
            except DecodeError as exc:
                raise DecodeError(_shortened(f"{self.name}.{name}: {exc}")) from None
        for name in self._required:
            if name not in raw:
                raise DecodeError(f"{self.name}.{name} is missing")
        try:
            return self.kind(**arguments)
        except Exception as exc:
            # __post_init__ may raise InvalidRequest, ValueError or AssertionError.
            raise DecodeError(_shortened(f"{self.name}: {exc}")) from exc


_compiled_choices: dict[object, _Coder] = {}
_records: dict[type[Struct], _Record] = {}


def _record(kind: type[Struct]) -> _Record:
    return _records.get(kind) or _records.setdefault(kind, _Record(kind))


def _choices(kind: Any) -> _Coder:
    """Return the decoder for a top-level message of a class or union."""
    chosen = _compiled_choices.get(kind)
    if chosen is None:
        members = _members(kind) if _is_union(kind) else (kind,)
        if not all(map(_is_struct, members)):
            raise TypeError(f"{kind} is neither a struct nor a union of structs")
        chosen = _compiled_choices[kind] = _tagged([_record(member) for member in members])[1]
    return chosen


def _is_struct(hint: Any) -> TypeGuard[type[Struct]]:
    return isinstance(hint, type) and issubclass(hint, Struct)


def _tagged(records: list[_Record]) -> tuple[_Coder, _Coder]:
    by_name = {record.name: record for record in records}
    if len(by_name) != len(records):
        raise TypeError(f"two classes of one union have the same name: {[record.name for record in records]}")
    by_type = {record.kind: record for record in records}

    def write(value: Any) -> Any:
        record = by_type.get(type(value))
        if record is None:
            raise EncodeError(f"expected one of {sorted(by_name)}, found {type(value).__name__}")
        return {_TAG: record.name, **record.encode(value)}

    def read(raw: Any) -> Any:
        name = raw.get(_TAG) if type(raw) is dict else None
        record = by_name.get(name) if type(name) is str else None
        if record is None:
            what = f"one of {sorted(by_name)}" if len(by_name) > 1 else f"{records[0].name}"
            raise DecodeError(_shortened(f"expected {what}, found {_found(raw if type(raw) is not dict else name)}"))
        return record.decode(raw)

    return write, read


# --- type hints ---


def _coders(hint: Any, where: str) -> tuple[_Coder, _Coder]:
    """Return the encoder and decoder for a type hint. Raises TypeError on first use if it is unsupported."""
    if isinstance(hint, NewType):
        return _coders(hint.__supertype__, where)
    if hint in _SCALARS:
        return _SCALARS[hint]
    if _is_struct(hint):
        record = _record(hint)
        return record.encode, record.decode
    origin = typing.get_origin(hint)
    if origin is Literal:
        return _literal(typing.get_args(hint))
    if origin is tuple:
        return _tuple(typing.get_args(hint), where)
    if origin is frozenset:
        return _set(typing.get_args(hint)[0], where)
    if origin in (Mapping, dict):
        return _mapping(typing.get_args(hint), where)
    if _is_union(hint):
        return _union(_members(hint), where)
    raise TypeError(f"{where}: unsupported type {hint}")


def _is_union(hint: Any) -> bool:
    return typing.get_origin(hint) in (Union, types.UnionType)


def _members(union: Any) -> tuple[Any, ...]:
    return typing.get_args(union)


def _scalar(kind: type) -> tuple[_Coder, _Coder]:
    # Require exact types: bool is an int to isinstance, and a subclass would decode as its base.
    def write(value: Any) -> Any:
        if type(value) is not kind:
            raise EncodeError(f"expected {kind.__name__}, found {type(value).__name__}")
        return value

    def read(raw: Any) -> Any:
        if type(raw) is not kind:
            raise DecodeError(f"expected {kind.__name__}, found {_found(raw)}")
        return raw

    return write, read


def _write_int(value: Any) -> int:
    if type(value) is not int or not INT_MIN <= value <= INT_MAX:
        raise EncodeError(f"expected a 64-bit integer, found {type(value).__name__}")
    return value


def _read_int(raw: Any) -> int:
    if type(raw) is not int or not INT_MIN <= raw <= INT_MAX:
        raise DecodeError(f"expected a 64-bit integer, found {_found(raw)}")
    return raw


def _write_float(value: Any) -> float:
    # Type checkers accept an int as a float, so accept it and encode it as one.
    if type(value) is not float and type(value) is not int:
        raise EncodeError(f"expected float, found {type(value).__name__}")
    found = float(value)
    if not math.isfinite(found):
        raise EncodeError(f"expected a finite float, found {found}")
    return found


def _read_float(raw: Any) -> float:
    # JSON has no NaN or infinity, so one from a peer would break every API response that includes it.
    if type(raw) is not float or not math.isfinite(raw):
        raise DecodeError(f"expected a finite float, found {_found(raw)}")
    return raw


_SCALARS: dict[Any, tuple[_Coder, _Coder]] = {
    bool: _scalar(bool),
    str: _scalar(str),
    bytes: _scalar(bytes),
    int: (_write_int, _read_int),
    float: (_write_float, _read_float),
    type(None): _scalar(type(None)),
}


def _literal(allowed: tuple[Any, ...]) -> tuple[_Coder, _Coder]:
    # Decode to the shared constant, which saves memory across thousands of jobs.
    known = {(type(value), value): value for value in allowed}
    hashable = frozenset(type(value) for value in allowed)
    what = "one of " + ", ".join(repr(value) for value in allowed)

    def write(value: Any) -> Any:
        if type(value) not in hashable or (type(value), value) not in known:
            raise EncodeError(f"expected {what}, found {_found(value)}")
        return value

    def read(raw: Any) -> Any:
        if type(raw) not in hashable or (type(raw), raw) not in known:
            raise DecodeError(f"expected {what}, found {_found(raw)}")
        return known[type(raw), raw]

    return write, read


def _tuple(arguments: tuple[Any, ...], where: str) -> tuple[_Coder, _Coder]:
    if len(arguments) == 2 and arguments[1] is Ellipsis:
        write_item, read_item = _coders(arguments[0], where)

        def write(value: Any) -> Any:
            if type(value) is not tuple:
                raise EncodeError(f"expected tuple, found {type(value).__name__}")
            return [write_item(item) for item in value]

        def read(raw: Any) -> Any:
            if type(raw) is not list:
                raise DecodeError(f"expected an array, found {_found(raw)}")
            return tuple([read_item(item) for item in raw])

        return write, read

    coders = [_coders(argument, where) for argument in arguments]
    size = len(coders)

    def write_fixed(value: Any) -> Any:
        if type(value) is not tuple or len(value) != size:
            raise EncodeError(f"expected a tuple of {size}, found {_found(value)}")
        return [write_one(item) for (write_one, _), item in zip(coders, value, strict=True)]

    def read_fixed(raw: Any) -> Any:
        if type(raw) is not list or len(raw) != size:
            raise DecodeError(f"expected an array of {size}, found {_found(raw)}")
        return tuple([read_one(item) for (_, read_one), item in zip(coders, raw, strict=True)])

    return write_fixed, read_fixed


def _set(item: Any, where: str) -> tuple[_Coder, _Coder]:
    write_item, read_item = _coders(item, where)

    def write(value: Any) -> Any:
        if type(value) is not frozenset:
            raise EncodeError(f"expected frozenset, found {type(value).__name__}")
        return sorted((write_item(each) for each in value), key=cbor2.dumps)

    def read(raw: Any) -> Any:
        if type(raw) is not list:
            raise DecodeError(f"expected an array, found {_found(raw)}")
        found = frozenset(read_item(each) for each in raw)
        if len(found) != len(raw):
            raise DecodeError("duplicate set item")
        return found

    return write, read


def _is_text(hint: Any) -> bool:
    while isinstance(hint, NewType):
        hint = hint.__supertype__
    if typing.get_origin(hint) is Literal:
        return all(type(value) is str for value in typing.get_args(hint))
    return hint is str


def _mapping(arguments: tuple[Any, ...], where: str) -> tuple[_Coder, _Coder]:
    key, item = arguments
    write_key, read_key = _coders(key, where)
    write_item, read_item = _coders(item, where)

    def write_map(value: Any) -> Any:
        if not isinstance(value, Mapping):
            raise EncodeError(f"expected a mapping, found {type(value).__name__}")
        written = {write_key(name): write_item(content) for name, content in value.items()}
        return dict(sorted(written.items(), key=_by_encoded_text))

    def read_map(raw: Any) -> Any:
        if type(raw) is not dict:
            raise DecodeError(f"expected a map, found {_found(raw)}")
        return {read_key(name): read_item(content) for name, content in raw.items()}

    def write_pairs(value: Any) -> Any:
        if not isinstance(value, Mapping):
            raise EncodeError(f"expected a mapping, found {type(value).__name__}")
        written = [(write_key(name), write_item(content)) for name, content in value.items()]
        return [list(pair) for pair in sorted(written, key=lambda pair: cbor2.dumps(pair[0]))]

    def read_pairs(raw: Any) -> Any:
        if type(raw) is not list:
            raise DecodeError(f"expected an array of pairs, found {_found(raw)}")
        found: dict[Any, Any] = {}
        for pair in raw:
            if type(pair) is not list or len(pair) != 2:
                raise DecodeError(f"expected a pair, found {_found(pair)}")
            found[read_key(pair[0])] = read_item(pair[1])
        if len(found) != len(raw):
            raise DecodeError("duplicate key")
        return found

    return (write_map, read_map) if _is_text(key) else (write_pairs, read_pairs)


def _by_encoded_text(entry: tuple[str, Any]) -> tuple[int, bytes]:
    encoded = entry[0].encode()
    return len(encoded), encoded


def _union(members: tuple[Any, ...], where: str) -> tuple[_Coder, _Coder]:
    """Return the coders of a union. Members are distinguished by CBOR type, and structs by their tag."""
    writers: dict[type, _Coder] = {}
    readers: dict[type, _Coder] = {}
    records: list[_Record] = []
    for member in members:
        plain = member
        while isinstance(plain, NewType):
            plain = plain.__supertype__
        if _is_struct(plain):
            records.append(_record(plain))
            continue
        origin = typing.get_origin(plain)
        if origin is Literal:
            python_type: type = type(typing.get_args(plain)[0])
            raw_type = python_type
        elif origin is tuple:
            python_type = tuple
            raw_type = list
        else:
            python_type = raw_type = plain
        if raw_type in readers:
            raise TypeError(f"{where}: two members of the union have the same CBOR type")
        writers[python_type], readers[raw_type] = _coders(plain, where)
    # 1, True and 1.0 compare equal, so one could be mistaken for another's default.
    if len({bool, int, float} & readers.keys()) > 1:
        raise TypeError(f"{where}: a union may contain only one of bool, int and float")
    if len(records) == 1:
        write_record = cast(_Coder, records[0].encode)
        read_record = cast(_Coder, records[0].decode)
    elif records:
        write_record, read_record = _tagged(records)
    if records:
        readers[dict] = read_record

    def write(value: Any) -> Any:
        writer = writers.get(type(value))
        if writer is not None:
            return writer(value)
        if records:
            return write_record(value)
        raise EncodeError(f"expected one of {sorted(kind.__name__ for kind in writers)}, found {type(value).__name__}")

    def read(raw: Any) -> Any:
        reader = readers.get(type(raw))
        if reader is None:
            raise DecodeError(f"expected one of {sorted(kind.__name__ for kind in readers)}, found {_found(raw)}")
        return reader(raw)

    return write, read

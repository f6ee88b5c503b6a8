"""Read what routing needs from a small request body: the model, the prompt's block hashes and the session. Pure.

No function here raises on any body, and each takes linear time. The hashes are equal in every process. They are not
cryptographic: a collision only sends a request to a replica that has not cached its prompt.
"""

import json
import re
from bisect import bisect_right
from collections.abc import Iterable, Mapping, Sequence
from hashlib import blake2b
from itertools import pairwise
from typing import Any, Final
from zlib import crc32

import msgspec
from msgspec import Raw, Struct
from msgspec.json import Decoder

from gpulayer.core.gateway.balancer import NO_HINTS, RoutingHints
from gpulayer.core.gateway.prefixes import BLOCK_ENDS
from gpulayer.core.gateway.tally import BYTES_PER_TOKEN
from gpulayer.model.serving.gateway import Policy

SMALL_BODY_BYTES: Final = 256 * 1024
"""Decoding this much takes under 0.1 s, whatever its shape. large_body.py reads a longer body, at twice the cost."""
MEDIA_BYTES: Final = 4096
"""An inline image, sound or file counts as this much text, whatever its size."""
# Ollama and llama.cpp take bare base64 in several places. These are the beginnings of JPEG, PNG, GIF, WebP or WAV, PDF,
# MP3, Ogg and FLAC.
_BARE_MEDIA: Final = rb'"(?=\\?/9j\\?/|iVBORw|R0lGOD|UklGR|JVBERi|SUQz|T2dnU|ZkxhQ)(?<!"data":")(?<!"data": ")'
MEDIA_STARTS: Final = (rb";base64,", rb'"data": ?"', _BARE_MEDIA)
MEDIA_CHARACTER: Final = rb"[A-Za-z0-9+/=\\]"

type Parts = Sequence[bytes | bytearray | memoryview]
"""A body to send, in order."""


class _Prompt(Struct):
    """The fields that form the prompt, in the order in which chat templates render them."""

    tools: Any = None
    system: Any = None
    instructions: Any = None
    messages: Any = None
    prompt: Any = None
    input: Any = None


class _Session(Struct):
    prompt_cache_key: str | int | None = None
    user: str | int | None = None


class Fields(Struct, gc=False):
    """What the gateway reads of a JSON request. Only the engine decides which values are valid."""

    model: str | None = None
    stream: Any = None
    stream_options: Any = None
    previous_response_id: Any = None
    request_id: Any = None


PROMPT_FIELDS: Final = _Prompt.__struct_fields__
SESSION_FIELDS: Final = _Session.__struct_fields__
NO_FIELDS: Final = Fields()
_PROMPT: Final = Decoder(_Prompt)
_SESSION: Final = Decoder(_Session)
_FIELDS: Final = Decoder(Fields)
_ARRAY: Final = Decoder(list[Any])
_OBJECT: Final = Decoder(dict[str, Raw])
_ENCODER: Final = msgspec.json.Encoder(order="sorted")

_BYTE_ENDS: Final = [tokens * BYTES_PER_TOKEN for tokens in BLOCK_ENDS]
_BLOCKS: Final = [slice(start, end) for start, end in pairwise(_BYTE_ENDS)]
HASHED_BYTES_MAX: Final = _BYTE_ENDS[-1]
# Several patterns, because a pattern that starts with a literal is searched many times faster than an alternation.
_MEDIA: Final = [re.compile(rb'%b(%b{%d,}+)(?=")' % (start, MEDIA_CHARACTER, MEDIA_BYTES)) for start in MEDIA_STARTS]
_SURROGATE: Final = re.compile(rb"\\u[dD][89a-fA-F]")
_NOT_FINITE: Final = re.compile(rb"(?<=[:,\[ \n\t\r])(?:-?Infinity|NaN)(?=\s{0,64}[,\]}])")


class Body:
    """The whole body of a request."""

    __slots__ = ("data", "excess", "fields")

    def __init__(self, data: bytes | bytearray, fields: Fields) -> None:
        self.data = data
        self.fields = fields
        self.excess = ""
        """The limit because of which it has no fields."""

    def hints(self, policy: Policy, session_key: bytes | None) -> RoutingHints:
        """Return what `policy` needs to know about the request."""
        if policy == "prefix":
            prompt = _decode(_PROMPT, _without_media(self.data))
            text = None if prompt is None else _encoded(msgspec.structs.astuple(prompt))
            return NO_HINTS if text is None else hints_of_text(text, len(text))
        if policy != "session":
            return NO_HINTS
        if not session_key:
            fields = _decode(_SESSION, self.data)
            key = fields and (fields.prompt_cache_key or fields.user)
            if not key:
                return NO_HINTS
            session_key = str(key).encode()
        return RoutingHints(session=int.from_bytes(blake2b(session_key, digest_size=8).digest()) >> 1)

    def estimated_tokens(self) -> int:
        return len(_without_media(self.data)) // BYTES_PER_TOKEN

    def field_names(self) -> Iterable[str]:
        return _decode(_OBJECT, self.data) or ()

    def with_fields(self, fields: Mapping[str, object]) -> Parts:
        """Set fields of a body that has some. The other values keep their bytes, unless it is not strict JSON."""
        try:
            try:
                return (msgspec.json.encode({**_OBJECT.decode(self.data), **fields}),)
            except msgspec.DecodeError:
                return (json.dumps({**json.loads(self.data), **fields}).encode(),)
        except ValueError, TypeError, RecursionError:
            return (self.data,)


NO_BODY: Final = Body(b"", NO_FIELDS)


def fields_of(body: bytes | bytearray) -> Fields:
    """Return the fields of a complete JSON object, or NO_FIELDS if it is something else."""
    return _decode(_FIELDS, body) or NO_FIELDS


def spliced(data: bytes | bytearray, changes: Iterable[tuple[slice, bytes]]) -> Parts:
    """Replace some places, which are in order, without copying the rest."""
    view = memoryview(data)
    at = 0
    parts: list[bytes | memoryview] = []
    for place, text in changes:
        parts += view[at : place.start], text
        at = place.stop
    return [*parts, view[at:]]


def normalized(array: bytes) -> bytes | None:
    """Return a JSON array as `Body.hints` would hash it, or None if it is invalid."""
    values = _decode(_ARRAY, array)
    return None if values is None else _encoded(values)


def _encoded(values: Sequence[Any]) -> bytes | None:
    """Encoding again removes differences of key order, spacing and escaping between the turns of a conversation."""
    try:
        return _ENCODER.encode(values)
    except RecursionError:
        return None


def hints_of_text(text: bytes | bytearray, size: int) -> RoutingHints:
    """Hash a prompt of `size` bytes, of which `text` has at least the first HASHED_BYTES_MAX."""
    # The incomplete last block is left out, because the next turn continues it differently.
    value = 0
    blocks = [value := crc32(text[block], value) for block in _BLOCKS[: bisect_right(_BYTE_ENDS, size) - 1]]
    return RoutingHints(tuple(blocks), size // BYTES_PER_TOKEN)


def media_placeholder(checksum: int) -> bytes:
    return b"%08x" % checksum * (MEDIA_BYTES // 8)


def _without_media(body: bytes | bytearray) -> bytes | bytearray:
    if len(body) <= MEDIA_BYTES or _is_prose(body):
        return body
    for pattern in _MEDIA:
        body = pattern.sub(_replace_media, body)
    return body


def _is_prose(body: bytes | bytearray) -> bool:
    """Return whether each window has a space. Media would fill a whole one, and this is far quicker than a search."""
    window = MEDIA_BYTES // 2
    return all(body.find(b" ", at, at + window) >= 0 for at in range(0, len(body) - window + 1, window))


def _replace_media(match: re.Match[bytes]) -> bytes:
    return match.string[match.start() : match.start(1)] + media_placeholder(crc32(match[1]))


def _decode[T](decoder: Decoder[T], body: bytes | bytearray) -> T | None:
    try:
        try:
            return decoder.decode(body)
        except msgspec.DecodeError:
            # A client that cuts a string within an emoji sends half a surrogate pair, which most servers accept.
            # So they do with the infinities that Python's json module writes.
            return decoder.decode(_NOT_FINITE.sub(b"0", _SURROGATE.sub(rb"\\u4e", body)))
    except msgspec.DecodeError, ValueError, RecursionError:
        return None

"""Read what routing needs from a request body: the model, the prompt's block hashes and the session. Pure.

No function here raises on any body, and each takes linear time. The hashes are equal in every process. They are not
cryptographic: a collision only sends a request to a replica that has not cached its prompt.
"""

from __future__ import annotations

import json
import re
from bisect import bisect_right
from collections.abc import Mapping
from hashlib import blake2b
from itertools import pairwise
from typing import Any, Final, TypeVar
from zlib import crc32

import msgspec
from msgspec import Raw, Struct
from msgspec.json import Decoder

from gpulayer.core.gateway.balancer import NO_HINTS, RoutingHints
from gpulayer.core.gateway.prefixes import BLOCK_ENDS
from gpulayer.core.gateway.tally import BYTES_PER_TOKEN
from gpulayer.model.gateway import Policy

MEDIA_BYTES: Final = 4096
"""An inline image, sound or file counts as this much text, whatever its size."""
NORMALIZED_BYTES_MAX: Final = 1 << 20
"""A longer prompt is hashed as it was sent, because decoded JSON can take 25 times the memory of its text."""
PART_HEADER_BYTES_MAX: Final = 8192

_T = TypeVar("_T")


class _Prompt(Struct):
    """The fields that form the prompt, in the order in which chat templates render them."""

    tools: Any = None
    system: Any = None
    instructions: Any = None
    messages: Any = None
    prompt: Any = None
    input: Any = None


class _RawPrompt(Struct):
    tools: Raw = Raw(b"0")
    system: Raw = Raw(b"0")
    instructions: Raw = Raw(b"0")
    messages: Raw = Raw(b"0")
    prompt: Raw = Raw(b"0")
    input: Raw = Raw(b"0")


class _Session(Struct):
    prompt_cache_key: str | int | None = None
    user: str | int | None = None


class Fields(Struct, gc=False):
    """What the gateway reads of a JSON request. Only the engine decides which values are valid."""

    model: str | None = None
    stream: Any = None
    stream_options: Any = None
    previous_response_id: Any = None


_PROMPT: Final = Decoder(_Prompt)
_RAW_PROMPT: Final = Decoder(_RawPrompt)
_SESSION: Final = Decoder(_Session)
NO_FIELDS: Final = Fields()
_FIELDS: Final = Decoder(Fields)
_OBJECT: Final = Decoder(dict[str, Raw])
_ENCODER: Final = msgspec.json.Encoder(order="sorted")

_BYTE_ENDS: Final = [tokens * BYTES_PER_TOKEN for tokens in BLOCK_ENDS]
_BLOCKS: Final = [slice(start, end) for start, end in pairwise(_BYTE_ENDS)]
# Two patterns, because a pattern that starts with a literal is searched many times faster than an alternation.
_MEDIA: Final = [
    re.compile(start + rb"([A-Za-z0-9+/=\\]{%d,})(?=\")" % MEDIA_BYTES) for start in (rb";base64,", rb'"data": ?"')
]
_SURROGATE: Final = re.compile(rb"\\u[dD][89a-fA-F]")
_NOT_FINITE: Final = re.compile(rb"(?<=[:,\[ \n\t])(?:-?Infinity|NaN)(?=\s{0,64}[,\]}])")
_BOUNDARY: Final = re.compile(rb';\s*boundary=(?:"([^"]{1,200})"|([^;\s]{1,200}))', re.IGNORECASE)
_MODEL_PART: Final = re.compile(rb'\n(?i:content-disposition:[^\n]*;[ \t]*name)=(?:"model"|model)[ \t]*[;\r]')


def routing_hints(policy: Policy, body: bytes, session_key: bytes | None) -> RoutingHints:
    """Return what `policy` needs to know about a request."""
    if policy == "prefix":
        return _prompt_hints(body)
    if policy != "session":
        return NO_HINTS
    if not session_key:
        fields = _decode(_SESSION, body)
        key = fields and (fields.prompt_cache_key or fields.user)
        if not key:
            return NO_HINTS
        session_key = str(key).encode()
    return RoutingHints(session=int.from_bytes(blake2b(session_key, digest_size=8).digest()) >> 1)


def fields_of(body: bytes) -> Fields:
    """Return the fields of a complete JSON object, or none if it is something else."""
    return _decode(_FIELDS, body) or NO_FIELDS


def with_fields(body: bytes, fields: Mapping[str, object]) -> bytes:
    """Set fields of a JSON object. The other values keep their bytes, unless the body is not strict JSON."""
    try:
        try:
            return msgspec.json.encode({**_OBJECT.decode(body), **fields})
        except msgspec.DecodeError:
            return json.dumps({**json.loads(body), **fields}).encode()
    except (ValueError, TypeError, RecursionError):
        return body


def estimated_tokens(body: bytes) -> int:
    return len(_without_media(body)) // BYTES_PER_TOKEN


def model_of_multipart(body: bytes, content_type: bytes) -> str | None:
    """Return the `model` field of a form, or None if `body`, which may be its beginning, lacks the whole field."""
    place = _model_part(body, content_type)
    return None if place is None else body[place].decode(errors="replace")


def with_model_part(body: bytes, content_type: bytes, model: str) -> bytes:
    place = _model_part(body, content_type)
    return body if place is None else body[: place.start] + model.encode() + body[place.stop :]


def _model_part(body: bytes, content_type: bytes) -> slice | None:
    boundary = _BOUNDARY.search(content_type)
    if boundary is None:
        return None
    delimiter = b"\r\n--" + (boundary[1] or boundary[2])
    start = 0 if body.startswith(delimiter[2:]) else body.find(delimiter)
    while start >= 0 and (end := body.find(delimiter, start + 1)) >= 0:
        blank = body.find(b"\r\n\r\n", start, min(end, start + PART_HEADER_BYTES_MAX))
        if blank >= 0 and _MODEL_PART.search(body, start, blank + 2):
            return slice(blank + 4, end)
        start = end
    return None


def _without_media(body: bytes) -> bytes:
    for pattern in _MEDIA if len(body) > MEDIA_BYTES else ():
        body = pattern.sub(_media_placeholder, body)
    return body


def _prompt_hints(body: bytes) -> RoutingHints:
    body = _without_media(body)
    # Encoding again removes differences of key order, spacing and escaping between the turns of a conversation.
    fields = _decode(_PROMPT, body) if len(body) <= NORMALIZED_BYTES_MAX else _decode(_RAW_PROMPT, body)
    if fields is None:
        return NO_HINTS
    try:
        text = _ENCODER.encode(msgspec.structs.astuple(fields))
    except RecursionError:
        return NO_HINTS
    # The incomplete last block is left out, because the next turn continues it differently.
    value = 0
    blocks = [value := crc32(text[block], value) for block in _BLOCKS[: bisect_right(_BYTE_ENDS, len(text)) - 1]]
    return RoutingHints(tuple(blocks), len(text) // BYTES_PER_TOKEN)


def _media_placeholder(match: re.Match[bytes]) -> bytes:
    return match.string[match.start() : match.start(1)] + b"%08x" % crc32(match[1]) * (MEDIA_BYTES // 8)


def _decode(decoder: Decoder[_T], body: bytes) -> _T | None:
    try:
        try:
            return decoder.decode(body)
        except msgspec.DecodeError:
            # A client that cuts a string within an emoji sends half a surrogate pair, which most servers accept.
            # So they do with the infinities that Python's json module writes.
            return decoder.decode(_NOT_FINITE.sub(b"0", _SURROGATE.sub(rb"\\u4e", body)))
    except (msgspec.DecodeError, ValueError, RecursionError):
        return None

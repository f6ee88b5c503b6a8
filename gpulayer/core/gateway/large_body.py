"""Read a large request body in short steps, and change its fields without copying it. Pure.

The results are those that request_body.py gives for a small body.
"""

import re
from collections.abc import Iterable, Mapping
from typing import Final
from zlib import crc32

import msgspec

from gpulayer.core.gateway.balancer import NO_HINTS, RoutingHints
from gpulayer.core.gateway.json_members import MEMBERS_MAX, Steps, TooManyMembers, finished, members_of
from gpulayer.core.gateway.request_body import (
    HASHED_BYTES_MAX,
    MEDIA_BYTES,
    MEDIA_CHARACTER,
    MEDIA_STARTS,
    NO_FIELDS,
    PROMPT_FIELDS,
    SESSION_FIELDS,
    SMALL_BODY_BYTES,
    Body,
    Fields,
    Parts,
    fields_of,
    hints_of_text,
    media_placeholder,
    normalized,
    spliced,
)
from gpulayer.core.gateway.tally import BYTES_PER_TOKEN
from gpulayer.model.serving.gateway import Policy

# Of a field that the gateway decodes, such as `stream_options`.
FIELD_BYTES_MAX: Final = 64 * 1024
# A prompt beyond either limit is hashed as it was sent, because decoded JSON can take 25 times the memory of its text.
NORMALIZED_BYTES_MAX: Final = 1 << 20
NORMALIZED_VALUES_MAX: Final = 50_000

_WINDOW_BYTES: Final = 128 * 1024
# Far enough into the next window to see a start, and the shortest run after it.
_OVERLAP_BYTES: Final = MEDIA_BYTES + 16
_MEDIA_BEGINNINGS: Final = [re.compile(start + MEDIA_CHARACTER + b"{%d}" % MEDIA_BYTES) for start in MEDIA_STARTS]
_MEDIA_RUN: Final = re.compile(MEDIA_CHARACTER + b"*+")


class LargeBody(Body):
    """Complete once the steps of `read` have been taken."""

    __slots__ = ("_media", "_members", "_prompt")

    def __init__(self, data: bytes | bytearray) -> None:
        super().__init__(data, NO_FIELDS)
        self._members: dict[str, slice] = {}
        self._media: list[tuple[int, int, int]] = []
        """The start, end and checksum of each inline image, sound or file, in order."""
        self._prompt = NO_HINTS

    def read(self) -> Steps[None]:
        try:
            members = yield from members_of(self.data)
        except TooManyMembers:
            self.excess = f"the body has more than {MEMBERS_MAX} fields"
            return
        if members is None:
            return
        for name in Fields.__struct_fields__:
            if name in members and _size(members[name]) > FIELD_BYTES_MAX:
                self.excess = f"the field {name} exceeds {FIELD_BYTES_MAX // 1024} KiB"
                return
        self._members = members
        self.fields = fields_of(self._object_of(Fields.__struct_fields__))
        for beginning in _MEDIA_BEGINNINGS:
            yield from self._find_media(beginning)
        self._media.sort()
        self._prompt = yield from self._hash_prompt()

    def _object_of(self, names: Iterable[str]) -> bytes:
        """Return a JSON object with the small ones of these members."""
        places = [(name.encode(), self._members[name]) for name in names if name in self._members]
        members = [
            b'"%b":%b' % (name, bytes(self.data[place])) for name, place in places if _size(place) <= FIELD_BYTES_MAX
        ]
        return b"{%b}" % b",".join(members)

    def _find_media(self, beginning: re.Pattern[bytes]) -> Steps[None]:
        data = self.data
        at = 0
        while at < len(data):
            yield
            found = beginning.search(data, at, at + _WINDOW_BYTES + _OVERLAP_BYTES)
            if found is None:
                at += _WINDOW_BYTES
                continue
            start = at = found.end() - MEDIA_BYTES
            checksum = 0
            while (run := _MEDIA_RUN.match(data, at, at + _WINDOW_BYTES)) and run.end() > at:
                checksum = crc32(run[0], checksum)
                at = run.end()
                yield
            if data[at : at + 1] == b'"':
                self._media.append((start, at, checksum))

    def _hash_prompt(self) -> Steps[RoutingHints]:
        """Hash a JSON array of the prompt's fields, in which placeholders stand for the media."""
        text = bytearray()
        size = 0
        for part in self._prompt_parts():
            size += len(part)
            for at in range(0, min(len(part), HASHED_BYTES_MAX - len(text)), _WINDOW_BYTES):
                text += part[at : at + _WINDOW_BYTES]
                if len(text) > NORMALIZED_BYTES_MAX:
                    yield
        if (
            size > NORMALIZED_BYTES_MAX
            or text.count(b",") + text.count(b"[") + text.count(b"{") > NORMALIZED_VALUES_MAX
        ):
            return hints_of_text(text, size)
        yield
        same_text = normalized(bytes(text))
        return NO_HINTS if same_text is None else hints_of_text(same_text, len(same_text))

    def _prompt_parts(self) -> Iterable[bytes | memoryview]:
        data = memoryview(self.data)
        for index, name in enumerate(PROMPT_FIELDS):
            yield b"," if index else b"["
            if (place := self._members.get(name)) is None:
                yield b"null"
                continue
            at = place.start
            for start, end, checksum in self._media:
                if place.start <= start < place.stop:
                    yield data[at:start]
                    yield media_placeholder(checksum)
                    at = end
            yield data[at : place.stop]
        yield b"]"

    def hints(self, policy: Policy, session_key: bytes | None) -> RoutingHints:
        if policy == "prefix":
            return self._prompt
        return Body(self._object_of(SESSION_FIELDS), NO_FIELDS).hints(policy, session_key)

    def estimated_tokens(self) -> int:
        return (len(self.data) - sum(end - start - MEDIA_BYTES for start, end, _ in self._media)) // BYTES_PER_TOKEN

    def field_names(self) -> Iterable[str]:
        return self._members

    def with_fields(self, fields: Mapping[str, object]) -> Parts:
        members = self._members
        encode = msgspec.json.encode
        if not members:
            return (encode(fields),)
        changes = [(members[name], encode(value)) for name, value in fields.items() if name in members]
        added = b"".join(b",%b:%b" % (encode(name), encode(fields[name])) for name in fields if name not in members)
        end = max(place.stop for place in members.values())
        return spliced(self.data, [*sorted(changes), (slice(end, end), added)])


def _size(place: slice) -> int:
    size: int = place.stop - place.start
    return size


def routing_hints(policy: Policy, data: bytes, session_key: bytes | None) -> RoutingHints:
    """Return what `policy` needs to know about a request of any size, without pausing."""
    if len(data) <= SMALL_BODY_BYTES:
        return Body(data, NO_FIELDS).hints(policy, session_key)
    body = LargeBody(data)
    finished(body.read())
    return body.hints(policy, session_key)

"""Bind the id of a stored response to the key that made it, without a table. Pure.

A client never sees an engine's id. It gets a sealed one: the service, the replica and the engine's id, encrypted and
authenticated with its key's digest. Every gateway can open that for the same key, and none for another key. Sealing is
deterministic, as in SIV mode, so an id is the same wherever it appears.

The holder of a key can seal any text for that key. So an opened id proves nothing about the right to use its service,
and the protection of a response rests on its engine's id being random.
"""

import re
from base64 import urlsafe_b64decode, urlsafe_b64encode
from hashlib import blake2b, shake_256
from hmac import compare_digest
from typing import Final, NamedTuple

from gpulayer.model.ids import JobId

PREFIX: Final = b"resp_gpl"
_TAG_BYTES: Final = 12
_ENGINE_ID: Final = rb"resp[_-][\w.=+-]{1,400}"
_SEALED: Final = re.compile(PREFIX + rb"([\w-]{20,700})")
_CONTENT: Final = re.compile(rb"([\w-]{1,80}) (\d{1,6}) (%b)" % _ENGINE_ID)
# Within a JSON string every quote is escaped, so a model's text cannot match this.
_FIELD: Final = re.compile(rb'"(?:id|response_id|previous_response_id)" ?: ?"(%b)"' % _ENGINE_ID)
_FIELD_BYTES_MAX: Final = 512


class Stored(NamedTuple):
    job: JobId
    replica: int
    id: bytes
    """As its engine knows it."""


def sealed(stored: Stored, digest: str) -> bytes:
    """`digest` is that of the key, or "" for a request without a key."""
    content = b"%b %d %b" % (stored.job.encode(), stored.replica, stored.id)
    tag = _tag(content, digest)
    return PREFIX + urlsafe_b64encode(tag + _masked(content, tag, digest)).rstrip(b"=")


def opened(id: bytes, digest: str) -> Stored | None:
    """Return None unless the id was sealed for this key."""
    found = _SEALED.fullmatch(id)
    if found is None or len(found[1]) % 4 == 1:
        return None
    data = urlsafe_b64decode(found[1] + b"==")
    tag = data[:_TAG_BYTES]
    content = _masked(data[_TAG_BYTES:], tag, digest)
    if not compare_digest(tag, _tag(content, digest)) or (parts := _CONTENT.fullmatch(content)) is None:
        return None
    return Stored(JobId(parts[1].decode()), int(parts[2]), parts[3])


def own_request_id(chosen: object, digest: str) -> str:
    """Replace a `request_id`, under which vLLM and SGLang store the response, by one that no other key can choose."""
    return "resp_" + blake2b(ascii(chosen).encode(), key=digest.encode(), digest_size=16, person=b"chosen").hexdigest()


def _tag(content: bytes, digest: str) -> bytes:
    return blake2b(content, key=digest.encode(), digest_size=_TAG_BYTES, person=b"response id").digest()


def _masked(data: bytes, tag: bytes, digest: str) -> bytes:
    mask = shake_256(digest.encode() + tag).digest(len(data))
    return (int.from_bytes(data) ^ int.from_bytes(mask)).to_bytes(len(data))


class Sealer:
    """Seals the ids in one response, streamed or not, as it passes."""

    __slots__ = ("_digest", "_held", "_job", "_replica")

    def __init__(self, job: JobId, replica: int, digest: str) -> None:
        self._job = job
        self._replica = replica
        self._digest = digest
        self._held = b""

    def feed(self, data: bytes, *, is_last: bool) -> bytes:
        """Take the next part of the body, and return what the client gets now."""
        data = self._held + data
        parts: list[bytes] = []
        at = searched = 0
        for field in _FIELD.finditer(data):
            searched = field.end()
            # An engine repeats the client's metadata, which may hold an id that is already sealed.
            if opened(field[1], self._digest) is None:
                parts += data[at : field.start(1)], sealed(Stored(self._job, self._replica, field[1]), self._digest)
                at = field.end(1)
        # The end may be the beginning of a field. No field contains a line feed, so a whole event is never held.
        end = len(data) if is_last else max(searched, data.rfind(b"\n") + 1, len(data) - _FIELD_BYTES_MAX)
        self._held = data[end:]
        return b"".join([*parts, data[at:end]])

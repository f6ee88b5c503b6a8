"""Decide which requests may go to a server outside the cluster, and what passes in each direction. Pure.

The gateway lends that server's key to its callers. So everything here is a list of what may pass: the operations, the
request's headers and the response's headers. The caller's own path and query are never sent.
"""

import json
import re
from collections.abc import Callable, Iterable
from typing import Final

from gpulayer.model.serving.url_target import BaseUrl

# Each takes a model, and reads or changes nothing that the server has stored.
_OPENAI: Final = frozenset(
    b"/audio/speech /audio/transcriptions /audio/translations /chat/completions /completions /embeddings "
    b"/images/edits /images/generations /moderations /rerank /responses /responses/compact /responses/input_tokens "
    b"/score".split()
)
_ANTHROPIC: Final = frozenset((b"/messages", b"/messages/count_tokens"))
OPERATIONS: Final = _OPENAI | _ANTHROPIC

_REQUEST_HEADERS: Final = (b"content-type", b"accept", b"anthropic-version", b"anthropic-beta", b"openai-beta")
_RESPONSE_HEADERS: Final = re.compile(
    rb"(?im)^(?:content-type|retry-after|retry-after-ms|x-should-retry|request-id):.*\n"
)
# A URL may lead to another cluster, and by mistake back to this one.
_VIA: Final = b"1.1 gpulayer"
HOPS_MAX: Final = 3
# A shorter key is a placeholder such as EMPTY, which may also be a word of an answer.
REAL_KEY_BYTES_MIN: Final = 12
_BEARER: Final = b"Authorization: Bearer "
_HIDDEN: Final = b"[hidden]"


def operation_of(method: bytes, target: bytes) -> bytes | None:
    """Return the request's path below /v1, if it is exactly that of an inference operation."""
    operation = target.partition(b"?")[0].removeprefix(b"/v1")
    return operation if method == b"POST" and operation in OPERATIONS else None


def has_looped(via: bytes) -> bool:
    return via.count(_VIA) >= HOPS_MAX


def selects_another_model(field_names: Iterable[str]) -> bool:
    """Servers written in Go ignore the case of a field's name, and OpenRouter takes a list of `models`."""
    return any(name != "model" and name.casefold() in ("model", "models") for name in field_names)


def key_headers(base: BaseUrl, operation: bytes) -> tuple[bytes, ...]:
    """Return the starts of the header lines in which a server may expect its key, the likeliest first.

    A request has only one of them, because Claude on AWS refuses two.
    """
    if operation in _ANTHROPIC:
        return b"X-Api-Key: ", _BEARER  # vLLM and AWS read the second
    if base.query:
        return b"Api-Key: ", _BEARER  # Azure's keys, and its Entra tokens
    return (_BEARER,)


def request_head(
    base: BaseUrl, operation: bytes, key: bytes, header: Callable[[bytes], bytes], key_header: bytes = _BEARER
) -> bytes:
    """Return the head without its framing. `header` returns the caller's value of a header."""
    path = base.path.encode()
    lines = [b"Host: " + base.authority.encode(), b"User-Agent: gpulayer", b"Accept-Encoding: identity"]
    lines.append(b"Via: " + b", ".join([_VIA] * (header(b"via").count(_VIA) + 1)))
    lines += [b"%b: %b" % (name.title(), value) for name in _REQUEST_HEADERS if (value := header(name))]
    if key:
        lines.append(key_header + key)
    if operation in _ANTHROPIC:
        # Anthropic's base URLs lack the /v1 that OpenAI's have.
        path = path.removesuffix(b"/v1") + b"/v1"
    return b"POST %b%b%b HTTP/1.1\r\n%b\r\n" % (path or b"/v1", operation, base.query.encode(), b"\r\n".join(lines))


def response_headers(lines: bytes, key: bytes) -> bytes:
    """Return the header lines that the caller gets. The others describe the server's account, or set its cookies."""
    kept = (line for line in _RESPONSE_HEADERS.findall(lines) if not key or key not in line.partition(b":")[2])
    # The server's text must never run as a page of the gateway's origin, which has the visitor's key in a cookie.
    return b"".join(kept) + b"X-Content-Type-Options: nosniff\r\nContent-Security-Policy: sandbox\r\n"


class Redactor:
    """Removes a key from one response as it passes, however the response is split."""

    __slots__ = ("_held", "_spellings")

    def __init__(self, key: bytes, *, is_error: bool) -> None:
        in_json = json.dumps(key.decode())[1:-1].encode()
        in_url = re.sub(rb"[^\w.~-]", lambda found: b"%%%02X" % found[0][0], key)
        spellings = {key, in_json, in_json.replace(b"/", b"\\/"), in_url}
        is_hidden = len(key) >= REAL_KEY_BYTES_MIN or (bool(key) and is_error)
        self._spellings = sorted(spellings, key=len, reverse=True) if is_hidden else []
        self._held = b""

    def feed(self, data: bytes, *, is_last: bool) -> bytes:
        """Take the next part of the body, and return what the client gets now."""
        data = self._held + data
        for spelling in self._spellings:
            data = data.replace(spelling, _HIDDEN)
        end = len(data) if is_last else min((_start_of_part(data, each) for each in self._spellings), default=len(data))
        self._held = data[end:]
        return data[:end]


def _start_of_part(data: bytes, spelling: bytes) -> int:
    """Return where the end of `data` is the beginning of `spelling`; the length of `data` if it is not."""
    at = max(0, len(data) - len(spelling) + 1)
    while (at := data.find(spelling[:1], at)) >= 0:
        if spelling.startswith(data[at:]):
            return at
        at += 1
    return len(data)

"""Judge a response with a successful status by its beginning. Pure.

An engine sends a stream's head before it has generated anything, so the status proves nothing. It then reports a
failure as an event. Some providers also put an error in a whole response with the status 200.
"""

import re
from typing import Any, Final, Literal

import msgspec
from msgspec import Struct

from gpulayer.core.gateway.provider_errors import cause_in

type Verdict = Literal["undecided", "answer", "error"]

_EVENT_END: Final = re.compile(rb"\r?\n\r?\n")
_ERROR_TYPES: Final = ("error", "response.failed")
# OpenAI and Anthropic send these before they know whether they can answer.
_OPENING_TYPES: Final = ("response.created", "response.in_progress", "message_start")
# No error is this long.
_BODY_BYTES_MAX: Final = 64 * 1024
# Each of OpenAI's opening events repeats the request's instructions and tools.
STREAM_BYTES_MAX: Final = 512 * 1024


class _Object(Struct):
    error: Any = None
    object: Any = None
    type: Any = None


class _Choice(Struct):
    delta: dict[str, Any]
    finish_reason: Any = None


class _Chunk(Struct):
    choices: list[_Choice]
    usage: Any = None


_decode: Final = msgspec.json.Decoder(_Object).decode
_decode_chunk: Final = msgspec.json.Decoder(_Chunk).decode


class FirstEvent:
    """Takes linear time and bounded memory, if the caller stops at the first decision."""

    def __init__(self, content_type: bytes) -> None:
        kind = content_type.partition(b";")[0].strip().lower()
        self._is_event_stream = kind == b"text/event-stream"
        self._is_lines = kind == b"application/x-ndjson"
        self._is_json = kind == b"application/json"
        self._content = bytearray()
        self._bytes_left = STREAM_BYTES_MAX if self._is_event_stream else _BODY_BYTES_MAX
        self.cause = ""
        """Of an error, if that names one."""

    def feed(self, data: bytes, *, is_last: bool) -> Verdict:
        self._bytes_left -= len(data)
        verdict = self._judge(data, is_last)
        return "answer" if verdict == "undecided" and self._bytes_left < 0 else verdict

    def _judge(self, data: bytes, is_last: bool) -> Verdict:
        searched = max(0, len(self._content) - 3)
        self._content += data
        if self._is_event_stream:
            return self._of_events(searched, is_last)
        if self._is_lines and (b"\n" in data or is_last):
            return self._of_json(bytes(self._content).partition(b"\n")[0])
        if self._is_lines or self._is_json:
            return self._of_json(bytes(self._content)) if is_last else "undecided"
        return "answer" if data or is_last else "undecided"  # such as sound, which a client plays as it arrives

    def _of_events(self, searched: int, is_last: bool) -> Verdict:
        while (end := _EVENT_END.search(self._content, searched)) is not None:
            verdict = self._of_event(bytes(self._content[: end.start()]))
            if verdict != "undecided":
                return verdict
            del self._content[: end.end()]
            searched = 0
        if not is_last:
            return "undecided"
        return "answer" if self._of_event(bytes(self._content)) == "answer" else "error"

    def _of_event(self, event: bytes) -> Verdict:
        """Comments and pings only keep the connection open."""
        fields = {name: value.strip() for name, _, value in (line.partition(b":") for line in event.splitlines())}
        # Earlier releases of llama.cpp send a field named `error`.
        if b"error" in fields or fields.get(b"event") == b"error":
            self.cause = cause_in(fields.get(b"error") or fields.get(b"data", b""))
            return "error"
        if b"data" not in fields or fields.get(b"event") == b"ping":
            return "undecided"
        return self._of_json(fields[b"data"])

    def _of_json(self, text: bytes) -> Verdict:
        try:
            found = _decode(text)
        except msgspec.DecodeError, ValueError, RecursionError:
            return "answer"
        if found.error or found.object == "error" or found.type in _ERROR_TYPES:
            self.cause = cause_in(text)
            return "error"
        is_opening = self._is_event_stream and (found.type in _OPENING_TYPES or _is_opening_chunk(text))
        return "undecided" if is_opening else "answer"


def _is_opening_chunk(text: bytes) -> bool:
    """Return whether a chat's chunk only announces the role, or has no choice yet, like Azure's first."""
    try:
        chunk = _decode_chunk(text)
    except msgspec.DecodeError, ValueError, RecursionError:
        return False
    if not chunk.choices:
        return not chunk.usage
    filled = {name for choice in chunk.choices for name, value in choice.delta.items() if value}
    return filled == {"role"} and not any(choice.finish_reason for choice in chunk.choices)

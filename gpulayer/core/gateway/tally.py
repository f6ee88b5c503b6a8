"""Read the token counts of a model's response as it passes, in constant memory. Pure.

Engines report usage near the end of a response or, for embeddings and Anthropic's streams, near its beginning. A tally
keeps only those two parts. If neither has the usage, it estimates the tokens. No input makes it raise.
"""

from __future__ import annotations

import re
from typing import Annotated, Final, TypeAlias

import msgspec
from msgspec import Meta, Struct

BYTES_PER_TOKEN: Final = 4
HEAD_BYTES: Final = 2048
TAIL_BYTES: Final = 4096
# An incomplete event is held back only up to this size.
EVENT_BYTES_MAX: Final = 65536
# The part of a response that is not text, for an estimate.
ENVELOPE_BYTES: Final = 200

COUNT_MARK: Final = b"_token"
"""Every object with counts has this. A caller may add whole events without it to `events`, and not feed them."""

_Count: TypeAlias = Annotated[int, Meta(ge=0, le=10**9)] | None


class _Details(Struct, gc=False):
    cached_tokens: _Count = None


class _Usage(Struct, gc=False):
    """The fields of OpenAI's, Anthropic's and llama.cpp's objects."""

    prompt_tokens: _Count = None
    completion_tokens: _Count = None
    total_tokens: _Count = None
    prompt_tokens_details: _Details | None = None
    input_tokens: _Count = None
    output_tokens: _Count = None
    input_tokens_details: _Details | None = None
    cache_read_input_tokens: _Count = None
    cache_creation_input_tokens: _Count = None
    prompt_n: _Count = None
    cache_n: _Count = None
    predicted_n: _Count = None


# Within a JSON string every quote is escaped, so a model's text cannot match these.
_OBJECT: Final = re.compile(rb'"[a-z]+": ?(\{[^{}]*+(?:\{[^{}]*+\}[^{}]*+)*+\})')
_USAGE_EVENT: Final = re.compile(rb'(?m)^data: ?(?=\{[^\n]*"choices": ?\[\])(?=[^\n]*"usage": ?\{)[^\n]*\n\r?\n')
_END: Final = re.compile(rb'data: ?\[DONE\]|"message_stop"|"output_tokens_details"|"input_tokens_details"')
_decode: Final = msgspec.json.Decoder(_Usage).decode


class Tally:
    __slots__ = ("_head", "_held", "_size", "_tail", "events", "hides_usage", "is_stream")

    def __init__(self, is_stream: bool, hides_usage: bool) -> None:
        """With `hides_usage`, the gateway has asked for the stream's last event, and the client has not."""
        self.is_stream, self.hides_usage = is_stream, hides_usage
        self.events = self._size = 0
        self._head = self._tail = self._held = b""

    def feed(self, data: bytes) -> bytes:
        """Take the next part of the body, and return what the client gets now."""
        tail = self._tail + data
        if len(tail) > 2 * TAIL_BYTES:
            self._head = self._head or tail[:HEAD_BYTES]
            self._size += len(tail) - TAIL_BYTES
            tail = tail[-TAIL_BYTES:]
        self._tail = tail
        if not self.is_stream:
            return data
        self.events += data.count(b"data:")
        if not self.hides_usage or (data[-2:] == b"\n\n" and b"[]" not in data and not self._held):
            return data
        data = self._held + data
        end = max(data.rfind(b"\n\n") + 2, data.rfind(b"\n\r\n") + 3)
        end = len(data) if len(data) - end > EVENT_BYTES_MAX else end if end > 2 else 0
        self._held = data[end:]
        return _USAGE_EVENT.sub(b"", data[:end])

    def rest(self) -> bytes:
        """Return what is still held back at the end of the body."""
        return self._held

    def result(self, estimated_input: int, is_complete: bool, generates: bool) -> tuple[int, int, int, bool]:
        """Return the input tokens, the cached ones among them, the output tokens, and whether this is an estimate."""
        tail, head = self._tail, self._head
        found = _last(tail, b'"usage":') or _last(tail, b'"timings":') or (head and _last(head, b'"usage":')) or None
        input, cached, output = found or (None, 0, None)
        if found and not input and self.is_stream:
            start = head or tail  # Anthropic's first event has the input, and its last one the output
            first = _last(start[: start.find(b"\n\n", max(0, start.find(b'"usage":')))], b'"usage":')
            input, cached, _ = first or found
        if self.is_stream and not is_complete and not _END.search(tail):
            return input or estimated_input, cached, max(output or 0, self.events), True
        if input is not None:
            return input, min(cached, input), output or 0, False
        if output is None and generates:
            size = self._size + len(tail) - (ENVELOPE_BYTES if not self.is_stream else 0)
            output = self.events or max(0, size) // BYTES_PER_TOKEN
        return estimated_input, 0, output or 0, True


def _last(text: bytes, name: bytes) -> tuple[int | None, int, int | None] | None:
    """Return the input, cached and output tokens of the last object with that name that has any."""
    at = len(text)
    while (at := text.rfind(name, 0, at)) >= 0:
        if (match := _OBJECT.match(text, at)) is None:
            continue
        try:
            usage = _decode(match[1])
        except (msgspec.DecodeError, ValueError, RecursionError):
            continue
        details = usage.prompt_tokens_details or usage.input_tokens_details
        cached = (details and details.cached_tokens) or usage.cache_read_input_tokens or usage.cache_n or 0
        if usage.prompt_tokens is not None:
            return usage.prompt_tokens, cached, usage.completion_tokens
        if usage.input_tokens is not None:
            apart = (usage.cache_read_input_tokens or 0) + (usage.cache_creation_input_tokens or 0)
            return usage.input_tokens + apart, cached, usage.output_tokens
        if usage.prompt_n is not None:
            return usage.prompt_n + cached, cached, usage.predicted_n
        if usage.output_tokens is not None or usage.total_tokens is not None:
            return usage.total_tokens, 0, usage.output_tokens
    return None

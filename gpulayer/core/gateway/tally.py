"""Read the token counts of a model's response as it passes, in constant memory. Pure.

If the response has no counts (count_scanner.py), a tally estimates the tokens. No input makes it raise.
"""

import re
from typing import Final

from gpulayer.core.gateway.count_scanner import CountScanner, counts_of_completion

BYTES_PER_TOKEN: Final = 4
# An incomplete event is held back only up to this size.
EVENT_BYTES_MAX: Final = 65536
# The part of a response that is not text, for an estimate.
ENVELOPE_BYTES: Final = 200

COUNT_MARK: Final = b"_token"
"""Every server-sent event with counts has this. A caller may add others to `events`, and not feed them."""

_USAGE_EVENT: Final = re.compile(rb'(?m)^data: ?(?=\{[^\n]*"choices": ?\[\])(?=[^\n]*"usage": ?\{)[^\n]*\n\r?\n')
# A model's text cannot match, because its line breaks are escaped.
_END: Final = re.compile(rb"\n(?:data: ?\[DONE\]|event: ?(?:message_stop|response\.completed|response\.incomplete))")
_END_BYTES_MAX: Final = 32
ERROR_MARK: Final = b"error"
"""Every event that reports a failure has this, and must be fed too."""
_ERROR: Final = re.compile(
    rb'\n(?:error:|event: ?(?:error|response\.failed)|data: ?\{"(?:error": ?[{"]|(?:object|type)": ?"error"))'
)


class Tally:
    __slots__ = (
        *("_event_mark", "_first", "_has_ended", "_held", "_scanner", "_size", "_tail"),
        *("events", "has_error", "hides_usage", "is_stream"),
    )

    def __init__(self, is_stream: bool, hides_usage: bool, *, is_ndjson: bool = False) -> None:
        """With `hides_usage`, the gateway has asked for the stream's last event, and the client has not."""
        self.is_stream = is_stream
        self.hides_usage = hides_usage
        self.events = self._size = 0
        self.has_error = False
        self._scanner: CountScanner | None = None
        self._first = b""
        """The first part of a response that is no stream. It is usually the only one, and then needs no scanner."""
        self._event_mark = b"\n" if is_ndjson else b"data:"
        self._tail = b"\n"
        self._held = b""
        self._has_ended = is_ndjson  # its counts are on its last line
        """The stream's last event has begun. Many clients leave without reading to the end of the body."""

    def feed(self, data: bytes) -> bytes:
        """Take the next part of the body, and return what the client gets now."""
        if self._size or self.is_stream:
            (self._scanner or self._start_scanner()).feed(data)
        else:
            self._first = data
        self._size += len(data)
        if not self.is_stream:
            return data
        self.events += data.count(self._event_mark)
        recent = self._tail + data
        self._has_ended = self._has_ended or _END.search(recent) is not None
        if ERROR_MARK in recent and _ERROR.search(recent):
            self.has_error = True
        self._tail = recent[-_END_BYTES_MAX:]
        if not self.hides_usage or (data[-2:] == b"\n\n" and b"[]" not in data and not self._held):
            return data
        data = self._held + data
        end = max(data.rfind(b"\n\n") + 2, data.rfind(b"\n\r\n") + 3)
        if len(data) - end > EVENT_BYTES_MAX:
            end = len(data)  # the usage event is not this long, so nothing needs to be held
        elif end <= 2:
            end = 0  # no event has ended yet
        self._held = data[end:]
        return _USAGE_EVENT.sub(b"", data[:end])

    def _start_scanner(self) -> CountScanner:
        self._scanner = CountScanner(self.is_stream)
        self._scanner.feed(self._first)
        self._first = b""
        return self._scanner

    def rest(self) -> bytes:
        """Return what is still held back at the end of the body."""
        return self._held

    def result(self, estimated_input: int, is_complete: bool, generates: bool) -> tuple[int, int, int, bool]:
        """Return the input tokens, the cached ones among them, the output tokens, and whether this is an estimate."""
        # A response that came in one part is usually in OpenAI's format, and then needs no scanner.
        found = counts_of_completion(self._first) if self._first else None
        if found is None:
            found = (self._scanner or self._start_scanner()).counts()
        input, cached, output = found

        if self.is_stream and not is_complete:
            has_final_counts = self._has_ended and output is not None
            if not has_final_counts:
                # The stream was cut off, so its counts are missing or behind. An event has about one token.
                return input or estimated_input, cached, max(output or 0, self.events), True

        if self._scanner is not None and (choices := self._scanner.choices_per_count) > 1:
            # The engine has counted only one of several choices.
            return max(input or 0, estimated_input), cached, (output or 0) * choices, True

        if input is not None:
            # The usual case: the engine's own counts.
            return input, min(cached, input), output or 0, False

        if output is None and generates:
            output = self._estimated_output()
        return estimated_input, 0, output or 0, True

    def _estimated_output(self) -> int:
        """Estimate the output tokens of a response without counts: from its events, or else from its size."""
        if self.events:
            return self.events
        scanner = self._scanner or self._start_scanner()
        text_bytes = self._size - scanner.media_bytes - ENVELOPE_BYTES
        return max(0, text_bytes) // BYTES_PER_TOKEN

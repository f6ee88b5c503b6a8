"""Find an engine's token counts in a JSON response of any size, as it passes and in constant memory. Pure.

A count is a field with a known name and a whole number, wherever it is. Responses also repeat objects that the client
or the model wrote, such as the schemas and arguments of tools. Those lie deeper than the engine's own fields, so only
the counts in the least nested objects are used. No input makes the scanner raise.
"""

import re
from typing import Annotated, Final, TypeAlias

import msgspec
from msgspec import Meta, Struct

# Each row has fields that add up to the input: OpenAI; Anthropic, Responses and Cohere; llama.cpp; Ollama.
_INPUTS: Final = (
    (b"prompt_tokens",),
    (b"input_tokens", b"cache_read_input_tokens", b"cache_creation_input_tokens"),
    (b"prompt_n", b"cache_n"),
    (b"prompt_eval_count",),
)
_OUTPUTS: Final = (b"completion_tokens", b"output_tokens", b"predicted_n", b"eval_count")
_CACHED: Final = (b"cache_read_input_tokens", b"cache_n")
_TOTAL: Final = b"total_tokens"
# Most APIs have this one in an object of details, one level below the others.
_CACHED_DETAIL: Final = b"cached_tokens"
_NAMES: Final = {*(name for row in _INPUTS for name in row), *_OUTPUTS, _TOTAL, _CACHED_DETAIL}
# Within a JSON string every quote is escaped, so a model's text cannot match.
_FIELD: Final = re.compile(rb'"(%b)": ?([0-9]{1,9})[,}\s]' % b"|".join(sorted(_NAMES)))
_FIELD_BYTES_MAX: Final = 48
# The deepest count of an engine is in an event such as {"response": {"usage": {"input_tokens": 1}}}.
_DEPTH_MAX: Final = 3
# A longer string without a space or an escape is encoded media, not text.
_MEDIA_BYTES_MIN: Final = 512

type FoundCounts = tuple[int | None, int, int | None]
"""The input tokens, the cached ones among them, and the output tokens. None if there was no such count."""
_Count: TypeAlias = Annotated[int, Meta(ge=0, lt=10**9)]


class _Details(Struct, gc=False):
    cached_tokens: _Count | None = None


class _Usage(Struct, gc=False):
    prompt_tokens: _Count
    completion_tokens: _Count | None = None
    total_tokens: _Count | None = None
    prompt_tokens_details: _Details | None = None


class _Completion(Struct, gc=False):
    usage: _Usage
    timings: None = None
    """A response of llama.cpp has these, and needs a scan for its number of choices."""


_decode_completion: Final = msgspec.json.Decoder(_Completion).decode


def counts_of_completion(body: bytes) -> FoundCounts | None:
    """Return the counts of a whole response in OpenAI's format, or None for any other. This is quicker than a scan."""
    try:
        usage = _decode_completion(body).usage
    except msgspec.DecodeError, UnicodeError, RecursionError:
        return None
    details = usage.prompt_tokens_details
    output = _with_thinking(usage.completion_tokens, usage.prompt_tokens, usage.total_tokens or 0)
    return usage.prompt_tokens, (details and details.cached_tokens) or 0, output


def _with_thinking(output: int | None, input: int, total: int) -> int | None:
    """Return the output tokens. Gemini bills a model's thinking, but reports it only in the total."""
    return total - input if total - input > (output or 0) else output


class CountScanner:
    __slots__ = (
        *("_cached_details", "_counts", "_counts_depth", "_depth", "_is_escaped", "_is_in_string"),
        *("_finished_choices", "_is_stream", "_unscanned", "media_bytes"),
    )

    def __init__(self, is_stream: bool) -> None:
        """A stream has one JSON document on each line, and repeats its counts. Those of a batch's results add up."""
        self._is_stream = is_stream
        self._unscanned = b""
        """The end of the data, where a field may have begun."""
        self._depth = 0
        self._is_in_string = False
        self._is_escaped = False
        self._counts: dict[bytes, int] = {}
        self._counts_depth = _DEPTH_MAX
        self._cached_details: dict[int, int] = {}
        """By depth."""
        self._finished_choices = self.media_bytes = 0

    def feed(self, data: bytes) -> None:
        text = self._unscanned + data
        if self._is_stream and text[-1:] == b"\n" and not (b"_tokens" in text or b"_count" in text or b'_n"' in text):
            self._unscanned = b""
            self._depth = 0
            self._is_in_string = False
            self._is_escaped = False
        else:
            self._scan(text)

    def _scan(self, text: bytes) -> None:
        at = 0
        for field in _FIELD.finditer(text):
            if (between := text[at : field.start()]) != b"," or self._is_escaped:
                self._pass(between)
            self._take(field[1], int(field[2]))
            at = field.end(2)
        end = max(at, len(text) - _FIELD_BYTES_MAX, text.rfind(b"\n") + 1 if self._is_stream else 0)
        if end > at:
            self._pass(text[at:end])
        self._unscanned = text[end:]

    def _pass(self, text: bytes) -> None:
        """Follow the nesting of objects through text that has no count."""
        self._finished_choices += text.count(b'"finish_reason":"')
        if self._is_stream and (line_end := text.rfind(b"\n")) >= 0:
            self._depth = 0
            self._is_in_string = False
            self._is_escaped = False
            if not (text := text[line_end + 1 :]):
                return
        if self._is_escaped or b"\\" in text:
            text = (b"\\" + text if self._is_escaped else text).replace(b"\\\\", b"  ").replace(b'\\"', b"  ")
            self._is_escaped = text.endswith(b"\\")
        parts = text.split(b'"')
        structure = b"".join(parts[1::2] if self._is_in_string else parts[::2])
        self._depth += structure.count(b"{") - structure.count(b"}")
        if len(text) >= _MEDIA_BYTES_MIN:
            longest = max(parts[::2] if self._is_in_string else parts[1::2], key=len, default=b"")
            if len(longest) >= _MEDIA_BYTES_MIN and longest.isascii() and b" " not in longest and b"\\" not in longest:
                self.media_bytes += len(longest)
        if len(parts) % 2 == 0:
            self._is_in_string = not self._is_in_string

    def _take(self, name: bytes, count: int) -> None:
        depth = self._depth
        if self._is_in_string or not 0 < depth <= _DEPTH_MAX + 1:
            return
        if name == _CACHED_DETAIL:
            self._cached_details[depth] = self._combined(self._cached_details.get(depth, 0), count)
        elif depth == self._counts_depth:
            self._counts[name] = self._combined(self._counts[name], count) if name in self._counts else count
        elif depth < self._counts_depth:
            # Anthropic's first event has the input one level deeper than its last event has the output.
            kept = self._counts if self._is_stream else {}
            self._counts = {**kept, name: count}
            self._counts_depth = depth

    def _combined(self, before: int, count: int) -> int:
        return max(before, count) if self._is_stream else before + count

    @property
    def choices_per_count(self) -> int:
        """llama.cpp reports the counts of one choice, also if the request has `n` or several prompts."""
        return max(1, self._finished_choices) if b"predicted_n" in self._counts else 1

    def counts(self) -> FoundCounts:
        counts = self._counts
        depth = self._counts_depth
        inputs = [sum(counts.get(name, 0) for name in row) for row in _INPUTS if row[0] in counts]
        outputs = [counts[name] for name in _OUTPUTS if name in counts]
        hits = [counts[name] for name in _CACHED if name in counts]
        hits += (count for at, count in self._cached_details.items() if at <= depth + 1)
        output = max(outputs, default=None)
        if not inputs and _TOTAL in counts:
            inputs = [max(0, counts[_TOTAL] - (output or 0))]
        elif inputs:
            output = _with_thinking(output, max(inputs), counts.get(_TOTAL, 0))
        return max(inputs, default=None), max(hits, default=0), output

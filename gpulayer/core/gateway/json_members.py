"""Find the members of a JSON object in short steps and in constant memory, without decoding their values. Pure.

For valid JSON, the result is that of a parser. Only the outermost level is validated: the engine checks the rest.
"""

import json
import re
from collections.abc import Generator, Iterator
from itertools import accumulate
from typing import Final

type Steps[T] = Generator[None, None, T]
"""Work that pauses often, so that its caller can do something else in between."""

PIECE_BYTES: Final = 4096
MEMBERS_MAX: Final = 1000
# No name that matters is longer, even if all its letters are escaped.
NAME_BYTES_MAX: Final = 256

_TOKEN: Final = re.compile(rb'"[^"]*"?|[][{}:,]|[^][{}:," \t\r\n]+')
_QUOTE = ord('"')
_OPENING = b"[{"
_CLOSING = b"]}"
_SEPARATING = b":,"
# Each bracket becomes +1 or -1, as a signed byte.
_DEPTH_CHANGES: Final = bytes.maketrans(b"[{]}", b"\x01\x01\xff\xff")
_NO_BRACKETS: Final = bytes(set(range(256)) - set(b"[]{}"))


class TooManyMembers(Exception):
    pass


def finished[T](steps: Steps[T]) -> T:
    """Take all steps at once."""
    try:
        while True:
            next(steps)
    except StopIteration as end:
        result: T = end.value
        return result


def members_of(data: bytes | bytearray, piece_bytes: int = PIECE_BYTES) -> Steps[dict[str, slice] | None]:
    """Return where each member's value is, or None if `data` is no object. Raises TooManyMembers.

    Of two members with one name, the last counts, as it does for the engines.
    """
    outline = _Outline()
    for offset, piece in _pieces(data, piece_bytes):
        if not outline.read(offset, piece):
            return None
        yield
    marks = bytes(outline.marks)
    spans = outline.spans
    if marks == b"{}" and spans == [None, None, None]:
        return {}
    has_members_only = spans[0] is None and spans[-1] is None and None not in spans[1:-1]
    if not has_members_only or marks != b"{:" + b",:" * (len(marks) // 2 - 1) + b"}":
        return None
    members = {}
    for name, value in zip(spans[1:-1:2], spans[2:-1:2], strict=True):
        assert name is not None
        assert value is not None
        if data[name.start] != _QUOTE:
            return None
        try:
            if name.stop - name.start <= NAME_BYTES_MAX:
                members[json.loads(data[name].decode(errors="replace"))] = value
        except ValueError:
            return None
    return members


def _pieces(data: bytes | bytearray, size: int) -> Iterator[tuple[int, bytes]]:
    """Yield each piece with its offset. Escaped quotes are blanked, so every quote left begins or ends a string."""
    is_escaped = False
    for offset in range(0, len(data), size):
        piece = bytes(data[offset : offset + size])
        if is_escaped:
            piece = b"_" + piece[1:]
        if b"\\" in piece:
            piece = piece.replace(b"\\\\", b"__").replace(b'\\"', b"__")
        is_escaped = piece.endswith(b"\\")
        yield offset, piece


class _Outline:
    """The punctuation of the outermost level, and the text before, between and after it."""

    def __init__(self) -> None:
        self.marks = bytearray()
        self.spans: list[slice | None] = [None]
        """Without the white space around them; None where there is nothing else."""
        self._depth = 0
        self._is_in_string = False

    def read(self, offset: int, piece: bytes) -> bool:
        """Take the next piece, and return whether the text may still be an object."""
        continues_string = self._is_in_string
        if continues_string:
            offset = offset - 1
            piece = b'"' + piece
        parts = piece.split(b'"')
        self._is_in_string = len(parts) % 2 == 0
        if self._depth > 1 and self._skip_nested(b"".join(parts[::2])):
            return True
        depth = self._depth
        for token in _TOKEN.finditer(piece):
            first = piece[token.start()]
            if depth > 1:
                if first in _OPENING:
                    depth += 1
                elif first in _CLOSING:
                    depth -= 1
                if depth == 1:
                    self._extend_span(offset + token.start(), offset + token.end())
            elif depth == 0:
                if self.marks or first != ord("{"):
                    return False
                depth = 1
                self._add_mark(first)
            elif first in _SEPARATING or first in _CLOSING:
                depth = 0 if first in _CLOSING else 1
                self._add_mark(first)
            elif self.spans[-1] is not None and token.start() > 0:
                return False  # two values in a row; only the first token of a piece can continue one
            else:
                depth = 2 if first in _OPENING else 1
                self._extend_span(offset + token.start(), offset + token.end())
        self._depth = depth
        return True

    def _skip_nested(self, outside_strings: bytes) -> bool:
        """Follow a piece without a loop in Python, and return True, unless it reaches the outermost level."""
        # An empty pair of brackets changes neither the lowest nor the final depth.
        changes = outside_strings.translate(_DEPTH_CHANGES, _NO_BRACKETS).replace(b"\x01\xff", b"")
        if min(accumulate(memoryview(changes).cast("b"), initial=self._depth)) <= 1:
            return False
        self._depth += 2 * changes.count(1) - len(changes)
        return True

    def _add_mark(self, mark: int) -> None:
        if len(self.marks) > 2 * MEMBERS_MAX:
            raise TooManyMembers
        self.marks.append(mark)
        self.spans.append(None)

    def _extend_span(self, start: int, stop: int) -> None:
        span = self.spans[-1]
        self.spans[-1] = slice(start if span is None else span.start, stop)

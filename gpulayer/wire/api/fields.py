"""Parse and encode JSON bodies. Parsing is strict: size, depth and numbers are bounded, and every key must be known.

Each error names the key, shows the shortened value and says what is accepted. Pure.
"""

import json
import math
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, TypeAlias, cast
lazy import difflib

import msgspec

from gpulayer.model.errors import InvalidRequest
from gpulayer.model.jobs.variables import sorted_pairs

Json: TypeAlias = dict[str, Any]

# A command with its environment can have 512 KiB (model/jobs/limits.py), and escapes may double that.
BODY_BYTES_MAX = 1024 * 1024
# The API needs 3 levels. The bound must be far below the parser's recursion limit.
DEPTH_MAX = 32
# Every number in the API fits into 64 bits, and longer ones take quadratic time to parse.
INTEGER_DIGITS_MAX = 19
_SHOWN_CHARS_MAX = 60

# The closing quote is optional, so an unterminated string is one match and the search stays linear.
_STRING = re.compile(rb'"[^"\\]*(?:\\.[^"\\]*)*"?', re.DOTALL)
_BRACKETS = bytes.maketrans(b"{}", b"[]")
_ENCODER = json.JSONEncoder(ensure_ascii=False, allow_nan=False, separators=(",", ":"))
_NO_BRACKET = bytes(byte for byte in range(256) if byte not in b"[]{}")


def parse_json(body: bytes, max_bytes: int = BODY_BYTES_MAX) -> object:
    """Parse a body. Raises InvalidRequest.

    Stricter than json.loads: it requires UTF-8, and rejects NaN, Infinity, duplicate keys, more than DEPTH_MAX levels
    and integers of more than 19 digits. The depth is checked without recursion, before parsing.
    """
    if len(body) > max_bytes:
        raise InvalidRequest(
            f"the body has {len(body)} bytes, and the limit is {max_bytes}",
            hint="put large values into a file and pass its path",
            code="too_large",
        )
    if not body.strip(b" \t\r\n"):
        raise InvalidRequest("the body is empty", hint="send a JSON object")
    _check_depth(body)
    try:
        text = body.decode("utf-8")
    except UnicodeDecodeError as error:
        raise InvalidRequest(f"the body is not UTF-8 (byte {error.start})", hint="send JSON in UTF-8") from None
    try:
        return json.loads(
            text, object_pairs_hook=_object, parse_constant=_no_constant, parse_int=_integer, parse_float=_real
        )
    except json.JSONDecodeError as error:
        raise InvalidRequest(
            f"the body is not JSON: {error.msg} (line {error.lineno}, column {error.colno})", hint="send a JSON object"
        ) from None
    except RecursionError:
        # Possible only if the caller's stack is already very deep.
        raise _too_deep() from None


def _check_depth(body: bytes) -> None:
    if body.count(b"[") + body.count(b"{") <= DEPTH_MAX:
        return
    left = _STRING.sub(b"", body).translate(_BRACKETS, _NO_BRACKET)
    # Each round removes the innermost pairs. What remains is too deep, or invalid JSON for the parser to report.
    for _ in range(DEPTH_MAX):
        if b"[]" not in left:
            break
        left = left.replace(b"[]", b"")
    if b"[]" in left or left.count(b"[") > DEPTH_MAX:
        raise _too_deep()


def _too_deep() -> InvalidRequest:
    return InvalidRequest(
        f"the body is nested more than {DEPTH_MAX} levels deep", hint="no request needs more than 3 levels"
    )


def _object(pairs: list[tuple[str, Any]]) -> Json:
    made = dict(pairs)
    if len(made) != len(pairs):
        seen: set[str] = set()
        for key, _ in pairs:
            if key in seen:
                raise InvalidRequest(f"the key {shown(key)} is given twice in one object", hint="remove one of them")
            seen.add(key)
    return made


def _no_constant(name: str) -> object:
    raise InvalidRequest(f"{name} is not JSON", hint="use a number or null")


def _integer(digits: str) -> int:
    if len(digits.lstrip("-")) > INTEGER_DIGITS_MAX:
        raise InvalidRequest(f"the number {shown(digits)} is too long", hint="use a number below 2^63")
    return int(digits)


def _real(digits: str) -> float:
    number = float(digits)
    if not math.isfinite(number):
        raise InvalidRequest(f"the number {shown(digits)} is too large", hint="use a number below 1e308")
    return number


def shown(value: object) -> str:
    """Format a value for a message: shortened, and JSON-escaped so that it has no control characters."""
    text = json.dumps(value) if isinstance(value, (str, int, float, bool, type(None))) else None
    if text is None:
        text = f"an array of {len(value)}" if isinstance(value, list) else "an object"
    return text if len(text) <= _SHOWN_CHARS_MAX else text[: _SHOWN_CHARS_MAX - 1] + "…"


def invalid(key: str, problem: str, hint: str) -> InvalidRequest:
    return InvalidRequest(f"{key}: {problem}", hint=hint, field=key)


class Fields:
    """Typed access to the keys of one JSON object. The constructor rejects unknown keys."""

    def __init__(self, document: object, known: Sequence[str], what: str = "the body", noun: str = "key") -> None:
        if not isinstance(document, dict):
            raise InvalidRequest(f"{what} is {shown(document)}, not an object", hint='send {"key": value, …}')
        for key in document:
            if key not in known:
                raise InvalidRequest(f"unknown {noun} {shown(key)}", hint=nearest(key, known), field=key[:64])
        self._document = document

    def has(self, key: str) -> bool:
        return key in self._document

    def given(self, key: str) -> bool:
        """Return whether the key is present and not null."""
        return self._document.get(key) is not None

    def raw(self, key: str) -> object:
        return self._document.get(key)

    def text(self, key: str) -> str:
        return cast(str, self._typed(key, _is_text, "a string"))

    def one_of(self, key: str, allowed: Sequence[str]) -> str:
        value = self.text(key)
        if value not in allowed:
            raise invalid(key, f"{shown(value)} is unknown", "use one of " + ", ".join(allowed))
        return value

    def flag(self, key: str) -> bool:
        return cast(bool, self._typed(key, lambda value: isinstance(value, bool), "true or false"))

    def whole(self, key: str, least: int, most: int) -> int:
        return int(_bounded(key, int(self._typed(key, _is_whole, "a whole number")), least, most))

    def number(self, key: str, least: float, most: float) -> float:
        return float(_bounded(key, self._typed(key, _is_number, "a number"), least, most))

    def array(self, key: str, wanted: str = "an array") -> list[Any]:
        return cast(list[Any], self._typed(key, lambda value: isinstance(value, list), wanted))

    def mapping(self, key: str, wanted: str = "an object") -> Json:
        return cast(Json, self._typed(key, lambda value: isinstance(value, dict), wanted))

    def texts(self, key: str) -> tuple[str, ...]:
        items = self.array(key, "an array of strings")
        for index, item in enumerate(items):
            if not _is_text(item):
                message = f"{key}[{index}]: {shown(item)} is not a string"
                raise InvalidRequest(message, hint='put every element in quotes, as in "8080"', field=key)
        return tuple(items)

    def text_pairs(self, key: str) -> tuple[tuple[str, str], ...]:
        pairs = self.mapping(key, "an object of strings")
        for name, item in pairs.items():
            if not _is_text(name) or not _is_text(item):
                raise invalid(
                    key, f"{shown(name)}: {shown(item)} is not a string", 'put the value in quotes, as in "1"'
                )
        return sorted_pairs(pairs)

    def _typed(self, key: str, fits: Callable[[Any], bool], wanted: str) -> Any:
        value = self._document.get(key)
        if not fits(value):
            raise invalid(key, f"{shown(value)} is not {wanted}", f"{key} takes {wanted}")
        return value


def nearest(word: str, known: Iterable[str]) -> str:
    """Return the hint for an unknown name: the closest known one, or else all of them."""
    known = sorted(known)
    close = difflib.get_close_matches(word[:64], known, n=1, cutoff=0.6)
    if close:
        return f"did you mean {close[0]}?"
    return "use one of " + ", ".join(known) if known else "remove it; none is accepted here"


def _is_text(value: object) -> bool:
    # A lone surrogate is valid JSON, but cannot be written to a file or passed to a program.
    return isinstance(value, str) and not any("\ud800" <= char <= "\udfff" for char in value if char > "\ud7ff")


def _is_whole(value: object) -> bool:
    # JSON has one number type, and many clients write 2 as 2.0.
    return (isinstance(value, int) and not isinstance(value, bool)) or (isinstance(value, float) and value.is_integer())


def _is_number(value: object) -> bool:
    return isinstance(value, (int, float)) and not isinstance(value, bool)


def _bounded(key: str, number: float, least: float, most: float) -> float:
    if not least <= number <= most:
        problem = f"{shown(number)} is not between {least:.10g} and {most:.10g}"
        raise invalid(key, problem, f"use a number from {least:.10g} to {most:.10g}")
    return number


def merged(document: Json, changes: Mapping[str, Any]) -> Json:
    """Apply a JSON merge patch (RFC 7396): null removes a key, and objects are merged recursively."""
    made = dict(document)
    for key, value in changes.items():
        if value is None:
            made.pop(key, None)
        elif isinstance(value, dict):
            before = made.get(key)
            made[key] = merged(before if isinstance(before, dict) else {}, value)
        else:
            made[key] = value
    return made


def dump(document: object) -> bytes:
    """Encode a document as compact UTF-8 on one line. A lone surrogate, as in a file name, becomes its JSON escape."""
    return _ENCODER.encode(document).encode("utf-8", "backslashreplace")


def dump_structs(document: object) -> bytes:
    """Encode as `dump` does, also Structs and sets. It is ten times as fast, which shows in a list of 1,000 jobs."""
    try:
        return msgspec.json.encode(document)
    except UnicodeEncodeError:
        return dump(msgspec.to_builtins(document))  # only this can escape a lone surrogate

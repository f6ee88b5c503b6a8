"""Parse the heads and bodies of HTTP/1.1 messages, without I/O.

llhttp (through httptools) checks the syntax. This module adds the limits and rules that it lacks. A head is rebuilt and
a chunked body is encoded again, so a replica and a client see only framing that the gateway wrote.
"""

import re
from collections.abc import Callable
from typing import Any, ClassVar
from urllib.parse import quote_from_bytes

from httptools import HttpParserError, HttpParserUpgrade, HttpRequestParser, HttpResponseParser

HEAD_BYTES_MAX = 64 * 1024
HEADERS_MAX = 200
CHUNKED = -1
UNTIL_CLOSE = -2

_HOP_BY_HOP = b"connection|content-length|transfer-encoding|keep-alive|proxy-connection|te|trailer|upgrade"
_CREDENTIALS = b"authorization|proxy-authorization|cookie|x-api-key|api-key|x-gpulayer-key"
_FORWARDED = b"forwarded|x-forwarded-(?:for|host|proto|prefix)"
_SEPARATORS = {b"cookie": b"; "}
_LENGTH = re.compile(rb"(?i)\r\ncontent-length: (\d+)(?=\r\n)")
_CONTROL = re.compile(rb"[\x00-\x08\x0a-\x1f\x7f]")
_MEMO_BYTES_MAX = 4096
_ASCII = bytes(range(128))
# By the size of a read: how it begins if it is exactly one chunk.
CHUNK_STARTS = {len(start := b"%x\r\n" % size) + size + 2: start for size in range(2, 2048)}
_URL = re.compile(rb"(?i)https?://([^/?#@]+)(?:/|(?=\?)|\Z)(.*)")
_FIELD = rb"(?i)\r\n(%b):[ \t]*([^\r]*)"


type Memo = tuple[bytes, bytes, dict[bytes, bytes], bytes, tuple[Any, ...]]
"""A head before and after the value of its Content-Length, and what was read from it."""


class Malformed(Exception):
    """A message cannot be relayed. The text never quotes the message."""

    def __init__(self, text: str, status: int = 400) -> None:
        super().__init__(text)
        self.status = status


class _Head:
    """`fields` has the headers that the gateway removes or rewrites, by lowercase name. `passed` has all other lines.

    The parser only validates. One regular expression then splits the head, at half the cost of a callback per header.
    A peer's heads usually differ only in their Content-Length, so one that matches the previous is not parsed again.
    """

    __slots__ = ("_parser", "_received", "fields", "is_reusable", "length", "memo", "passed")
    _parser_type: ClassVar[type[HttpRequestParser] | type[HttpResponseParser]]
    _field: ClassVar[re.Pattern[bytes]]
    fields: dict[bytes, bytes]
    passed: bytes
    length: int
    """The body's length, CHUNKED or UNTIL_CLOSE."""
    is_reusable: bool
    """Whether the sender keeps the connection open."""

    def __init__(self, memo: Memo | None = None) -> None:
        self.memo = memo
        """Of the peer's previous head, and once this one is complete, for its next."""
        self._parser: HttpRequestParser | HttpResponseParser | None = None
        self._received: bytearray | None = None

    @property
    def is_openai(self) -> bool:
        """Whether an incomplete or invalid request is for a /v1/ path."""
        return self._received is not None and self._received[:16].partition(b" ")[2].startswith(b"/v1/")

    def feed(self, data: bytes) -> bytes | None:
        """Return the data after the head, or None if the head is incomplete. Raises Malformed."""
        start = 0
        if self._received is None and (memo := self.memo) is not None and data.startswith(memo[0]):
            before, after, fields, self.passed, first_line = memo
            digits, found, rest = data[len(before) :].partition(after)
            if found and len(digits) < 16 and digits.isdigit():
                self.fields, self.length = {**fields, b"content-length": digits}, int(digits)
                self._restore(first_line)
                return rest
        if self._received is not None:
            start = len(self._received)
            self._received += data
            if start + len(data) <= HEAD_BYTES_MAX and self._received.find(b"\r\n\r\n", max(0, start - 3)) < 0:
                self._validate(data)
                return None
            data = bytes(self._received)
        head, end, rest = data.partition(b"\r\n\r\n")
        try:
            if len(head) > HEAD_BYTES_MAX:
                raise Malformed(f"the head exceeds {HEAD_BYTES_MAX // 1024} KiB", 431)
            self._validate((head + end)[start:])
            if end:
                self._read(head)
                if self.length > 0 and len(head) <= _MEMO_BYTES_MAX and (length := _LENGTH.search(head := head + end)):
                    self.memo = head[: length.start(1)], head[length.end(1) :], self.fields, self.passed, self._saved()
                return rest
        except Malformed:
            self._received = bytearray(head[:16])
            raise
        self._received = bytearray(data)
        return None

    def header(self, name: bytes) -> bytes:
        """Return the first value of a header that is passed on, or b"". `name` is lowercase."""
        start = (b"\n" + self.passed.lower()).find(b"\n%b:" % name)
        return b"" if start < 0 else self.passed[start + len(name) + 1 : self.passed.index(b"\r", start)].strip()

    def _validate(self, data: bytes) -> None:
        self._parser = self._parser or self._parser_type(None)
        try:
            self._parser.feed_data(data)
        except HttpParserUpgrade:
            pass
        except HttpParserError as error:
            raise Malformed(f"invalid HTTP: {error}") from None

    def _read(self, head: bytes) -> None:
        if len(head) > 4 * HEADERS_MAX and head.count(b"\n") > HEADERS_MAX:
            raise Malformed(f"the head has more than {HEADERS_MAX} fields", 431)
        parts = self._field.split(head)
        fields = self.fields = {}
        for at in range(1, len(parts), 3):
            name = parts[at].lower()
            value = parts[at + 1].rstrip()
            fields[name] = value if name not in fields else fields[name] + _SEPARATORS.get(name, b", ") + value
        first_line, _, self.passed = (b"".join(parts[::3]) + b"\r\n").partition(b"\r\n")
        length = fields.get(b"content-length")
        if b"transfer-encoding" not in fields:
            self.length = UNTIL_CLOSE if length is None else int(length)
        elif fields[b"transfer-encoding"].lower() == b"chunked" and length is None:
            self.length = CHUNKED
        else:
            raise Malformed("the only supported Transfer-Encoding is chunked, without a Content-Length")
        self._read_first_line(first_line)
        if (connection := fields.get(b"connection")) is not None:
            self._read_connection(connection.lower())

    def _read_first_line(self, line: bytes) -> None:
        """Read the request line or the status line, and set `is_reusable` for its HTTP version."""
        raise NotImplementedError

    def _saved(self) -> tuple[Any, ...]:
        """Return what `_restore` needs to set the attributes of the first line, and `is_reusable`."""
        raise NotImplementedError

    def _restore(self, saved: tuple[Any, ...]) -> None:
        raise NotImplementedError

    def _read_connection(self, value: bytes) -> None:
        if value == b"keep-alive":
            self.is_reusable = True
            return
        options = set(value.replace(b",", b" ").split())
        self.is_reusable = (self.is_reusable or b"keep-alive" in options) and b"close" not in options
        lines = self.passed.splitlines(keepends=True)
        self.passed = b"".join([line for line in lines if line.partition(b":")[0].lower() not in options])


class RequestHead(_Head):
    __slots__ = ("is_modern", "is_websocket", "method", "target")
    _parser_type = HttpRequestParser
    _field = re.compile(_FIELD % b"|".join((b"host|expect|origin|x-request-id", _HOP_BY_HOP, _CREDENTIALS, _FORWARDED)))
    method: bytes
    target: bytes
    is_modern: bool
    """Whether the client speaks HTTP/1.1."""
    is_websocket: bool

    def feed(self, data: bytes) -> bytes | None:
        # curl sends a query such as ?q=ü as it was typed. llhttp refuses that, and so do many servers.
        if not data.isascii() and b"\n" not in (self._received or b""):
            line, end, rest = data.partition(b"\n")
            data = quote_from_bytes(line, _ASCII).encode() + end + rest
        return _Head.feed(self, data)

    def _saved(self) -> tuple[Any, ...]:
        return self.method, self.target, self.is_modern, self.is_reusable, False

    def _restore(self, saved: tuple[Any, ...]) -> None:
        self.method, self.target, self.is_modern, self.is_reusable, self.is_websocket = saved

    def _read_first_line(self, line: bytes) -> None:
        parts = line.split()
        fields = self.fields
        self.is_modern = self.is_reusable = parts[-1:] == [b"HTTP/1.1"]
        if len(parts) != 3 or not (self.is_modern or parts[2] == b"HTTP/1.0"):
            raise Malformed("the gateway speaks HTTP/1.1; use --expose-port for gRPC and other protocols", 505)
        self.method, self.target, _ = parts
        if self.target[:1] != b"/":
            if (url := _URL.fullmatch(self.target)) is None:
                raise Malformed("the request target must be a path or a URL")
            # The URL's host replaces the Host header. It only ever selects a service: this is no forward proxy.
            fields[b"host"], self.target = url[1], b"/" + url[2]
        if b"," in fields.get(b"host", b"," if self.is_modern else b""):
            raise Malformed("the request needs exactly one Host header")
        if self.length == UNTIL_CLOSE:
            self.length = 0
        elif self.length == CHUNKED and not self.is_modern:
            raise Malformed("HTTP/1.0 has no Transfer-Encoding")
        self.is_websocket = (
            not self.length and self.method == b"GET" and fields.get(b"upgrade", b"").lower() == b"websocket"
        )


class ResponseHead(_Head):
    __slots__ = ("reason", "status")
    _parser_type = HttpResponseParser
    _field = re.compile(_FIELD % (_HOP_BY_HOP + b"|location|x-gpulayer-replica|x-request-id"))
    status: int
    reason: bytes

    def _saved(self) -> tuple[Any, ...]:
        return self.status, self.reason, self.is_reusable

    def _restore(self, saved: tuple[Any, ...]) -> None:
        self.status, self.reason, self.is_reusable = saved

    def _read_first_line(self, line: bytes) -> None:
        if not line.startswith((b"HTTP/1.1 ", b"HTTP/1.0 ")) or not b"100" <= line[9:12] <= b"999":
            raise Malformed("invalid HTTP: no status line")
        if _CONTROL.search(line):  # llhttp accepts any reason phrase
            raise Malformed("invalid HTTP: a control character in the status line")
        self.status, self.reason, self.is_reusable = int(line[9:12]), line[13:], line[7:8] == b"1"
        if self.status < 200 or self.status in (204, 304):
            self.length = 0


class ChunkedBody:
    """Decodes a chunked body. Chunk extensions and trailers are dropped."""

    __slots__ = ("_feed", "_overhead", "_parts", "_state")

    def __init__(self) -> None:
        self._state = state = _ChunkedState()
        self._parts = state.parts
        self._overhead = 0
        self._feed = HttpRequestParser(state).feed_data
        self._feed(b"POST / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n")

    @property
    def has_surplus(self) -> bool:
        """Whether more data followed the body. It is lost, so the connection cannot be reused."""
        return self._state.has_surplus

    def feed(self, data: bytes) -> tuple[bytes, bool]:
        """Return the content in `data`, and whether the body is complete. Raises Malformed."""
        state = self._state
        parts = self._parts
        try:
            self._feed(data)
        except (HttpParserError, HttpParserUpgrade) as error:
            if not state.is_complete:
                raise Malformed(f"invalid chunked body: {error}") from None
            state.has_surplus = True
        if not parts:
            self._overhead += len(data)
            if self._overhead > HEAD_BYTES_MAX:
                raise Malformed(f"a chunk extension or trailer exceeds {HEAD_BYTES_MAX // 1024} KiB")
            return b"", state.is_complete
        content = b"".join(parts)
        parts.clear()
        self._overhead = 0
        return content, state.is_complete


class _ChunkedState:
    __slots__ = ("has_surplus", "is_complete", "on_body", "parts")

    def __init__(self) -> None:
        self.parts: list[bytes] = []
        self.on_body: Callable[[bytes], None] = self.parts.append
        self.is_complete = self.has_surplus = False

    def on_message_begin(self) -> None:
        if self.is_complete:
            raise Malformed("another message follows")  # stops the parser

    def on_message_complete(self) -> None:
        self.is_complete = True


def chunk(content: bytes, is_last: bool) -> bytes:
    data = b"%x\r\n%b\r\n" % (len(content), content) if content else b""
    return data + b"0\r\n\r\n" if is_last else data

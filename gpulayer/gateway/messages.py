"""Parse the heads and bodies of HTTP/1.1 messages, without I/O.

llhttp (through httptools) checks the syntax. This module adds the limits and rules that it lacks. A head is rebuilt and
a chunked body is encoded again, so a replica and a client see only framing that the gateway wrote.
"""

from __future__ import annotations

from collections.abc import Callable

from httptools import HttpParserError, HttpParserUpgrade, HttpRequestParser, HttpResponseParser

HEAD_BYTES_MAX = 64 * 1024
HEADERS_MAX = 200
CHUNKED = -1
UNTIL_CLOSE = -2

_HOP_BY_HOP = b"connection keep-alive proxy-connection te trailer transfer-encoding upgrade content-length"
_CREDENTIALS = b"authorization x-api-key x-gpulayer-key cookie"
_FORWARDED = b"forwarded x-forwarded-for x-forwarded-host x-forwarded-proto x-forwarded-prefix"
# Header -> whether it is passed on as it is.
_OF_REQUESTS = dict.fromkeys(b" ".join((_HOP_BY_HOP, _CREDENTIALS, _FORWARDED, b"expect")).split(), False)
_OF_REQUESTS |= dict.fromkeys(b"host content-type origin x-session-id".split(), True)
_OF_RESPONSES = dict.fromkeys((*_HOP_BY_HOP.split(), b"location", b"x-gpulayer-replica"), False)
_OF_RESPONSES |= {b"access-control-allow-origin": True, b"x-accel-buffering": True}


class Malformed(Exception):
    """A message cannot be relayed. The text never quotes the message."""

    def __init__(self, text: str, status: int = 400) -> None:
        super().__init__(text)
        self.status = status


class _Head:
    """`lines` are the headers to pass on. `fields` has those that the gateway reads or rewrites, by lowercase name."""

    __slots__ = ("_parser", "_size", "_tail", "fields", "is_reusable", "length", "lines")
    _known: dict[bytes, bool]
    _parser: HttpRequestParser | HttpResponseParser

    def __init__(self) -> None:
        self.lines: list[bytes] = []
        self.fields: dict[bytes, bytes] = {}
        self.length = 0
        """The body's length, CHUNKED or UNTIL_CLOSE."""
        self.is_reusable = False
        """Whether the sender keeps the connection open."""
        self._size, self._tail = 0, b""

    def on_header(self, name: bytes, value: bytes) -> None:
        lower = name.lower()
        is_passed = self._known.get(lower)
        if is_passed is not None:
            fields = self.fields
            if lower in fields:
                fields[lower] += (b"; " if lower == b"cookie" else b", ") + value.rstrip()
            else:
                fields[lower] = value.rstrip()
            if not is_passed:
                return
        self.lines.append(b"%b: %b\r\n" % (name, value))

    def feed(self, data: bytes) -> bytes | None:
        """Return the data after the head, or None if the head is incomplete. Raises Malformed."""
        tail = self._tail
        found = (tail + data).find(b"\r\n\r\n")
        end = len(data) if found < 0 else found + 4 - len(tail)
        self._size += end
        if self._size > HEAD_BYTES_MAX:
            raise Malformed(f"the head exceeds {HEAD_BYTES_MAX // 1024} KiB", 431)
        try:
            self._parser.feed_data(data[:end])
        except HttpParserUpgrade:
            pass
        except HttpParserError as error:
            raise Malformed(f"invalid HTTP: {error}") from None
        if len(self.lines) > HEADERS_MAX:
            raise Malformed(f"the head has more than {HEADERS_MAX} fields", 431)
        if found < 0:
            self._tail = (tail + data)[-3:]
            return None
        return data[end:]

    def _finish(self, without_framing: int) -> None:
        fields = self.fields
        coding, length = fields.get(b"transfer-encoding"), fields.get(b"content-length")
        if coding is not None:
            if coding.lower() != b"chunked" or length is not None:
                raise Malformed("the only supported Transfer-Encoding is chunked, without a Content-Length")
            self.length = CHUNKED
        else:
            self.length = without_framing if length is None else int(length)
        connection = fields.get(b"connection")
        options = connection.lower().replace(b",", b" ").split() if connection else ()
        is_persistent = self._parser.get_http_version() == "1.1" or b"keep-alive" in options
        self.is_reusable = is_persistent and b"close" not in options
        if named := tuple(option + b":" for option in options if option not in self._known):
            self.lines = [line for line in self.lines if not line.lower().startswith(named)]
        del self._parser  # it refers to this object, and a cycle would wait for the garbage collector


class RequestHead(_Head):
    __slots__ = ("is_modern", "is_websocket", "method", "target")
    _known = _OF_REQUESTS
    _parser: HttpRequestParser

    def __init__(self) -> None:
        _Head.__init__(self)
        self.method = self.target = b""
        self.is_modern = True
        """Whether the client speaks HTTP/1.1."""
        self.is_websocket = False
        self._parser = HttpRequestParser(self)

    def on_url(self, part: bytes) -> None:
        self.target += part

    def finish(self) -> None:
        """Validate a complete head. Raises Malformed."""
        self.method, version = self._parser.get_method(), self._parser.get_http_version()
        self.is_modern = version == "1.1"
        if not self.is_modern and version != "1.0":
            raise Malformed("the gateway speaks HTTP/1.1; use --expose-port for gRPC and other protocols", 505)
        self._finish(0)
        if self.target[:1] != b"/":
            raise Malformed("the request target must be a path; the gateway is not a forward proxy")
        host = self.fields.get(b"host")
        if (host is None and self.is_modern) or (host is not None and b"," in host):
            raise Malformed("the request needs exactly one Host header")
        if self.length == CHUNKED and not self.is_modern:
            raise Malformed("HTTP/1.0 has no Transfer-Encoding")
        if upgrade := self.fields.get(b"upgrade"):
            self.is_websocket = upgrade.lower() == b"websocket" and self.method == b"GET" and not self.length

    def header(self, name: bytes) -> bytes:
        """Return the first value of a header that is not among the `fields`, or b""."""
        found = (line for line in self.lines if line.lower().startswith(name + b":"))
        return next(found, b"").partition(b":")[2].strip()


class ResponseHead(_Head):
    __slots__ = ("reason", "status")
    _known = _OF_RESPONSES
    _parser: HttpResponseParser

    def __init__(self) -> None:
        _Head.__init__(self)
        self.status, self.reason = 0, b""
        self._parser = HttpResponseParser(self)

    def on_status(self, part: bytes) -> None:
        self.reason += part

    def finish(self, method: bytes) -> None:
        """Validate a complete head. Raises Malformed."""
        self.status = self._parser.get_status_code()
        if self.status < 100:
            raise Malformed("invalid HTTP: no status line")
        self._finish(UNTIL_CLOSE)
        if method == b"HEAD" or self.status < 200 or self.status in (204, 304):
            self.length = 0


class ChunkedBody:
    """Decodes a chunked body. Chunk extensions and trailers are dropped."""

    __slots__ = ("_feed", "_overhead", "_parts", "_state")

    def __init__(self) -> None:
        self._state = state = _ChunkedState()
        self._parts, self._overhead = state.parts, 0
        self._feed = HttpRequestParser(state).feed_data
        self._feed(b"POST / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n")

    @property
    def has_surplus(self) -> bool:
        """Whether more data followed the body. It is lost, so the connection cannot be reused."""
        return self._state.has_surplus

    def feed(self, data: bytes) -> tuple[bytes, bool]:
        """Return the content in `data`, and whether the body is complete. Raises Malformed."""
        state, parts = self._state, self._parts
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

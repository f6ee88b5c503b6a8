"""Parse the requests on one connection with llhttp. Pure: the caller feeds bytes and takes `requests` in order."""

from collections import deque
from http import HTTPStatus

from httptools import HttpParserError, HttpParserUpgrade, HttpRequestParser

# Also bounds the trailers and the extensions of a chunked body.
HEADER_BYTES_MAX = 32 * 1024
_FRAMING = (b"content-length", b"transfer-encoding")


class ParsedRequest:
    """A request whose body may still be arriving."""

    __slots__ = ("body", "headers", "is_complete", "keeps_alive", "method", "target", "version")

    def __init__(self) -> None:
        self.method = self.version = ""
        self.target = b""
        self.headers: list[tuple[bytes, bytes]] = []
        """With names in lower case."""
        self.keeps_alive = self.is_complete = False
        self.body: list[bytes] = []
        """The parts that have arrived and have not been taken."""


class RequestParser:
    """llhttp calls the `on_…` methods."""

    def __init__(self) -> None:
        self.requests: deque[ParsedRequest] = deque()
        """The requests whose header is complete."""
        self.error: HTTPStatus | None = None
        """Why the input after the last request is invalid. Further input is ignored."""
        self._parser = HttpRequestParser(self)
        self._request = ParsedRequest()
        self._bytes_without_progress = 0

    def feed(self, data: bytes) -> None:
        self._bytes_without_progress += len(data)
        while data and self.error is None:
            try:
                self._parser.feed_data(data)
                break
            except HttpParserUpgrade as upgrade:
                data = self._without_upgrade() + data[upgrade.args[0] :]
            except HttpParserError:
                self.error = self.error or HTTPStatus.BAD_REQUEST
        if self._bytes_without_progress > HEADER_BYTES_MAX:
            self.error = self.error or HTTPStatus.REQUEST_HEADER_FIELDS_TOO_LARGE

    def _without_upgrade(self) -> bytes:
        """Ignore a request to upgrade (RFC 9110 §7.8), after which llhttp has skipped the body.

        Returns a header that makes a new parser read that body.
        """
        self._parser = HttpRequestParser(self)
        framing = (b"%b: %b\r\n" % header for header in self._request.headers if header[0] in _FRAMING)
        return b"POST / HTTP/1.1\r\n%b\r\n" % b"".join(framing)

    def on_url(self, part: bytes) -> None:
        if not self._request.method:
            self._request.target += part

    def on_header(self, name: bytes, value: bytes) -> None:
        if not self._request.method:  # trailers are ignored
            self._request.headers.append((name.lower(), value.rstrip(b" \t")))

    def on_headers_complete(self) -> None:
        request = self._request
        parser = self._parser
        if request.method or self.error is not None:
            return
        self._bytes_without_progress = 0
        request.method, request.version = parser.get_method().decode(), parser.get_http_version()
        request.keeps_alive = request.version == "1.1" and parser.should_keep_alive()
        self.error = _refusal(request)
        if self.error is None:
            self.requests.append(request)

    def on_body(self, part: bytes) -> None:
        self._bytes_without_progress = 0
        self._request.body.append(part)

    def on_message_complete(self) -> None:
        if not self._parser.should_upgrade():
            self._bytes_without_progress = 0
            self._request.is_complete = True
            self._request = ParsedRequest()


def _refusal(request: ParsedRequest) -> HTTPStatus | None:
    """Check what llhttp leaves to the server (RFC 9112 §3.2 and §6.1)."""
    hosts = 0
    for name, value in request.headers:
        if name == b"host":
            hosts += 1
        if name == b"transfer-encoding" and value.lower() != b"chunked":
            return HTTPStatus.NOT_IMPLEMENTED
    is_valid = (request.version, hosts) in (("1.1", 1), ("1.0", 1), ("1.0", 0)) and request.target.isascii()
    return None if is_valid else HTTPStatus.BAD_REQUEST

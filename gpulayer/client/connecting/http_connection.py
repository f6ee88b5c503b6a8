"""One blocking HTTP/1.1 connection, whose responses llhttp parses.

http.client imports the email and ssl packages, which takes twice as long as Python takes to start. Every failure here
is an OSError, and the socket's timeout bounds each send and receive. A session drives its own socket, with the same
`request_head` and `ResponseReader`.
"""

import socket
from collections.abc import Mapping

from httptools import HttpParserError, HttpParserUpgrade, HttpResponseParser

from gpulayer.system import waiting

_READ_BYTES = 256 * 1024
# The daemon's response headers have a few hundred bytes.
_HEAD_BYTES_MAX = 2**20


def request_head(method: str, path: str, headers: Mapping[str, str]) -> bytes:
    lines = [f"{method} {path} HTTP/1.1", *(f"{name}: {value}" for name, value in headers.items())]
    if any("\r" in line or "\n" in line for line in lines):
        raise ValueError("a request's path and headers cannot contain line breaks")
    return "\r\n".join([*lines, "", ""]).encode("latin-1")


class ResponseReader:
    """Parses one response, without I/O. The parser calls the `on_…` methods."""

    def __init__(self, head_bytes_max: int) -> None:
        self._parser = HttpResponseParser(self)
        self._head_bytes_max = head_bytes_max
        self._received_bytes = 0
        self._ends_at_close = True
        self.status = 0
        self.daemon_version = ""
        self.resume_source = ""
        self.notices: dict[str, str] = {}
        self.parts: list[bytes] = []
        self.is_complete = False
        self.keeps_alive = False
        self.failure: OSError | None = None
        """Why the response is invalid. The caller raises it after taking the parts that preceded it."""

    def feed(self, data: bytes) -> None:
        """Parse received bytes. Empty data ends the connection, and raises ConnectionError if it cuts the response."""
        if not data:
            if not (self.status and self._ends_at_close):
                raise ConnectionError("the connection closed before the end of the response")
            self.is_complete = True
            return
        try:
            self._parser.feed_data(data)
        except (HttpParserError, HttpParserUpgrade) as error:
            self.failure = ConnectionError(f"the response is not valid HTTP: {error}")
        self._received_bytes += len(data)
        if not self.status and self._received_bytes > self._head_bytes_max:
            self.failure = ConnectionError(f"the response's header exceeds {self._head_bytes_max} bytes")

    def take_parts(self) -> list[bytes]:
        """Return the parts of the body that have arrived since the last call."""
        parts = self.parts
        self.parts = []
        return parts

    def on_header(self, name: bytes, value: bytes) -> None:
        if name.lower() in (b"content-length", b"transfer-encoding"):
            self._ends_at_close = False
        elif name.lower() == b"gpulayer-version":
            self.daemon_version = value.decode("latin-1")
        elif name.lower() == b"gpulayer-resume":
            self.resume_source = value.decode("latin-1")
        elif name.lower().startswith(b"gpulayer-"):
            self.notices[name.lower().decode("latin-1")] = value.decode("latin-1")

    def on_headers_complete(self) -> None:
        if not self.status and (status := self._parser.get_status_code()) >= 200:
            self.status = status
            self.keeps_alive = self._parser.should_keep_alive()

    def on_body(self, part: bytes) -> None:
        if not self.is_complete:
            self.parts.append(part)

    def on_message_complete(self) -> None:
        self.is_complete = bool(self.status)


class HttpConnection:
    """Sends one request at a time on a connected socket, which it owns."""

    def __init__(self, connected: socket.socket) -> None:
        self.socket = connected
        self._response = ResponseReader(_HEAD_BYTES_MAX)

    @property
    def is_reusable(self) -> bool:
        """Whether another request may follow."""
        return self._response.is_complete and self._response.keeps_alive and self._response.failure is None

    @property
    def daemon_version(self) -> str:
        """The version of the node that has refused the last request."""
        return self._response.daemon_version

    @property
    def notices(self) -> Mapping[str, str]:
        """The last response's headers about the caller's credential."""
        return self._response.notices

    def request(self, method: str, path: str, headers: Mapping[str, str], body: bytes | None = None) -> int:
        """Send a request, and return the status once the response's header has arrived."""
        if body is not None or method == "POST":
            headers = {**headers, "Content-Length": str(len(body or b""))}
        head = request_head(method, path, headers)
        self._response = ResponseReader(_HEAD_BYTES_MAX)
        self.socket.sendall(head + (body or b""))
        while not self._response.status:
            self._receive()
        return self._response.status

    def read_some(self) -> bytes:
        """Return the next part of the body, or nothing at its end. Raises ConnectionError if it was cut."""
        response = self._response
        while not response.parts and not response.is_complete:
            self._receive()
        return b"".join(response.take_parts())

    def read_all(self, bytes_max: int) -> bytes:
        content = bytearray()
        while part := self.read_some():
            content += part
            if len(content) > bytes_max:
                raise ConnectionError(f"the response exceeds {bytes_max} bytes")
        return bytes(content)

    def close(self) -> None:
        self.socket.close()

    def _receive(self) -> None:
        """Receive and parse once. A syntax error is raised by the next call, after the parts that preceded it."""
        if self._response.failure is not None:
            raise self._response.failure
        data = waiting.on_socket(self.socket, lambda: self.socket.recv(_READ_BYTES))
        self._response.feed(data)

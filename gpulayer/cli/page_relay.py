"""Relay a browser on loopback to a cluster, with this user's credentials.

The browser never sees the API token and need not trust the cluster's CA. It exchanges a link's single-use code for a
session secret, which is valid only at this relay and ends with it. Credentials travel in a header and never in a
cookie, so another site cannot send them.
"""

import hmac
import json
import os
import re
import secrets
import selectors
import socket
import sys
import threading
import time
from collections.abc import Mapping
from contextlib import suppress
from http import HTTPStatus

from gpulayer.api.http.request_parser import ParsedRequest, RequestParser
from gpulayer.client.internal import open_socket
from gpulayer.client.sync import Client
from gpulayer.model.errors import GpulayerError, Refused
from gpulayer.model.locations import PAGE_PORT
from gpulayer.system import waiting
from gpulayer.system.host import reason_of
from gpulayer.wire.api.errors import error_to_json
from gpulayer.wire.api.fields import BODY_BYTES_MAX

LINK_SECONDS = 600.0
# A browser opens at most six. Further connections wait in the listen queue.
CONNECTIONS_MAX = 128
# Streams send a keepalive every 15 s.
IDLE_SECONDS_MAX = 45.0
_READ_BYTES = 64 * 1024
_LOGIN_PATH = b"/ui/login"
_PAGE_PATH = re.compile(rb"/ui(?:[/?][!-~]*)?")
# Any port is accepted, because the browser may be behind `ssh -L`. Any other name could be DNS rebinding.
_LOOPBACK_HOST = re.compile(rb"(?:127\.0\.0\.1|localhost|\[::1\])(?::[0-9]+)?")
_FORWARDED_HEADERS = (b"accept", b"accept-encoding", b"content-type", b"idempotency-key", b"if-none-match")


class PageRelay:
    """Listens on 127.0.0.1. Without `port`, it takes the default port or else any free one."""

    def __init__(self, client: Client, port: int | None = None) -> None:
        self._client = client
        self._listener = _listen(port)
        self._session = "gps_" + secrets.token_urlsafe(32)
        self._codes: dict[str, tuple[float, bool]] = {}
        self.port: int = self._listener.getsockname()[1]
        self.url = f"http://127.0.0.1:{self.port}/ui"

    def link(self, *, for_argv: bool = False) -> str:
        """Return an address that logs one browser in, within LINK_SECONDS.

        Other local users can read a command line, so a link `for_argv` works only for this user's processes.
        """
        code = secrets.token_urlsafe(24)
        self._codes[code] = time.monotonic() + LINK_SECONDS, for_argv
        return f"{self.url}#login={code}"

    def serve_forever(self) -> None:
        slots = threading.Semaphore(CONNECTIONS_MAX)

        def serve(browser: socket.socket) -> None:
            try:
                with browser, suppress(OSError):
                    self._serve(browser)
            finally:
                slots.release()

        with self._listener:
            while waiting.until(lambda seconds: slots.acquire(timeout=seconds)):
                browser, _ = waiting.on_socket(self._listener, self._listener.accept)
                threading.Thread(target=serve, args=(browser,), daemon=True).start()

    def _serve(self, browser: socket.socket) -> None:
        """Check each request, and pass responses on as they are. The two connections end together."""
        browser.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        browser.settimeout(IDLE_SECONDS_MAX)
        parser = RequestParser()
        upstream = None
        credentials: Mapping[str, str] = {}
        with selectors.DefaultSelector() as selector:
            selector.register(browser, selectors.EVENT_READ)
            try:
                while ready := selector.select(IDLE_SECONDS_MAX):
                    source = browser if any(key.fileobj is browser for key, _ in ready) else upstream
                    if source is None or not (data := source.recv(_READ_BYTES)):
                        return
                    if source is upstream:
                        browser.sendall(data)
                        continue
                    parser.feed(data)
                    if parser.error or any(sum(map(len, each.body)) > BODY_BYTES_MAX for each in parser.requests):
                        browser.sendall(_error(400, "invalid_request", "the request is malformed or too large"))
                        return
                    while parser.requests and parser.requests[0].is_complete:
                        request = parser.requests.popleft()
                        if (own := self._own_response(request, browser)) is not None:
                            browser.sendall(own)
                            return
                        if upstream is None:
                            upstream, credentials = open_socket(self._client)
                            upstream.settimeout(IDLE_SECONDS_MAX)
                            selector.register(upstream, selectors.EVENT_READ)
                        upstream.sendall(_forwarded(request, credentials))
            except GpulayerError as error:
                browser.sendall(_response(502, error_to_json(error)))
            finally:
                if upstream is not None:
                    upstream.close()

    def _own_response(self, request: ParsedRequest, browser: socket.socket) -> bytes | None:
        """Return the relay's response to a login or to a request that it refuses. None lets the request pass."""
        headers = dict(request.headers)
        if not _LOOPBACK_HOST.fullmatch(headers.get(b"host", b"")):
            return _error(400, "invalid_request", "the Host header must be 127.0.0.1 or localhost")
        if (request.method, request.target) == ("POST", _LOGIN_PATH):
            if self._redeem(b"".join(request.body), browser):
                return _response(200, {"token": self._session})
            return _error(401, "permission_denied", "this link was already used or has expired")
        if request.method == "GET" and request.target == b"/":
            return _response(307, {}, b"location: /ui\r\n")
        if request.method == "GET" and _PAGE_PATH.fullmatch(request.target):
            return None
        if hmac.compare_digest(headers.get(b"authorization", b""), f"Bearer {self._session}".encode()):
            return None
        return _error(401, "permission_denied", "this address accepts only the links of gpulayer ui")

    def _redeem(self, body: bytes, browser: socket.socket) -> bool:
        try:
            code = json.loads(body)["code"]
            expires_at, for_argv = self._codes[code]
        except ValueError, LookupError, TypeError, RecursionError:
            return False
        if for_argv and not _is_own_user(browser):
            return False
        return self._codes.pop(code, None) is not None and time.monotonic() < expires_at


def _listen(port: int | None) -> socket.socket:
    try:
        return socket.create_server(("127.0.0.1", PAGE_PORT if port is None else port))
    except OSError as error:
        if port is None:
            return _listen(0)
        reason = reason_of(error)
        raise Refused(f"cannot listen on port {port}: {reason}", hint="choose another with --port, or 0") from None


def _is_own_user(connection: socket.socket) -> bool:
    """Return whether this user or root owns the other end. Only Linux shows other users' arguments, and can tell."""
    if sys.platform != "linux":
        return True
    ports = [f"{connection.getpeername()[1]:04X}", f"{connection.getsockname()[1]:04X}"]
    with suppress(OSError), open("/proc/net/tcp") as table:
        for _, local, remote, state, *rest in (line.split() for line in table):
            # A closed socket is listed as root's, so only an established one counts.
            if [local, remote, state] == [f"0100007F:{ports[0]}", f"0100007F:{ports[1]}", "01"]:
                return int(rest[3]) in (os.getuid(), 0)
    return False


def _forwarded(request: ParsedRequest, credentials: Mapping[str, str]) -> bytes:
    body = b"".join(request.body)
    headers = {name.lower().encode(): value.encode() for name, value in credentials.items()}
    headers |= {name: value for name, value in request.headers if name in _FORWARDED_HEADERS}
    headers[b"content-length"] = b"%d" % len(body)
    lines = b"".join(b"%b: %b\r\n" % header for header in headers.items())
    return b"%b %b HTTP/1.1\r\n%b\r\n%b" % (request.method.encode(), request.target, lines, body)


def _error(status: int, code: str, message: str) -> bytes:
    return _response(status, {"code": code, "message": message, "hint": "run gpulayer ui for a new link"})


def _response(status: int, document: object, more_headers: bytes = b"") -> bytes:
    body = json.dumps(document).encode()
    head = b"HTTP/1.1 %d %b\r\n%b" % (status, HTTPStatus(status).phrase.encode(), more_headers)
    head += b"content-type: application/json\r\ncache-control: no-store\r\nconnection: close\r\n"
    return head + b"content-length: %d\r\n\r\n%b" % (len(body), body)

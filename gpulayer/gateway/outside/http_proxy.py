"""Speak to the HTTP proxy through which a route's URL is reached. No I/O."""

import base64
import errno
import re
from dataclasses import dataclass, field
from urllib.parse import unquote_to_bytes, urlsplit

from gpulayer.model.errors import Refused
from gpulayer.model.serving.url_target import BaseUrl

REPLY_BYTES_MAX = 16 * 1024


@dataclass(frozen=True)
class HttpProxy:
    host: str
    port: int
    authorization: bytes = field(repr=False)
    """A whole header line, or empty."""

    def tunnel_request(self, base: BaseUrl) -> bytes:
        host = f"[{base.host}]" if ":" in base.host else base.host
        server = f"{host}:{base.port}".encode()
        return b"CONNECT %b HTTP/1.1\r\nHost: %b\r\n%b\r\n" % (server, server, self.authorization)

    def forwarded_head(self, base: BaseUrl, head: bytes) -> bytes:
        """Address the unfinished head of a plain request to the proxy. Most proxies tunnel only to port 443."""
        method, _, rest = head.partition(b" ")
        return b"%b http://%b%b%b" % (method, base.authority.encode(), rest, self.authorization)


def parsed_proxy(url: str) -> HttpProxy:
    """Raises Refused, which does not quote the URL."""
    parts = urlsplit(url)
    if parts.scheme != "http":
        raise Refused("the gateway can use only an http:// proxy", hint="set one, or add the server to NO_PROXY")
    authorization = b""
    if parts.username:
        pair = unquote_to_bytes(f"{parts.username}:{parts.password or ''}")
        authorization = b"Proxy-Authorization: Basic %b\r\n" % base64.b64encode(pair)
    return HttpProxy(parts.hostname or "", parts.port or 80, authorization)


def is_tunnel_open(reply: bytes) -> bool:
    """Return False while the reply to CONNECT is incomplete. Raises OSError if it is a refusal."""
    is_complete = b"\r\n\r\n" in reply
    if not is_complete and len(reply) < REPLY_BYTES_MAX:
        return False
    status = re.match(rb"HTTP/1\.[01] (\d{3})", reply)
    if status is None or not is_complete:
        raise OSError(errno.EPROTO, "the reply is not HTTP")
    if not status[1].startswith(b"2"):
        raise OSError(errno.ECONNREFUSED, f"status {status[1].decode()}")
    return True

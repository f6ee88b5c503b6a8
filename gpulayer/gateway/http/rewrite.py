"""Write the heads that the gateway sends: a request for a replica, and a response for a client. No I/O."""

import re
from http import HTTPStatus

from gpulayer.core.gateway import url_calls
from gpulayer.gateway.http.messages import RequestHead, ResponseHead

ANY_ORIGIN = b"Access-Control-Allow-Origin: *\r\n"
# A browser hides every header that is not named here from a page of another origin.
EXPOSED_HEADERS = (
    b"Access-Control-Expose-Headers: Retry-After, Retry-After-Ms, X-Should-Retry, X-Request-Id, X-Gpulayer-Replica, "
    b"X-Gpulayer-On-Cpu, X-Gpulayer-Left-Cluster, "
    b"X-Ratelimit-Limit-Requests, X-Ratelimit-Remaining-Requests, X-Ratelimit-Reset-Requests, "
    b"X-Ratelimit-Limit-Tokens, X-Ratelimit-Remaining-Tokens, X-Ratelimit-Reset-Tokens\r\n"
)
CHUNKED_HEADER = b"Transfer-Encoding: chunked\r\n"
WEBSOCKET_HEADERS = b"Connection: Upgrade\r\nUpgrade: websocket\r\n"
_PHRASES = {int(status): status.phrase.encode() for status in HTTPStatus}
_REQUEST = b"%b %b HTTP/1.1\r\nHost: %b\r\n%bX-Forwarded-For: %b\r\nX-Forwarded-Host: %b\r\nX-Forwarded-Proto: %b\r\n"
# Servers believe these headers, because they expect them from a proxy. CGI and WSGI read an underscore as a dash.
_OF_PROXIES = rb"x-forwarded-[^:\n]*|x-real-ip|(?:x|true)-client-ip|cf-connecting-ip|x-(?:original|rewrite)-url"
_LINE_OF_PROXY = re.compile(rb"(?im)^(?:%b):.*\n" % _OF_PROXIES.replace(b"-", b"[-_]"))


def request_head(head: RequestHead, target: bytes, stripped_prefix: bytes, peer: bytes, is_secure: bool) -> bytes:
    """Return the head for a replica, without its framing and its final empty line."""
    fields = head.fields
    passed = head.passed
    host = original_host = fields.get(b"host", b"localhost")
    scheme = b"https" if is_secure else b"http"
    # Only a proxy on this host is trusted to describe the original request.
    if peer.startswith(b"127.") or peer == b"::1":
        scheme = fields.get(b"x-forwarded-proto", scheme)
        original_host = fields.get(b"x-forwarded-host", host)
        if b"x-forwarded-for" in fields:
            peer = b"%b, %b" % (fields[b"x-forwarded-for"], peer)
    else:
        passed = _LINE_OF_PROXY.sub(b"", passed)
    if b"origin" in fields:
        passed += b"Origin: %b\r\n" % fields[b"origin"]
    if stripped_prefix:
        passed += b"X-Forwarded-Prefix: %b\r\n" % stripped_prefix
    return _REQUEST % (head.method, target, host, passed, peer, original_host, scheme)


def response_head(
    request: RequestHead, head: ResponseHead, stripped_prefix: bytes, more: bytes, *, allows_any_origin: bool
) -> bytes:
    """Return the head for a client. `more` has further headers, including any framing but the length."""
    fields = head.fields
    if (length := fields.get(b"content-length")) is not None and head.status not in (101, 204):
        more += b"Content-Length: %b\r\n" % length
    elif head.length and not head.header(b"x-accel-buffering"):
        more += b"X-Accel-Buffering: no\r\n"  # or an nginx in front would hold back streamed events
    if (location := fields.get(b"location")) is not None:
        more += b"Location: %b\r\n" % _relocated(location, request.fields.get(b"host", b""), stripped_prefix)
    if allows_any_origin:
        more += EXPOSED_HEADERS if head.header(b"access-control-allow-origin") else ANY_ORIGIN + EXPOSED_HEADERS
    return b"HTTP/1.1 %d %b\r\n%b%b\r\n" % (head.status, head.reason, head.passed, more)


def screen(head: ResponseHead, key: bytes) -> None:
    """Keep only what a client may see of a head from a server outside the cluster, which has got `key`."""
    head.passed = url_calls.response_headers(head.passed, key)
    own_id = head.fields.get(b"x-request-id")
    head.fields = {name: value for name, value in head.fields.items() if name == b"content-length"}
    if own_id and not (key and key in own_id):
        head.fields[b"x-request-id"] = own_id
    head.reason = _PHRASES.get(head.status, b"Unknown")


def _relocated(location: bytes, host: bytes, stripped_prefix: bytes) -> bytes:
    """Correct a redirect to the replica itself, which knows neither the prefix nor that the client uses TLS."""
    path = location.removeprefix(b"http://" + host).removeprefix(b"https://" + host) if host else location
    if not path.startswith(b"/") or path.startswith((b"//", b"/\\")):
        return location
    # An application that is told its prefix names the service, also when the client has chosen one of its replicas.
    service = stripped_prefix.partition(b".")[0]
    own = re.match(rb"%b(\.\d+)?(?=[/?#]|\Z)" % re.escape(service), path)
    if own is None:
        return stripped_prefix + path
    return path if own[1] else stripped_prefix + path[own.end() :]


def connection_header(request: RequestHead, is_reusable: bool) -> bytes:
    if not is_reusable:
        return b"Connection: close\r\n"
    return b"" if request.is_modern else b"Connection: keep-alive\r\n"

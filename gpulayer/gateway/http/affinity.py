"""Keep a browser or an MCP session with its replica, under `--balance session`. No I/O.

The client carries the replica's index, in a cookie or in the session's id, so every gateway agrees without any state.
"""

import re

from gpulayer.gateway.http.messages import RequestHead, ResponseHead

_COOKIE = re.compile(rb"(?:^|;) *gpulayer_replica=(\d{1,6})(?:;|$)")
_SENT_SESSION = re.compile(rb"(?im)^(mcp-session-id:[ \t]*)gpl(\d{1,6})\.")
_NEW_SESSION = re.compile(rb"(?im)^mcp-session-id:[ \t]*")


def take_replica(request: RequestHead) -> int | None:
    """Return the replica that the client has used before, and restore the id that this replica gave its session."""
    if (session := _SENT_SESSION.search(request.passed)) is not None:
        request.passed = _SENT_SESSION.sub(rb"\1", request.passed)
        return int(session[2])
    cookie = _COOKIE.search(request.fields.get(b"cookie", b""))
    return None if cookie is None else int(cookie[1])


def name_replica(response: ResponseHead, replica: int, before: int | None, prefix: bytes) -> None:
    """Tell the client which replica has responded. The cookie applies below `prefix`."""
    response.passed = _NEW_SESSION.sub(rb"\g<0>gpl%d." % replica, response.passed)
    if replica != before:
        response.passed += b"Set-Cookie: gpulayer_replica=%d; Path=%b; HttpOnly; SameSite=Lax\r\n" % (
            replica,
            prefix or b"/",
        )

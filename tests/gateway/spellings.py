"""Spell a path in the many ways that some server might take for that path."""

import socket
from contextlib import suppress
from http.client import HTTPException

from tests.gateway.sockets import head, read_response
from tests.integration.daemon import SECONDS_MAX

BEFORE = ("/", "/.", "/x/..", "/%2e", "/x/%2e%2e", "/s/llm", "/s/llm.0", "/v1/..", "/health/..", "//x", "/;", "/%20")
AFTER = (
    "/", "//", "/.", "/x/..", "/../health", "?", "?x=/health", "#", "#/health", ";x", "%0A", "%0D%0A", "%00", "%20",
    "+", "%09", "%3F", "%23", ".js", "/x.js", "%0A.js", "%C2%85", "%", "%2F",
)  # fmt: skip


def spelling(rng, path):
    letters = list(path[1:])
    for _ in range(rng.choice((0, 0, 1, 2, 5)) if letters else 0):
        at = rng.randrange(len(letters))
        if len(letter := letters[at]) == 1:
            code = ord(letter)
            others = ("//", "/./", "\\") if letter == "/" else (letter.upper(),)
            letters[at] = rng.choice((f"%{code:02x}", f"%{code:02X}", f"%25{code:02x}", f"%u{code:04x}", *others))
    before, after = ("".join(rng.choices(each, k=rng.choice((0, 0, 0, 1, 1, 2)))) for each in (BEFORE, AFTER))
    return f"{before}/{''.join(letters)}{after}"


def ask(port, method, target, body=b""):
    """Send the target as it is. Return None if the server gives no response."""
    with socket.create_connection(("127.0.0.1", port), timeout=SECONDS_MAX) as sock:
        sock.sendall(head(method, target, f"Content-Length: {len(body)}", "Connection: close") + body)
        with suppress(HTTPException, ConnectionError):
            return read_response(sock)
    return None

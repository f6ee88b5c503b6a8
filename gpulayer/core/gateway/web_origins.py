"""Keep one owner's pages from a browser's sign-in to the services of another. Pure.

A service with its own host name has its own origin. All others share one, in which a page can read whatever the browser
can. Where the services have several owners, that origin belongs to one of them in each browser:

- A sign-in sets a claim: a cookie for all paths, which names the service's owner and proves knowledge of the key.
- A key's cookie counts only with its claim, and only while the browser has no claim of another owner.
- A claim ends with its key, so that the next person at a shared computer can sign in after a sign-out.
- A public service has a sign-in without a key. It needs a click, as the page may stay open until a later sign-in.
- A response is sandboxed, which gives its page an origin of its own, unless the browser has only its owner's claims.

A page may be able to delete claims. It cannot forge a key's claim, so that only signs the browser out.
"""

import re
from collections.abc import Iterable, Sequence
from hashlib import sha256

from gpulayer.model.serving.gateway import ExposedService

CLAIM_PREFIX = b"gpulayer_claim_"
# The visitor has chosen to view a public service without a sign-in.
SANDBOX_COOKIE = b"gpulayer_sandbox=1"
SANDBOX_COOKIE_SECONDS = 3600
SANDBOX = b"Content-Security-Policy: sandbox allow-scripts allow-forms allow-popups allow-modals allow-downloads\r\n"
# These act on the whole origin, also from a sandboxed response.
ORIGIN_WIDE_HEADERS = re.compile(rb"(?im)^(?:set-cookie|clear-site-data|service-worker-allowed):.*\n")
# Keeps the header within the 4 KiB that nginx allows a response's head by default.
FRAMING_HOSTS_MAX = 16
# No owner has this name.
_OPERATORS = ":operators"


def origin_owner(service: ExposedService) -> str:
    """Return whose pages a service counts among. Operators count as one, as each may enter the others' jobs anyway."""
    return _OPERATORS if service.is_by_operator else service.owner


def claim(prefix: bytes, owner: str, key: bytes) -> bytes:
    """Return the cookie, as NAME=VALUE, that a sign-in at /s/NAME sets beside the key's. See also `with_key_id`."""
    tag = _digest(owner.encode())
    return b"%b%b=%b.%b" % (CLAIM_PREFIX, prefix.removeprefix(b"/s/"), tag, _digest(tag + key))


def with_key_id(cookie: bytes, key_id: str) -> bytes:
    """Name a claim's key in it. The key's own cookie is not sent to the paths of other services."""
    return b"%b:%b" % (cookie, key_id.encode()) if key_id else cookie


def split_key_id(cookie: bytes) -> tuple[bytes, str]:
    """Undo `with_key_id`. The id is empty after a sign-in without a key."""
    plain, _, key_id = cookie.partition(b":")
    return plain, key_id.decode("latin-1")


def is_claimed_by_another(claims: Sequence[bytes], owner: str) -> bool:
    """Return whether a browser has signed in to a service of any other owner."""
    tag = _digest(owner.encode())
    return any(not each.partition(b"=")[2].startswith(tag) for each in claims)


def needs_separation(services: Sequence[ExposedService]) -> bool:
    """Return whether one owner's page could use a sign-in to the service of another."""
    has_several = len({each.owner for each in services}) > 1 and len(set(map(origin_owner, services))) > 1
    return has_several and not all(each.is_public for each in services)


def framed_only_by(hosts: Iterable[str] = ()) -> bytes:
    """Return the header that lets only a page's own origin and these hosts show it in a frame."""
    others = "".join(f" {host}:*" for host in sorted(hosts)[:FRAMING_HOSTS_MAX])
    return b"Content-Security-Policy: frame-ancestors 'self'%b\r\n" % others.encode()


def _digest(data: bytes) -> bytes:
    return sha256(data).hexdigest()[:24].encode()

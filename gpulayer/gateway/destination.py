"""Where a request goes, and where it goes next if that fails."""

from __future__ import annotations

import re
from collections.abc import Iterable
from random import shuffle

from msgspec import Struct
from msgspec.structs import replace

from gpulayer.gateway.service import Service

RESPONSE_PATH = re.compile(rb"/v1/responses/(?!(?:compact|input_tokens)\b)[^/?]+(?:/cancel|/input_items)?(?:\?|\Z)")
SEARCHED_MAX = 64
_NOT_FOUND = re.compile(rb"(?i)not[ _]found")


class Destination(Struct, frozen=True, gc=False):
    service: Service
    target: bytes
    """The request target for the replica."""
    prefix: bytes = b""
    """/s/NAME or /s/NAME.2, if the path named the service."""
    replica: int | None = None
    model: str | None = None
    others: tuple[Destination, ...] = ()
    """What to try next, in order."""
    is_search: bool = False
    """The request goes on if this replica lacks the stored response that it names, and not if it fails."""

    def is_check(self, method: bytes) -> bool:
        """Return whether the request is for the path of the service's health check, as from an uptime monitor."""
        path = self.service.spec.check_path
        return bool(path) and method in (b"GET", b"HEAD") and self.target.partition(b"?")[0] == path.encode()

    def is_passed_over(self, status: int, body: bytes) -> bool:
        """Return whether a replica's response sends the request on. `body` is what has arrived of it."""
        if self.is_search:
            return status in (404, 405, 501) or (status == 400 and _NOT_FOUND.search(body) is not None)
        return status >= 500 or status == 429


def searching(destinations: Iterable[Destination]) -> Destination | None:
    """Return a search through the replicas of these destinations, or None if they have none.

    Only the replica that made a response has it, and the response's id does not say which one that was.
    """
    found = [
        replace(each, replica=index, others=(), is_search=True)
        for each in destinations
        for index in {pool.target.replica for pool in each.service.pools.values()}
    ]
    shuffle(found)  # an engine with a shared store answers at the first try
    return replace(found[0], others=tuple(found[1:SEARCHED_MAX])) if found else None

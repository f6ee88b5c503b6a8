"""Whether somebody still listens where a node that is away said that a replica of its serves: this node's own try.

That is no proof: another program may have got the port. It is enough to go on listing an endpoint as not verified while
nothing says otherwise; a refusal, which its host gives, says otherwise.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass, field

import trio
from msgspec import Struct

from gpulayer.model.ids import NodeId
from gpulayer.model.replica import Endpoint
from gpulayer.runtime.net.tcp_probe import Found, knock

REACH_SECONDS_MAX = 2.0
# Everybody who asks within this is answered from one try.
KEPT_SECONDS = 1.0
TRIES_AT_A_TIME_MAX = 128
# A try that is broken off sooner, because its asker has gone, has found nothing.
SILENT_SECONDS = 1.0


class Claim(Struct, frozen=True, kw_only=True):
    """A node's word that a replica serves. A refusal disproves that word, and no later one about the same port."""

    node: NodeId
    endpoint: Endpoint
    ready_since_utc: float | None


@dataclass(slots=True, eq=False)
class _Try:
    done: trio.Event = field(default_factory=trio.Event)
    found: Found | None = None
    """None while it lasts, and where it was given up."""
    at: float = 0.0


class Reach:
    """Remembers what was found: for a second, and a refusal as long as its node stays away."""

    def __init__(self) -> None:
        self._tries: dict[Claim, _Try] = {}
        self._limit = trio.CapacityLimiter(TRIES_AT_A_TIME_MAX)

    async def reached(self, claims: Iterable[Claim]) -> frozenset[Claim]:
        """Those whose endpoint could be connected to just now. Takes REACH_SECONDS_MAX at most."""
        reached = set()

        async def look(claim: Claim) -> None:
            if await self._found(claim) == "reached":
                reached.add(claim)

        with trio.move_on_after(REACH_SECONDS_MAX):
            async with trio.open_nursery() as nursery:
                for claim in frozenset(claims):
                    nursery.start_soon(look, claim)
        return frozenset(reached)

    def forget_but(self, away: frozenset[NodeId]) -> None:
        """What was found of nodes that are here again says nothing for their next absence."""
        for claim in [claim for claim in self._tries if claim.node not in away]:
            del self._tries[claim]

    async def _found(self, claim: Claim) -> Found:
        while (known := self._tries.get(claim)) is not None and not known.done.is_set():
            await known.done.wait()
        if known and known.found and (known.found == "refused" or trio.current_time() - known.at < KEPT_SECONDS):
            return known.found
        mine = self._tries[claim] = _Try()
        began = math.inf
        try:
            async with self._limit:
                began = trio.current_time()
                mine.found = await knock(claim.endpoint.address, claim.endpoint.port)
                return mine.found
        finally:
            mine.at = trio.current_time()
            if mine.found is None and mine.at - began >= SILENT_SECONDS:
                mine.found = "silent"
            mine.done.set()

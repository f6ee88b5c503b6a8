"""Probe the endpoints of unreachable nodes with a TCP connection.

A successful probe is no proof, because another program may have taken the port. It suffices to keep listing the
endpoint as unverified. A refused connection removes it.
"""

import math
from collections.abc import Iterable
from dataclasses import dataclass, field

import trio
from msgspec import Struct

from gpulayer.model.ids import NodeId
from gpulayer.model.jobs.replicas.replica import Endpoint
from gpulayer.runtime.net.tcp_probe import Found, probe_tcp

REACH_SECONDS_MAX = 2.0
# Requests within this time share one probe.
KEPT_SECONDS = 1.0
TRIES_AT_A_TIME_MAX = 128
# A probe that is cancelled sooner, because its client disconnected, has no result.
SILENT_SECONDS = 1.0


class Claim(Struct, frozen=True, kw_only=True):
    """A node's report that a replica is ready. A refusal disproves this report, but not a later one for the port."""

    node: NodeId
    endpoint: Endpoint
    ready_since_utc: float | None


@dataclass(slots=True, eq=False)
class _Probe:
    done: trio.Event = field(default_factory=trio.Event)
    found: Found | None = None
    """None while the probe runs, or if it was cancelled."""
    at: float = 0.0


class EndpointProber:
    """Caches probe results for a second, and refusals for as long as the node stays unreachable."""

    def __init__(self) -> None:
        self._probes: dict[Claim, _Probe] = {}
        self._limit = trio.CapacityLimiter(TRIES_AT_A_TIME_MAX)

    async def reached(self, claims: Iterable[Claim]) -> frozenset[Claim]:
        """Return the claims whose endpoint accepts a connection. Takes at most REACH_SECONDS_MAX."""
        reached = set()

        async def probe_claim(claim: Claim) -> None:
            if await self._found(claim) == "reached":
                reached.add(claim)

        with trio.move_on_after(REACH_SECONDS_MAX):
            async with trio.open_nursery() as nursery:
                for claim in frozenset(claims):
                    nursery.start_soon(probe_claim, claim)
        return frozenset(reached)

    def forget_but(self, away: frozenset[NodeId]) -> None:
        """Drop the results for nodes that are back, so that they do not apply to a later outage."""
        for claim in [claim for claim in self._probes if claim.node not in away]:
            del self._probes[claim]

    async def _found(self, claim: Claim) -> Found:
        while (known := self._probes.get(claim)) is not None and not known.done.is_set():
            await known.done.wait()
        if known and known.found and (known.found == "refused" or trio.current_time() - known.at < KEPT_SECONDS):
            return known.found
        mine = self._probes[claim] = _Probe()
        began = math.inf
        try:
            async with self._limit:
                began = trio.current_time()
                mine.found = await probe_tcp(claim.endpoint.address, claim.endpoint.port)
                return mine.found
        finally:
            mine.at = trio.current_time()
            if mine.found is None and mine.at - began >= SILENT_SECONDS:
                mine.found = "silent"
            mine.done.set()

"""Decide when a withdrawn run, which is no longer listed, gets its stop signal.

Pure. lifecycle.py keeps a `Drain` in its Stopping phase, and runtime/checks/connections.py counts the connections.

    withdrawn ── SETTLE_SECONDS ──> no connection to its port, or the drain timeout has passed ──> stop signal

Gateways close their idle connections to an unlisted replica, so an open connection is a request in progress.
"""

from msgspec import Struct
from msgspec.structs import replace

from gpulayer.core.replica.messages import Order
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.reasons.services import DRAINING
from gpulayer.model.units import Instant, counted

# After this long, clients that poll the endpoints every second have stopped sending requests.
UNLISTED_SECONDS = 2.0
# One more second lets gossip carry the unlisting to every gateway.
SETTLE_SECONDS = UNLISTED_SECONDS + 1.0
# Requests are waiting for a replica that yields, so the leader unlists it in the catalog, which needs no gossip.
# It waits this long only if some gateway does not confirm that.
YIELD_SETTLE_SECONDS = 0.25


class Drain(Struct, frozen=True, kw_only=True):
    since: Instant
    settled_at: Instant
    """Until then, clients with a stale endpoint list may still connect."""
    timeout_seconds: float
    connections: int | None = None
    """None until they have been counted."""
    is_yield: bool = False

    def confirmed(self, now: Instant) -> Drain:
        """Return the drain once every gateway has unlisted the run. Only a yield does not wait for other clients."""
        return replace(self, settled_at=min(self.settled_at, now)) if self.is_yield else self

    @property
    def stop_at(self) -> Instant:
        if self.connections == 0:
            return self.settled_at
        return max(self.settled_at, Instant(self.since + self.timeout_seconds))

    def reason(self, withdrawn: Reason) -> Reason:
        """Describe what the run is waiting for, and why it was withdrawn."""
        waits_for = f"{counted(self.connections, 'connection')} open" if self.connections else "gets no new requests"
        return DRAINING.reason(f"{waits_for} ({withdrawn.text or withdrawn.code})")


def begin(timeout_seconds: float, now: Instant, *, elapsed_seconds: float = 0.0, is_yield: bool = False) -> Drain:
    """Begin a drain, or resume one that a previous daemon began `elapsed_seconds` ago and may not have gossiped."""
    since = Instant(now - elapsed_seconds)
    settled_at = Instant(now + (YIELD_SETTLE_SECONDS if is_yield else SETTLE_SECONDS))
    return Drain(since=since, settled_at=settled_at, timeout_seconds=timeout_seconds, is_yield=is_yield)


def timeout_of(order: Order) -> float:
    """Return how long the order's run may be drained; 0 if it is not withdrawn, or must stop without a drain."""
    return order.spec.drain_seconds if order.assignment.may_drain else 0.0

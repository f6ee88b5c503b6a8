"""Track the leases that let at-most-once replicas (`--stop-after`) run without contact with the leader. Pure.

The node renews its lease every second. Each run's shim holds the lease, and stops the run on expiry even without a
daemon. core/leader/nodes/node_loss.py decides when the replica may be rescheduled. All instants come from a clock that
advances during suspend.
"""

from collections.abc import Iterable

from gpulayer.core.orders.messages import LeaseWanted
from gpulayer.core.orders.subscriber import CURRENT_SECONDS
from gpulayer.core.replica.messages import Order


class Leases:
    """The node's side of lease renewal."""

    def __init__(self) -> None:
        self._serial = 0
        self._asked_at = 0.0

    def ask(self, orders: Iterable[Order], now: float) -> LeaseWanted | None:
        """Return the next renewal request, or None if no replica needs a lease. Call this every second."""
        if not any(order.spec.stop_after_seconds for order in orders):
            return None
        self._serial = self._serial + 1
        self._asked_at = now
        return LeaseWanted(serial=self._serial)

    def given(self, serial: int) -> float | None:
        """Return when the granted lease starts, which is when it was requested, or None for a late response."""
        return self._asked_at if serial == self._serial else None


def lease_until(length: float, *, leased_since: float, first_start_at: float | None) -> float:
    """Return when a run's lease expires.

    Set `first_start_at` for an attempt's first run. It has an implicit lease, since its assignment was recently
    confirmed.
    """
    since = first_start_at - CURRENT_SECONDS if first_start_at is not None else leased_since
    return max(since, leased_since) + length

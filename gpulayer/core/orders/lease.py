"""Leases: how long what may never run twice at a time (`--stop-after`) goes on without a word of the leader.

Pure. The node asks once a second; the shim of each run keeps the lease, and needs no daemon to end the run when it is
over. When a leader may place such a replica again: core/leader/node_loss.py. All instants here are of a clock that goes
on while the machine sleeps.
"""

from __future__ import annotations

from collections.abc import Iterable

from gpulayer.core.orders.messages import LeaseWanted
from gpulayer.core.orders.subscriber import CURRENT_SECONDS
from gpulayer.core.replica.messages import Order


class Leases:
    """A node's side."""

    def __init__(self) -> None:
        self._serial = 0
        self._asked_at = 0.0

    def ask(self, orders: Iterable[Order], now: float) -> LeaseWanted | None:
        """Once a second. None: nothing here has a lease."""
        if not any(order.spec.stop_after_seconds for order in orders):
            return None
        self._serial, self._asked_at = self._serial + 1, now
        return LeaseWanted(serial=self._serial)

    def given(self, serial: int) -> float | None:
        """Since when what runs here may go on: since the asking. An answer to an older one is late, and says less."""
        return self._asked_at if serial == self._serial else None


def lease_until(length: float, *, leased_since: float, first_start_at: float | None) -> float:
    """When a run has to end. `first_start_at`: now, where the attempt has its first one: orders that were current a
    moment ago have begun it, and nobody has asked for a lease of it yet."""
    since = first_start_at - CURRENT_SECONDS if first_start_at is not None else leased_since
    return max(since, leased_since) + length

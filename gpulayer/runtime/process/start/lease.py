"""Tell the shim when to stop a run whose node has lost contact with the leader (core/orders/lease.py)."""

from gpulayer.core.orders.lease import lease_until
from gpulayer.core.replica.messages import Order, StartRun
from gpulayer.runtime.process.adoption import boottime
from gpulayer.runtime.process.services import ClusterLink
from gpulayer.runtime.process.shim_link import REPLY_SECONDS_MAX, ShimLink


class RunLease:
    def __init__(self, cluster: ClusterLink) -> None:
        self._cluster = cluster
        self._first_start_at: float | None = None

    async def give_first(self, effect: StartRun, order: Order, link: ShimLink) -> None:
        if order.spec.stop_after_seconds is None:
            return
        if effect.run == 1 or order.spec.setup is None:  # the command inherits the first lease of its setup
            self._first_start_at = boottime() if effect.run == 1 else None
        await self.send(link, order.spec.stop_after_seconds, self._first_start_at)

    async def send(self, link: ShimLink, length: float, first_start_at: float | None = None) -> None:
        """Send the lease deadline to the shim, which enforces it even without the daemon."""
        until = lease_until(length, leased_since=self._cluster.leased_since, first_start_at=first_start_at)
        await link.request("lease", timeout_seconds=REPLY_SECONDS_MAX, until_boottime=until)

"""What the HTTP handlers need of their node's gateway."""

from typing import Protocol

from gpulayer.core.orders.messages import OrderStamp


class LocalGateway(Protocol):
    async def published_stamp(self, index: int) -> OrderStamp | None:
        """Wait until the catalog for a log index has been sent, and return its stamp. None unless this node leads."""
        ...

    async def wait_for_catalog(self, stamp: OrderStamp) -> None:
        """Wait until every worker of this node serves with that catalog, or with a later one."""
        ...

"""Cancel the work for a request when its client disconnects or the daemon stops."""

from collections.abc import Awaitable, Callable

import trio
from starlette.types import Receive, Scope


def cancel_after(nursery: trio.Nursery, wait: Callable[[], Awaitable[object]]) -> None:
    """Cancel the nursery when `wait` returns."""

    async def cancel() -> None:
        await wait()
        nursery.cancel_scope.cancel()

    nursery.start_soon(cancel)


def cancel_with_request(nursery: trio.Nursery, scope: Scope, receive: Receive) -> None:
    async def disconnect() -> None:
        while (await receive())["type"] != "http.disconnect":
            pass

    cancel_after(nursery, disconnect)
    if (shutdown := scope.get("state", {}).get("shutdown")) is not None:
        cancel_after(nursery, shutdown.wait)

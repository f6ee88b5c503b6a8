"""Run the async client under each event loop."""

from collections.abc import Awaitable, Callable

import anyio
import pytest

import gpulayer as gl
from tests.client.peers import open_sockets
from tests.integration.daemon import Daemon, wait_for

Run = Callable[[Callable[[], Awaitable[None]]], None]


@pytest.fixture(params=["trio", "asyncio"])
def run(request: pytest.FixtureRequest) -> Run:
    """Runs an async function to its end; nothing that it opened is open then."""

    def run(check: Callable[[], Awaitable[None]]) -> None:
        async def bounded() -> None:
            with anyio.fail_after(90):
                await check()

        before = open_sockets()
        anyio.run(bounded, backend=request.param)
        # The other end of a connection may be in this process, and closes it a moment later.
        wait_for(lambda: open_sockets() <= before, what=open_sockets)

    return run


def client_of(daemon: Daemon) -> gl.aio.Client:
    return gl.aio.connect(data_dir=daemon.data_dir)

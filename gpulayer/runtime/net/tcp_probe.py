"""Probe addresses by opening a TCP connection and closing it immediately."""

from collections.abc import Iterable
from contextlib import suppress
from ssl import SSLContext
from typing import Literal

import trio

from gpulayer.model.nodes.address import Address
from gpulayer.wire.gateway import CONNECTED, Connect, frame

type Found = Literal["reached", "silent", "refused"]


async def probe_tcp(address: str, port: int) -> Found:
    """Probe one address. The caller sets the timeout."""
    family = trio.socket.AF_INET6 if ":" in address else trio.socket.AF_INET
    with trio.socket.socket(family, trio.socket.SOCK_STREAM) as tried:
        try:
            await tried.connect((address, port))
        except ConnectionRefusedError:
            return "refused"
        except OSError:
            return "silent"
        # With no listener, the kernel can connect a socket to itself.
        return "refused" if tried.getsockname()[:2] == tried.getpeername()[:2] else "reached"


async def probe_tunnel(gateway: Address, run: str, tls: SSLContext) -> Found:
    """Probe a closed replica by asking its node's gateway for a tunnel. The caller sets the timeout."""
    try:
        plain = await trio.open_tcp_stream(gateway.host, gateway.port)
    except OSError:
        return await probe_tcp(gateway.host, gateway.port)  # the error above hides whether it was a refusal
    async with plain:
        stream = trio.SSLStream(plain, tls)
        try:
            await stream.send_all(frame(Connect(run)))
        except trio.BrokenResourceError:
            return "silent"  # a failed handshake says nothing about the replica
        with suppress(trio.BrokenResourceError):
            if await stream.receive_some(len(CONNECTED)) == CONNECTED:
                return "reached"
        return "refused"


async def any_responds(places: Iterable[tuple[str, int]], seconds: float, *, refusals_count: bool = True) -> bool:
    """Return whether any address responds in time. With `refusals_count`, a refusal counts, as its host is up."""
    answers = ("reached", "refused") if refusals_count else ("reached",)
    has_answered = False
    with trio.move_on_after(seconds):
        async with trio.open_nursery() as nursery:

            async def probe_one(address: str, port: int) -> None:
                nonlocal has_answered
                if await probe_tcp(address, port) in answers:
                    has_answered = True
                    nursery.cancel_scope.cancel()

            for address, port in places:
                nursery.start_soon(probe_one, address, port)
    return has_answered

"""Carry the messages between the client of `gpulayer run` and its command (shim/stream_messages.py)."""

from contextlib import suppress
from pathlib import Path

import trio

from gpulayer.api.sessions.duplex import Duplex
from gpulayer.model.errors import Refused, Unreachable
from gpulayer.model.jobs.replicas.session import PAYLOAD_BYTES_MAX, Frame, Kind
from gpulayer.runtime.process.run_terminal import RunTerminal, read_rest
from gpulayer.wire.api.fields import Json


async def relay_streams(shim: RunTerminal | None, sandbox: Path, duplex: Duplex, *, is_relayed: bool) -> Json:
    """Relay while the command runs, and then send what it has left. The client notices if the end is missing.

    `is_relayed` means that another node has the client's connection.
    """
    connection = None
    if shim is not None:
        with suppress(Refused, Unreachable, OSError):  # the run has ended, or its shim is not connected yet
            connection = await shim.connect_streams(is_relayed=is_relayed)
    if shim is not None and connection is not None:
        try:
            with connection:
                await _relay(shim, connection, duplex)
        finally:
            # A relayed session also breaks off with the other node's daemon, while the client is still waiting.
            if duplex.is_disconnected and not is_relayed:
                await shim.note_client_left()
    rest = await trio.to_thread.run_sync(read_rest, sandbox, abandon_on_cancel=True)
    if frames := [Frame(Kind.DATA, message) for message in rest]:
        await duplex.send(*frames)
    return {}


async def _relay(shim: RunTerminal, connection: trio.socket.SocketType, duplex: Duplex) -> None:
    async def pass_input() -> None:
        while (frame := await duplex.receive()).kind != Kind.EOF:
            with suppress(OSError):
                await connection.send(frame.payload)
        await shim.note_client_left()  # a relaying node ends the input when its client has disconnected

    async with trio.open_nursery() as nursery:
        nursery.start_soon(pass_input)
        while message := await _receive(connection):
            await duplex.send(Frame(Kind.DATA, message))
        nursery.cancel_scope.cancel()


async def _receive(connection: trio.socket.SocketType) -> bytes:
    # If the shim has closed with unread input, the kernel reports that once, before the shim's last messages.
    with suppress(ConnectionResetError):
        return await connection.recv(PAYLOAD_BYTES_MAX)
    return await connection.recv(PAYLOAD_BYTES_MAX)

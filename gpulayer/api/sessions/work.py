"""Run a session's command on the replica's node, or relay its connection."""

from collections.abc import Sequence
from contextlib import suppress

import trio
from trio.abc import ReceiveStream, SendStream

from gpulayer.api.sessions.duplex import Duplex
from gpulayer.model.errors import Refused, Unreachable
from gpulayer.model.jobs.replicas.session import PAYLOAD_BYTES_MAX, Frame, Kind
from gpulayer.runtime.process.session_command import Surroundings, run_command, run_has_ended
from gpulayer.wire.api.fields import Json

POLL_SECONDS = 0.25
CONNECT_SECONDS_MAX = 5.0
_BROKEN = (trio.BrokenResourceError, trio.ClosedResourceError)


async def execute(
    argv: Sequence[str], where: Surroundings, terminal: tuple[str, int, int] | None, duplex: Duplex
) -> Json:
    async def end_with_the_replica() -> None:
        while not where.is_over():  # noqa: ASYNC110
            await trio.sleep(POLL_SECONDS)
        raise run_has_ended()

    async def pass_input() -> None:
        await to_stream(duplex, command.stdin)
        if terminal is None:
            command.stdin.close()
        else:
            with suppress(*_BROKEN):
                await command.stdin.send_all(b"\x04")  # end of input, as Ctrl-D

    try:
        async with run_command(argv, where, terminal=terminal) as command, trio.open_nursery() as nursery:
            duplex.on_resize = command.resize
            nursery.start_soon(end_with_the_replica)
            nursery.start_soon(pass_input)
            async with trio.open_nursery() as outputs:
                outputs.start_soon(from_stream, command.stdout, duplex, Kind.DATA)
                if command.stderr is not None:
                    outputs.start_soon(from_stream, command.stderr, duplex, Kind.STDERR)
                exit_code = await command.wait()
            nursery.cancel_scope.cancel()
    except OSError as error:
        raise Refused(f"cannot start the command: {error.strerror}", hint="check the node's limits") from error
    return {"exit_code": exit_code}


async def forward(hosts: Sequence[str], port: int, duplex: Duplex) -> Json:
    """Relay a connection to the first of this node's addresses that accepts one."""
    for host in hosts:
        with suppress(OSError), trio.move_on_after(CONNECT_SECONDS_MAX):
            stream = await trio.open_tcp_stream(host, port)
            break
    else:
        raise Unreachable(f"nothing accepts connections on port {port} of the replica's node", hint="check the port")
    return await relay(stream, duplex)


async def relay(stream: trio.SocketStream, duplex: Duplex) -> Json:
    """Pass DATA and EOF in both directions, and close the stream."""
    async with stream, trio.open_nursery() as nursery:

        async def pass_output() -> None:
            await from_stream(stream, duplex, Kind.DATA)
            await duplex.send(Frame(Kind.EOF))

        nursery.start_soon(pass_output)
        await to_stream(duplex, stream)
        with suppress(*_BROKEN):
            await stream.send_eof()
    return {}


async def from_stream(stream: ReceiveStream, duplex: Duplex, kind: Kind) -> None:
    with suppress(*_BROKEN):  # a terminal without processes reports an error instead of EOF
        while data := await stream.receive_some(PAYLOAD_BYTES_MAX):
            await duplex.send(Frame(kind, bytes(data)))


async def to_stream(duplex: Duplex, stream: SendStream) -> None:
    """Copy the client's data until EOF. Once the reader is gone, discard it."""
    while (frame := await duplex.receive()).kind != Kind.EOF:
        with suppress(*_BROKEN):
            await stream.send_all(frame.payload)

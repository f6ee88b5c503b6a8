"""Relay a session to the terminal of an interactive replica. The terminal outlives the session."""

from contextlib import suppress

import trio

from gpulayer.api.sessions.duplex import Duplex
from gpulayer.api.sessions.work import from_stream, to_stream
from gpulayer.model.errors import Refused, Unreachable
from gpulayer.model.jobs.replicas.session import Frame, Kind
from gpulayer.runtime.process.run_terminal import RunTerminal
from gpulayer.runtime.watch import Watch
from gpulayer.wire.api.fields import Json


async def attach(terminal: RunTerminal, offset: int, size: tuple[int, int], duplex: Duplex) -> Json:
    """Send an ENTRY with the output's `offset`, and then relay until the run ends or another client attaches."""
    wanted = Watch(size)
    duplex.on_resize = lambda rows, columns: wanted.set((rows, columns))

    async def pass_sizes() -> None:
        sent = size
        while True:
            await wanted.wait_for(sent.__ne__)
            sent = wanted.value
            with suppress(Unreachable):
                await terminal.resize(*sent)

    try:
        stream, offset = await terminal.attach(offset, *size)
    except OSError as error:
        raise Refused(f"cannot attach: {error.strerror}", hint="check the node's limits") from error
    async with stream, trio.open_nursery() as nursery:
        await duplex.send(Frame.of(Kind.ENTRY, {"offset": offset}))
        nursery.start_soon(pass_sizes)
        nursery.start_soon(to_stream, duplex, stream)
        await from_stream(stream, duplex, Kind.DATA)
        nursery.cancel_scope.cancel()
    with suppress(Unreachable):  # the shim exits after its run
        return {"replaced": await terminal.is_open()}
    return {"replaced": False}

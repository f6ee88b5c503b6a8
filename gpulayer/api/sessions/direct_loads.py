"""Copy an ended job's directory without passing it through the client, which a browser could not do.

This runs on the node that gets the files. It reads the session `save` of the ended job, here or from another node, as
if that were the input of the session `stage`. In the same way, it feeds the session `download` to `upload`.
"""

import json
from collections.abc import Awaitable, Callable
from functools import partial

import trio

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.http.to_leader import error_in
from gpulayer.api.sessions.copy_stream import CopyStream
from gpulayer.model.errors import Unreachable
from gpulayer.model.ids import NodeId
from gpulayer.model.jobs.replicas.session import FrameReader, Kind
from gpulayer.wire.api.fields import Json
from gpulayer.wire.peer.messages import RequestHead

# Each has up to PAYLOAD_BYTES_MAX.
BUFFERED_FRAMES_MAX = 8

type Sender = Callable[[trio.MemorySendChannel[bytes]], Awaitable[None]]
"""Sends the frames of a save. It returns only if the archive is complete."""


async def feed(receive: Callable[[CopyStream], Awaitable[Json]], send_archive: Sender, _client: CopyStream) -> Json:
    sender, receiver = trio.open_memory_channel[bytes](BUFFERED_FRAMES_MAX)

    async def send_all() -> None:
        await send_archive(sender)
        # After an error, the input must not end, because that would confirm the archive.
        sender.close()

    # A thread that still sends after a failure finds the receiver closed.
    with receiver:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(send_all)
            staged = await receive(CopyStream(_Input(receiver)))
    return staged


async def send_own(save: Callable[[CopyStream], Awaitable[Json]], sender: trio.MemorySendChannel[bytes]) -> None:
    await save(CopyStream(_Output(sender)))


async def send_of_peer(
    node: NodeFacade, peer: NodeId, head: RequestHead, sender: trio.MemorySendChannel[bytes]
) -> None:
    reader = FrameReader()
    async with node.peers.ask(peer, head) as answer:
        if answer.status != 200:
            raise error_in(b"".join([part async for part in answer.parts()]), answer.status)
        async for part in answer.parts():
            for frame in reader.feed(part):
                if frame.kind == Kind.END:
                    _raise_if_failed(json.loads(frame.payload))
                    return
                await sender.send(frame.encoded())
    raise Unreachable("the copy from the other node was interrupted", hint="nothing was changed; try again")


def _raise_if_failed(result: Json) -> None:
    if "error" in result:
        raise error_in(json.dumps(result["error"]).encode(), result["status"])


class _Input:
    """The Channel of the staging thread."""

    def __init__(self, receiver: trio.MemoryReceiveChannel[bytes]) -> None:
        self._receiver = receiver

    def receive(self) -> bytes:
        try:
            return trio.from_thread.run(self._receiver.receive)
        except trio.EndOfChannel:
            return b""

    def send(self, data: bytes) -> None:
        """Drop the acknowledgements. The bounded buffer slows the sender."""

    def close(self) -> None:
        self._receiver.close()


class _Output:
    """The Channel of the saving thread."""

    def __init__(self, sender: trio.MemorySendChannel[bytes]) -> None:
        self._sender = sender

    def receive(self) -> bytes:
        return b""

    def send(self, data: bytes) -> None:
        try:
            trio.from_thread.run(partial(self._sender.send, data))
        except trio.BrokenResourceError:
            raise BrokenPipeError("the load has ended") from None

    def close(self) -> None:
        self._sender.close()

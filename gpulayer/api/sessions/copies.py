"""Run a copy (account_copy.py) on the replica's node: in a thread, or in a process of the job's account."""

import json
import os
import socket
import subprocess
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import partial
from itertools import chain
from pathlib import Path

import trio

from gpulayer.api.sessions.account_copy import CopyIo, CopyRequest, serve_copy
from gpulayer.api.sessions.copy_stream import CopyStream, in_thread
from gpulayer.api.transfers.result_streams import start_helper
from gpulayer.core.disk.ranks import FOR_A_TRANSFER
from gpulayer.model.errors import BY_CODE, NotFound, Refused
from gpulayer.model.jobs.replicas.session import PAYLOAD_BYTES_MAX, FrameReader, Kind
from gpulayer.runtime.checkpoints.store import CheckpointStore
from gpulayer.runtime.checkpoints.work_path import alias_of
from gpulayer.runtime.net.channels import PAUSE_SECONDS_MAX
from gpulayer.runtime.storage.transfers import Transfers
from gpulayer.wire.api.fields import Json

# The time for an interrupted upload to remove its staged files.
CLEANUP_SECONDS_MAX = 5.0
# A smaller upload is not worth the removal of any other file.
BUDGETED_BYTES_MIN = 2**20


async def copy(
    request: CopyRequest, store: CheckpointStore, transfers: Transfers, kept: str, has_account: bool, stream: CopyStream
) -> Json:
    """Copy files while the directory `kept` can be neither removed nor taken over by another replica."""

    def has_room(size: int) -> bool:
        if size < BUDGETED_BYTES_MIN:
            return True
        return store.has_room_to_restore(size, FOR_A_TRANSFER)

    def serve_here() -> Json:
        io = CopyIo(chain.from_iterable(stream.batches()), stream.send, has_room)
        return serve_copy(request, alias_of(Path(request.sandbox)), io)

    with ExitStack() as stack:
        await trio.to_thread.run_sync(stack.enter_context, transfers.holding([Path(request.sandbox).name]))
        try:
            await trio.to_thread.run_sync(os.stat, kept, abandon_on_cancel=True)  # it may have gone just before
        except OSError as error:
            message = f"cannot open the replica's directory: {error.strerror}"
            raise NotFound(message, hint="it is being removed, or --reuse has passed it on") from error
        if has_account:
            return await _copy_as_account(request, stream, has_room)
        return await in_thread(serve_here, abandon_on_cancel=request.action != "upload")


async def _copy_as_account(request: CopyRequest, stream: CopyStream, has_room: Callable[[int], bool]) -> Json:
    process, link = await trio.to_thread.run_sync(start_helper, "gpulayer.api.sessions.account_copy")
    try:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(in_thread, partial(_pass_input, stream, link))
            pass_output = partial(_pass_output, request, process, link, stream, has_room)
            result = await in_thread(pass_output, abandon_on_cancel=False)
            nursery.cancel_scope.cancel()
    finally:
        with trio.CancelScope(shield=True):
            await in_thread(partial(_end, process, link))
    if failure := result.get("error"):
        raise BY_CODE[failure["kind"]](failure["text"], hint=failure["hint"], code=failure["code"])
    return result


def _pass_input(stream: CopyStream, link: socket.socket) -> None:
    with suppress(OSError), link.dup() as own:  # this thread may outlast the process and its link
        own.settimeout(PAUSE_SECONDS_MAX)
        for frames in stream.batches():
            own.sendall(b"".join(frame.encoded() for frame in frames))


def _pass_output(
    request: CopyRequest,
    process: subprocess.Popen[bytes],
    link: socket.socket,
    stream: CopyStream,
    has_room: Callable[[int], bool],
) -> Json:
    reader = FrameReader()
    with suppress(ConnectionError):
        _write_line(process, request)
        while data := _receive(link):
            frames = reader.feed(data)
            stream.send([frame for frame in frames if frame.kind not in (Kind.PLAN, Kind.END)])
            if frames and frames[-1].kind == Kind.END:
                return dict(json.loads(frames[-1].payload))
            if frames and frames[-1].kind == Kind.PLAN:
                _write_line(process, has_room(*frames[-1].fields(bytes=int)))
    raise Refused("the process that copied the files was killed", hint="copy them again")


def _receive(link: socket.socket) -> bytes:
    while True:
        trio.from_thread.check_cancelled()
        with suppress(TimeoutError):
            return link.recv(PAYLOAD_BYTES_MAX)


def _write_line(process: subprocess.Popen[bytes], value: object) -> None:
    assert process.stdin is not None
    process.stdin.write(json.dumps(value).encode() + b"\n")
    process.stdin.flush()


def _end(process: subprocess.Popen[bytes], link: socket.socket) -> None:
    assert process.stdin is not None
    with suppress(OSError), link, process.stdin:
        link.shutdown(socket.SHUT_RDWR)
    with suppress(subprocess.TimeoutExpired):
        process.wait(CLEANUP_SECONDS_MAX)
    process.kill()
    with suppress(subprocess.TimeoutExpired):
        process.wait(CLEANUP_SECONDS_MAX)

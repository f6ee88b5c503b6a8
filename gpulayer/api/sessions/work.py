"""What each kind of session does on the replica's node: run a command, copy files, or relay a connection."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import closing, suppress
from functools import partial

import trio
from trio.abc import ReceiveStream, SendStream

from gpulayer.api.sessions.duplex import Duplex
from gpulayer.api.sessions.listing import list_directory
from gpulayer.files.tree_copy import Alias, frames_of, inside, name_of
from gpulayer.files.tree_receiver import TreeReceiver
from gpulayer.model.errors import BY_CODE, Refused, Unreachable
from gpulayer.model.jobs.session import PAYLOAD_BYTES_MAX, Frame, FrameReader, Kind
from gpulayer.runtime.process.child_env import without_users_modules
from gpulayer.runtime.process.session_command import Surroundings, run_command, run_has_ended
from gpulayer.wire.api.fields import Json

POLL_SECONDS = 0.25
CONNECT_SECONDS_MAX = 5.0
# The time for an interrupted upload to remove its staged files.
CLEANUP_SECONDS_MAX = 5.0
_BROKEN = (trio.BrokenResourceError, trio.ClosedResourceError)
# A slow disk must not take the threads that the rest of the daemon needs.
_threads = trio.CapacityLimiter(4)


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


async def download(exclude: Sequence[str], root: str, path: str, alias: Alias | None, duplex: Duplex) -> Json:
    source = await trio.to_thread.run_sync(inside, root, path, alias, limiter=_threads)
    with closing(frames_of(source, name_of(path), may_grow=True, exclude=exclude, alias=alias)) as frames:
        while batch := await trio.to_thread.run_sync(_next_batch, frames, limiter=_threads):
            await duplex.send(*batch)
    return {}


async def list_files(root: str, path: str, alias: Alias | None, duplex: Duplex) -> Json:
    listing = await trio.to_thread.run_sync(list_directory, root, path, alias, limiter=_threads, abandon_on_cancel=True)
    await duplex.send(*listing.frames)
    return {"complete": listing.is_complete}


async def upload(root: str, path: str, alias: Alias | None, duplex: Duplex) -> Json:
    destination = await trio.to_thread.run_sync(inside, root, path, alias, limiter=_threads)
    create = partial(
        TreeReceiver, destination, must_be_directory=path.endswith("/"), written_as=os.path.join(root, path)
    )
    receiver = await trio.to_thread.run_sync(create, limiter=_threads)
    try:
        while not await trio.to_thread.run_sync(receiver.take, await duplex.receive(), limiter=_threads):
            pass
    finally:
        with trio.CancelScope(shield=True):
            await trio.to_thread.run_sync(receiver.close, limiter=_threads)
    return dict(receiver.result)


async def copy_as(
    sandbox: str, exclude: Sequence[str] | None, root: str, path: str, duplex: Duplex, *, only_lists: bool
) -> Json:
    """Download or list, or with `exclude` None upload, in a process of the job's account (account_copy.py)."""
    request = {"sandbox": sandbox, "root": root, "path": path, "exclude": exclude, "only_lists": only_lists}
    needed = ("LD_LIBRARY_PATH", "PYTHONPATH", "PYTHONHOME", "LANG", "LC_ALL", "LC_CTYPE")
    try:
        process = await trio.lowlevel.open_process(
            [sys.executable, "-P", "-m", "gpulayer.api.sessions.account_copy", json.dumps(request)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            cwd="/",
            env=without_users_modules({name: os.environ[name] for name in needed if name in os.environ}),
            start_new_session=True,
        )
    except OSError as error:
        raise Refused(f"cannot start the copy: {error.strerror}", hint="check the node's limits") from error
    stdin = process.stdin
    stdout = process.stdout
    assert stdin is not None
    assert stdout is not None

    async def pass_input() -> None:
        with suppress(*_BROKEN):
            while (frame := await duplex.receive()).kind != Kind.EOF:
                await stdin.send_all(frame.encoded())
            await stdin.send_all(frame.encoded())

    reader = FrameReader()
    result = None
    try:
        async with trio.open_nursery() as nursery:
            if exclude is None:
                nursery.start_soon(pass_input)
            while result is None and (data := await stdout.receive_some(PAYLOAD_BYTES_MAX)):
                frames = reader.feed(bytes(data))
                if frames and frames[-1].kind == Kind.END:
                    result = json.loads(frames.pop().payload)
                if frames:
                    await duplex.send(*frames)
            nursery.cancel_scope.cancel()
    finally:
        with trio.move_on_after(CLEANUP_SECONDS_MAX, shield=True):
            await stdin.aclose()
            await stdout.aclose()
            await process.wait()
        process.kill()
        with trio.move_on_after(CLEANUP_SECONDS_MAX, shield=True):
            await process.wait()
    if result is None:
        raise Refused("the process that copied the files was killed", hint="copy them again")
    if failure := result.get("error"):
        raise BY_CODE[failure["kind"]](failure["text"], hint=failure["hint"], code=failure["code"])
    return dict(result)


def _next_batch(frames: Iterator[Frame]) -> list[Frame]:
    batch = []
    size = 0
    while size < PAYLOAD_BYTES_MAX and (frame := next(frames, None)) is not None:
        batch.append(frame)
        size += frame.size
    return batch


async def from_stream(stream: ReceiveStream, duplex: Duplex, kind: Kind) -> None:
    with suppress(*_BROKEN):  # a terminal without processes reports an error instead of EOF
        while data := await stream.receive_some(PAYLOAD_BYTES_MAX):
            await duplex.send(Frame(kind, bytes(data)))


async def to_stream(duplex: Duplex, stream: SendStream) -> None:
    """Copy the client's data until EOF. Once the reader is gone, discard it."""
    while (frame := await duplex.receive()).kind != Kind.EOF:
        with suppress(*_BROKEN):
            await stream.send_all(frame.payload)

"""Carry the frames of result_reader.py to a thread of this node or of another, without the event loop.

On a blob link, the asker sends a ReadRequest. The holder sends the reader's output in sized pieces, of which an empty
one is a heartbeat, and then the reason for a failure, if any.
"""

import json
import os
import socket
import subprocess
import sys
from collections import deque
from collections.abc import Callable, Generator, Mapping
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple

import msgspec
import trio
from msgspec import Struct
from msgspec.structs import replace

from gpulayer.api.components.facade import NodeFacade
from gpulayer.model.errors import Refused, Unreachable
from gpulayer.model.ids import NodeId
from gpulayer.model.jobs.replicas.session import Frame, FrameReader, Kind
from gpulayer.model.jobs.run.job_end import JobEnd
from gpulayer.runtime.net.blob_links import BlobLink, LinkBroken
from gpulayer.runtime.process.child_env import without_users_modules
from gpulayer.runtime.process.sandbox.sandboxes import Sandboxes, attempt_id

REQUEST_BYTES_MAX = 64 * 2**20
PIECE_BYTES = 256 * 1024
POLL_SECONDS = 0.5
KILL_SECONDS_MAX = 5.0
_INHERITED = ("LD_LIBRARY_PATH", "PYTHONPATH", "PYTHONHOME", "LANG", "LC_ALL", "LC_CTYPE")

_threads = trio.CapacityLimiter(64)


class ReadRequest(Struct, frozen=True):
    path: str
    exclude: tuple[str, ...]
    sandboxes: list[str]
    workdirs: dict[str, str]
    """By attempt, or else by job id."""
    is_for_its_job: bool = False
    held: Mapping[str, Mapping[str, int]] = {}
    """By attempt or by JOB.INDEX, what the receiver has from an earlier try (files/transfers/held_files.py)."""
    ends: Mapping[str, JobEnd] = {}
    """By job id."""
    user: str | None = None
    """Refuse the sandboxes of anybody else."""


class Sink(NamedTuple):
    """Where frames go."""

    take: Callable[[list[Frame]], None]
    """Is called in a thread, and may block."""
    held: Mapping[str, Mapping[str, int]] = {}
    passed: deque[int] | None = None
    """If set, it gets the descriptors of this node's large files instead of their bytes."""

    async def emit(self, frames: list[Frame]) -> None:
        await trio.to_thread.run_sync(self.take, frames, limiter=_threads)


async def read_from(node: NodeFacade, holder: NodeId, asked: ReadRequest, sink: Sink) -> None:
    """Raises GpulayerError."""
    resuming = replace(asked, held=sink.held)
    if holder == node.node_id:
        sandboxes = node.replicas.supervisor.sandboxes
        await trio.to_thread.run_sync(_read_here, sandboxes, resuming, sink, limiter=_threads)
        return
    try:
        async with node.links.to(holder) as link:
            await link.run(partial(_read_there, link, resuming, sink))
    except LinkBroken as error:
        raise Unreachable(str(error)) from error


def _read_here(sandboxes: Sandboxes, asked: ReadRequest, sink: Sink) -> None:
    reader = FrameReader()
    with sandboxes.transfers.holding(asked.sandboxes), closing(_output(sandboxes.root, asked, sink.passed)) as pieces:
        for piece in pieces:
            trio.from_thread.check_cancelled()
            sink.take([each for each in reader.feed(piece) if each.kind != Kind.ACK])


def _read_there(link: BlobLink, asked: ReadRequest, sink: Sink) -> None:
    reader = FrameReader()
    link.begin_results()
    link.send_sized(msgspec.msgpack.encode(asked))
    for piece in link.sized_pieces(PIECE_BYTES):
        sink.take(reader.feed(piece))
    if problem := link.receive_sized(PIECE_BYTES):
        raise Refused(problem.decode(errors="replace"), hint="copy the files again")


def serve_results(sandboxes: Sandboxes, link: BlobLink) -> None:
    """Answer a peer's request for files of this node. Blocks."""
    try:
        asked = msgspec.msgpack.decode(link.receive_sized(REQUEST_BYTES_MAX), type=ReadRequest)
    except msgspec.DecodeError as error:
        raise LinkBroken(f"the request is malformed: {error}") from None
    if not all(map(attempt_id, asked.sandboxes)):
        raise LinkBroken("a name is not a sandbox")
    link.allow_busy_peer()
    problem = ""
    try:
        with sandboxes.transfers.holding(asked.sandboxes), closing(_output(sandboxes.root, asked, None)) as pieces:
            for piece in pieces:
                link.send_sized(piece)
    except Refused as error:
        problem = error.message
    link.end_sized()
    link.send_sized(problem.encode())


def _output(root: Path, asked: ReadRequest, passed: deque[int] | None) -> Generator[bytes]:
    """Yield the reader's output, and empty pieces while it is silent. Raises Refused."""
    request = msgspec.to_builtins(asked) | {"root": str(root), "passes_files": passed is not None}
    process, output = start_helper("gpulayer.api.remote.result_reader")
    try:
        assert process.stdin is not None
        with suppress(BrokenPipeError), process.stdin:
            process.stdin.write(json.dumps(request).encode())
        while True:
            try:
                piece, fds, _, _ = socket.recv_fds(output, PIECE_BYTES, 0 if passed is None else 1)
            except TimeoutError:
                yield b""
                continue
            if not piece:
                break
            if passed is not None and fds:
                passed += fds
            yield piece
        if process.wait():
            raise Refused("the process that read the files was killed", hint="copy them again")
    finally:
        output.close()
        while passed:
            os.close(passed.pop())
        process.kill()
        with suppress(subprocess.TimeoutExpired):
            process.wait(KILL_SECONDS_MAX)


def start_helper(module: str) -> tuple[subprocess.Popen[bytes], socket.socket]:
    """Start a process whose standard output is a socket, and return the other end too."""
    try:
        ours, theirs = socket.socketpair()
        with ours, theirs:
            theirs.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4 * PIECE_BYTES)
            ours.settimeout(POLL_SECONDS)
            process = subprocess.Popen(
                [sys.executable, "-P", "-m", module],
                stdin=subprocess.PIPE,
                stdout=theirs.fileno(),
                stderr=subprocess.DEVNULL,
                cwd="/",
                env=without_users_modules({name: os.environ[name] for name in _INHERITED if name in os.environ}),
                start_new_session=True,
            )
            return process, ours.dup()
    except OSError as error:
        raise Refused(f"cannot start the copy: {error.strerror}", hint="check the node's limits") from error

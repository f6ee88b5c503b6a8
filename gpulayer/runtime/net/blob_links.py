"""Move the bytes of weights, bundles, checkpoints and results between nodes, in threads, away from the event loop.

A link starts as any other stream between two nodes. After the hellos, each side continues the TLS session in a thread:

    request     kind (1 byte), digest (64, padded with spaces), offset (8)
    response    length (8, signed), and that many bytes. -1: the node does not have it. 0: not yet.

A request of the kind `checkpoint` hands the link to runtime/checkpoints/transfer.py, and one of the kind `results` to
api/transfers/result_streams.py.
"""

import os
import re
import struct
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, suppress

import trio

from gpulayer.files.weights.pack_stream import opened_directory, pack_pieces
from gpulayer.model.ids import NodeId
from gpulayer.model.trees.bundle import CHUNK_BYTES
from gpulayer.model.trees.packs import index_of
from gpulayer.runtime.net.frame_stream import FrameStream
from gpulayer.runtime.net.tls import BlockingTls
from gpulayer.runtime.storage.chunk_store import ChunksMissing, ChunkStore
from gpulayer.runtime.weights.store import WeightStore

type OpenStream = Callable[[NodeId], Awaitable[FrameStream]]
type Serve = Callable[["BlobLink"], None]

_REQUEST = struct.Struct(">B64sQ")
_LENGTH = struct.Struct(">q")
_CHUNK, _WEIGHTS, _VERIFY, _CHECKPOINT, _RESULTS = range(5)
RANGE_BYTES_MAX = 64 * 2**20
PIECE_BYTES = 256 * 1024
# How long a request waits for a blob that is still arriving, and how often it looks.
WAIT_SECONDS, POLL_SECONDS = 1.0, 0.02
SILENCE_SECONDS_MAX = 30.0
# For a peer that makes room, syncs a large copy, or passes the bytes on to a slow client.
BUSY_SECONDS_MAX = 900.0
# In each direction. Further links wait.
THREADS_MAX = 64


class LinkBroken(Exception):
    """The peer is gone, or has violated the protocol. An OSError, in contrast, concerns the local disk."""


def _in_background[T](work: Callable[[], T]) -> T:
    """Run `work` without preempting other threads. A lower priority could starve it while it holds the GIL."""
    is_lowered = False
    with suppress(OSError):
        if os.sched_getscheduler(0) == os.SCHED_OTHER:
            os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
            is_lowered = True
    try:
        return work()
    finally:
        if is_lowered:  # trio reuses the thread
            os.sched_setscheduler(0, os.SCHED_OTHER, os.sched_param(0))


class BlobLink:
    """One link. Its methods block, so call them through `run`."""

    def __init__(self, stream: FrameStream, threads: trio.CapacityLimiter) -> None:
        self._tls: BlockingTls = stream.blocking(SILENCE_SECONDS_MAX)
        self._threads = threads
        self._unsent = bytearray()

    async def run[T](self, work: Callable[[], T]) -> T:
        """Run `work` in a thread. A cancellation breaks the link, and waits until the thread has ended."""
        results: list[T] = []
        errors: list[Exception] = []

        async def in_thread() -> None:
            try:
                results.append(await trio.to_thread.run_sync(_in_background, work, limiter=self._threads))
            except Exception as error:  # noqa: BLE001  # raised below, without a group around it
                errors.append(error)
            nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(in_thread)
            try:
                await trio.sleep_forever()
            finally:
                if not results:
                    self._tls.abort()
        await trio.lowlevel.checkpoint()
        if errors:
            raise errors[0]
        return results[0]

    def chunks(self, digests: Sequence[str]) -> Iterator[tuple[str, bytes | None]]:
        """Yield each chunk, unverified, or None if the peer lacks it."""
        self.send(b"".join(_REQUEST.pack(_CHUNK, digest.encode(), 0) for digest in digests))
        for digest in digests:
            length = self._length(CHUNK_BYTES)
            yield digest, None if length < 0 else b"".join(map(bytes, self.pieces(length)))

    def read(self, digest: str, offset: int, most: int, take: Callable[[memoryview], None]) -> int:
        """Pass on the next bytes of a blob of weights, unverified, and return the response's length."""
        self.send(_REQUEST.pack(_WEIGHTS, digest.ljust(64).encode(), offset))
        length = self._length(most)
        for piece in self.pieces(length):
            take(piece)
        return length

    def report_corrupt(self, digest: str) -> None:
        self.send(_REQUEST.pack(_VERIFY, digest.ljust(64).encode(), 0))

    def begin_checkpoint(self) -> None:
        self.send(_REQUEST.pack(_CHECKPOINT, b"0" * 64, 0))

    def begin_results(self) -> None:
        self.send(_REQUEST.pack(_RESULTS, b"0" * 64, 0))
        self._length(0)  # the peer's confirmation

    def allow_busy_peer(self) -> None:
        self._tls.set_timeout(BUSY_SECONDS_MAX)

    def sized_pieces(self, most: int) -> Iterator[memoryview]:
        """Yield the contents of `send_sized` until `end_sized`."""
        while (length := self._length(most)) >= 0:
            yield from self.pieces(length)

    def end_sized(self) -> None:
        self.send(_LENGTH.pack(-1))

    def send_sized(self, content: bytes) -> None:
        self.send(_LENGTH.pack(len(content)) + content)

    def receive_sized(self, most: int) -> bytes:
        return b"".join(map(bytes, self.pieces(self._length(most))))

    def serve(self, chunks: ChunkStore, weights: WeightStore, checkpoint: Serve, results: Serve) -> None:
        """Answer requests until the link breaks."""
        while True:
            kind, padded, offset = _REQUEST.unpack(b"".join(map(bytes, self.pieces(_REQUEST.size))))
            if not re.fullmatch("[0-9a-f]{64}|[0-9a-f]{40}", digest := padded.decode("latin-1").rstrip()):
                raise LinkBroken("the digest is malformed")
            if kind == _WEIGHTS:
                self._send_range(weights, digest, offset)
            elif kind == _VERIFY:
                return weights.verify(digest)
            elif kind == _CHECKPOINT:
                return checkpoint(self)
            elif kind == _RESULTS:
                self.send(_LENGTH.pack(0))
                return results(self)
            else:
                try:
                    self.send_sized(chunks.read(digest.ljust(64, "0")))
                except ChunksMissing:
                    self.send(_LENGTH.pack(-1))

    def _send_range(self, weights: WeightStore, digest: str, offset: int) -> None:
        deadline = time.monotonic() + WAIT_SECONDS
        while True:
            is_arriving = weights.is_arriving(digest)
            if self._send_pack(weights, digest, offset):
                return None
            for path in (weights.partial(digest), weights.blob(digest)):
                with suppress(FileNotFoundError), open(path, "rb", buffering=0) as file:
                    if (length := min(os.fstat(file.fileno()).st_size - offset, RANGE_BYTES_MAX)) > 0:
                        self.send(_LENGTH.pack(length))
                        for at in range(offset, offset + length, PIECE_BYTES):
                            size = min(PIECE_BYTES, offset + length - at)
                            if len(piece := os.pread(file.fileno(), size, at)) != size:
                                raise LinkBroken("the file has shrunk")
                            self.send(piece)
                        return None
            if not is_arriving or time.monotonic() >= deadline:
                return self.send(_LENGTH.pack(0 if is_arriving else -1))
            time.sleep(POLL_SECONDS)

    def _send_pack(self, weights: WeightStore, digest: str, offset: int) -> bool:
        """Send the rest of a pack that has been unpacked here. Return False if there is no such pack."""
        for directory in weights.directories_with(digest):
            if (files := weights.packs.files_of(digest)) is None:
                return False
            with suppress(FileNotFoundError), opened_directory(directory) as fd:
                self.send(_LENGTH.pack(max(0, len(index_of(files)) + sum(each.size for each in files) - offset)))
                for piece in pack_pieces(fd, files, offset, PIECE_BYTES):
                    self.send(piece)
                return True
        return False

    def _length(self, most: int) -> int:
        length: int = _LENGTH.unpack(b"".join(map(bytes, self.pieces(_LENGTH.size))))[0]
        if length > most:
            raise LinkBroken(f"it sent {length} bytes instead of at most {most}")
        return length

    def pieces(self, length: int) -> Iterator[memoryview]:
        """Yield `length` bytes. Each piece is valid until the next."""
        buffer = memoryview(bytearray(min(max(length, 0), PIECE_BYTES)))
        for done in range(0, length, PIECE_BYTES):
            piece = buffer[: length - done]
            try:
                self._tls.receive_exactly(piece)
            except OSError as error:
                raise LinkBroken(str(error)) from error
            yield piece

    def send_soon(self, data: bytes) -> None:
        """Gather small pieces, at most until the next `send`."""
        if len(self._unsent) + len(data) < PIECE_BYTES:
            self._unsent += data
        else:
            self.send(data)

    def send(self, data: bytes) -> None:
        if self._unsent:
            data = b"".join((self._unsent, data))
            self._unsent.clear()
        try:
            self._tls.send_all(data)
        except OSError as error:
            raise LinkBroken(str(error)) from error

    def close(self) -> None:
        self._tls.close()


class BlobLinks:
    """Opens links to peers, and serves theirs."""

    def __init__(
        self,
        open_stream: OpenStream,
        chunks: ChunkStore,
        weights: WeightStore,
        serve_checkpoint: Serve,
        serve_results: Serve,
    ) -> None:
        self._open_stream = open_stream
        self._chunks = chunks
        self._weights = weights
        self._serve_checkpoint = serve_checkpoint
        self._serve_results = serve_results
        self._fetching = trio.CapacityLimiter(THREADS_MAX)
        self._serving = trio.CapacityLimiter(THREADS_MAX)

    @asynccontextmanager
    async def to(self, node: NodeId) -> AsyncIterator[BlobLink]:
        """Raises Unreachable."""
        link = BlobLink(await self._open_stream(node), self._fetching)
        try:
            yield link
        finally:
            link.close()

    async def serve(self, stream: FrameStream) -> None:
        link = BlobLink(stream, self._serving)
        try:
            with suppress(LinkBroken):
                await link.run(
                    lambda: link.serve(self._chunks, self._weights, self._serve_checkpoint, self._serve_results)
                )
        finally:
            link.close()

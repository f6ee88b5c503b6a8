"""The part of the async client that has no mechanical translation to blocking code. Its twin is sync_base.py.

Uploads and sessions are written once, as blocking code. This client runs them in a thread, which must end when its task
is cancelled. For example, a cancelled `job.copy_from(...)` interrupts its session, so the thread's next read fails.
"""

import threading
from collections.abc import AsyncGenerator, Callable, Mapping
from types import AsyncGeneratorType
from typing import Any, Self, cast
from weakref import WeakSet

import anyio.from_thread
import anyio.to_thread

from gpulayer.client.connecting.aio_transport import AsyncTransport
from gpulayer.client.connecting.session import Session
from gpulayer.client.connecting.stream import OutageReporter
from gpulayer.client.connecting.transport import Transport
from gpulayer.client.methods.calls import Call, Feed, job_path
from gpulayer.client.transfers.transfer import Opener
lazy from gpulayer.client.transfers.bundle_source import UploadProgress


class ClientBase:
    """Own the transport and the open streams of an async client."""

    def __init__(self, transport: AsyncTransport) -> None:
        self._transport = transport
        self._streams: WeakSet[AsyncGeneratorType[Any, None]] = WeakSet()
        self.absence: OutageReporter | None = None
        """Notified when a stream loses its daemon, and when the daemon is back."""
        self.on_upload: Callable[[UploadProgress], None] | None = None
        """Called in a worker thread with the progress of a bundle's upload."""

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exc: object) -> None:
        await self.aclose()

    async def aclose(self) -> None:
        """Close abandoned streams, except those that another task is reading. The client remains usable."""
        for stream in list(self._streams):
            if not stream.ag_running:
                await stream.aclose()

    def _follow[T](self, feed: Feed[T]) -> AsyncGenerator[T]:
        stream = self._transport.follow(feed, self.absence)
        self._streams.add(cast("AsyncGeneratorType[Any, None]", stream))
        return stream

    async def _probe(self, call: Call[Any], seconds: float) -> None:
        """Send a request once, and discard the body of its response."""
        async with self._transport.open(call, call.path, seconds):
            pass

    async def _run_upload[T](self, upload: Callable[[Transport, Callable[[], None]], T]) -> T:
        """Run an upload in a thread. It gets a function that raises once the task is cancelled."""
        return await anyio.to_thread.run_sync(
            upload, self._transport.blocking(), anyio.from_thread.check_cancelled, abandon_on_cancel=True
        )

    async def _run_sessions[T](self, job_id: str, work: Callable[[Opener], T]) -> T:
        """Run work on a job's sessions in a thread. Cancelling the task closes them, which ends the thread."""
        transport = self._transport.blocking()
        opened = list[Session]()
        cancelled = threading.Event()

        def open_session(kind: str, body: Mapping[str, object], resume_key: str = "") -> Session:
            if cancelled.is_set():
                raise InterruptedError  # a copy must not reconnect
            opened.append(session := Session(transport, f"{job_path(job_id)}/{kind}", body, resume_key))
            if cancelled.is_set():
                session.interrupt()
            return session

        try:
            return await anyio.to_thread.run_sync(work, open_session, abandon_on_cancel=True)
        finally:
            cancelled.set()
            for session in opened:
                session.interrupt()

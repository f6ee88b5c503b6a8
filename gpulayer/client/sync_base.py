"""The part of the blocking client that is not generated from aio.py. Its twin is aio_base.py.

Uploads and sessions run in the caller's thread, so Ctrl-C ends them and nothing has to be cancelled.
"""

from collections.abc import Callable, Generator, Mapping
from functools import partial
from typing import Any, Self

from gpulayer.client.connecting.stream import OutageReporter
from gpulayer.client.connecting.transport import Transport
from gpulayer.client.methods.calls import Call, Feed, job_path
lazy from gpulayer.client.connecting.session import Session
lazy from gpulayer.client.transfers.bundle_source import UploadProgress
lazy from gpulayer.client.transfers.transfer import Opener


class ClientBase:
    """Own the transport of a blocking client."""

    def __init__(self, transport: Transport) -> None:
        self._transport = transport
        self.absence: OutageReporter | None = None
        """Notified when a stream loses its daemon, and when the daemon is back."""
        self.on_upload: Callable[[UploadProgress], None] | None = None
        """Called with the progress of a bundle's upload."""

    def __enter__(self) -> Self:
        """For symmetry with the async client; there is nothing to close."""
        return self

    def __exit__(self, *exc: object) -> None:
        pass

    def _follow[T](self, feed: Feed[T]) -> Generator[T]:
        return self._transport.follow(feed, self.absence)

    def _probe(self, call: Call[Any], seconds: float) -> None:
        """Send a request once, and discard the body of its response."""
        self._transport.open(call, call.path, seconds).close()

    def _run_upload[T](self, upload: Callable[[Transport, Callable[[], None]], T]) -> T:
        return upload(self._transport, lambda: None)

    def _run_sessions[T](self, job_id: str, work: Callable[[Opener], T]) -> T:
        return work(partial(open_session, self, job_id))


def open_session(client: ClientBase, job: str, kind: str, body: Mapping[str, object], resume_key: str = "") -> Session:
    """Open a session with a replica of a job, given by its name or id."""
    return Session(client._transport, f"{job_path(job)}/{kind}", body, resume_key)

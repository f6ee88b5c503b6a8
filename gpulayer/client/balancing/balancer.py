"""The blocking client-side balancer. A thread follows the endpoint list."""

import socket
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from functools import partial

from gpulayer.client.balancing.endpoint_pool import (
    RECONNECT_SECONDS,
    WAIT_SECONDS,
    Body,
    ChosenEndpoint,
    EndpointPool,
    checked_policy,
    endpoint_feed,
    policy_of,
)
from gpulayer.client.methods.waits import seconds_at_most
from gpulayer.client.sync import Job
from gpulayer.core.gateway.balancer import Lease
from gpulayer.model.errors import GpulayerError, InvalidRequest
from gpulayer.model.serving.gateway import Policy

# A thread that is waiting for a hung daemon's response is left to end by itself.
CLOSE_SECONDS_MAX = 2.0


class Balancer:
    """Chooses a replica of a service for each request, by the gateway's rules but without a proxy.

        with gl.Balancer(job) as balancer:
            with balancer.endpoint(body=request) as endpoint:
                httpx.post(f"http://{endpoint}/v1/chat/completions", json=request)

    `policy` defaults to the job's. Pass `sole_client=False` if other processes also send requests: `prefix` then
    hashes prompts, so that they agree. Threads may share a balancer, but a forked process needs its own.
    """

    def __init__(self, job: Job, policy: Policy | None = None, *, sole_client: bool = True) -> None:
        if not isinstance(job, Job):
            hint = "pass client.job(NAME); with the async client, use gl.aio.Balancer"
            raise InvalidRequest(f"job: expected a gl.Job, not {job!r:.80}", hint=hint, field="job")
        self._job = job
        policy = checked_policy(policy) or policy_of(job.name, job.spec())
        self._pool = EndpointPool(job.name, policy, is_sole_client=sole_client)
        self._changed = threading.Condition()
        self._socket: socket.socket | None = None
        self._thread = threading.Thread(target=self._follow, name=f"gpulayer balancer {job.name}", daemon=True)
        self._thread.start()

    def __repr__(self) -> str:
        return f"<Balancer {self._job.name}>"

    def __enter__(self) -> Balancer:
        return self

    def __exit__(self, *exc: object) -> None:
        self.close()

    def close(self) -> None:
        """Stop following the endpoints. Requests in flight are not affected, and waiting ones raise Refused."""
        with self._changed:
            self._pool.close()
            self._changed.notify_all()
            self._interrupt_if_closed()
        self._thread.join(CLOSE_SECONDS_MAX)

    @contextmanager
    def endpoint(
        self, body: Body = None, session: str | None = None, timeout: float | None = WAIT_SECONDS
    ) -> Iterator[ChosenEndpoint]:
        """Yield `host:port` for one request, which counts as load until the block ends.

        `prefix` reads the prompt from `body`, the request's JSON. A connection error in the block ejects the endpoint
        for a while, and is raised. Raises WaitTimeout if no replica is ready within `timeout` seconds, and JobEnded.
        """
        hints = self._pool.hints(body, session)
        seconds = seconds_at_most(timeout)
        earlier = sys.exception()
        deadline = time.monotonic() + seconds
        with self._changed:
            while (lease := self._pool.take(hints)) is None:
                if (left := deadline - time.monotonic()) <= 0:
                    raise self._pool.timeout(seconds)
                self._changed.wait(min(left, threading.TIMEOUT_MAX))
        chosen = ChosenEndpoint(lease.key)
        failure = None
        chosen.first_byte = partial(self._first_byte, lease)
        try:
            yield chosen
        except BaseException as error:
            failure = error
            raise
        finally:
            with self._changed:
                self._pool.release(lease, failure, earlier)

    def _first_byte(self, lease: Lease) -> None:
        with self._changed:
            self._pool.first_byte(lease)

    def _follow(self) -> None:
        transport = self._job._client._transport
        feed = endpoint_feed(self._job)
        while self._pool.end is None:
            try:
                with closing(transport.follow(feed, None, self._opened)) as lists:
                    for documents in lists:
                        with self._changed:
                            self._pool.update(documents)
                            self._changed.notify_all()
                if self._pool.end is None:
                    status = self._job.status()
                    with self._changed:
                        self._pool.stream_ended(status)
            except GpulayerError as error:
                with self._changed:
                    self._pool.stream_failed(error)
            with self._changed:
                self._changed.notify_all()
                self._changed.wait_for(lambda: self._pool.end, RECONNECT_SECONDS)

    def _opened(self, connected: socket.socket) -> None:
        with self._changed:
            self._socket = connected
            self._interrupt_if_closed()

    def _interrupt_if_closed(self) -> None:
        if self._pool.end is not None and self._socket is not None:
            with suppress(OSError):  # the stream has already ended
                # SSLSocket.shutdown would discard the TLS state that the reading thread is using.
                socket.socket.shutdown(self._socket, socket.SHUT_RDWR)

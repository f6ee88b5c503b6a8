"""Serve inbound connections other than gossip links: request streams from peers, and join requests.

Each kind has a concurrency limit, above which the caller is told to retry.
"""

from collections import Counter
from collections.abc import Awaitable, Callable

import structlog
import trio

from gpulayer.model.ids import NodeId
from gpulayer.model.nodes.address import Address
from gpulayer.model.nodes.member import Run
from gpulayer.runtime.net.frame_stream import FrameStream, Limits, LinkEnded
from gpulayer.wire.peer.messages import Goodbye, JoinAccepted, JoinRejected, JoinRequest

log = structlog.get_logger()

type OnJoin = Callable[[JoinRequest, Address], Awaitable[JoinAccepted | JoinRejected]]
type OnBulk = Callable[[Run, FrameStream], Awaitable[None]]


class InboundStreams:
    """Serves inbound streams, and increments `joins`, `bulk_in` and `refused_busy` in `counts`."""

    def __init__(self, *, on_join: OnJoin, on_bulk: OnBulk, limits: Limits, counts: Counter[str]) -> None:
        self._on_join = on_join
        self._on_bulk = on_bulk
        self._limits = limits
        self._counts = counts
        self.streams: Counter[NodeId] = Counter()
        """The number of open streams per peer."""
        self._joins = 0
        self._scopes: dict[NodeId, set[trio.CancelScope]] = {}

    def end(self, node: NodeId) -> None:
        """Close all streams that this peer has open."""
        for scope in self._scopes.get(node, ()):
            scope.cancel()

    async def serve_bulk(self, stream: FrameStream, run: Run) -> None:
        """Serve a stream until the callback returns or the peer disconnects."""
        limits = self._limits
        if self.streams[run.node] >= limits.bulk_per_peer_max or self.streams.total() >= limits.bulk_max:
            await self._reject(stream, f"too many open streams ({self.streams.total()})")
            return
        self.streams[run.node] += 1
        self._counts["bulk_in"] += 1
        scope = trio.CancelScope()
        self._scopes.setdefault(run.node, set()).add(scope)
        try:
            with scope:
                await self._on_bulk(run, stream)
                await stream.aclose()
        except LinkEnded:
            pass  # the peer has disconnected
        except Exception as error:
            # One failing stream must not crash the daemon.
            log.error("bulk.failed", node=run.node, exc_info=error)
        finally:
            self._scopes[run.node].discard(scope)
            if not self._scopes[run.node]:
                del self._scopes[run.node]
            self.streams[run.node] -= 1
            self.streams = +self.streams

    async def serve_join(self, stream: FrameStream) -> None:
        """Serve one join request."""
        limits = self._limits
        if self._joins >= limits.joins_max:
            await self._reject(stream, f"too many concurrent joins ({self._joins})")
            return
        self._joins += 1
        self._counts["joins"] += 1
        try:
            request = None
            with trio.move_on_after(limits.join_request_seconds):
                request = await stream.receive_frame()
            if request is not None:
                assert isinstance(request, JoinRequest), "the reader accepts only a join request"
                with trio.move_on_after(limits.join_answer_seconds):
                    await stream.send_frame(await self._on_join(request, stream.remote))
                    await stream.aclose()
        except LinkEnded:
            pass  # the joining node retries
        except Exception as error:
            # One failing request must not crash the daemon.
            log.error("join.failed", observed=str(stream.remote), exc_info=error)
        finally:
            self._joins -= 1

    async def _reject(self, stream: FrameStream, why: str) -> None:
        self._counts["refused_busy"] += 1
        await stream.aclose(Goodbye(code="busy", message=why, hint="try again"))

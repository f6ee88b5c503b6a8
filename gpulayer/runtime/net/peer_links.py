"""Maintain one link to each peer, opened on demand and closed when idle.

Every link uses mutual TLS 1.3 with the cluster's CA, and its hello must match the certificate's node. A connection
without a certificate may only send one join request. A link's end is reported with one of these causes:

    refused   the host refused the connection       timeout   the peer did not respond or read in time
    closed    closed without a goodbye              goodbye   either side closed it deliberately
    failed    anything else: another cluster, an invalid frame, no route

If both ends dial at once, the link opened by the smaller node id is kept. The other is read to its end, so no frame is
lost.
"""

import math
import socket
from collections import Counter, OrderedDict
from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import cached_property, partial

import structlog
import trio
from msgspec import Struct

from gpulayer.model.ids import NodeId
from gpulayer.model.nodes.address import Address
from gpulayer.model.nodes.member import Run
from gpulayer.runtime.net.frame_stream import FrameStream, Limits, LinkEnded, Why
from gpulayer.runtime.net.handshake import Acceptor, Dialer, HandshakeConfig, IsAllowed, Refusal
from gpulayer.runtime.net.inbound_streams import InboundStreams, OnBulk, OnJoin
from gpulayer.runtime.net.send_queue import Outbox
from gpulayer.runtime.pki.x509 import Contexts
from gpulayer.runtime.ticks import next_tick
from gpulayer.wire.codec import EncodeError
from gpulayer.wire.peer.frames import encode_frame
from gpulayer.wire.peer.messages import Goodbye, GossipFrame, Hello, JoinRequest, PeerFrame, Use

log = structlog.get_logger()

# The number of refusals remembered for rate limiting.
LOGGED_REFUSALS_MAX = 1024
# A recurring refusal is logged again after this long.
LOG_AGAIN_SECONDS = 300.0
CLOSE_ALL_SECONDS = 1.0
IDLE_POLL_SECONDS_MAX = 5.0


class LinkStatus(Struct, frozen=True, kw_only=True):
    run: Run
    address: Address
    """For an inbound link, the port is not the peer's listening port."""
    is_ours: bool
    since: float
    waiting_bytes: int


class _Link:
    """An established connection of use "peer"."""

    def __init__(self, stream: FrameStream, hello: Hello, opener: NodeId, outbox: Outbox, now: float) -> None:
        self.stream = stream
        self.hello = hello
        self.opener = opener
        self.outbox = outbox
        self.since = self.active_at = now
        self.why: Why | None = None
        self.reason = ""
        self.goodbye: Goodbye | None = None
        """Once set, only `rest` and this goodbye are sent, and the link is read to its end."""
        self.rest = b""
        self.is_mute = False
        """Its end has already been reported, so further frames are dropped."""
        self.scope = trio.CancelScope()


class _Peer:
    """The state of a node that has a link or is being dialed."""

    def __init__(self, outbox: Outbox) -> None:
        self.outbox = outbox
        self.link: _Link | None = None
        self.opening: trio.CancelScope | None = None
        self.why_not: Why | None = None
        """The cause to report if this side cancelled the dial."""


class PeerLinks:
    """The links to all peers. Synchronous callbacks must not block.

    hello(use)                      returns this node's hello
    contexts()                      returns the TLS contexts; called per handshake, so renewals need no restart
    on_up(hello, address, is_ours)  a link is up, or `contact` found an existing one
    on_down(node, address, why)     a link ended or failed to open, so frames may be lost; node is None for
    `contact`
    on_frame(run, frame)            receives every frame except hello and goodbye
    on_join(request, observed)      returns the response to a join request from address `observed`
    on_bulk(run, stream)            serves an inbound stream of use "bulk", "raft" or "blobs"
    on_refused(refusal)             a connection was rejected; rate-limited
    doubts(hello, source)           returns a goodbye to reject an otherwise valid member, or None
    """

    def __init__(
        self,
        *,
        hello: Callable[[Use], Hello],
        contexts: Callable[[], Contexts],
        is_allowed: IsAllowed,
        on_up: Callable[[Hello, Address, bool], None],
        on_down: Callable[[NodeId | None, Address | None, Why], None],
        on_frame: Callable[[Run, PeerFrame], None],
        on_join: OnJoin,
        on_bulk: OnBulk,
        on_refused: Callable[[Refusal], None] = lambda _: None,
        doubts: Callable[[Hello, Address], Awaitable[Goodbye | None]] | None = None,
        members_max: int = 4096,
        limits: Limits | None = None,
    ) -> None:
        self._hello = hello
        self._is_allowed = is_allowed
        self._on_up = on_up
        self._on_down = on_down
        self._on_frame = on_frame
        self._on_refused = on_refused
        self._members_max = members_max
        self._limits = limits or Limits()
        self.counts: Counter[str] = Counter()
        """For metrics: opened, accepted, joins, bulk_in, bulk_out, frames_in, bytes_in, bytes_out, gossip_dropped,
        too_large, down_<why>, refused_<code>."""
        self._inbound = InboundStreams(on_join=on_join, on_bulk=on_bulk, limits=self._limits, counts=self.counts)
        config = HandshakeConfig(
            hello=hello,
            contexts=contexts,
            is_allowed=is_allowed,
            unwelcome=self._unwelcome,
            doubts=doubts or _accept_all,
            refused=self._refused,
            limits=self._limits,
        )
        self._dialer = Dialer(config)
        self._acceptor = Acceptor(config)
        self._peers: dict[NodeId, _Peer] = {}
        self._links: set[_Link] = set()
        """All open links, including those that are closing."""
        self._contacts: set[Address] = set()
        self._kept: frozenset[NodeId] = frozenset()
        self._logged_at: OrderedDict[tuple[object, ...], float] = OrderedDict()
        self._nursery: trio.Nursery | None = None
        self._is_closing = False
        self._all_gone = trio.lowlevel.ParkingLot()

    # --- public interface ---

    async def run(
        self, listening: Sequence[socket.socket], *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
    ) -> None:
        """Serve the `listening` sockets, taking ownership of them, until `close_all` or cancellation.

        Cancellation closes every link without a goodbye.
        """
        listeners = []
        for each in listening:
            each.setblocking(False)
            listeners.append(trio.SocketListener(trio.socket.from_stdlib_socket(each)))
        try:
            async with trio.open_nursery() as nursery:
                self._nursery = nursery
                nursery.start_soon(self._close_idle_links)
                # serve_listeners survives EMFILE and similar errors.
                await nursery.start(partial(trio.serve_listeners, self._accept, listeners, handler_nursery=nursery))
                task_status.started()
        finally:
            self._nursery = None
            self._is_closing = True

    def send(self, node: NodeId, addresses: Sequence[Address], frame: PeerFrame, *, urgent: bool = False) -> None:
        """Queue a frame, dialing the node if needed. An `urgent` frame goes first and uses a short connect timeout."""
        if (data := self._encoded(frame, node)) is not None:
            self._queue(node, addresses, frame, data, urgent)

    def send_to_linked(self, nodes: Sequence[NodeId], frame: PeerFrame) -> None:
        """Queue a frame for nodes that have a link. It is encoded once, because it may be large and they many."""
        if nodes and (data := self._encoded(frame, nodes[0])) is not None:
            for node in nodes:
                self._queue(node, (), frame, data, urgent=False)

    def _encoded(self, frame: PeerFrame, node: NodeId) -> bytes | None:
        """Return None if the frame cannot be sent."""
        if self._is_closing:
            return None
        try:
            return encode_frame(frame)
        except EncodeError as error:
            self.counts["too_large"] += 1
            log.error("peer.frame_not_sent", node=node, frame=type(frame).__name__, reason=str(error))
            return None

    def _queue(self, node: NodeId, addresses: Sequence[Address], frame: PeerFrame, data: bytes, urgent: bool) -> None:
        assert node != self._own.node, "a node has no link to itself"
        peer = self._peer(node)
        if isinstance(frame, GossipFrame):
            self.counts["gossip_dropped"] += peer.outbox.put_gossip(data, urgent=urgent)
        elif not peer.outbox.put_reliable(data):
            log.warning("peer.outbox_full", node=node, waiting_bytes=peer.outbox.waiting_bytes)
            self._break(node, peer)
            return
        if peer.link is None and peer.opening is None:
            self._open(node, peer, addresses, urgent=urgent)

    def open(self, node: NodeId, addresses: Sequence[Address]) -> None:
        """Dial the node unless it has a link. The result is reported through `on_up` or `on_down`."""
        assert node != self._own.node, "a node has no link to itself"
        if self._is_closing:
            return
        peer = self._peer(node)
        if peer.link is None and peer.opening is None:
            self._open(node, peer, addresses, urgent=True)

    def contact(self, address: Address) -> None:
        """Dial whichever cluster member is at `address`. Reports `on_up`, or `on_down` with node None."""
        if self._is_closing or address in self._contacts:
            return
        if len(self._contacts) >= self._limits.opened_max:
            self._down(None, address, "failed")
            return
        self._contacts.add(address)
        self._start(self._contact, address)

    def close(self, node: NodeId) -> None:
        """Flush the node's link and close it with a goodbye. Calls `on_down` immediately if there was a link."""
        peer = self._peers.get(node)
        if peer is not None and peer.opening is not None:
            peer.why_not = "goodbye"
            peer.opening.cancel()
        if peer is not None and peer.link is not None:
            self._retire(peer.link, Goodbye(code="idle"), report="goodbye")

    def expel(self, node: NodeId) -> None:
        """Close the link and all inbound streams of a node that is no longer a member."""
        self.close(node)
        self._inbound.end(node)

    def keep(self, nodes: Iterable[NodeId]) -> None:
        """Set the nodes whose links stay open when idle, such as the leader and the voters."""
        self._kept = frozenset(nodes)

    async def open_stream(self, node: NodeId | None, addresses: Sequence[Address], *, use: Use = "bulk") -> FrameStream:
        """Open a separate stream to the node, or to any member if None. The caller closes it. Raises LinkEnded."""
        limits = self._limits
        seconds = limits.connect_urgent_seconds if use == "raft" else limits.connect_seconds
        stream = await self._dialer.dial(addresses, use, node, seconds=seconds)
        self.counts["bulk_out"] += 1
        return stream

    async def close_all(self, goodbye: Goodbye | None = None) -> None:
        """Send goodbyes on all links within a second, and make `run` return. Does not call `on_down`."""
        self._is_closing = True
        goodbye = goodbye or Goodbye(code="restarting", message=f"node {self._own.node} is restarting")
        for link in list(self._links):
            self._retire(link, goodbye)
            self._abandon(link)
        with trio.move_on_after(CLOSE_ALL_SECONDS):
            while self._links:
                await self._all_gone.park()
        if self._nursery is not None:
            self._nursery.cancel_scope.cancel()

    @property
    def links(self) -> dict[NodeId, LinkStatus]:
        """The established links, by node."""
        return {
            node: LinkStatus(
                run=peer.link.hello.run,
                address=peer.link.stream.remote,
                is_ours=peer.link.opener == self._own.node,
                since=peer.link.since,
                waiting_bytes=peer.outbox.waiting_bytes,
            )
            for node, peer in self._peers.items()
            if peer.link is not None
        }

    def check(self) -> None:
        """Assert the invariants."""
        for node, peer in self._peers.items():
            assert peer.link is None or (peer.link in self._links and peer.link.hello.run.node == node)
            assert peer.link is None or peer.link.goodbye is None
            assert peer.link is not None or peer.opening is not None, f"{node} has neither link nor opening"
        assert self._opened() <= self._limits.opened_max
        assert all(0 < streams <= self._limits.bulk_per_peer_max for streams in self._inbound.streams.values())

    # --- dialing ---

    @cached_property
    def _own(self) -> Run:
        return self._hello("peer").run

    def _peer(self, node: NodeId) -> _Peer:
        peer = self._peers.get(node)
        if peer is None:
            limits = self._limits
            outbox = Outbox(
                frames=limits.outbox_frames,
                bytes_max=limits.outbox_bytes,
                kept_frames=limits.outbox_kept_frames,
                kept_bytes=limits.outbox_kept_bytes,
            )
            peer = self._peers[node] = _Peer(outbox)
        return peer

    def _start(self, task: Callable[..., Awaitable[None]], *arguments: object) -> None:
        assert self._nursery is not None, "run() is not running"
        self._nursery.start_soon(task, *arguments)

    def _opened(self) -> int:
        """Return the number of outbound links, including those being dialed."""
        own = self._own.node
        return sum(
            peer.opening is not None or (peer.link is not None and peer.link.opener == own)
            for peer in self._peers.values()
        )

    def _open(self, node: NodeId, peer: _Peer, addresses: Sequence[Address], *, urgent: bool) -> None:
        peer.opening = trio.CancelScope()
        peer.why_not = None
        if self._opened() > self._limits.opened_max and not self._make_room():
            log.warning("peer.too_many_links", node=node, most=self._limits.opened_max)
            self._not_opened(node, peer, addresses, "failed")
            return
        limits = self._limits
        seconds = limits.connect_urgent_seconds if urgent else limits.connect_seconds
        self._start(self._open_now, node, peer, tuple(addresses), seconds)

    def _make_room(self) -> bool:
        """Close the longest-idle outbound link, and return whether there was one."""
        own = self._own.node
        quiet = [
            peer.link
            for node, peer in self._peers.items()
            if peer.link is not None and peer.link.opener == own and node not in self._kept and not peer.outbox
        ]
        if quiet:
            self._retire(min(quiet, key=lambda link: link.active_at), Goodbye(code="idle"), report="goodbye")
        return bool(quiet)

    async def _open_now(self, node: NodeId, peer: _Peer, addresses: tuple[Address, ...], seconds: float) -> None:
        assert peer.opening is not None
        stream = None
        why = None
        with peer.opening:
            try:
                stream = await self._dialer.dial(addresses, "peer", node, seconds=seconds)
            except LinkEnded as ended:
                why = ended.why
                log.debug("peer.not_opened", node=node, why=why, reason=ended.message)
        if stream is None:
            self._not_opened(node, peer, addresses, peer.why_not or why or "failed")
        else:
            peer.opening = None
            await self._serve(stream, self._own.node)

    def _not_opened(self, node: NodeId, peer: _Peer, addresses: Sequence[Address], why: Why) -> None:
        peer.opening = None
        if peer.link is None:  # otherwise the peer has dialed meanwhile, and its link takes the queued frames
            self._peers.pop(node, None)
            self._down(node, addresses[0] if addresses else None, why)

    async def _contact(self, address: Address) -> None:
        try:
            stream = await self._dialer.dial((address,), "peer", None, seconds=self._limits.connect_seconds)
        except LinkEnded as ended:
            self._contacts.discard(address)
            self._down(None, address, ended.why)
            return
        self._contacts.discard(address)
        assert stream.hello is not None
        own = self._own.node
        known = self._peers.get(stream.hello.run.node)
        old = known.link if known is not None else None
        if old is not None and old.hello.run == stream.hello.run:
            self._on_up(stream.hello, address, True)  # replacing one link with the other is not reported
        elif self._opened() >= self._limits.opened_max and not self._make_room():
            await stream.aclose()
            self._down(None, address, "failed")
            return
        await self._serve(stream, own)

    # --- accepting ---

    async def _accept(self, plain: trio.SocketStream) -> None:
        stream = await self._acceptor.greet(plain)
        if stream is None:
            return
        try:
            assert stream.hello is not None
            match stream.hello.use:
                case "peer":
                    self.counts["accepted"] += 1
                    await self._serve(stream, stream.hello.run.node)
                case "bulk" | "raft" | "blobs" if (goodbye := self._unwelcome(stream.hello, stream)) is not None:
                    await stream.aclose(goodbye)
                case "bulk" | "raft" | "blobs":
                    await self._inbound.serve_bulk(stream, stream.hello.run)
                case "join":
                    await self._inbound.serve_join(stream)
        finally:
            stream.close()

    # --- link life cycle ---

    async def _serve(self, stream: FrameStream, opener: NodeId) -> None:
        """Serve a link from the end of its handshake until it closes."""
        hello = stream.hello
        assert hello is not None
        node = hello.run.node
        link = _Link(stream, hello, opener, self._peer(node).outbox, trio.current_time())
        self._links.add(link)
        try:
            self._adopt(link)
            with link.scope:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._write, link)
                    await self._read(link)
                    # If both ends have switched to another link, finish sending on this one.
                    if link.goodbye is None or link.why != "goodbye":
                        nursery.cancel_scope.cancel()
            self._end(link)
            if link.why == "failed":
                # Without a goodbye, the peer would conclude that this daemon was killed.
                await stream.aclose(Goodbye(code="broken", message=link.reason))
        finally:
            self._links.discard(link)
            self._all_gone.unpark_all()
            stream.close()
            self.counts["bytes_in"] += stream.bytes_in
            self.counts["bytes_out"] += stream.bytes_out

    def _unwelcome(self, hello: Hello, stream: FrameStream) -> Goodbye | None:
        """Return a goodbye if the current state rules out a link with this hello."""
        if self._is_closing:
            return Goodbye(code="restarting", message=f"node {self._own.node} is restarting")
        # The node may have been removed since its hello was validated.
        if hello.use != "join" and not self._is_allowed(hello.run.node, stream.member_as_of):
            return Goodbye(code="not_a_member", message=f"node {hello.run.node} was removed")
        peer = self._peers.get(hello.run.node)
        if hello.use != "peer" or peer is None or peer.link is None:
            return None
        node = hello.run.node
        epoch = hello.run.epoch
        known = peer.link.hello.run
        if epoch == known.epoch and hello.run != known:
            return Goodbye(
                code="duplicate_id",
                message=f"two daemons are running as node {node}, both in epoch {epoch}",
                hint="one data directory is a copy of the other: restart one of the daemons with --abandon-state",
            )
        if epoch < known.epoch:
            return Goodbye(code="old_run", message=f"node {node} has since restarted (epoch {known.epoch})")
        return None

    def _adopt(self, link: _Link) -> None:
        """Make this the peer's link, or close it with a goodbye."""
        node = link.hello.run.node
        peer = self._peers[node]
        old = peer.link
        goodbye = self._unwelcome(link.hello, link.stream)  # another link may have come up since the hello
        if goodbye is not None:
            link.is_mute = True
            self._retire(link, goodbye)
        elif old is None:
            self._take(peer, link)
        elif old.hello.run != link.hello.run:
            self._retire(old, Goodbye(code="old_run", message=f"node {node} has restarted"), report="closed")
            self._take(self._peer(node), link)
        elif self._replaces(link, old):
            peer.link = link
            self._retire(old, Goodbye(code="known"))
        else:
            self._retire(link, Goodbye(code="known"))

    def _take(self, peer: _Peer, link: _Link) -> None:
        ours = link.opener == self._own.node
        if not ours and sum(each.opener != self._own.node for each in self._links) > self._members_max:
            link.is_mute = True
            self._retire(
                link, Goodbye(code="too_many", message=f"too many inbound links (the limit is {self._members_max})")
            )
            self._forget_if_unused(link.hello.run.node)
            return
        peer.link = link
        link.outbox = peer.outbox
        self.counts["opened"] += ours
        log.debug("peer.up", node=link.hello.run.node, address=str(link.stream.remote), ours=ours)
        self._on_up(link.hello, link.stream.remote, ours)

    def _replaces(self, new: _Link, old: _Link) -> bool:
        """Return whether `new` replaces another link to the same run. Both ends must reach the same answer."""
        if new.opener == old.opener:
            return True  # a node redials only after losing its link
        limits = self._limits
        if new.since - old.since > limits.connect_seconds + limits.hello_seconds:
            return True  # dialed after the old link was up, so the peer has lost that one
        return new.opener == min(new.hello.run.node, self._own.node)

    async def _write(self, link: _Link) -> None:
        try:
            while data := await link.outbox.take(lambda: link.goodbye is not None):
                await self._put(link, data)
            assert link.goodbye is not None
            if link.rest:
                await self._put(link, link.rest)
            await link.stream.send_frame(link.goodbye)
        except LinkEnded as ended:
            if ended.why == "closed":
                # The peer's goodbye may still be unread.
                link.scope.deadline = min(link.scope.deadline, trio.current_time() + 1.0)
            else:
                link.why = link.why or ended.why
                link.scope.cancel()

    async def _put(self, link: _Link, data: bytes) -> None:
        await link.stream.send_encoded(data)
        link.active_at = trio.current_time()

    async def _read(self, link: _Link) -> None:
        run = link.hello.run
        stream = link.stream
        try:
            while True:
                frame = await stream.receive_frame()
                link.active_at = trio.current_time()
                self.counts["frames_in"] += 1
                if isinstance(frame, Hello | JoinRequest):
                    raise LinkEnded(
                        "failed", f"unexpected {type(frame).__name__} on an established link", code="bad_frame"
                    )
                if not link.is_mute:
                    self._on_frame(run, frame)
        except LinkEnded as ended:
            link.why, link.reason = link.why or ended.why, ended.message
            if ended.why == "goodbye" and ended.code == "known":
                self._follow(link)
            elif ended.why == "failed":
                log.warning("peer.broken", node=run.node, reason=ended.message)

    def _follow(self, link: _Link) -> None:
        """Leave the queued frames for the link being dialed, which the peer has already switched to."""
        peer = self._peers.get(link.hello.run.node)
        if peer is not None and peer.link is link and peer.opening is not None:
            peer.link = None
            link.goodbye = Goodbye(code="known")
            link.scope.deadline = min(link.scope.deadline, trio.current_time() + self._limits.hello_seconds)
            link.outbox.wake()

    def _end(self, link: _Link) -> None:
        node = link.hello.run.node
        peer = self._peers.get(node)
        if peer is not None and peer.link is link:
            self._abandon(link)
            self._down(node, link.stream.remote if link.opener == self._own.node else None, link.why or "closed")
        else:
            self._forget_if_unused(node)

    def _abandon(self, link: _Link) -> None:
        """Detach the link from its peer, dropping the queued frames."""
        peer = self._peers.get(link.hello.run.node)
        if peer is not None and peer.link is link:
            peer.link = None
            peer.outbox.take_all()
        self._forget_if_unused(link.hello.run.node)

    def _forget_if_unused(self, node: NodeId) -> None:
        peer = self._peers.get(node)
        if peer is not None and peer.link is None and peer.opening is None:
            del self._peers[node]

    def _retire(self, link: _Link, goodbye: Goodbye, *, report: Why | None = None) -> None:
        """Flush the link, send the goodbye and close. If `report` is given, pass it to `on_down` now."""
        if link.goodbye is not None:
            return
        node = link.hello.run.node
        peer = self._peers.get(node)
        link.goodbye = goodbye
        link.scope.deadline = min(link.scope.deadline, trio.current_time() + self._limits.hello_seconds)
        if peer is not None and peer.link is link:
            link.rest = peer.outbox.take_all()
            self._abandon(link)
        link.outbox.wake()
        if report is not None:
            link.is_mute = True
            self._down(node, link.stream.remote if link.opener == self._own.node else None, report)

    def _break(self, node: NodeId, peer: _Peer) -> None:
        """Drop the link or dial of a peer whose send queue is full. The next send starts afresh."""
        if peer.opening is not None:
            peer.why_not = "failed"
            peer.opening.cancel()
        if peer.link is not None:
            peer.link.why = "failed"
            peer.link.reason = "the peer reads too slowly and its send queue is full"
            peer.link.scope.cancel()

    async def _close_idle_links(self) -> None:
        while True:
            await next_tick(min(self._limits.idle_seconds / 4, IDLE_POLL_SECONDS_MAX))
            late = trio.current_time() - self._limits.idle_seconds
            for node, peer in list(self._peers.items()):
                if peer.link is not None and peer.link.active_at <= late and node not in self._kept and not peer.outbox:
                    self._retire(peer.link, Goodbye(code="idle"), report="goodbye")

    # --- reporting ---

    def _down(self, node: NodeId | None, address: Address | None, why: Why) -> None:
        self.counts[f"down_{why}"] += 1
        if not self._is_closing:
            self._on_down(node, address, why)

    def _refused(self, refusal: Refusal) -> None:
        self.counts[f"refused_{refusal.code}"] += 1
        # Ignore the port, which changes with each retry.
        key = (refusal.node or refusal.address.host, refusal.code, refusal.by_us)
        now = trio.current_time()
        if now < self._logged_at.get(key, -math.inf) + LOG_AGAIN_SECONDS:
            if refusal.code in ("not_a_member", "certificate_expired"):  # `leave` and `doctor` depend on them
                self._on_refused(refusal)
            return
        self._logged_at[key] = now
        self._logged_at.move_to_end(key)
        if len(self._logged_at) > LOGGED_REFUSALS_MAX:
            self._logged_at.popitem(last=False)
        log.warning(
            "peer.refused",
            address=str(refusal.address),
            node=refusal.node,
            code=refusal.code,
            reason=refusal.text,
            hint=refusal.hint,
            by_us=refusal.by_us,
        )
        self._on_refused(refusal)


async def _accept_all(hello: Hello, source: Address) -> None:
    return None

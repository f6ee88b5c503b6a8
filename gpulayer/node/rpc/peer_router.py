"""Route each frame, stream and link change from a peer to the part of the daemon that handles it."""

from collections.abc import Callable

import structlog
import trio

from gpulayer.core.orders.messages import Orders, OrdersAsked, OrdersConfirmed, OrdersDelta, ReportAnswered, Reported
from gpulayer.model.access.keys import UseReport, UseUpdate
from gpulayer.model.ids import NodeId
from gpulayer.model.nodes.member import Run
from gpulayer.node.activity.reporting import ActivityReporter
from gpulayer.node.gateway.use_collector import UseCollector
from gpulayer.node.leader.leadership import Leadership
from gpulayer.node.membership.certificates import Certificates
from gpulayer.node.node_context import NodeContext
from gpulayer.node.rpc.peer_http import PeerApi
from gpulayer.node.worker.event_relay import keep_events
from gpulayer.node.worker.replica_host import ReplicaHost
from gpulayer.runtime.net.blob_links import BlobLinks
from gpulayer.runtime.net.frame_stream import FrameStream
from gpulayer.runtime.storage.event_store import EventStore
from gpulayer.wire.peer.messages import (
    ActivityReported,
    AllUnlisted,
    CatalogGiven,
    CertificateGiven,
    CertificateWanted,
    EventBatch,
    EventsAck,
    EventsOffered,
    HostTryAnswered,
    HostTryWanted,
    JoinForwarded,
    KeysGiven,
    PeerFrame,
    TrustGiven,
    WeightsAwaited,
)

log = structlog.get_logger()

# The frames that a leader derives from its log.
_DECISIONS = (Orders, OrdersDelta, OrdersConfirmed, ReportAnswered, CatalogGiven, KeysGiven, TrustGiven)


class PeerRouter:
    """Dispatch for peer traffic. Handlers that wait run in `nursery`."""

    def __init__(
        self,
        context: NodeContext,
        leadership: Leadership,
        certificates: Certificates,
        events: EventStore,
        on_catalog: Callable[[CatalogGiven | KeysGiven], None],
        activity: ActivityReporter,
        blobs: BlobLinks,
        use: UseCollector,
        on_use: Callable[[UseUpdate], None],
        host: ReplicaHost,
        nursery: trio.Nursery,
    ) -> None:
        self._context = context
        self._node = context.own
        self._leadership = leadership
        self._certificates = certificates
        self._events = events
        self._nursery = nursery
        self._on_catalog = on_catalog
        self._activity = activity
        self._blobs = blobs
        self._use = use
        self._on_use = on_use
        self._host = host
        self._peer_api: PeerApi | None = None
        self._peers_served = trio.Event()

    def start_serving(self, api: PeerApi) -> None:
        """Release the HTTP requests from peers, which wait until start-up has adopted the replicas."""
        self._peer_api = api
        self._peers_served.set()

    def route_frame(self, run: Run, frame: PeerFrame) -> None:
        """Handle a frame from a peer, or one that this node sent to itself."""
        peers = self._context.raft_peers
        if isinstance(frame, _DECISIONS) and peers is not None and peers.history.is_unchecked(run):
            peers.history.defer(run, lambda: self.route_frame(run, frame))
            return
        is_of_leader = run.node == self._context.leader
        match frame:
            case CertificateGiven() if is_of_leader:
                self._nursery.start_soon(self._certificates.take, frame)
            case TrustGiven() if is_of_leader:
                self._nursery.start_soon(self._certificates.trust, run.node, frame)
            case EventsOffered() | EventBatch():
                if self._context.leads:
                    self._context.send(run.node, keep_events(self._events, run.node, frame))
            case ActivityReported():
                self._activity.receive(run.node, frame)
            case UseReport():
                self._use.receive(run.node, frame)
            case UseUpdate():
                if is_of_leader:
                    self._on_use(frame)
            case AllUnlisted(attempt=attempt):
                if is_of_leader:
                    self._host.note_unlisted(attempt)
            case WeightsAwaited(references=references):
                if is_of_leader:
                    self._host.warm(references)
            case EventsAck():
                if self._context.relay is not None and is_of_leader:
                    self._context.relay.kept(frame)
            case HostTryWanted(node=node):
                if is_of_leader:
                    self._nursery.start_soon(self._try_host, run.node, node)
            case OrdersAsked() | Reported() | JoinForwarded() | CertificateWanted() if not self._context.leads:
                self._leadership.defer_or_refuse(run.node, frame)
            case (
                Orders(stamp=stamp)
                | OrdersDelta(stamp=stamp)
                | OrdersConfirmed(stamp=stamp)
                | CatalogGiven(stamp=stamp)
                | KeysGiven(stamp=stamp)
            ) if (
                run.node != self._node
                and self._context.raft_peers is not None
                and self._context.raft_peers.may_refuse(stamp.generation)
            ):
                log.debug("orders.of_another_generation", node=run.node)  # requested again later
            case CatalogGiven() | KeysGiven():
                self._on_catalog(frame)
            case _:
                leader_loop = self._context.leader_loop
                if not self._context.session.from_peer(run.node, frame) and not (
                    leader_loop is not None and leader_loop.from_peer(run.node, frame)
                ):
                    log.debug("peer.frame_unexpected", node=run.node, frame=type(frame).__name__)

    async def _try_host(self, leader: NodeId, node: NodeId) -> None:
        """Probe a suspect node's host for the leader."""
        has_answered = await self._context.host_answers(node)
        self._context.send(leader, HostTryAnswered(node=node, has_answered=has_answered))

    def send_events(self, frame: EventsOffered | EventBatch) -> None:
        leader = self._context.leader
        if leader is not None and leader != self._node:
            self._context.send(leader, frame)

    def link_changed(self, node: NodeId, is_up: bool) -> None:
        if node == self._context.leader:
            self._host.own_record.leader_link_changed()
        self._context.session.link(node, is_up)
        self._activity.link_changed(node, is_up)
        if self._context.leader_loop is not None:
            self._context.leader_loop.link(node, is_up)
        if self._context.relay is not None and node == self._context.leader:
            self._context.relay.link(is_up)

    async def serve_stream(self, run: Run, stream: FrameStream) -> None:
        if stream.hello is not None and stream.hello.use == "raft":
            assert self._context.raft_peers is not None
            await self._context.raft_peers.serve(run, stream)
            return
        if stream.hello is not None and stream.hello.use == "blobs":
            await self._blobs.serve(stream)
            return
        await self._peers_served.wait()
        assert self._peer_api is not None
        await self._peer_api.serve(run, stream)

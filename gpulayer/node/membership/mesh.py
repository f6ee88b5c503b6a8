"""Connect the gossip core to its UDP socket and to the TLS links between nodes.

This module only does I/O. core/membership decides which peers are admitted; frames that are not about gossip or keys go
to the callbacks.
"""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from random import Random

import structlog
import trio

from gpulayer import __version__
from gpulayer.core.gossip import messages as swim
from gpulayer.core.gossip.core import Gossip
from gpulayer.core.gossip.settings import Profile
from gpulayer.core.membership.access_control import AccessControl, AccessEffect, Expel, ForgetAddresses
from gpulayer.core.membership.key_ring import key_ids
from gpulayer.core.orders.messages import OrdersConfirmed, OrderStamp
from gpulayer.model.access.trust import KeyRing
from gpulayer.model.errors import Unreachable
from gpulayer.model.ids import NodeId
from gpulayer.model.nodes.address import Address
from gpulayer.model.nodes.member import LEADS, RESTARTING, Run
from gpulayer.model.nodes.node_view import Table
from gpulayer.model.nodes.record import TaskStates
from gpulayer.model.state.features import SUPPORTED_LEVEL
from gpulayer.node.config import Seed
from gpulayer.node.membership.clone_check import CloneCheck
from gpulayer.node.membership.join import resolved
from gpulayer.node.membership.key_sync import KeySync
from gpulayer.node.membership.network_warnings import NetworkWarnings
from gpulayer.node.membership.peer_directory import PeerDirectory
from gpulayer.runtime.drive import Inbox, drive, now, uptime
from gpulayer.runtime.net.frame_stream import FrameStream, LinkEnded, Why
from gpulayer.runtime.net.gossip_socket import GossipSocket
from gpulayer.runtime.net.peer_links import PeerLinks
from gpulayer.runtime.net.peer_sockets import PeerSockets
from gpulayer.runtime.pki.keystore import TrustFiles
from gpulayer.runtime.storage.peer_cache import PeerCache
from gpulayer.runtime.ticks import next_tick
from gpulayer.wire.codec import DecodeError, EncodeError
from gpulayer.wire.peer.datagram import OVERHEAD
from gpulayer.wire.peer.gossip import HEAD_BYTES, decode, encode, size_of
from gpulayer.wire.peer.messages import (
    PROTOCOL,
    Goodbye,
    GossipFrame,
    Hello,
    JoinAccepted,
    JoinRejected,
    JoinRequest,
    KeyRingGiven,
    KeyRingWanted,
    PeerFrame,
    Use,
)
from gpulayer.wire.peer.packet_filter import PacketFilter

log = structlog.get_logger()

# How often seed names are resolved while this node is isolated or has no leader.
RESOLVE_SECONDS = 5.0
# Time for the restart announcement to reach the peers before the daemon exits.
FAREWELL_SECONDS = 0.3


class Mesh:
    """This node's connections to its peers. Call `listen`, then `clones.check_at_start`, then `run`."""

    def __init__(
        self,
        *,
        own: Run,
        name: str,
        cluster_id: str,
        advertise: str,
        sockets: PeerSockets,
        trust: TrustFiles,
        ring: KeyRing,
        cache: PeerCache,
        seeds: Sequence[Seed],
        leader: NodeId | None,
        entropy: bytes,
        on_frame: Callable[[Run, PeerFrame], None],
        on_link: Callable[[NodeId, bool], None],
        on_member: Callable[[swim.MemberChanged], None],
        on_record: Callable[[NodeId], None],
        on_change: Callable[[], None],
        on_join: Callable[[JoinRequest, Address], Awaitable[JoinAccepted | JoinRejected]],
        on_bulk: Callable[[Run, FrameStream], Awaitable[None]],
        is_led: Callable[[], bool],
        feature_level: Callable[[], int] = lambda: 0,
        on_address_change: Callable[[], None] = lambda: None,
        on_strain: Callable[[int], None] = lambda factor: None,
        profile: Profile | None = None,
        uptime: Callable[[], float] = uptime,
    ) -> None:
        """`leader` is the last known leader, `entropy` 64 random bytes, and `uptime` the host's, including sleep.

        `is_led` returns whether a leader confirmed this node's assignments recently, and `feature_level` the level that
        peers must support. `on_change` is called when the node table changes. Synchronous callbacks must not block."""
        profile = profile or Profile()
        self.name = name
        self.cluster_id = cluster_id
        self.contexts = trust.contexts()
        """The TLS contexts for the next handshake."""
        self._own_run = own
        self._uptime = uptime
        self._is_led = is_led
        self._feature_level = feature_level
        self._trust = trust
        self._cache = cache
        self._seeds = tuple(seeds)
        self._listening = sockets.links
        self._on_frame = on_frame
        self._on_link = on_link
        self._on_member = on_member
        self._on_record = on_record
        self._on_bulk = on_bulk
        self._on_strain = on_strain
        self._inbox: Inbox[swim.GossipEvent] = Inbox()
        self._departed = trio.Event()
        self.gossip = Gossip(
            own=own,
            addresses=(Address(advertise, sockets.port),),
            profile=profile,
            random=Random(entropy[32:]),
            size_of=size_of,
            room=profile.packet_bytes_max - OVERHEAD - HEAD_BYTES,
            key_ids=key_ids(ring),
            protocol=PROTOCOL,
        )
        self._access = access = AccessControl(peer.id for peer in cache.peers)
        self.peers = PeerDirectory(name, self.gossip, access, cache, on_change)
        self.peers.leader = leader
        self._warnings = NetworkWarnings(self.gossip, self.peers, access, self.set_flag, on_address_change)
        self.links: PeerLinks = PeerLinks(
            hello=self._hello,
            contexts=lambda: self.contexts,
            is_allowed=lambda node, member_as_of: access.admit_link(node, member_as_of, is_leader=self._is_leader),
            on_up=self._link_up,
            on_down=self._link_down,
            on_frame=self._frame,
            on_join=on_join,
            on_bulk=self._stream_opened,
            on_refused=self._warnings.refused,
            doubts=lambda hello, source: self.clones.check_hello(hello, source),
            members_max=profile.members_max,
        )
        self.keys = KeySync(ring, self.links, self.peers, access, self._use_ring)
        self._gate = PacketFilter(own, cluster_id, ring, entropy[:32], packet_bytes_max=profile.packet_bytes_max)
        self._gate.set_allowed(lambda node: access.accepts_datagrams(node, is_leader=self._is_leader))
        self.socket = GossipSocket(
            sockets.datagrams,
            self._gate,
            on_unknown_key=self.keys.unknown_key,
            on_duplicate=lambda run, at: self._warnings.duplicate(run.node, at),
            uptime=uptime,
        )
        self.clones: CloneCheck = CloneCheck(self.gossip, self.socket, self.links, self.peers)

    # --- lifecycle ------------------------------------------------------------------------------------------------

    async def listen(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Accept links until cancelled. Cancellation drops every link without a goodbye, like a kill."""
        await self.links.run(self._listening, task_status=task_status)

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Gossip until cancelled. Raise Refused if a peer reports that this node is a clone."""
        self.peers.listening_since = trio.current_time()
        async with trio.open_nursery() as nursery:
            await nursery.start(self.socket.run, self._inbox.hand_over)
            nursery.start_soon(self._drive)
            nursery.start_soon(self._cache.run)
            nursery.start_soon(self._expire_removals)
            nursery.start_soon(self.keys.store_changes, self._trust)
            nursery.start_soon(self._warnings.watch_own_address)
            task_status.started()
            await self.clones.wait_until_unique(self._resolved_seeds)
            self._inbox.put_nowait(swim.SetSeeds(addresses=self._cached_addresses()))
            if self._seeds:
                nursery.start_soon(self._resolve_seeds)
            self.follow(self.peers.leader)

    async def _resolved_seeds(self) -> list[Sequence[Address]]:
        found: list[Sequence[Address]] = []
        for seed in self._seeds:
            try:
                found.append(await resolved(seed))
            except OSError as error:
                log.debug("seed.not_found", seed=str(seed), reason=str(error))
        return found

    async def _drive(self) -> None:
        # Drain the socket before timers fire, so that no peer is suspected while its reply is queued.
        await drive(
            self.gossip,
            self._inbox,
            self._perform,
            refill=self.socket.drain,
            slept=lambda seconds: swim.Suspended(seconds=seconds),
            uptime=self._uptime,
        )

    async def _resolve_seeds(self) -> None:
        while True:
            # After every address has changed, some nodes may have found each other but not the quorum.
            if self.gossip.is_isolated or not self._is_led():
                found = [address for addresses in await self._resolved_seeds() for address in addresses]
                found += self._cached_addresses()
                self._inbox.put_nowait(swim.SetSeeds(addresses=tuple(dict.fromkeys(found))))
            await trio.sleep(RESOLVE_SECONDS)

    def _cached_addresses(self) -> tuple[Address, ...]:
        return tuple(dict.fromkeys(address for peer in self._cache.peers for address in peer.addresses))

    async def announce_stop(self) -> None:
        """Tell the peers that the daemon is stopping. Nothing more is placed on this node."""
        self._inbox.put_nowait(swim.SetSelf(flags_on=RESTARTING))
        await trio.sleep(FAREWELL_SECONDS)

    async def announce_restart(self) -> None:
        """Tell the peers that the daemon will be back, and close the links."""
        await self.announce_stop()
        await trio.to_thread.run_sync(self._cache.write)
        await self.links.close_all(Goodbye(code="restarting", message=f"node {self.name} is restarting"))

    async def leave(self) -> None:
        """Announce that this node has left, and wait a bounded time for acknowledgements."""
        self._inbox.put_nowait(swim.LeaveWanted())
        await self._departed.wait()
        await self.links.close_all(Goodbye(code="left", message=f"node {self.name} has left"))

    # --- requests from the daemon ---------------------------------------------------------------------------------

    def publish(self, values: Mapping[str, bytes | None]) -> None:
        """Set keys in this node's record; None deletes a key."""
        self._inbox.put_nowait(swim.SetOwn(values=dict(values)))

    def set_flag(self, flag: int, on: bool) -> None:
        self._inbox.put_nowait(swim.SetSelf(flags_on=flag if on else 0, flags_off=0 if on else flag))

    def set_registry(self, names: Mapping[NodeId, str], as_of: OrderStamp) -> None:
        """Adopt the registry committed up to `as_of`. Call this before `listen` if a registry is known."""
        if effects := self._access.set_registry(names, as_of, trio.current_time()):
            self._enforce(effects)
            self.peers.changed()

    def follow(self, leader: NodeId | None) -> None:
        """Keep a link to this leader, and push record changes to it at once."""
        self.peers.leader = leader
        self._inbox.put_nowait(swim.SetLeader(node=leader))
        self.set_flag(LEADS, self._is_leader)
        self.links.keep([leader] if leader is not None and leader != self._own_run.node else [])
        self.peers.changed()

    def expel_non_members(self) -> None:
        """Close links to non-members. A new leader calls this: as a follower it admitted any newer certificate."""
        for node in list(self.links.links):
            if not self._access.accepts_datagrams(node, is_leader=self._is_leader):
                self.links.expel(node)

    def reach(self, node: NodeId) -> bool:
        """Return whether a link to the node is open. If not, start opening one; `on_link` reports the result."""
        if node in self.links.links:
            return True
        self.links.open(node, self.peers.addresses(node))
        return False

    def broadcast(self, frame: PeerFrame) -> None:
        """Send a frame to every member that has an open link."""
        self.links.send_to_linked([node for node in self.links.links if self._access.is_member(node)], frame)

    def send(self, node: NodeId, frame: PeerFrame) -> None:
        """Send a frame, opening a link if needed."""
        self.links.send(node, self.peers.addresses(node), frame)

    async def open_stream(self, node: NodeId, use: Use = "bulk") -> FrameStream:
        """Open a separate stream to a node. Raise LinkEnded or Unreachable."""
        addresses = self.peers.addresses(node)
        if not addresses:
            name = self.peers.name_of(node)
            raise Unreachable(f"no address is known for node {name}", hint="run gpulayer node list")
        began = trio.current_time()
        try:
            stream = await self.links.open_stream(node, addresses, use=use)
        except LinkEnded as ended:
            if ended.why == "timeout":
                self._warnings.connect_timed_out(node, addresses[0], began)
            raise
        self._warnings.connected(node)
        return stream

    def mark_seen(self, run: Run) -> None:
        """Count traffic on any link as a sign of life."""
        self.gossip.saw_other_traffic(run, now())

    def table(self) -> Table:
        return self.peers.table()

    @property
    def warnings(self) -> tuple[str, ...]:
        return self._warnings.texts()

    @property
    def with_other_date(self) -> tuple[str, ...]:
        """The names of the members that this node cannot connect to, because their clocks disagree."""
        return self._warnings.clocks.texts(trio.current_time())

    @property
    def lost_address(self) -> str:
        """The advertised address, while the host does not have it; otherwise an empty string."""
        return self._warnings.lost_address

    @property
    def removal_notice(self) -> str:
        """The warning that a peer reports this node as removed, or an empty string."""
        return self._warnings.removal

    def counters(self) -> dict[str, int]:
        return {
            **{f"gossip_{name}": value for name, value in self.gossip.counters().items()},
            **{f"datagrams_{name}": value for name, value in self.socket.counters().items()},
            **{f"links_{name}": value for name, value in self.links.counts.items()},
        }

    # --- effects of the cores -------------------------------------------------------------------------------------

    @property
    def _is_leader(self) -> bool:
        return self.peers.leader == self._own_run.node

    async def _expire_removals(self) -> None:
        while True:
            await next_tick(1.0)
            self._enforce(self._access.expire(trio.current_time()))

    def _enforce(self, effects: Sequence[AccessEffect]) -> None:
        for effect in effects:
            match effect:
                case swim.SetRegistry():
                    self._inbox.put_nowait(effect)
                case Expel(node=node):
                    self.links.expel(node)
                case ForgetAddresses(nodes=nodes):
                    self._cache.update((), gone=nodes)

    def _use_ring(self, ring: KeyRing) -> None:
        self._gate.set_ring(ring)
        self._inbox.put_nowait(swim.SetSelf(key_ids=key_ids(ring)))

    def _perform(self, effect: swim.GossipEffect) -> None:
        match effect:
            case swim.SendDatagram(to=to, address=address, messages=messages):
                self.socket.send(to, address, messages)
            case swim.SendFrame(to=to, addresses=addresses, messages=messages):
                is_probe = any(isinstance(message, swim.Ping) for message in messages)
                try:
                    frame = GossipFrame(payload=encode(messages))
                except EncodeError as error:
                    # One bad record must not crash every daemon that forwards it.
                    log.warning("gossip.frame_unsendable", to=to, reason=str(error))
                else:
                    self.links.send(to, addresses, frame, urgent=is_probe)
            case swim.Contact(address=address):
                self.links.contact(address)
            case swim.CloseLink(node=node):
                self.links.close(node)
            case swim.MemberChanged():
                self.peers.member_changed(effect)
                self._on_member(effect)
            case swim.MemberForgotten(node=node):
                self._warnings.forget(node)
                self._gate.forget(node)
                self.peers.forget(node)
            case swim.RecordChanged(node=node):
                self.peers.record_changed(node)  # first, because the callback reads the table
                self._on_record(node)
            case swim.Departed(acknowledged=acknowledged):
                log.info("member.departed", acknowledged=acknowledged)
                self._departed.set()
            case swim.StrainChanged(factor=factor):
                self._on_strain(factor)
            case swim.Warned():
                self._warnings.gossip_warned(effect)

    # --- link callbacks -------------------------------------------------------------------------------------------

    async def _stream_opened(self, run: Run, stream: FrameStream) -> None:
        is_raft = stream.hello is not None and stream.hello.use == "raft"
        if self._access.accepts_stream(run.node, is_raft=is_raft, has_leader=self._is_led()):
            await self._on_bulk(run, stream)
        else:
            log.warning("bulk.refused", node=run.node)
            await stream.aclose(Goodbye(code="not_a_member", message=f"node {run.node} is not in this node's registry"))

    def _hello(self, use: Use) -> Hello:
        return Hello(
            use=use,
            protocol=PROTOCOL,
            cluster_id=self.cluster_id,
            run=self._own_run,
            # A joining node has no certificate yet, so it learns no addresses.
            addresses=self.gossip.own.addresses if use != "join" else (),
            datagrams_sent=self._gate.datagrams_sent,
            key_ring_version=self.keys.ring.version,
            gpulayer_version=__version__,
            supported_level=SUPPORTED_LEVEL,
            required_level=self._feature_level(),
        )

    def _link_up(self, hello: Hello, address: Address, is_ours: bool) -> None:
        self._gate.link_verified(hello.run, hello.datagrams_sent)
        self._inbox.put_nowait(swim.LinkUp(run=hello.run, addresses=hello.addresses, is_ours=is_ours))
        if hello.key_ring_version > self.keys.ring.version:
            self.links.send(hello.run.node, (), KeyRingWanted(have=self.keys.ring.version))
        self.clones.retry_now()
        self._warnings.linked(hello.run.node, address)
        self._on_link(hello.run.node, True)

    def _link_down(self, node: NodeId | None, address: Address | None, why: Why) -> None:
        self._inbox.put_nowait(swim.LinkDown(node=node, address=address, why=why))
        if node is not None:
            self._on_link(node, False)

    def _frame(self, run: Run, frame: PeerFrame) -> None:
        is_confirmed = self.peers.leader == run.node and isinstance(frame, OrdersConfirmed)
        if self._is_leader or is_confirmed:
            self._warnings.removal_reports.refute()
        if is_confirmed and (
            (leader := self.gossip.member(run.node)) is None or leader.key_ids != key_ids(self.keys.ring)
        ):
            self.links.send(run.node, (), KeyRingWanted(have=0))
        match frame:
            case GossipFrame(payload=payload):
                try:
                    messages = decode(payload)
                except DecodeError as error:
                    log.warning("gossip.frame_unreadable", node=run.node, reason=str(error))
                else:
                    self._inbox.put_nowait(swim.Received(source=run, messages=messages))
            case TaskStates() if frame.node == run.node:
                self.peers.take_tasks(frame)
                self._on_record(run.node)
            case KeyRingWanted(have=have):
                self.keys.requested(run.node, have)
            case KeyRingGiven(ring=ring):
                self.keys.offered(run.node, ring, has_leader=self._is_led())
            case _:
                self.mark_seen(run)
                self._on_frame(run, frame)

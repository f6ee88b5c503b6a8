"""This node among its peers: gossip with its socket and links, the keys that close the circle, and the table.

The composition of core/gossip with its shells. It decides nothing: what gossip wants done goes to the sockets, what
comes in goes to gossip, and what neither understands goes to whoever made this (node/daemon.py).
"""

from __future__ import annotations

import math
import re
from collections.abc import Awaitable, Callable, Hashable, Mapping, Sequence, Set
from random import Random

import structlog
import trio

from gpulayer import __version__
from gpulayer.core.gossip.core import Gossip
from gpulayer.core.gossip.messages import (
    CloseLink,
    Contact,
    Departed,
    GossipEffect,
    GossipEvent,
    LeaveWanted,
    LinkDown,
    LinkUp,
    MemberChanged,
    MemberForgotten,
    Ping,
    Received,
    RecordChanged,
    SendDatagram,
    SendFrame,
    SetLeader,
    SetOwn,
    SetRegistry,
    SetSeeds,
    SetSelf,
    Suspended,
    Warned,
)
from gpulayer.core.gossip.settings import Profile
from gpulayer.core.orders.messages import BEFORE_ALL, OrdersConfirmed, OrderStamp
from gpulayer.core.views.node_table import make_table
from gpulayer.model.address import Address
from gpulayer.model.errors import StorageFailed, Unreachable
from gpulayer.model.features import SUPPORTED_LEVEL
from gpulayer.model.ids import NODE_ID_PATTERN, NodeId
from gpulayer.model.member import DUPLICATE, IMPAIRED, RESTARTING, Member, Run
from gpulayer.model.node_view import NodeSeen, Table
from gpulayer.model.record import NodeRecord
from gpulayer.model.trust import KeyRing
from gpulayer.model.units import format_duration
from gpulayer.node.active_warnings import LASTS_SECONDS, Warnings
from gpulayer.node.config import Seed
from gpulayer.node.membership import clone_check
from gpulayer.node.membership.join import resolved
from gpulayer.runtime.drive import Inbox, drive, now, uptime
from gpulayer.runtime.net.frame_stream import FrameStream, LinkEnded, Why
from gpulayer.runtime.net.gossip_socket import GossipSocket
from gpulayer.runtime.net.handshake import Refusal
from gpulayer.runtime.net.peer_links import PeerLinks
from gpulayer.runtime.net.peer_sockets import PeerSockets
from gpulayer.runtime.net.source_address import is_here
from gpulayer.runtime.net.tcp_probe import is_anybody_there
from gpulayer.runtime.pki.keystore import TrustFiles
from gpulayer.runtime.pki.x509 import Contexts, is_usable
from gpulayer.runtime.storage.peer_cache import CachedPeer, PeerCache
from gpulayer.runtime.ticks import next_look
from gpulayer.runtime.watch import Watch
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
from gpulayer.wire.peer.packet_filter import PacketGate
from gpulayer.wire.peer.record import ReadRecord, read

log = structlog.get_logger()

# Names are looked up again while nobody of the cluster is met.
RESOLVE_SECONDS = 10.0
# While nobody has told this node that it is the only one of its id: the first pause between two askings, doubling.
SURE_DELAY = 0.25
SURE_DELAY_MAX = 2.0
# A table is made for a request, and serves those that come in the same moment.
TABLE_SECONDS = 0.02
# Of what links are refused for: what a person has to mend. The rest ends by itself, or is a stranger's noise.
TOLD_REFUSALS = frozenset(
    {"protocol", "foreign_cluster", "identity", "bad_certificate", "certificate_expired", "tls_version"}
)
# What gossip does not say again, though it may still be so.
SAID_ONCE = frozenset({"record_too_large", "duplicate_id"})
# A disk that refuses the key ring is asked again.
KEEP_AGAIN_SECONDS = 60.0
# What the members hear at once, before a daemon that was told to stop is gone.
FAREWELL_SECONDS = 0.3
# So long a node that was let go may say goodbye.
PARTING_SECONDS = 5.0
# Who was only restarted, or comes up a little later than the others, is heard by then.
SOLITUDE_SECONDS = 20.0
# A host that is starved may not answer in time once or twice.
UNREACHED_SECONDS = 10.0
# Whether the host has the address still that others are told.
ADDRESS_LOOKS_SECONDS = 5.0
# One that is forwarded here answers within that, as it does to services that are checked at it.
FORWARDED_SECONDS = 1.0


class Mesh:
    """`listen`, then `run`; before that it answers as a node that has met nobody."""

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
        on_member: Callable[[MemberChanged], None],
        on_record: Callable[[NodeId], None],
        on_change: Callable[[], None],
        on_join: Callable[[JoinRequest, Address], Awaitable[JoinAccepted | JoinRejected]],
        on_bulk: Callable[[Run, FrameStream], Awaitable[None]],
        is_led: Callable[[], bool],
        feature_level: Callable[[], int] = lambda: 0,
        profile: Profile | None = None,
        uptime: Callable[[], float] = uptime,
    ) -> None:
        """`leader`: who led last. `entropy`: 64 bytes of chance. `uptime`: of the host, in seconds, its sleep included.
        `is_led`: whether a leader has confirmed this node's orders a moment ago. `feature_level`: the level that peers
        must support.

        Callbacks without `await` never wait: `on_frame` gets what is not gossip's, `on_link` is told whether a link to
        a node stands, `on_member` of what changed in a member, `on_record` whose record has changed, `on_change`
        that the table has."""
        profile = profile or Profile()
        self.name, self.cluster_id, self.leader = name, cluster_id, leader
        self._own_run, self._uptime, self._is_led = own, uptime, is_led
        self._feature_level = feature_level
        self._trust, self._cache, self._seeds = trust, cache, tuple(seeds)
        self._on_frame, self._on_link, self._on_member = on_frame, on_link, on_member
        self._on_record, self._on_change, self._on_bulk = on_record, on_change, on_bulk
        self._listening = sockets.links
        self._contexts = trust.contexts()
        self._ring: Watch[KeyRing] = Watch(ring)
        self._ring_kept = ring
        self._gate = PacketGate(own, cluster_id, ring, entropy[:32], packet_bytes_max=profile.packet_bytes_max)
        self._gate.set_allowed(self._is_allowed)
        self._socket = GossipSocket(
            sockets.datagrams,
            self._gate,
            on_unknown_key=self._unknown_key,
            on_duplicate=self._duplicate,
            uptime=uptime,
        )
        self.gossip = Gossip(
            own=own,
            addresses=(Address(advertise, sockets.port),),
            profile=profile,
            random=Random(entropy[32:]),
            size_of=size_of,
            room=profile.packet_bytes_max - OVERHEAD - HEAD_BYTES,
            key_ids=_ids(ring),
            protocol=PROTOCOL,
        )
        self._inbox: Inbox[GossipEvent] = Inbox()
        self.links = PeerLinks(
            hello=self._hello,
            contexts=lambda: self._contexts,
            is_allowed=self._lets_in,
            on_up=self._link_up,
            on_down=self._link_down,
            on_frame=self._frame,
            on_join=on_join,
            on_bulk=self._stream_opened,
            on_refused=self._refused,
            doubts=self._doubts,
            members_max=profile.members_max,
        )
        self._records: dict[NodeId, ReadRecord] = {}
        self._registry: Mapping[NodeId, str] | None = None
        self._registry_as_of = BEFORE_ALL
        self._told_of = {peer.id for peer in cache.peers}
        """In place of the registry until there is one: whom the answer to the join named, or the last run knew."""
        self._newcomers: dict[NodeId, OrderStamp] = {}
        """Who was let in though the registry lacks it, and as of when its certificate says that it was a member."""
        self._entered: dict[NodeId, float] = {}
        """Those that were admitted while this node ran, and when it was told."""
        self._removed: set[NodeId] = set()
        self._disowned_by: set[Address] = set()
        """Who has said that this node is no member, since a leader last treated it as one."""
        self._proved_wrong: set[Address] = set()
        """Who had said so before that."""
        self._parting: dict[NodeId, float] = {}
        """Removed a moment ago, and until when they are heard still."""
        self._listening_since = 0.0
        self._version = 0
        self._table: tuple[int, float, Table] | None = None
        self._departed = trio.Event()
        self._is_sure = False
        """Whether a member has said that this node does not run elsewhere, or there is none."""
        self._visited = trio.Event()
        self._nameless: dict[NodeId, MemberChanged] = {}
        """Who has come, and is logged when its record says how it is called."""
        self._lost_address = ""
        """The one that others are told, while it does not lead here."""
        self._unreached: dict[NodeId, float] = {}
        """Who is heard and cannot be connected to, and since when."""
        self._warnings = Warnings()

    # --- life -----------------------------------------------------------------------------------------------------

    async def listen(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Greets whoever comes, for good; nobody is told anything yet. A cancellation breaks every link off, as a kill
        does."""
        await self.links.run(self._listening, task_status=task_status)

    async def make_sure_of_itself(self) -> None:
        """While it listens, and before it runs. Refused (code `duplicate_id`): another daemon is this node."""
        known = self._to_ask()[: clone_check.ASKED_MAX]
        self._is_sure = not known or await clone_check.make_sure(self.links, known)

    def _to_ask(self) -> list[Sequence[Address]]:
        """Where somebody is who may know. The leader first: it is told of whoever is there."""
        known: dict[NodeId, Sequence[Address]] = {each.id: each.addresses for each in self._cache.peers}
        known |= {each.id: each.addresses for each in self.gossip.members().values() if each.addresses}
        known.pop(self._own_run.node, None)
        return [known[node] for node in sorted(known, key=lambda node: node != self.leader)]

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """For good, once it listens. Refused as make_sure_of_itself(), where nobody could tell it then."""
        self._listening_since = trio.current_time()
        async with trio.open_nursery() as nursery:
            await nursery.start(self._socket.run, self._inbox.put_nowait)
            nursery.start_soon(self._drive)
            nursery.start_soon(self._cache.run)
            nursery.start_soon(self._part)
            nursery.start_soon(self._keep_ring)
            nursery.start_soon(self._look_at_own_address)
            task_status.started()
            await self._become_sure()
            self._say(SetSeeds(addresses=self._remembered()))
            if self._seeds:
                nursery.start_soon(self._look_up_seeds)
            self.follow(self.leader)

    async def _become_sure(self) -> None:
        """Until a member has answered that this node does not run elsewhere. Whoever comes meanwhile is heard."""
        turn, delay = 0, SURE_DELAY
        while not self._is_sure:
            with trio.move_on_after(delay):
                await self._visited.wait()
            self._visited, delay = trio.Event(), min(delay * 2, SURE_DELAY_MAX)
            known = self._to_ask()
            first = turn % max(1, len(known))
            turn += clone_check.ASKED_LATER_MAX
            asked = (known[first:] + known[:first])[: clone_check.ASKED_LATER_MAX]
            if await clone_check.make_sure(self.links, [*asked, *await self._resolved_seeds()]):
                self._is_sure = True
                self._changed()

    async def _resolved_seeds(self) -> list[Sequence[Address]]:
        found: list[Sequence[Address]] = []
        for seed in self._seeds:
            try:
                found.append(await resolved(seed))
            except OSError as error:
                log.debug("seed.not_found", seed=str(seed), reason=str(error))
        return found

    async def _drive(self) -> None:
        # What has arrived is heard before anybody is blamed for not having answered.
        await drive(
            self.gossip,
            self._inbox,
            self._perform,
            refill=self._socket.drain,
            slept=lambda seconds: Suspended(seconds=seconds),
            uptime=self._uptime,
        )

    async def _look_at_own_address(self) -> None:
        """A host may lose it while all runs (DHCP). Links that stand hide that from the others, while no new one can be
        opened and no service here be reached."""
        while True:
            own = self.gossip.own.addresses[0]
            place = own.host, own.port
            is_lost = not is_here(own.host) and not await is_anybody_there(
                [place], FORWARDED_SECONDS, refusals_count=False
            )
            if is_lost != bool(self._lost_address):
                log.warning("address.lost" if is_lost else "address.back", address=own.host)
                self._lost_address = own.host if is_lost else ""
                self.set_flag(IMPAIRED, is_lost)
                self._changed()
            await next_look(ADDRESS_LOOKS_SECONDS)

    async def _look_up_seeds(self) -> None:
        while True:
            if self.gossip.is_isolated:
                found = [*self._remembered()]
                for addresses in await self._resolved_seeds():
                    found += addresses
                self._say(SetSeeds(addresses=tuple(dict.fromkeys(found))))
            await trio.sleep(RESOLVE_SECONDS)

    def _remembered(self) -> tuple[Address, ...]:
        return tuple(dict.fromkeys(address for peer in self._cache.peers for address in peer.addresses))

    async def say_restarting(self) -> None:
        """Told before the end: the replicas go on, and the daemon comes back."""
        self._say(SetSelf(flags_on=RESTARTING))
        await trio.sleep(FAREWELL_SECONDS)
        await trio.to_thread.run_sync(self._cache.write)
        await self.links.close_all(Goodbye(code="restarting", message=f"node {self.name} is restarting"))

    async def leave(self) -> None:
        """LEFT, and who was to hear it has said that it did, as far as that could be waited for."""
        self._say(LeaveWanted())
        await self._departed.wait()
        await self.links.close_all(Goodbye(code="left", message=f"node {self.name} has left"))

    # --- what it is told ------------------------------------------------------------------------------------------

    def _say(self, event: GossipEvent) -> None:
        self._inbox.put_nowait(event)

    def publish(self, values: Mapping[str, bytes | None]) -> None:
        """Keys of our record; None deletes."""
        self._say(SetOwn(values=dict(values)))

    def set_flag(self, flag: int, on: bool) -> None:
        self._say(SetSelf(flags_on=flag if on else 0, flags_off=0 if on else flag))

    def set_registry(self, names: Mapping[NodeId, str], as_of: OrderStamp) -> None:
        """Who may exist, as was agreed up to that entry. To be told before it listens, where any is known."""
        self._registry_as_of = as_of
        settled = {node for node, stamp in self._newcomers.items() if stamp <= as_of}
        if names == self._registry and not settled:
            return
        for node in settled:
            del self._newcomers[node]
        before = self._registry if self._registry is not None else names
        gone, come = before.keys() - names.keys(), names.keys() - before.keys()
        strangers = settled - names.keys() - gone
        if gone or come:
            now = trio.current_time()
            self._entered = {node: at for node, at in self._entered.items() if node in names} | dict.fromkeys(come, now)
        self._registry = dict(names)
        self._cache.update((), gone=gone | strangers)
        self._removed -= names.keys()
        self._parting = {node: until for node, until in self._parting.items() if node not in names}
        for node in gone:
            # It was let go and says so itself in a moment: with LEFT, which is to be heard.
            self._parting.setdefault(node, trio.current_time() + PARTING_SECONDS)
        self._say(SetRegistry(nodes=frozenset(names), parting=frozenset({*self._parting, *strangers})))
        if strangers:
            self._part_with(strangers)  # they have no last words
        self._changed()

    async def _part(self) -> None:
        """Who is not in the registry any more is not heard any more either, after its last words."""
        while True:
            await next_look(1.0)
            now = trio.current_time()
            over = {node for node, until in self._parting.items() if until <= now}
            if over:
                self._part_with(over)

    def _part_with(self, nodes: Set[NodeId]) -> None:
        """Whom gossip was told of as parting."""
        assert self._registry is not None
        self._removed |= nodes
        self._parting = {node: until for node, until in self._parting.items() if node not in nodes}
        self._say(SetRegistry(nodes=frozenset(self._registry), parting=frozenset(self._parting)))
        for node in nodes:
            self.links.expel(node)

    def follow(self, leader: NodeId | None) -> None:
        """Whose link is kept, and to whom our record goes at once."""
        self.leader = leader
        self._say(SetLeader(node=leader))
        self.links.keep([leader] if leader is not None and leader != self._own_run.node else [])
        self._changed()

    def expel_strangers(self) -> None:
        """For a leader whose registry is current: while it did not lead, a newer certificate was enough."""
        for node in list(self.links.links):
            if not self._is_allowed(node):
                self.links.expel(node)

    def reach(self, node: NodeId) -> bool:
        """Whether a link to it stands. If not, one is opened, and what becomes of it is told."""
        if node in self.links.links:
            return True
        self.links.open(node, self.addresses(node))
        return False

    @property
    def ring(self) -> KeyRing:
        """The gossip keys."""
        return self._ring.value

    def set_ring(self, ring: KeyRing, *, is_leaders: bool = False) -> None:
        """One that is newer is used at once, and kept. So is the leader's, whatever its version: a recovery, or a
        backup that is restored, sets that back."""
        if ring == self.ring or not ring.keys or (ring.version <= self.ring.version and not is_leaders):
            return
        self._ring.set(ring)
        self._gate.set_ring(ring)
        self._say(SetSelf(key_ids=_ids(ring)))
        log.info("keys.changed", version=ring.version, keys=[f"{key:08x}" for key in _ids(ring)])

    async def _keep_ring(self) -> None:
        # Beside the loop, which answers its peers while a disk takes its time.
        while True:
            ring = await self._ring.wait_for(lambda ring: ring != self._ring_kept)
            try:
                await trio.to_thread.run_sync(self._trust.write_key_ring, ring)
                self._ring_kept = ring
            except StorageFailed as error:
                log.warning("keys.not_kept", reason=error.message)
                await trio.sleep(KEEP_AGAIN_SECONDS)

    def use_contexts(self, contexts: Contexts) -> None:
        """Of another certificate, from the next handshake on."""
        self._contexts = contexts

    def tell_all(self, frame: PeerFrame) -> None:
        """Over every link that stands, to those that are admitted."""
        for node in self.links.links:
            if self._is_admitted(node):
                self.links.send(node, (), frame)

    def send(self, node: NodeId, frame: PeerFrame) -> None:
        """Over the link to it, which is opened if there is none."""
        self.links.send(node, self.addresses(node), frame)

    async def open_stream(self, node: NodeId, use: Use = "bulk") -> FrameStream:
        """A stream of its own. LinkEnded, Unreachable."""
        addresses = self.addresses(node)
        if not addresses:
            raise Unreachable(f"no address of node {self.name_of(node)} is known here", hint="see gpulayer node list")
        began = trio.current_time()
        try:
            stream = await self.links.open_stream(node, addresses, use=use)
        except LinkEnded as ended:
            member = self.gossip.member(node)
            # The links that it opens itself hide it.
            if ended.why == "timeout" and member is not None and member.heard_at > began:
                since = self._unreached.setdefault(node, began)
                if trio.current_time() - since >= UNREACHED_SECONDS:
                    text = f"{self.name_of(node)} is heard, and no connection to {addresses[0]} can be opened from here"
                    self._warn(("unreached", node), f"{text}: is a firewall there, or is it another host's address?")
            raise
        if self._unreached.pop(node, None) is not None:
            self._warnings.end(("unreached", node))
        return stream

    # --- what it tells --------------------------------------------------------------------------------------------

    def addresses(self, node: NodeId) -> tuple[Address, ...]:
        member = self.gossip.member(node)
        if member is not None and member.addresses:
            return member.addresses
        return next((peer.addresses for peer in self._cache.peers if peer.id == node), ())

    def name_of(self, node: NodeId) -> str:
        if node == self._own_run.node:
            return self.name
        record = self.record(node)
        if record.facts is not None:
            return record.facts.name
        told = (self._registry or {}).get(node, node)
        if told != node:
            return told
        # One that has been away since before this start: as it was called then.
        return next((peer.name for peer in self._cache.peers if peer.id == node and peer.name), node)

    def record(self, node: NodeId) -> NodeRecord:
        """What a node's record says; an empty one where none is here."""
        values = self.gossip.record(node)
        found = self._records[node] = read(values, self._records.get(node))
        return found.record

    def table(self) -> Table:
        now = trio.current_time()
        if self._table is not None and self._table[0] == self._version and now - self._table[1] < TABLE_SECONDS:
            return self._table[2]
        members = self.gossip.members()
        table = make_table(
            own=self._own_run.node,
            members=members,
            records={node: self.record(node) for node in members},
            registry=None if self._registry is None else {node: self.name_of(node) for node in self._registry},
            now=now,
            heard_at=self.gossip.heard_at,
            is_isolated=self._is_isolated,
            listening_since=self._listening_since,
            entered=self._entered,
            leader=self.leader,
            stale=[node for node in members if self.gossip.is_stale(node)],
            announced={node: self.gossip.announced_version(node) for node in members},
        )
        self._table = self._version, now, table
        return table

    def seen(self, node: NodeId) -> NodeSeen | None:
        return self.table().nodes.get(node)

    @property
    def warnings(self) -> tuple[str, ...]:
        now = [self.disowned, self._homelessness, self._solitude]
        return (*self._warnings.texts(trio.current_time()), *filter(None, now))

    @property
    def _homelessness(self) -> str:
        if not self._lost_address:
            return ""
        return (
            f"this host does not have the address {self._lost_address}, at which others look for this node and its "
            "services: nothing new is placed here. Start the daemon again, with the new address if bind or advertise "
            "names the old one"
        )

    @property
    def _is_isolated(self) -> bool:
        """Whether it hears none of the others, if there are any: those that have left are not missed."""
        is_last = self._registry is not None and self._registry.keys() == {self._own_run.node}
        return not self._is_sure or (self.gossip.is_isolated and not is_last)

    @property
    def _solitude(self) -> str:
        """What to do where nobody has been heard for so long that it may not end by itself."""
        alone_for = trio.current_time() - max(self.gossip.heard_at, self._listening_since)
        if alone_for < SOLITUDE_SECONDS or not self._is_isolated or len(self._registry or ()) < 2:
            return ""
        return (
            f"this node has heard no other one for {format_duration(round(alone_for))}: they are down, or the network "
            "is cut, or all have new addresses; then start it with --join ADDRESS, that of another (no token is needed)"
        )

    @property
    def disowned(self) -> str:
        """What a member says where this node is none any more, and no leader has given it orders since; else empty."""
        if not self._disowned_by:
            return ""
        host = min(address.host for address in self._disowned_by)
        return (
            f"this node is no member of its cluster any more, says the one at {host}: "
            "it was removed, or was lost for three days"
        )

    def counters(self) -> dict[str, int]:
        return {
            **{f"gossip_{name}": value for name, value in self.gossip.counters().items()},
            **{f"datagrams_{name}": value for name, value in self._socket.counters().items()},
            **{f"links_{name}": value for name, value in self.links.counts.items()},
        }

    # --- what gossip wants ----------------------------------------------------------------------------------------

    def _perform(self, effect: GossipEffect) -> None:
        match effect:
            case SendDatagram(to=to, address=address, messages=messages):
                self._socket.send(to, address, messages)
            case SendFrame(to=to, addresses=addresses, messages=messages):
                is_probe = any(isinstance(message, Ping) for message in messages)
                try:
                    frame = GossipFrame(payload=encode(messages))
                except EncodeError as error:
                    # What one record provokes must not end every daemon that passes it on.
                    log.warning("gossip.frame_unsendable", to=to, reason=str(error))
                else:
                    self.links.send(to, addresses, frame, urgent=is_probe)
            case Contact(address=address):
                self.links.contact(address)
            case CloseLink(node=node):
                self.links.close(node)
            case MemberChanged():
                self._member_changed(effect)
            case MemberForgotten(node=node):
                self._records.pop(node, None)
                self._unreached.pop(node, None)
                self._nameless.pop(node, None)
                self._gate.forget(node)
                self._changed()
            case RecordChanged(node=node):
                if (change := self._nameless.pop(node, None)) is not None:
                    self._log_change(change, self.name_of(node))
                    self._remember(change.after, self.name_of(node))
                self._changed()  # before: who is told of it looks at the table
                self._on_record(node)
            case Departed(acknowledged=acknowledged):
                log.info("member.departed", acknowledged=acknowledged)
                self._departed.set()
            case Warned(code=code, text=told):
                text = self._with_names(told)
                log.warning(f"gossip.{code}", text=text)
                self._warn((code, text), text, lasts=math.inf if code in SAID_ONCE else LASTS_SECONDS)

    def _member_changed(self, change: MemberChanged) -> None:
        before, after = change.before, change.after
        name = self.name_of(after.id)
        if before is None or before.state != after.state or before.run != after.run:
            if (earlier := self._nameless.pop(after.id, None)) is not None:
                self._log_change(earlier, name)
            if name == after.id and after.state == "alive":
                self._nameless[after.id] = change
            else:
                self._log_change(change, name)
        if after.state != "left" and after.id != self._own_run.node:
            self._remember(after, name)
        elif after.state == "left":
            self._cache.update((), gone={after.id})
        self._changed()
        self._on_member(change)

    def _log_change(self, change: MemberChanged, name: str) -> None:
        after = change.after
        log.info(
            f"member.{after.state}",
            member=name,
            id=after.id,
            epoch=after.run.epoch,
            text=self._with_names(change.text),
            **({"cause": after.cause} if after.cause else {}),
        )

    def _with_names(self, text: str) -> str:
        """Gossip knows nodes by their ids alone."""

        def named(found: re.Match[str]) -> str:
            name = self.name_of(NodeId(found[0]))
            return found[0] if name == found[0] else f"{name} ({found[0]})"

        return NODE_ID_PATTERN.sub(named, text)

    def _remember(self, member: Member, name: str) -> None:
        if member.addresses and member.id not in self._parting:
            peer = CachedPeer(id=member.id, name=name, addresses=member.addresses, epoch=member.run.epoch)
            self._cache.update([peer])

    def _changed(self) -> None:
        self._version += 1
        self._on_change()

    # --- links ----------------------------------------------------------------------------------------------------

    def _is_allowed(self, node: NodeId) -> bool:
        """Whose datagrams are taken."""
        if self.leader == self._own_run.node and self._registry is not None:
            return node in self._registry or node in self._parting
        # The registry may be told us a moment later than its key is given to it.
        return node not in self._removed

    def _lets_in(self, node: NodeId, member_as_of: OrderStamp) -> bool:
        """Whose links and streams are taken. A certificate stays good after its node's removal; so one whom the
        registry lacks has been removed, unless it became a member later than that (decision 0031)."""
        if node in self._parting or node in (self._registry or ()):
            return True
        if not self._is_allowed(node) or (self._registry is not None and member_as_of <= self._registry_as_of):
            return False
        self._newcomers[node] = member_as_of
        return True

    def _is_admitted(self, node: NodeId) -> bool:
        """Who may have more than gossip: the keys, and answers."""
        return node in (self._registry if self._registry is not None else self._told_of)

    def _may_be_new_voter(self, stream: FrameStream) -> bool:
        """A newcomer may need this node's vote before anybody can tell of it (Ongaro's dissertation, §4.1)."""
        return stream.hello is not None and stream.hello.use == "raft" and not self._is_led()

    async def _stream_opened(self, run: Run, stream: FrameStream) -> None:
        if self._is_admitted(run.node) or run.node in self._parting or self._may_be_new_voter(stream):
            await self._on_bulk(run, stream)
        else:
            log.warning("bulk.refused", node=run.node)
            await stream.aclose(Goodbye(code="not_a_member", message=f"node {run.node} is not in the registry here"))

    def _hello(self, use: Use) -> Hello:
        return Hello(
            use=use,
            protocol=PROTOCOL,
            cluster_id=self.cluster_id,
            run=self._own_run,
            # Who has shown a token only is told no more than it knows.
            addresses=self.gossip.own.addresses if use != "join" else (),
            datagrams_sent=self._gate.datagrams_sent,
            key_ring_version=self.ring.version,
            gpulayer_version=__version__,
            supported_level=SUPPORTED_LEVEL,
            required_level=self._feature_level(),
        )

    def _link_up(self, hello: Hello, address: Address, is_ours: bool) -> None:
        self._gate.link_verified(hello.run, hello.datagrams_sent)
        self._say(LinkUp(run=hello.run, addresses=hello.addresses, is_ours=is_ours))
        if hello.key_ring_version > self.ring.version:
            self.links.send(hello.run.node, (), KeyRingWanted(have=self.ring.version))
        self._visited.set()
        self._on_link(hello.run.node, True)

    def _link_down(self, node: NodeId | None, address: Address | None, why: Why) -> None:
        self._say(LinkDown(node=node, address=address, why=why))
        if node is not None:
            self._on_link(node, False)

    def _frame(self, run: Run, frame: PeerFrame) -> None:
        # Neither a link is proof, nor the word of another one, who may have forgotten that this node was removed.
        is_confirmed = self.leader == run.node and isinstance(frame, OrdersConfirmed)
        if self.leader == self._own_run.node or is_confirmed:
            self._proved_wrong |= self._disowned_by
            self._disowned_by.clear()
        if is_confirmed and ((leader := self.gossip.member(run.node)) is None or leader.key_ids != _ids(self.ring)):
            self.links.send(run.node, (), KeyRingWanted(have=0))
        match frame:
            case GossipFrame(payload=payload):
                try:
                    messages = decode(payload)
                except DecodeError as error:
                    log.warning("gossip.frame_unreadable", node=run.node, reason=str(error))
                else:
                    self._say(Received(source=run, messages=messages))
            case KeyRingWanted(have=have):
                if self.ring.version > have and self._is_admitted(run.node):
                    self.links.send(run.node, (), KeyRingGiven(ring=self.ring))
            case KeyRingGiven(ring=ring):
                self._take_ring(run.node, ring)
            case _:
                self.heard(run)
                self._on_frame(run, frame)

    def heard(self, run: Run) -> None:
        """Something has come from it, over a link of whatever use."""
        self.gossip.heard_elsewhere(run, now())

    def _take_ring(self, node: NodeId, ring: KeyRing) -> None:
        if not is_usable(ring):
            log.warning("keys.not_taken", node=node, version=ring.version, reason="nothing can be sealed with them")
        elif self._is_led() or self.leader == self._own_run.node:
            if node == self.leader:
                self.set_ring(ring, is_leaders=True)
        elif self._is_admitted(node):
            self.set_ring(ring)

    def _unknown_key(self, key_id: int) -> None:
        """Somebody seals with a key that we lack: the leader has it, or whoever else has a link to us."""
        log.info("keys.unknown", key=f"{key_id:08x}")
        for node in [self.leader, *self.links.links][:4]:
            if node is not None and node != self._own_run.node:
                self.send(node, KeyRingWanted(have=self.ring.version))

    async def _doubts(self, hello: Hello, source: Address) -> Goodbye | None:
        return await clone_check.objection(hello, source, self.gossip, self._socket, self.links)

    def _duplicate(self, run: Run, at: Address) -> None:
        self._warn_duplicate(run.node, str(at))

    def _refused(self, refusal: Refusal) -> None:
        if refusal.code == "duplicate_id" and refusal.node is not None:
            self._warn_duplicate(refusal.node, str(refusal.address))
        elif refusal.code == "not_a_member" and not refusal.by_us:
            if refusal.address not in self._proved_wrong or (refusal.node is not None and refusal.node == self.leader):
                self._disowned_by.add(refusal.address)
        elif refusal.code in TOLD_REFUSALS:
            about = refusal.code, refusal.node or refusal.address.host
            self._warn(about, f"{self._with_names(refusal.text)}; {refusal.hint}" if refusal.hint else refusal.text)

    def _warn(self, about: Hashable, text: str, *, lasts: float = LASTS_SECONDS) -> bool:
        """Whether it is news."""
        return self._warnings.say(about, text, trio.current_time(), lasts=lasts)

    def _warn_duplicate(self, node: NodeId, at: str) -> None:
        then = "End the copy, or start it with --abandon-state"
        if node == self._own_run.node:
            then = "End the copy, then restart this daemon: before that nothing new is placed here"
        text = (
            f"two processes say that they are node {self.name_of(node)} ({node}), one of them at {at}: "
            f"one has a copied data directory. {then}"
        )
        is_own = node == self._own_run.node
        if self._warn(("duplicate", node), text, lasts=math.inf if is_own else LASTS_SECONDS):
            log.error("member.duplicate", node=node, at=at, text=text)
            if is_own:
                self.set_flag(DUPLICATE, True)


def _ids(ring: KeyRing) -> tuple[int, ...]:
    return tuple(key.id for key in ring.keys)

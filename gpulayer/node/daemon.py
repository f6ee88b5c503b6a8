"""The composition root: which effect of which core becomes which event of which other. The only place that knows all.

Start: this node's place in its cluster, its peers, what its sandboxes hold, then serve. Stop: tell the peers, answer
nobody any more, leave the replicas running. A crash of any part ends the daemon loudly; the shims, and so the replicas,
go on. startup.py makes one; what handlers see of it is api_backend.py.
"""

from __future__ import annotations

import json
import os
import secrets
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path

import structlog
import trio
from msgspec.structs import replace

from gpulayer import __version__
from gpulayer.api.http.application import make_app, make_peer_app
from gpulayer.api.http.server import BoundSockets, serve
from gpulayer.core.agent.core import Agent
from gpulayer.core.agent.gpu_health import Inventory
from gpulayer.core.cluster.commands import (
    AdmitNode,
    Command,
    CreateCluster,
    FoundTrust,
    RaiseFeatureLevel,
)
from gpulayer.core.cluster.feature_levels import members_of
from gpulayer.core.consensus.configuration import Config as LogConfig
from gpulayer.core.consensus.messages import Message, SendSnapshot
from gpulayer.core.gossip.messages import MemberChanged
from gpulayer.core.leader.node_loss import while_away
from gpulayer.core.orders.messages import (
    FollowOrders,
    Orders,
    OrdersAsked,
    OrdersConfirmed,
    OrdersDelta,
    OrdersDenied,
    OrderStamp,
    RegistryLearned,
    ReportAnswered,
    Reported,
)
from gpulayer.core.orders.reports import LogReport, report_of
from gpulayer.core.replica.messages import (
    AgentEffect,
    Announce,
    AttemptsFound,
    Order,
    OrdersChanged,
)
from gpulayer.model.address import Address
from gpulayer.model.errors import GpulayerError
from gpulayer.model.features import SUPPORTED_LEVEL
from gpulayer.model.ids import AttemptId, NodeId
from gpulayer.model.locations import SOCKET_NAME
from gpulayer.model.member import DISK_LOW, SLUGGISH, Run
from gpulayer.model.replica import DeviceShare
from gpulayer.node.api_backend import Facade
from gpulayer.node.config import Config, DeviceOwner
from gpulayer.node.leader.leader_loop import Leading
from gpulayer.node.leader.leader_loop import Outside as LeadersOutside
from gpulayer.node.leader.placeable import Placeable
from gpulayer.node.leader.planning import Planning
from gpulayer.node.membership.admission import Admission
from gpulayer.node.membership.certificates import Certificates
from gpulayer.node.membership.mesh import Mesh
from gpulayer.node.node_context import Place
from gpulayer.node.raft.peers import LogLinks, cluster_lives
from gpulayer.node.raft.raft_server import Standing, Voter
from gpulayer.node.rpc.peer_http import BulkRequests, PeerApi
from gpulayer.node.sd_notify import ServiceNotifier
from gpulayer.node.worker.agent_loop import AgentLoop
from gpulayer.node.worker.event_relay import EventRelay, keep_events
from gpulayer.node.worker.leader_session import Following, Ways
from gpulayer.node.worker.node_events import OwnEvents
from gpulayer.node.worker.node_record import OwnRecord
from gpulayer.node.worker.orders import SentReport
from gpulayer.runtime.accelerators.declared import declared_accelerators
from gpulayer.runtime.accelerators.device_locks import SHARED_DIRECTORIES, DeviceLocks, shared_directory
from gpulayer.runtime.accelerators.devices import Devices
from gpulayer.runtime.accelerators.exclude import is_excluded
from gpulayer.runtime.accelerators.nvml import pci_gpus
from gpulayer.runtime.host.detect import detect_host
from gpulayer.runtime.host.load import disk_free_mib
from gpulayer.runtime.net.frame_stream import FrameStream
from gpulayer.runtime.net.peer_sockets import PeerSockets
from gpulayer.runtime.observe.lag import LagMonitor
from gpulayer.runtime.pki import x509
from gpulayer.runtime.pki.keystore import TrustFiles
from gpulayer.runtime.process.supervisor import Supervisor
from gpulayer.runtime.storage.data_dir import DataDir, Membership, atomic_write, membership, note_membership
from gpulayer.runtime.storage.event_store import EventStore
from gpulayer.runtime.storage.known_devices import KnownDevices
from gpulayer.runtime.storage.order_store import FILE_NAME as ORDERS_NAME
from gpulayer.runtime.storage.order_store import open_order_store
from gpulayer.runtime.storage.peer_cache import PeerCache
from gpulayer.runtime.ticks import next_look
from gpulayer.runtime.timing import gossip_profile
from gpulayer.runtime.watch import Watch
from gpulayer.wire.peer.messages import (
    CertificateGiven,
    CertificateWanted,
    EventsKept,
    EventsOffered,
    EventsTold,
    HostTryAnswered,
    HostTryWanted,
    JoinForwardAnswered,
    JoinForwarded,
    JoinRejected,
    PeerFrame,
)

log = structlog.get_logger()

# How long the last answers may take once the daemon was told to stop; systemd waits much longer (TimeoutStopSec).
SHUTDOWN_SECONDS = 3.0
# One election. Whoever does not take over by then finds out by itself that this node is gone.
HAND_OVER_SECONDS = 0.5
# A node that is the only voter leads within milliseconds of its start, unless its log is long or its disk slow.
ALONE_SECONDS = 30.0
# What nodes ask of a leader between its election and its first commit: one question each.
EARLY_MAX = 8192
# Supervision that has not turned for so long gets nothing new.
SLUGGISH_SECONDS = 5.0
SLUGGISH_LOOKS_SECONDS = 1.0
DISK_LOOKS_SECONDS = 1.0


class Daemon:
    """One node, running: made, then `run` once."""

    def __init__(
        self, config: Config, data: DataDir, voter: Voter, events: EventStore, nofile: tuple[int, int]
    ) -> None:
        """`voter`: with its log open, if one lies here. `nofile`: what its runs get as their limits of open files."""
        self._config, self._data, self._events = config, data, events
        self._node: NodeId = data.node_id
        self._run = Run(node=data.node_id, epoch=data.epoch, run_id=secrets.randbits(63))
        self._nursery: trio.Nursery | None = None
        self._view: Watch[int] = Watch(0)
        self._lag = LagMonitor()

        self._place = Place(data.node_id, voter, to_self=lambda frame: self._peer_frame(self._run, frame))
        self._placeable = Placeable(self._node, self._place, table=lambda: self.facade.table())
        self._log_links: LogLinks | None = None
        self._planning = Planning(voter, tell=lambda text: self._own_events.tell_of_plan(text))
        voter.outside = replace(
            voter.outside,
            on_plan=self._planning.look_over,
            send=self._send_to_member,
            send_snapshot=self._send_snapshot,
            on_members=self._members_changed,
        )
        self._early: list[tuple[NodeId, PeerFrame]] = []
        self._relay: EventRelay | None = None
        self._peer_api: PeerApi | None = None
        self._peers_served = trio.Event()
        self._registry_heard: RegistryLearned | None = None
        self._trust = TrustFiles(data.path)
        self._certificates = Certificates(node=self._node, config=config, files=self._trust, place=self._place)

        self._agent = Agent(self._node, config.advertise)
        self._agent_loop = AgentLoop(self._agent, perform=self._perform, on_stepped=lambda: self._own_record.say())
        self._assigned: tuple[Mapping[AttemptId, Order], Mapping[AttemptId, tuple[DeviceShare, ...]]] | None = None
        cards = pci_gpus()
        known = self._place.state.nodes.get(self._node)
        self._known_devices = KnownDevices(data.path)
        owner = config.shares_devices_with or DeviceOwner(data_dir=data.path, node_id=self._node)
        self._attempts_found = trio.Event()
        self._devices = Devices(
            inventory=Inventory(
                declared=declared_accelerators(config.accelerators, node_id=owner.node_id),
                known=known.capabilities.accelerators if known is not None else self._known_devices.accelerators,
                is_excluded=lambda device: is_excluded(device, config.devices_excluded),
                foreign_processes=config.foreign_processes,
            ),
            locks=DeviceLocks(_lock_directory(), owner.data_dir),
            assigned=self._assigned_devices,
            changed=lambda: self._own_record.say(),
            cards=cards,
            attempts_found=self._attempts_found,
        )
        self._supervisor = Supervisor(
            data_dir=data.path,
            node_id=self._node,
            node_name=config.name,
            advertise=config.advertise,
            emit=self._agent_loop.put_nowait,
            log_max_bytes=config.log_max_bytes,
            log_keep=config.log_keep,
            cgroups=config.cgroups,
            base_env=os.environ,
            volumes=dict(config.volumes),
            devices=self._devices,
            gpu_ids=config.gpu_ids,
            ports=config.service_ports,
            nofile=nofile,
            wanted=lambda: self._place.orders,
            is_withdrawn=self._place.is_withdrawn,
            tethered=config.tethered,
        )

        self._own_record = OwnRecord(
            node=self._node,
            config=config,
            data_dir=data.path,
            host=detect_host(data.path),
            cards=cards,
            devices=self._devices,
            statuses=self._agent.statuses,
            place=self._place,
            on_said=self._bump,
        )
        self._own_events = OwnEvents(events, node=self._node, name=config.name, epoch=data.epoch)
        self.facade = Facade(
            config=config,
            data=data,
            place=self._place,
            own_record=self._own_record,
            placeable=self._placeable,
            planning=self._planning,
            certificates=self._certificates,
            agent=self._agent,
            supervisor=self._supervisor,
            devices=self._devices,
            events=events,
            view=self._view,
            lag=self._lag,
        )

    # --- life ---------------------------------------------------------------------------------------------------

    async def run(self, sockets: BoundSockets, peers: PeerSockets | None, notifier: ServiceNotifier) -> None:
        """Until the facade's `stop_requested`. Replicas are adopted before anyone is served, so that the first answer
        is true. `peers`: None for a node that is alone for good."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            if sockets.port is not None:
                self._own_record.api_address = Address(self._config.advertise, sockets.port)
            await nursery.start(self._devices.run)
            await self._own_record.look_at_volumes()
            await self._take_its_place(nursery, peers)
            if self._is_alone and self._place.voter.missing:
                self._own_events.tell_of_log(self._place.voter.missing)
            mesh = self._place.mesh
            await nursery.start(self._supervisor.run)
            found = await self._supervisor.find_attempts()
            self._attempts_found.set()
            self._agent_loop.put_nowait(AttemptsFound(found=found))
            self._supervisor.start_events()
            nursery.start_soon(self._agent_loop.run)
            # What runs is looked after by now. Whoever asks what there is should not hear of half a host.
            await self._look_at_devices()
            shutdown = trio.Event()
            if mesh is not None:
                self._peer_api = PeerApi(make_peer_app(self.facade), shutdown)
                self._peers_served.set()
                await nursery.start(mesh.run)
                nursery.start_soon(self._certificates.run)
                nursery.start_soon(self._look_whether_sluggish, mesh)
                nursery.start_soon(self._look_whether_disk_is_low, mesh)
            nursery.start_soon(self._own_record.run)
            nursery.start_soon(self._lag.run)
            nursery.start_soon(self._planning.run)
            nursery.start_soon(self._known_devices.run, lambda: self._devices.inventory.accelerators)
            nursery.start_soon(self._placeable.run)
            await nursery.start(self._follow_standing)
            if self._is_alone:
                # Nobody else can answer in its place.
                with trio.move_on_after(ALONE_SECONDS):
                    while not (self._place.leads and self._following.is_current) and self._place.voter.failed is None:
                        await self.facade.wait_for_change(self._view.value)
            served = trio.Event()
            port = await nursery.start(self._serve, sockets, shutdown, served)
            api = str(Address(self._config.bind, port)) if port is not None else str(self._data.path / SOCKET_NAME)
            self._write_address(port)
            self.facade.is_ready = True
            self._bump()
            log.info(
                "daemon.ready",
                node=self._config.name,
                api=api,
                **({"peers": str(Address(self._config.advertise, peers.port))} if peers is not None else {}),
                data_dir=str(self._data.path),
                adopted=sum(1 for attempt in found if attempt.shim_alive),
                pid=os.getpid(),
                version=__version__,
            )
            notifier.send("READY=1", f"STATUS=serving on {api}")
            if notifier.watchdog_interval_seconds is not None:
                nursery.start_soon(_feed_watchdog, notifier)
            await self.facade.stop_requested.wait()
            notifier.send("STOPPING=1")
            specs = [order.spec for order in self._place.orders.values()]
            others = sum(not node.is_self and node.state != "left" for node in self.facade.table().nodes.values())
            hint = while_away(specs, others=others)
            log.info("daemon.stopping", replicas_left_running=len(specs), **({"hint": hint} if hint else {}))
            if mesh is not None and not self.facade.has_left:
                await self._hand_over()
                await mesh.say_restarting()
            shutdown.set()
            with trio.move_on_after(SHUTDOWN_SECONDS):
                await served.wait()
            nursery.cancel_scope.cancel()

    async def _take_its_place(self, nursery: trio.Nursery, peers: PeerSockets | None) -> None:
        """Its copy of the log, its orders, and the circle of those that this node talks to."""
        voter = self._place.voter
        if (noted := membership(self._data.path)) is not None and noted.is_needless:
            raise cluster_lives()
        nursery.start_soon(voter.run)
        if self._is_alone:
            await self._found(closes_the_circle=peers is not None)
        member = membership(self._data.path)
        first = NodeId(member.voter) if member is not None and member.voter else None
        store, recovered = open_order_store(self._data.path)
        for text in recovered.warnings:
            log.warning("orders.recovered", text=text)
        heard = recovered.heard
        self._place.following = Following(
            store,
            heard,
            own=self._node,
            first=first,
            ways=Ways(
                send=self._place.send,
                reach=self._place.reach,
                voters=self._place.voters,
                on_leader=self._leader_changed,
            ),
            on_orders=self._follow_orders,
            on_registry=self._registry_learned,
            found=self._agent.found_here,
            on_lease=self._supervisor.renew_leases,
        )
        if peers is not None:
            assert member is not None, "founded or joined before"
            if heard is not None and heard.registry:
                self._registry_heard = RegistryLearned(nodes=frozenset(heard.registry), stamp=heard.stamp)
            await self._meet(nursery, peers, member, first)
        await nursery.start(self._following.run)

    async def _meet(self, nursery: trio.Nursery, peers: PeerSockets, member: Membership, first: NodeId | None) -> None:
        self._relay = EventRelay(self._events, self._node, self._tell_keeper)
        nursery.start_soon(self._relay.run)
        mesh = Mesh(
            own=self._run,
            name=self._config.name,
            cluster_id=member.cluster_id,
            advertise=self._config.advertise,
            sockets=peers,
            trust=self._trust,
            ring=self._trust.read(self._node).key_ring,
            cache=PeerCache(self._data.path / "peers.json"),
            seeds=self._config.seeds,
            # Who leads turns away whom its registry lacks; that of one who has only led last may be old.
            leader=first if first != self._node or self._is_alone else None,
            entropy=secrets.token_bytes(64),
            profile=gossip_profile(),
            on_frame=self._peer_frame,
            on_link=self._link_changed,
            on_member=self._member_changed,
            on_record=self._record_changed,
            on_change=self._bump,
            on_join=self._following.admit,
            on_bulk=self._serve_peer,
            is_led=lambda: self._following.is_current,
            feature_level=lambda: self._place.voter.last_known.feature_level,
        )
        mesh.set_ring(self._place.state.key_ring)
        self._place.mesh, self._place.bulk = mesh, BulkRequests(mesh.open_stream)
        self._tell_registry()
        self._log_links = LogLinks(
            self._place.voter,
            path=self._data.path / "voters.json",
            open_stream=partial(mesh.open_stream, use="raft"),
            note=self._note_log,
            has_leader=lambda: self._following.is_current,
            heard=mesh.heard,
            is_restored=member.is_restored,
            note_needless=lambda: self._note(lambda known: replace(known, is_needless=True)),
        )
        nursery.start_soon(self._place.bulk.run)
        await nursery.start(mesh.listen)
        # Before anything that runs here is looked after: what it has to do is done there.
        await mesh.make_sure_of_itself()
        await nursery.start(self._log_links.run)

    async def _hand_over(self) -> None:
        """So that nobody notices that this daemon is restarted."""
        voter = self._place.voter
        if self._place.leads and not voter.is_alone:
            voter.hand_over()
            with trio.move_on_after(HAND_OVER_SECONDS):
                await voter.standing.wait_for(lambda standing: standing.role != "leader")

    @property
    def _following(self) -> Following:
        assert self._place.following is not None, "before its peers"
        return self._place.following

    @property
    def _is_alone(self) -> bool:
        """Whether it can agree with itself, and nobody else is needed."""
        agreement = self._place.voter.agreement
        return agreement is not None and agreement.consensus.config.voters == {self._node}

    async def _found(self, *, closes_the_circle: bool) -> None:
        """What the log begins with: the cluster, its authority and first key, this node."""
        voter = self._place.voter
        await voter.standing.wait_for(lambda standing: standing.is_settled or standing.role == "failed")
        if voter.failed is not None:
            raise voter.failed
        known = voter.state.value.nodes.get(self._node)
        if known is None:  # nothing runs here that would wait for it
            self._attempts_found.set()
            await self._look_at_devices()
        if not voter.state.value.cluster_id:
            # What another cluster had ordered is nobody's word here.
            (self._data.path / ORDERS_NAME).unlink(missing_ok=True)
            await self._own_record.pin(SUPPORTED_LEVEL)
            await voter.propose(CreateCluster(cluster_id="c-" + secrets.token_hex(8), feature_level=SUPPORTED_LEVEL))
        state = voter.state.value
        if closes_the_circle and state.authority is None:
            key = x509.new_gossip_key(secrets.token_bytes(32), state.time_utc)
            await voter.propose(FoundTrust(authority=x509.new_authority(state.cluster_id), key=key))
        wanted = AdmitNode(
            node=self._node,
            name=self._config.name,
            advertise=self._config.advertise,
            capabilities=known.capabilities if known is not None else self._own_record.capabilities(),
        )
        if known is None or (known.name, known.advertise) != (wanted.name, wanted.advertise):
            await voter.propose(wanted)
        self._note_membership(voter.state.value.cluster_id)
        if closes_the_circle:
            self._certificates.certify_self(voter.state.value)
        await self._raise_level_if_only_member()

    async def _raise_level_if_only_member(self) -> None:
        """Raise the feature level of an upgraded single-node cluster before its first request is served."""
        voter = self._place.voter
        if voter.state.value.feature_level >= SUPPORTED_LEVEL or members_of(voter.state.value) != {self._node}:
            return
        try:
            await self._own_record.pin(SUPPORTED_LEVEL)
            await voter.propose(RaiseFeatureLevel(level=SUPPORTED_LEVEL, nodes=frozenset({self._node})))
        except GpulayerError as error:
            # A full disk must not stop supervision (P10). The leader retries.
            log.warning("feature_level.not_raised", reason=error.message, hint=error.hint)

    async def _serve(
        self,
        sockets: BoundSockets,
        shutdown: trio.Event,
        served: trio.Event,
        *,
        task_status: trio.TaskStatus[int | None],
    ) -> None:
        tls = self._certificates.api_tls if sockets.needs_tls else None
        try:
            await serve(
                make_app(self.facade, trusted=True),
                make_app(self.facade, trusted=False, over_tls=tls is not None) if sockets.tcp is not None else None,
                sockets,
                shutdown=shutdown,
                tls=tls,
                task_status=task_status,
            )
        finally:
            served.set()

    def _write_address(self, port: int | None) -> None:
        """Where the API is, for whoever looks into the data directory. A full disk must not keep the daemon from its
        replicas for that (P10); what an earlier daemon wrote would be wrong."""
        path = self._data.path / "api.json"
        if port is None:
            return
        try:
            atomic_write(path, json.dumps({"host": self._config.bind, "port": port}).encode())
        except OSError as error:
            log.warning("api.address_not_written", path=str(path), reason=error.strerror)
            with suppress(OSError):
                path.unlink(missing_ok=True)

    def _note_membership(self, cluster_id: str) -> None:
        try:
            known = membership(self._data.path) or Membership(cluster_id=cluster_id, voter=self._node)
            note_membership(self._data, replace(known, name=self._config.name))
        except OSError as error:
            log.warning("cluster.not_noted", path=str(self._data.path), reason=error.strerror)

    async def _look_at_devices(self) -> None:
        with trio.move_on_after(self._config.first_look_seconds):
            await self._devices.first_look()

    async def _look_whether_sluggish(self, mesh: Mesh) -> None:
        """Gossip that is alive must not hide a supervision that stands still."""
        was_sluggish = False
        while True:
            await next_look(SLUGGISH_LOOKS_SECONDS)
            waits = max(self._agent_loop.waits_seconds(), self._supervisor.listeners_checked_seconds_ago())
            is_sluggish = waits > SLUGGISH_SECONDS
            if is_sluggish != was_sluggish:
                log.warning("daemon.sluggish" if is_sluggish else "daemon.not_sluggish_any_more")
                mesh.set_flag(SLUGGISH, is_sluggish)
                was_sluggish = is_sluggish

    async def _look_whether_disk_is_low(self, mesh: Mesh) -> None:
        """What cannot even be prepared fails at once, so that a node without room would take all that is queued."""
        was_low = False
        while True:
            await next_look(DISK_LOOKS_SECONDS)
            free_mib = disk_free_mib(self._data.path)
            # A quarter more until it is well again, so that what comes and goes is not told each time.
            least_mib = self._config.disk_free_min_mib * (1.25 if was_low else 1.0)
            is_low = free_mib is not None and free_mib < least_mib
            if is_low != was_low:
                log.warning(
                    "disk.low" if is_low else "disk.not_low_any_more", path=str(self._data.path), free_mib=free_mib
                )
                mesh.set_flag(DISK_LOW, is_low)
                was_low = is_low

    def _bump(self) -> None:
        self._view.set(self._view.value + 1)

    # --- the log ----------------------------------------------------------------------------------------------------

    async def _follow_standing(self, task_status: trio.TaskStatus[None]) -> None:
        """Leads when it is its turn, and follows whoever does else. For good."""
        voter, seen = self._place.voter, Standing(why="not looked at yet")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._follow_state)
            task_status.started()
            while True:
                standing = await voter.standing.wait_for(lambda value, seen=seen: value is not seen)  # type: ignore[misc]
                seen, leading = standing, self._place.leading
                if leading is not None and not (standing.is_settled and standing.term == leading.term):
                    self._place.leading = None
                    leading.end(standing.leader)
                    leading.scope.cancel()
                    log.info("leader.ended", term=leading.term, reason=standing.why)
                if standing.is_settled and self._place.leading is None:
                    await nursery.start(self._lead)
                self._following.agreed(standing.leader if standing.role in ("leader", "follower") else None)
                mesh = self._place.mesh
                if standing.role == "none" and mesh is not None and mesh.leader == self._node:
                    mesh.follow(None)  # it led once, and its log is lost, or no longer its own
                self._own_record.say()

    async def _lead(self, task_status: trio.TaskStatus[None]) -> None:
        voter, place = self._place.voter, self._place
        leading = Leading(
            voter,
            observed_seconds=self._config.observed_seconds,
            admission=self._admission() if place.mesh is not None else None,
            planner=self._planning.planner,
            outside=LeadersOutside(
                table=lambda: self.facade.table(),
                placeable=self._placeable.now,
                leaving=self._placeable.leaving,
                distrusted=lambda: self._log_links.distrusted if self._log_links is not None else (),
                send=place.send,
                tell_all=place.tell_all,
                answers=place.answers,
                keys_held=place.keys_held,
                sights=place.sights,
                host_answers=place.host_answers,
                daemon_answers=place.daemon_answers,
                tell_of_brake=self._own_events.tell_of_brake,
                tell_of_hosts=lambda: self._own_record.say(),
            ),
        )
        with leading.scope:
            async with trio.open_nursery() as nursery:
                await nursery.start(leading.run)
                place.leading = leading
                log.info("leader.begun", term=leading.term)
                self._own_record.tell_leader()
                if place.mesh is not None:
                    self._tell_registry()
                    place.mesh.expel_strangers()
                    place.mesh.set_ring(place.state.key_ring, is_leaders=True)
                    self._own_events.tell_kept(place.mesh.name_of)
                    if len(self.facade.state.nodes) > 1:
                        self._own_events.tell_of_lead(leading.term)
                    for node in place.mesh.gossip.members():
                        self._record_changed(node)
                self._placeable.look()
                early, self._early = self._early, []
                for node, frame in early:
                    leading.from_peer(node, frame)
                task_status.started()

    async def _follow_state(self) -> None:
        """A newer state of the log that lies here."""
        seen = None
        while True:
            before = seen
            seen = state = await self._place.voter.state.wait_for(lambda value, seen=seen: value is not seen)  # type: ignore[misc]
            if self._place.leads and (before is None or before.nodes is not state.nodes):
                self._own_record.say()  # which tells everybody of the marks
            self._tell_registry()
            mesh = self._place.mesh
            if mesh is not None and state.nodes:
                mesh.set_ring(state.key_ring)
            self._bump()

    def _leader_changed(self, leader: NodeId | None) -> None:
        if self._place.mesh is not None:
            self._place.mesh.follow(leader)
            if self._relay is not None:
                self._relay.link(leader is not None and leader != self._node)
        if leader is not None:
            self._note_leader(leader)
            if leader != self._node:
                self._own_events.leader_named(leader)
        self._bump()

    def _registry_learned(self, learned: RegistryLearned) -> None:
        self._registry_heard = learned
        self._tell_registry()

    def _tell_registry(self) -> None:
        """The later of the leader's word and this node's log. Of a leader that is no member here no log is taken."""
        mesh, state, heard = self._place.mesh, self._place.state, self._registry_heard
        if mesh is None:
            return
        registry = {id: node.name for id, node in state.nodes.items()}
        as_of = OrderStamp.of(state)
        if heard is not None and (not registry or heard.stamp > as_of) and not self._place.voter.leads:
            registry, as_of = {id: registry.get(id) or mesh.name_of(id) for id in heard.nodes}, heard.stamp
        if registry:
            mesh.set_registry(registry, as_of)

    def _admission(self) -> Admission:
        voter = self._place.voter
        return Admission(
            voter=self._node,
            voter_name=self._config.name,
            advertise=self._config.advertise,
            state=lambda: voter.state.value,
            propose=voter.propose,
            answers=self._place.answers,
            peers=self._place.peers,
        )

    def _send_to_member(self, node: NodeId, message: Message) -> None:
        if self._log_links is not None:
            self._log_links.links.send(node, message)

    async def _send_snapshot(self, wanted: SendSnapshot, blob: bytes) -> bool:
        return self._log_links is not None and await self._log_links.send_snapshot(wanted, blob)

    def _members_changed(self, config: LogConfig, has_log: bool) -> None:
        if self._log_links is not None:
            self._log_links.members_changed(config, has_log)
        self._own_record.say()

    def _note_log(self, has_log: bool, copies: int) -> None:
        def noted(known: Membership) -> Membership:
            is_restored = known.is_restored and has_log and not copies
            return replace(known, is_voter=has_log, copies=copies, is_restored=is_restored)

        self._note(noted)

    def _note_leader(self, leader: NodeId) -> None:
        self._note(lambda known: replace(known, voter=leader))

    def _note(self, change: Callable[[Membership], Membership]) -> None:
        """Where the next start begins."""
        known = membership(self._data.path)
        try:
            if known is not None and not self.facade.has_left:
                note_membership(self._data, change(known))
        except OSError as error:
            log.warning("cluster.not_noted", path=str(self._data.path), reason=error.strerror)

    # --- orders and what becomes of them ----------------------------------------------------------------------------

    def _follow_orders(self, told: FollowOrders) -> None:
        self._agent_loop.put_nowait(OrdersChanged(orders=told.orders, is_current=told.is_current))

    def _assigned_devices(self) -> Mapping[AttemptId, tuple[DeviceShare, ...]]:
        """What of this node's devices is held by orders. Asked every second, so it is made once for all of them."""
        orders = self._place.orders
        if self._assigned is None or self._assigned[0] is not orders:
            found = {id: order.assignment.devices for id, order in orders.items() if order.assignment.devices}
            self._assigned = orders, found
        return self._assigned[1]

    def _perform(self, effect: AgentEffect) -> None:
        report, done = report_of(effect), effect.effect
        if report is not None:
            self._report(report)
        elif isinstance(done, Announce):
            # The end of what was ordered is told by the log, among the other things that are agreed.
            is_told = done.kind in ("replica.ended", "replica.refused") and effect.order is not None
            self._own_events.announce(effect.attempt, done, to_feed=not is_told)
        else:
            self._supervisor.perform(effect)

    def _report(self, command: LogReport) -> None:
        """In the order of the effects: a release that overtakes its end would be refused."""
        assert self._nursery is not None
        self._nursery.start_soon(self._report_answered, command, self._following.report_nowait(command))

    async def _report_answered(self, command: Command, sent: SentReport) -> None:
        try:
            await sent.wait()
        except GpulayerError as error:
            # The agent says it again while the log does not show it.
            log.warning("report.not_committed", report=repr(command)[:200], reason=error.message)

    # --- peers --------------------------------------------------------------------------------------------------------

    def _peer_frame(self, run: Run, frame: PeerFrame) -> None:
        """What another node says, or this one to itself."""
        is_of_leader = run.node == self._place.leader
        match frame:
            case CertificateGiven() if is_of_leader:
                assert self._nursery is not None, "peers come while it runs"
                self._nursery.start_soon(self._certificates.take, frame)
            case EventsOffered() | EventsTold():
                if self._place.leads:
                    self._place.send(run.node, keep_events(self._events, run.node, frame))
            case EventsKept():
                if self._relay is not None and is_of_leader:
                    self._relay.kept(frame)
            case HostTryWanted(node=node):
                assert self._nursery is not None, "peers come while it runs"
                if is_of_leader:
                    self._nursery.start_soon(self._try_host, run.node, node)
            case OrdersAsked() | Reported() | JoinForwarded() | CertificateWanted() if not self._place.leads:
                self._not_leading(run.node, frame)
            case Orders(stamp=stamp) | OrdersDelta(stamp=stamp) | OrdersConfirmed(stamp=stamp) if (
                run.node != self._node and self._log_links is not None and self._log_links.may_refuse(stamp.generation)
            ):
                log.debug("orders.of_another_generation", node=run.node)  # asked for again
            case _:
                leading = self._place.leading
                if not self._following.from_peer(run.node, frame) and not (
                    leading is not None and leading.from_peer(run.node, frame)
                ):
                    log.debug("peer.frame_unexpected", node=run.node, frame=type(frame).__name__)

    def _not_leading(self, node: NodeId, frame: OrdersAsked | Reported | JoinForwarded | CertificateWanted) -> None:
        standing = self._place.voter.standing.value
        if standing.role == "leader" and len(self._early) < EARLY_MAX:
            self._early.append((node, frame))  # it begins in a moment
            return
        leader = self._place.leader
        match frame:
            case OrdersAsked(serial=serial):
                self._place.send(node, OrdersDenied(serial=serial, leader=leader))
            case Reported(serial=serial):
                text = "this node does not lead"
                self._place.send(node, ReportAnswered(serial=serial, code="unreachable", message=text))
            case JoinForwarded(serial=serial):
                answer = JoinRejected(code="no_leader", message="who was asked leads no more", hint="it is tried again")
                self._place.send(node, JoinForwardAnswered(serial=serial, answer=answer))
            case CertificateWanted():
                pass  # it asks again

    async def _try_host(self, leader: NodeId, node: NodeId) -> None:
        """For a leader that doubts it."""
        has_answered = await self._place.host_answers(node)
        self._place.send(leader, HostTryAnswered(node=node, has_answered=has_answered))

    def _tell_keeper(self, frame: EventsOffered | EventsTold) -> None:
        leader = self._place.leader
        if leader is not None and leader != self._node:
            self._place.send(leader, frame)

    def _link_changed(self, node: NodeId, is_up: bool) -> None:
        self._following.link(node, is_up)
        if self._place.leading is not None:
            self._place.leading.link(node, is_up)
        if self._relay is not None and node == self._place.leader:
            self._relay.link(is_up)

    def _member_changed(self, change: MemberChanged) -> None:
        node = change.after.id
        self._record_changed(node)
        if change.after.state == "dead":
            self._place.voter.unreachable(node, refused=False)
        mesh = self._place.mesh
        if mesh is None or node == self._node:
            return
        if self._place.leading is not None:
            self._place.leading.members_changed()
            self._own_events.tell_of_member(change, mesh.name_of, host_answers=self._place.leading.host_answers(node))
        elif self._place.leader in (None, node, self._node):  # it has been elected, and begins in a moment
            self._own_events.keep_of_member(change)

    def _record_changed(self, node: NodeId) -> None:
        leading, mesh = self._place.leading, self._place.mesh
        if leading is not None and mesh is not None and node != self._node:
            member, record = mesh.gossip.member(node), mesh.record(node)
            is_heard = member is not None and member.state == "alive" and not mesh.gossip.is_stale(node)
            statuses = {attempt: said.status for attempt, said in record.replicas.items()}
            leading.node_said(node, record.facts, statuses, is_heard=is_heard)
            self._placeable.look()

    async def _serve_peer(self, run: Run, stream: FrameStream) -> None:
        if stream.hello is not None and stream.hello.use == "raft":
            assert self._log_links is not None
            await self._log_links.serve(run, stream)
            return
        await self._peers_served.wait()
        assert self._peer_api is not None
        await self._peer_api.serve(run, stream)


def _lock_directory() -> Path:
    """Where there is none, no GPU can be locked, which each says for itself; everything else works."""
    try:
        return shared_directory()
    except GpulayerError as error:
        log.warning("device_locks.no_directory", reason=error.message, hint=error.hint)
        return Path(SHARED_DIRECTORIES[0])


async def _feed_watchdog(notifier: ServiceNotifier) -> None:
    """Said from the event loop that does everything else: a daemon whose loop hangs is restarted, its replicas stay."""
    assert notifier.watchdog_interval_seconds is not None
    while True:
        notifier.send("WATCHDOG=1")
        await trio.sleep(notifier.watchdog_interval_seconds)

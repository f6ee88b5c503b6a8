"""Build a node's components, connect them, and start and stop them in order.

Start: open the log and the peer links, adopt the running replicas, then serve. Stop: notify the peers, stop serving,
and leave the replicas running. A crash in any task ends the daemon; the shims and their replicas survive it.
startup.py creates the daemon, and api_backend.py is the API's view of it.
"""

from __future__ import annotations

import json
import os
import secrets
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path

import structlog
import trio
from msgspec.structs import replace

from gpulayer import __version__
from gpulayer.api.http.application import make_app, make_peer_app
from gpulayer.api.http.server import BoundSockets, serve
from gpulayer.api.remote.usage_gaps import keep_filling_gaps
from gpulayer.core.agent.core import Agent
from gpulayer.core.agent.gpu_health import Inventory
from gpulayer.core.agent.gpu_mask import masks_of
from gpulayer.core.consensus.configuration import Config as LogConfig
from gpulayer.core.consensus.messages import Message, SendSnapshot
from gpulayer.core.leader.node_loss import while_away
from gpulayer.core.orders.messages import FollowOrders, RegistryLearned
from gpulayer.core.orders.reports import LogReport, merged, report_of
from gpulayer.core.replica.messages import AgentEffect, Announce, AttemptsFound, Order, OrdersChanged
from gpulayer.model.address import Address
from gpulayer.model.errors import GpulayerError
from gpulayer.model.ids import AttemptId, NodeId
from gpulayer.model.locations import SOCKET_NAME
from gpulayer.model.member import Run
from gpulayer.model.replica import DeviceShare
from gpulayer.node.activity.monitor import ActivityMonitor
from gpulayer.node.api_backend import Facade
from gpulayer.node.bootstrap import bootstrap, raise_level_if_only_member
from gpulayer.node.bundle_upkeep import evict_chunks, restore_copies
from gpulayer.node.config import Config, DeviceOwner
from gpulayer.node.gateway.catalog_store import CatalogStore
from gpulayer.node.gateway.manager import Gateway
from gpulayer.node.leader.leadership import Leadership
from gpulayer.node.leader.placeable import Placeable
from gpulayer.node.leader.planning import Planning
from gpulayer.node.membership.certificates import Certificates
from gpulayer.node.membership.membership_file import MembershipFile
from gpulayer.node.membership.mesh import Mesh
from gpulayer.node.node_context import NodeContext
from gpulayer.node.raft.peers import RaftPeers, cluster_lives
from gpulayer.node.raft.raft_server import RaftServer
from gpulayer.node.rpc.peer_http import BulkRequests, PeerApi
from gpulayer.node.rpc.peer_router import PeerRouter
from gpulayer.node.sd_notify import ServiceNotifier
from gpulayer.node.worker.agent_loop import AgentLoop
from gpulayer.node.worker.event_relay import EventRelay
from gpulayer.node.worker.health_flags import watch_disk, watch_supervision
from gpulayer.node.worker.leader_session import LeaderSession, SessionTransport
from gpulayer.node.worker.node_events import NodeEvents
from gpulayer.node.worker.node_record import OwnRecord
from gpulayer.runtime.accelerators.declared import declared_accelerators
from gpulayer.runtime.accelerators.device_locks import SHARED_DIRECTORIES, DeviceLocks, shared_directory
from gpulayer.runtime.accelerators.devices import Devices
from gpulayer.runtime.accelerators.exclude import is_excluded
from gpulayer.runtime.accelerators.nvml import pci_gpus
from gpulayer.runtime.host.detect import detect_host
from gpulayer.runtime.net.peer_sockets import PeerSockets
from gpulayer.runtime.observe.lag import LagMonitor
from gpulayer.runtime.pki.keystore import TrustFiles
from gpulayer.runtime.pki.secret_keys import SecretKeys
from gpulayer.runtime.process.account_lookup import AccountSettings
from gpulayer.runtime.process.supervisor import Supervisor
from gpulayer.runtime.storage.data_dir import DataDir, Membership, atomic_write, membership
from gpulayer.runtime.storage.event_store import EventStore
from gpulayer.runtime.storage.known_devices import KnownDevices
from gpulayer.runtime.storage.order_store import open_order_store
from gpulayer.runtime.storage.peer_cache import PeerCache
from gpulayer.runtime.storage.usage_ledger import UsageLedger
from gpulayer.runtime.timing import gossip_profile
from gpulayer.runtime.watch import Watch
from gpulayer.wire.peer.messages import CatalogGiven

log = structlog.get_logger()

# Time for in-flight requests at shutdown. systemd waits much longer (TimeoutStopSec).
SHUTDOWN_SECONDS = 3.0
# A sole voter becomes leader within milliseconds, unless its log is long or its disk is slow.
ALONE_SECONDS = 30.0


class Daemon:
    """One node. Call `run` once."""

    def __init__(
        self,
        config: Config,
        data: DataDir,
        raft: RaftServer,
        events: EventStore,
        usage: UsageLedger,
        nofile: tuple[int, int],
    ) -> None:
        """The Raft log must be open if the node has one. `nofile` is the open-files limit for replicas."""
        self._config, self._data, self._events = config, data, events
        self._node: NodeId = data.node_id
        self._run = Run(node=data.node_id, epoch=data.epoch, run_id=secrets.randbits(63))
        self._nursery: trio.Nursery | None = None
        self._view: Watch[int] = Watch(0)
        self._lag = LagMonitor()

        self._context = NodeContext(
            data.node_id, raft, to_self=lambda frame: self._router.route_frame(self._run, frame)
        )
        self._placeable = Placeable(self._node, self._context, table=lambda: self.facade.table())
        self._planning = Planning(raft, report=lambda text: self._own_events.report_plan_difference(text))
        raft.callbacks = replace(
            raft.callbacks,
            on_plan=self._planning.audit,
            send=self._send_to_member,
            send_snapshot=self._send_snapshot,
            on_members=self._members_changed,
        )
        self._trust = TrustFiles(data.path)
        self._certificates = Certificates(node=self._node, config=config, files=self._trust, context=self._context)

        self._agent = Agent(self._node, config.advertise)
        self._agent_loop = AgentLoop(self._agent, perform=self._perform, on_stepped=lambda: self._own_record.publish())
        self._reports: list[LogReport] = []
        self._assigned: tuple[Mapping[AttemptId, Order], Mapping[AttemptId, tuple[DeviceShare, ...]]] | None = None
        cards = pci_gpus()
        known = self._context.state.nodes.get(self._node)
        self._known_devices = KnownDevices(data.path)
        owner = config.shares_devices_with or DeviceOwner(data_dir=data.path, node_id=self._node)
        self._attempts_found = trio.Event()
        self._devices = Devices(
            inventory=Inventory(
                declared=declared_accelerators(config.accelerators, node_id=owner.node_id),
                known=known.capabilities.accelerators if known is not None else self._known_devices.accelerators,
                is_excluded=lambda device: is_excluded(device, config.devices_excluded),
                masks=masks_of(os.environ),
                foreign_processes=config.foreign_processes,
                forgets_missing=config.forgets_missing_devices,
            ),
            locks=DeviceLocks(_lock_directory(), owner.data_dir),
            assigned=self._assigned_devices,
            changed=lambda: self._own_record.publish(),
            cards=cards,
            attempts_found=self._attempts_found,
        )
        self._secret_keys = SecretKeys(config.name, config.secrets_keys)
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
            node_env=dict(config.env),
            secret_keys=self._secret_keys,
            volumes=dict(config.volumes),
            devices=self._devices,
            gpu_ids=config.gpu_ids,
            ports=config.service_ports,
            nofile=nofile,
            wanted=lambda: self._context.orders,
            is_withdrawn=self._context.is_withdrawn,
            tethered=config.tethered,
            provide_bundle=lambda digest, work: self.facade.bundles.provide(digest, work),
            engine=config.containers,
            engine_changed=lambda: self._own_record.publish(),
            # A local run is its user's own process.
            accounts=AccountSettings() if config.tethered else config.accounts,
            accounts_changed=lambda: self._own_record.publish(),
            report=self._report,
            count_check=lambda attempt, outcome: self.facade.service_counts.checked(attempt, outcome),
        )

        self._own_record = OwnRecord(
            node=self._node,
            config=config,
            data_dir=data.path,
            host=detect_host(data.path),
            cards=cards,
            devices=self._devices,
            statuses=self._agent.statuses,
            reuse_keys=self._supervisor.reuse_keys,
            containers=lambda: self._supervisor.images.state,
            accounts=self._supervisor.accounts,
            unenforced=self._supervisor.limit_groups.unenforced,
            context=self._context,
            on_published=self._bump,
        )
        self._own_events = NodeEvents(events, node=self._node, name=config.name, epoch=data.epoch)
        self._catalogs = CatalogStore(data.path)
        self._monitor = ActivityMonitor(
            self._context,
            self._devices.inventory,
            shim_pid=self._supervisor.shim_pid,
            statuses=self._agent.statuses,
            traffic=lambda: self.facade.traffic(),
        )
        self.facade = Facade(
            monitor=self._monitor,
            catalogs=self._catalogs,
            config=config,
            data=data,
            context=self._context,
            own_record=self._own_record,
            placeable=self._placeable,
            planning=self._planning,
            certificates=self._certificates,
            agent=self._agent,
            supervisor=self._supervisor,
            devices=self._devices,
            events=events,
            usage=usage,
            own_events=self._own_events,
            view=self._view,
            lag=self._lag,
        )
        self._membership = MembershipFile(data, has_left=lambda: self.facade.has_left)
        self._leadership = Leadership(
            self._context,
            config,
            own_record=self._own_record,
            own_events=self._own_events,
            planning=self._planning,
            placeable=self._placeable,
            membership_file=self._membership,
            table=self.facade.table,
            on_change=self._bump,
        )
        self._router: PeerRouter

    # --- lifecycle ----------------------------------------------------------------------------------------------

    async def run(self, sockets: BoundSockets, peers: PeerSockets | None, notifier: ServiceNotifier) -> None:
        """Run until the facade's `stop_requested` is set. `peers` is None for a private node.

        Replicas are adopted before the API is served, so that the first response is accurate.
        """
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            self._router = PeerRouter(
                self._context,
                self._leadership,
                self._certificates,
                self._events,
                self._take_catalog,
                self._monitor.reporter,
                nursery,
            )
            if sockets.port is not None:
                self._own_record.api_address = Address(self._config.advertise, sockets.port)
            await nursery.start(self.facade.bundles.run)
            await nursery.start(self._devices.run)
            await nursery.start(self._supervisor.images.run)
            await self._own_record.check_volumes()
            has_all_orders = await self._start_cluster_services(nursery, peers)
            if self._is_alone and self._context.raft.missing:
                self._own_events.report_lost_entries(self._context.raft.missing)
            mesh = self._context.mesh
            await nursery.start(self._supervisor.run)
            found = await self._supervisor.find_attempts(skip_finished=has_all_orders)
            self._attempts_found.set()
            self._agent_loop.put_nowait(AttemptsFound(found=found))
            self._supervisor.start_events()
            nursery.start_soon(self._agent_loop.run)
            # Replicas are supervised by now. Wait for the devices, so that the first response lists them.
            await self._wait_for_devices()
            shutdown = trio.Event()
            if mesh is not None:
                self._router.start_serving(PeerApi(make_peer_app(self.facade), shutdown))
                await nursery.start(mesh.run)
                nursery.start_soon(self._certificates.run)
                nursery.start_soon(watch_supervision, mesh, self._agent_loop, self._supervisor)
                nursery.start_soon(watch_disk, mesh, self._data.path, self._config.disk_free_min_mib)
                nursery.start_soon(self._run_gateway)
                nursery.start_soon(restore_copies, self.facade)
                nursery.start_soon(evict_chunks, self.facade)
                nursery.start_soon(keep_filling_gaps, self.facade)
            nursery.start_soon(self._own_record.run)
            nursery.start_soon(self._lag.run)
            nursery.start_soon(self._monitor.run)
            nursery.start_soon(self._planning.run)
            nursery.start_soon(self.facade.usage.run)
            nursery.start_soon(self._known_devices.run, lambda: self._devices.inventory.accelerators)
            nursery.start_soon(self._placeable.run)
            await nursery.start(self._leadership.run)
            if self._is_alone:
                # No other node could serve writes, so wait until this one can.
                with trio.move_on_after(ALONE_SECONDS):
                    while (
                        not (self._context.leads and self._context.session.is_current)
                        and self._context.raft.failed is None
                    ):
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
            specs = [] if self._config.stop_replicas else [order.spec for order in self._context.orders.values()]
            others = sum(not node.is_self and node.state != "left" for node in self.facade.table().nodes.values())
            hint = while_away(specs, others=others)
            log.info("daemon.stopping", replicas_left_running=len(specs), **({"hint": hint} if hint else {}))
            if mesh is not None and not self.facade.has_left:
                await self._leadership.hand_over()
                await mesh.announce_restart()
            shutdown.set()
            with trio.move_on_after(SHUTDOWN_SECONDS):
                await served.wait()
            nursery.cancel_scope.cancel()

    async def _start_cluster_services(self, nursery: trio.Nursery, peers: PeerSockets | None) -> bool:
        """Start Raft, the leader session and the peer links. Return whether the stored assignments are intact."""
        raft = self._context.raft
        if (noted := membership(self._data.path)) is not None and noted.is_needless:
            raise cluster_lives()
        nursery.start_soon(raft.run)
        if self._is_alone:
            await self._bootstrap(with_peers=peers is not None)
        member = membership(self._data.path)
        first = NodeId(member.voter) if member is not None and member.voter else None
        store, recovered = open_order_store(self._data.path)
        for text in recovered.warnings:
            log.warning("orders.recovered", text=text)
        heard = recovered.heard
        if peers is not None:
            self._secret_keys.node_key = self._trust.secrets_key()
        self._context.leader_session = LeaderSession(
            store,
            heard,
            own=self._node,
            first=first,
            transport=SessionTransport(
                send=self._context.send,
                reach=self._context.reach,
                voters=self._context.voters,
                on_leader=self._leader_changed,
            ),
            on_orders=self._follow_orders,
            on_registry=self._leadership.registry_learned,
            found=self._agent.found_here,
            on_lease=self._supervisor.renew_leases,
            secrets_key=self._secret_keys.node_key,
        )
        if peers is not None:
            assert member is not None, "the node has bootstrapped or joined a cluster"
            if heard is not None and heard.registry:
                self._leadership.registry_learned(RegistryLearned(nodes=frozenset(heard.registry), stamp=heard.stamp))
            await self._start_mesh(nursery, peers, member, first)
        await nursery.start(self._context.session.run)
        return heard is not None and not recovered.warnings

    async def _start_mesh(
        self, nursery: trio.Nursery, peers: PeerSockets, member: Membership, first: NodeId | None
    ) -> None:
        self._context.relay = EventRelay(self._events, self._node, self._router.send_events)
        nursery.start_soon(self._context.relay.run)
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
            # A leader refuses nodes that its registry lacks, and a former leader's registry may be stale.
            leader=first if first != self._node or self._is_alone else None,
            entropy=secrets.token_bytes(64),
            profile=gossip_profile(),
            on_frame=self._router.route_frame,
            on_link=self._router.link_changed,
            on_member=self._leadership.member_changed,
            on_record=self._leadership.record_changed,
            on_change=self._bump,
            on_join=self._context.session.admit,
            on_bulk=self._router.serve_stream,
            is_led=lambda: self._context.session.is_current,
            feature_level=lambda: self._context.raft.last_known.feature_level,
        )
        mesh.keys.set_ring(self._context.state.key_ring)
        self._context.mesh, self._context.bulk = mesh, BulkRequests(mesh.open_stream)
        self._leadership.sync_registry()
        self._context.raft_peers = RaftPeers(
            self._context.raft,
            path=self._data.path / "voters.json",
            open_stream=partial(mesh.open_stream, use="raft"),
            note=self._membership.note_log,
            has_leader=lambda: self._context.session.is_current,
            heard=mesh.heard,
            is_restored=member.is_restored,
            note_needless=self._membership.note_needless,
        )
        nursery.start_soon(self._context.bulk.run)
        await nursery.start(mesh.listen)
        # A clone must exit before it supervises the original's replicas.
        await mesh.clones.check_at_start()
        await nursery.start(self._context.raft_peers.run)

    @property
    def _is_alone(self) -> bool:
        """Whether this node is the only voter."""
        replicated = self._context.raft.replicated
        return replicated is not None and replicated.consensus.config.voters == {self._node}

    async def _bootstrap(self, *, with_peers: bool) -> None:
        async def detect_devices() -> None:
            self._attempts_found.set()
            await self._wait_for_devices()

        raft, record = self._context.raft, self._own_record
        await bootstrap(
            raft, self._config, self._data.path, record, with_peers=with_peers, detect_devices=detect_devices
        )
        self._membership.create(raft.state.value.cluster_id, self._config.name)
        if with_peers:
            self._certificates.certify_self(raft.state.value)
        await raise_level_if_only_member(raft, record)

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

    async def _run_gateway(self) -> None:
        gateway = Gateway(
            self._config,
            self._context,
            self._catalogs,
            self.facade.traffic_totals,
            table=self.facade.table,
            view=self._view,
            on_facts=self._own_record.set_gateway,
        )
        await gateway.run()

    def _leader_changed(self, leader: NodeId | None) -> None:
        self._leadership.leader_changed(leader)
        self._monitor.reporter.leader_changed()

    def _take_catalog(self, given: CatalogGiven) -> None:
        self._catalogs.take(given)
        self._bump()

    def _write_address(self, port: int | None) -> None:
        """Write the API's address to api.json. On a full disk, delete the stale file and carry on (P10)."""
        path = self._data.path / "api.json"
        if port is None:
            return
        try:
            atomic_write(path, json.dumps({"host": self._config.bind, "port": port}).encode())
        except OSError as error:
            log.warning("api.address_not_written", path=str(path), reason=error.strerror)
            with suppress(OSError):
                path.unlink(missing_ok=True)

    async def _wait_for_devices(self) -> None:
        with trio.move_on_after(self._config.first_look_seconds):
            await self._devices.wait_for_first_poll()
            await self._supervisor.images.was_polled.wait()

    def _bump(self) -> None:
        self._view.set(self._view.value + 1)

    # --- Raft callbacks ---------------------------------------------------------------------------------------------

    def _send_to_member(self, node: NodeId, message: Message) -> None:
        if self._context.raft_peers is not None:
            self._context.raft_peers.links.send(node, message)

    async def _send_snapshot(self, wanted: SendSnapshot, blob: bytes) -> bool:
        return self._context.raft_peers is not None and await self._context.raft_peers.send_snapshot(wanted, blob)

    def _members_changed(self, config: LogConfig, has_log: bool) -> None:
        if self._context.raft_peers is not None:
            self._context.raft_peers.members_changed(config, has_log)
        self._own_record.publish()

    # --- assignments and reports ------------------------------------------------------------------------------------

    def _follow_orders(self, told: FollowOrders) -> None:
        self._agent_loop.put_nowait(OrdersChanged(orders=told.orders, is_current=told.is_current))

    def _assigned_devices(self) -> Mapping[AttemptId, tuple[DeviceShare, ...]]:
        """Return the devices that each assignment holds. The result is cached, because it is polled every second."""
        orders = self._context.orders
        if self._assigned is None or self._assigned[0] is not orders:
            found = {id: order.assignment.devices for id, order in orders.items() if order.assignment.devices}
            self._assigned = orders, found
        return self._assigned[1]

    def _perform(self, effect: AgentEffect) -> None:
        report, done = report_of(effect), effect.effect
        if report is not None:
            self._report(report)
        elif isinstance(done, Announce):
            # The replicated log reports the end of an assigned replica.
            is_told = done.kind in ("replica.ended", "replica.refused") and effect.order is not None
            self._own_events.announce(effect.attempt, done, to_feed=not is_told)
            self.facade.service_counts.announced(effect.attempt, done)
        else:
            self._supervisor.perform(effect)

    def _report(self, command: LogReport) -> None:
        """Queue a report, to be sent with the others of the agent's turn."""
        assert self._nursery is not None
        if not self._reports:
            self._nursery.start_soon(self._send_reports)
        self._reports.append(command)

    async def _send_reports(self) -> None:
        """Send all reports before waiting, to keep the order: a release that overtook its end would be refused."""
        reports, self._reports = merged(self._reports), []
        for sent in [self._context.session.report_nowait(report) for report in reports]:
            try:
                await sent.wait()
            except GpulayerError as error:
                # The agent repeats the report until it is committed.
                log.warning("report.not_committed", report=repr(sent.report)[:200], reason=error.message)


def _lock_directory() -> Path:
    """Return the directory for GPU locks. If there is none, each GPU reports that and everything else works."""
    try:
        return shared_directory()
    except GpulayerError as error:
        log.warning("device_locks.no_directory", reason=error.message, hint=error.hint)
        return Path(SHARED_DIRECTORIES[0])


async def _feed_watchdog(notifier: ServiceNotifier) -> None:
    """Notify systemd from the main event loop, so that a hung loop gets the daemon restarted."""
    assert notifier.watchdog_interval_seconds is not None
    while True:
        notifier.send("WATCHDOG=1")
        await trio.sleep(notifier.watchdog_interval_seconds)

"""Build a node's components, connect them, and start and stop them in order.

Start: open the log and the peer links, adopt the running replicas, then serve. Stop: notify the peers, stop serving,
and leave the replicas running, unless the host shuts down, the node has left or `--stop-replicas` was given. A crash in
any task ends the daemon; the shims and their replicas survive it.

startup.py creates the daemon, and components/ implements the API's interfaces to it.

`Daemon.__init__` only connects the parts, and `Daemon.run` is the daemon's whole life. The *context* has what all parts
share, the *host* runs this node's replicas, and the *mesh* is its links and gossip. A *private node* is the child
of one `submit --target local`, and ends with that command (private.py). It has no mesh.
"""

import json
import os
import secrets
import socket
from contextlib import suppress
from functools import partial

import structlog
import trio
from msgspec.structs import replace

from gpulayer import __version__
from gpulayer.api.components.changes import Changes
from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.components.metrics import Metrics
from gpulayer.api.components.replicas import LocalReplicas
from gpulayer.api.http.application import make_app, make_job_app, make_peer_app
from gpulayer.api.http.server import BoundSockets, serve, serve_job_socket
from gpulayer.api.http.to_leader import ask_node
from gpulayer.api.jobs.code_checks import watch_code
from gpulayer.api.scheduling.usage_gaps import keep_filling_gaps
from gpulayer.api.transfers.inputs import provide_inputs
from gpulayer.api.transfers.requeued_files import provide_requeued_files
from gpulayer.api.transfers.result_streams import serve_results
from gpulayer.core.consensus.configuration import Config as LogConfig
from gpulayer.core.consensus.messages import Message, SendSnapshot
from gpulayer.core.gateway.traffic import TrafficTotals
from gpulayer.core.leader.nodes.node_loss import while_away
from gpulayer.core.orders.messages import RegistryLearned
from gpulayer.files.atomic import atomic_write
from gpulayer.model.ids import AttemptId, NodeId
from gpulayer.model.locations import SOCKET_NAME
from gpulayer.model.nodes.address import Address
from gpulayer.model.nodes.member import Run
from gpulayer.node import host_shutdown
from gpulayer.node.activity.collector import SeriesCollector
from gpulayer.node.activity.monitor import ActivityMonitor
from gpulayer.node.backup_upkeep import keep_backing_up
from gpulayer.node.bootstrap import bootstrap, raise_level_if_only_member
from gpulayer.node.bundle_upkeep import restore_copies
from gpulayer.node.checkpoint_upkeep import CheckpointUpkeep
from gpulayer.node.components.cluster import RaftCluster
from gpulayer.node.components.lifecycle import NodeLifecycle
from gpulayer.node.components.peers import MeshPeers
from gpulayer.node.config import Config
from gpulayer.node.disk.keeper import DiskKeeper
from gpulayer.node.disk.stores import Stores
from gpulayer.node.gateway.catalog_store import CatalogStore
from gpulayer.node.gateway.manager import Gateway
from gpulayer.node.gateway.use_collector import UseCollector
from gpulayer.node.leader.closed_nodes import ClosedNodes
from gpulayer.node.leader.disk_watch import announce_low_disks, remind_nodes
from gpulayer.node.leader.leadership import Leadership
from gpulayer.node.leader.notice_details import NoticeDetails
from gpulayer.node.leader.planning import Planning
from gpulayer.node.leader.restore_watch import watch_restore
from gpulayer.node.leader.standstill_watch import announce_standstills
from gpulayer.node.membership.advertise import wait_for_new_address
from gpulayer.node.membership.certificates import Certificates
from gpulayer.node.membership.membership_file import MembershipFile
from gpulayer.node.membership.mesh import Mesh
from gpulayer.node.node_context import NodeContext
from gpulayer.node.origin_upkeep import remove_needless_origins
from gpulayer.node.prefetch import Prefetcher
from gpulayer.node.raft.peers import RaftPeers, cluster_lives
from gpulayer.node.raft.raft_server import RaftServer
from gpulayer.node.rpc.peer_http import BulkRequests, PeerApi
from gpulayer.node.rpc.peer_router import PeerRouter
from gpulayer.node.sd_notify import ServiceNotifier
from gpulayer.node.weight_upkeep import WeightUpkeep
from gpulayer.node.worker.downtime import find_downtime, record_uptime
from gpulayer.node.worker.event_relay import EventRelay
from gpulayer.node.worker.health_flags import watch_disk, watch_supervision
from gpulayer.node.worker.leader_session import LeaderSession, SessionTransport
from gpulayer.node.worker.leaderless import Leaderless
from gpulayer.node.worker.node_events import NodeEvents
from gpulayer.node.worker.replica_host import ReplicaHost
from gpulayer.runtime.checkpoints import transfer
from gpulayer.runtime.checkpoints.restore import Restorer
from gpulayer.runtime.checkpoints.store import CheckpointStore
from gpulayer.runtime.net.blob_links import BlobLinks
from gpulayer.runtime.net.bundle_fetch import BundleFetcher
from gpulayer.runtime.net.peer_sockets import PeerSockets
from gpulayer.runtime.observe.lag import LagMonitor
from gpulayer.runtime.pki.keystore import TrustFiles
from gpulayer.runtime.pki.secret_keys import open_version
from gpulayer.runtime.process.start.environment import with_user
from gpulayer.runtime.storage.chunk_store import ChunkStore
from gpulayer.runtime.storage.data_dir import DataDir, Membership, membership
from gpulayer.runtime.storage.event_store import EventStore
from gpulayer.runtime.storage.last_failure import forget_failure
from gpulayer.runtime.storage.order_store import open_order_store
from gpulayer.runtime.storage.peer_cache import PeerCache
from gpulayer.runtime.storage.usage_ledger import UsageLedger
from gpulayer.runtime.timing import gossip_profile
from gpulayer.runtime.weights.fetcher import WeightFetcher
from gpulayer.runtime.weights.imports import WeightImports
from gpulayer.runtime.weights.store import WeightStore
from gpulayer.runtime.weights.uploads import WeightUploads
from gpulayer.wire.peer.messages import CatalogGiven, KeysGiven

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
        self._config = config
        self._data = data
        self._events = events
        self._node: NodeId = data.node_id
        self._run = Run(node=data.node_id, epoch=data.epoch, run_id=secrets.randbits(63))
        self._changes = changes = Changes()
        self._context = context = NodeContext(
            data.node_id, raft, to_self=lambda frame: self._router.route_frame(self._run, frame)
        )
        self._own_events = NodeEvents(events, node=self._node, name=config.name, epoch=data.epoch)
        self._make_stores()
        self._host = host = ReplicaHost(
            config,
            data,
            context,
            self._own_events,
            nofile=nofile,
            provide_bundle=lambda digest, work: self.facade.bundles.provide(digest, work),
            provide_inputs=lambda *wanted: provide_inputs(self.facade, *wanted),
            provide_requeued_files=lambda *source: provide_requeued_files(self.facade, *source),
            serve_job=self._serve_job,
            weights=self._weights,
            on_change=changes.notify,
            checkpoints=self._checkpoints,
            freeable_bytes=lambda: self._disk.freeable_bytes,
        )
        self._checkpoints.store.transfers = host.supervisor.sandboxes.transfers
        self._disk: DiskKeeper = DiskKeeper(
            Stores(
                data.path,
                host.supervisor.sandboxes,
                self._checkpoints.store,
                self._weights.store,
                self._chunks,
                config.local_results_dir,
            ),
            lambda: self.facade,
            free_min_bytes=config.disk_free_min_mib * 2**20,
            on_report=host.own_record.set_disks,
        )
        host.supervisor.sandboxes.is_needed = self._disk.is_needed_in_thread
        self._peers = MeshPeers(config.name, context, host.own_record)
        self._cluster = RaftCluster(config, context, host.own_record, self._peers, changes)
        self._closed_nodes = ClosedNodes(self._node, context, table=self._peers.table)
        self._planning = Planning(raft, report=self._own_events.report_plan_difference)
        self._trust = TrustFiles(data.path)
        self._certificates = Certificates(node=self._node, config=config, files=self._trust, context=context)
        self._catalogs = CatalogStore(data.path)
        host.supervisor.catalog = lambda: self._catalogs.catalog.value
        self._traffic = TrafficTotals()
        self._make_gateway()
        self._monitor = ActivityMonitor(context, host, self._traffic)
        self._leaderless = Leaderless(context, config, data.path, self._peers.table, host.agent_loop.put_nowait)
        self._lifecycle = self._make_lifecycle(usage)
        self.is_moving = False
        """It stops in order to start again at the host's new address."""
        self._membership = MembershipFile(
            data, has_left=lambda: self._lifecycle.has_left, on_change=host.own_record.set_membership
        )
        self._leadership = self._make_leadership()
        self.facade = self._make_facade(usage)
        self._notice_details: NoticeDetails = NoticeDetails(
            self.facade, partial(open_version, file_keys=config.secrets_keys, node=config.name)
        )
        self._checkpoint_upkeep = CheckpointUpkeep(self.facade, self._checkpoints, host.supervisor.note)
        self._job_app = make_job_app(self.facade)
        self._router: PeerRouter
        raft.callbacks = replace(
            raft.callbacks,
            on_plan=self._planning.audit,
            send=self._send_to_member,
            send_snapshot=self._send_snapshot,
            on_members=self._members_changed,
        )

    def _make_stores(self) -> None:
        config = self._config
        path = self._data.path
        reserve_bytes = self._config.disk_free_min_mib * 2**20
        self._chunks = ChunkStore(path, reserve_bytes, lambda demand: self._disk.make_room_in_thread(demand))
        store = WeightStore(
            config.weights_dir or path / "weights",
            bytes_max=None if config.weights_max_mib is None else config.weights_max_mib * 2**20,
            reserve_bytes=reserve_bytes,
        )
        saved = CheckpointStore(path, reserve_bytes, lambda demand: self._disk.make_room_in_thread(demand))
        saved.remove_incomplete()
        self._blobs = BlobLinks(
            self._context.open_blob_stream,
            self._chunks,
            store,
            partial(transfer.serve, saved),
            lambda link: serve_results(self._host.supervisor.sandboxes, link),  # the host is made later
        )
        self._checkpoints = Restorer(saved, self._blobs, self._node, self._name_of, self._is_up)
        self._weights = WeightFetcher(
            store,
            self._blobs,
            with_user(os.environ) | dict(config.env),
            make_room=lambda demand: self._disk.make_room(demand),
            advice=lambda: self._disk.advice,
            on_change=lambda: self._host.own_record.publish(),  # the host is made later
        )

    def _name_of(self, node: NodeId) -> str:
        seen = self._peers.table().nodes.get(node)
        return node if seen is None else seen.name

    def _is_up(self, node: NodeId) -> bool:
        seen = self._peers.table().nodes.get(node)
        return seen is not None and seen.state not in ("silent", "lost", "left")

    def _make_gateway(self) -> None:
        self._use = UseCollector(self._context, self._cluster)
        self._gateway = Gateway(
            self._config,
            self._context,
            self._catalogs,
            self._traffic,
            table=self._peers.table,
            changes=self._changes,
            on_facts=self._host.own_record.set_gateway,
            uids_of=self._host.supervisor.uids_of,
        )
        self._host.supervisor.set_gateway(self._gateway)

    def _make_lifecycle(self, usage: UsageLedger) -> NodeLifecycle:
        return NodeLifecycle(
            config=self._config,
            data=self._data,
            context=self._context,
            cluster=self._cluster,
            peers=self._peers,
            host=self._host,
            closed_nodes=self._closed_nodes,
            usage=usage,
            gateway=self._gateway,
            certificates=self._certificates,
            leaderless=self._leaderless,
            changes=self._changes,
        )

    def _make_leadership(self) -> Leadership:
        return Leadership(
            self._context,
            self._config,
            own_record=self._host.own_record,
            own_events=self._own_events,
            planning=self._planning,
            closed_nodes=self._closed_nodes,
            membership_file=self._membership,
            table=self._peers.table,
            activity=self._monitor.reporter.activity,
            notice_details=lambda *asked: self._notice_details.of(*asked),  # it needs the facade, which is made later
            on_change=self._changes.notify,
        )

    def _make_facade(self, usage: UsageLedger) -> NodeFacade:
        config = self._config
        host = self._host
        return NodeFacade(
            node_id=self._node,
            node_name=config.name,
            advertise=config.advertise,
            bind_address=config.bind,
            proxy_url=config.gateway.proxy_url,
            user_group=config.user_group,
            env=dict(config.env),
            service_ports=range(config.service_ports[0], config.service_ports[1] + 1),
            accounts=config.accounts,
            cluster=self._cluster,
            peers=self._peers,
            lifecycle=self._lifecycle,
            replicas=LocalReplicas(
                agent=host.agent,
                supervisor=host.supervisor,
                orders=lambda: self._context.orders,
                audit=host.audit,
                report_access=self._own_events.report_access,
            ),
            metrics=self._make_metrics(),
            changes=self._changes,
            planner=self._planning.planner,
            closed_nodes=self._closed_nodes,
            links=self._blobs,
            restorer=self._checkpoints,
            bundles=BundleFetcher(self._chunks, config.name, self._peers.table, self._blobs),
            weights=self._weights,
            weight_imports=WeightImports(self._weights),
            weight_uploads=WeightUploads(self._weights),
            disk=self._disk,
            events=self._events,
            usage=usage,
            catalog=self._catalogs.catalog,
            gateway=self._gateway,
            ca_pem=lambda: self._certificates.ca_pem,
        )

    def _make_metrics(self) -> Metrics:
        context = self._context
        monitor = self._monitor
        collector = SeriesCollector(
            monitor.history,
            table=self._peers.table,
            holdings=monitor.reporter.holdings,
            ask=partial(ask_node, self._peers),
        )
        return Metrics(
            service_counts=self._host.service_counts,
            leader_counts=context.raft.counts,
            traffic=self._traffic,
            loop_lag=LagMonitor(),
            history=monitor.history,
            counters=lambda: {**(context.mesh.counters() if context.mesh else {}), **self._planning.counters()},
            activity=monitor.reporter.activity,
            replica_gpu_use=monitor.replica_gpu_use,
            job_series=collector.job_series,
            recent_traffic=collector.recent_traffic,
            load_of=lambda job: context.leader_loop.autoscaler.load_of(job) if context.leader_loop else None,
        )

    # --- lifecycle ----------------------------------------------------------------------------------------------

    async def run(self, sockets: BoundSockets, peers: PeerSockets | None, notifier: ServiceNotifier) -> None:
        """Run until a stop is requested. `peers` is None for a private node.

        Replicas are adopted before the API is served, so that the first response is accurate.
        """
        async with trio.open_nursery() as nursery:
            self._router = PeerRouter(
                self._context,
                self._leadership,
                self._certificates,
                self._events,
                self._take_catalog,
                self._monitor.reporter,
                self._blobs,
                self._use,
                self._gateway.take_use,
                self._host,
                nursery,
            )
            if sockets.port is not None:
                self._host.own_record.api_address = Address(self._config.advertise, sockets.port)
            await nursery.start(self.facade.bundles.run)
            await nursery.start(self._weights.run)
            await self._host.start_detection(nursery)
            has_all_orders = await self._start_cluster_services(nursery, peers)
            if self._context.raft.is_alone and self._context.raft.missing:
                self._own_events.report_lost_entries(self._context.raft.missing)
            mesh = self._context.mesh
            adopted = await self._host.adopt(nursery, has_all_orders=has_all_orders)
            # Replicas are supervised by now. Wait for the devices, so that the first response lists them.
            await self._host.wait_for_devices()
            shutdown = trio.Event()
            if mesh is not None:
                self._router.start_serving(PeerApi(make_peer_app(self.facade), shutdown))
                await nursery.start(mesh.run)
                self._start_tasks_of_a_member(nursery, mesh)
            self._start_tasks_of_every_node(nursery)
            await nursery.start(self._leadership.run)
            nursery.start_soon(WeightUpkeep(self.facade).run)
            nursery.start_soon(Prefetcher(self.facade).run)
            if self._context.raft.is_alone:
                await self._wait_until_writable()  # no other node could serve writes
            served = trio.Event()
            port = await nursery.start(self._serve, sockets, shutdown, served)
            self._report_ready(port, peers, adopted, notifier)
            if notifier.watchdog_interval_seconds is not None:
                nursery.start_soon(_feed_watchdog, notifier)

            await self._lifecycle.stop_requested.wait()
            await self._prepare_stop(mesh, notifier)
            shutdown.set()
            with trio.move_on_after(SHUTDOWN_SECONDS):
                await served.wait()
            nursery.cancel_scope.cancel()

    def _report_ready(
        self, port: int | None, peers: PeerSockets | None, adopted: int, notifier: ServiceNotifier
    ) -> None:
        """Tell clients, the log and systemd that the API is served. `port` is None if it has only its unix socket."""
        api = str(Address(self._config.bind, port)) if port is not None else str(self._data.path / SOCKET_NAME)
        self._write_address(port)
        forget_failure(self._data.path)
        self._lifecycle.is_ready = True
        self._changes.notify()
        log.info(
            "daemon.ready",
            node=self._config.name,
            api=api,
            **({"peers": str(Address(self._config.advertise, peers.port))} if peers is not None else {}),
            data_dir=str(self._data.path),
            adopted=adopted,
            pid=os.getpid(),
            version=__version__,
        )
        notifier.send("READY=1", f"STATUS=serving on {api}")

    async def _prepare_stop(self, mesh: Mesh | None, notifier: ServiceNotifier) -> None:
        """Tell systemd and the peers that this daemon stops, and hand over what cannot wait for its return."""
        if not self.is_moving:
            notifier.send("STOPPING=1")
        do_replicas_stop_anyway = self._config.stop_replicas or self._lifecycle.has_left
        left_running = [] if do_replicas_stop_anyway else [order.spec for order in self._context.orders.values()]
        if mesh is not None and not self.is_moving and await host_shutdown.is_host_stopping(notifier):
            await host_shutdown.shut_down(
                self._context, self._host, mesh, self._checkpoint_upkeep, notifier, stops_replicas=bool(left_running)
            )
            left_running = []
        elif mesh is not None and host_shutdown.is_drained(self._context):
            await mesh.announce_stop()
            await host_shutdown.hand_over_vote(self._context)
        others = sum(not node.is_self and node.state != "left" for node in self._peers.table().nodes.values())
        hint = while_away(left_running, others=others)
        log.info("daemon.stopping", replicas_left_running=len(left_running), **({"hint": hint} if hint else {}))
        if mesh is not None and not self._lifecycle.has_left:
            await self._leadership.hand_over()
            await mesh.announce_restart()

    def _start_tasks_of_a_member(self, nursery: trio.Nursery, mesh: Mesh) -> None:
        """Start what a private node does without."""
        nursery.start_soon(self._certificates.run)
        nursery.start_soon(self._leaderless.run)
        nursery.start_soon(record_uptime, self._data.path, lambda: self._context.orders)
        if self._config.follows_address:
            nursery.start_soon(self._follow_address, mesh)
        nursery.start_soon(watch_supervision, mesh, self._host.agent_loop, self._host.supervisor)
        nursery.start_soon(watch_disk, mesh, self._data.path, self._config.disk_free_min_mib)
        nursery.start_soon(self._gateway.run)
        nursery.start_soon(self._host.filter_ports, self._catalogs.catalog)
        nursery.start_soon(self._use.run)
        nursery.start_soon(restore_copies, self.facade)
        nursery.start_soon(remove_needless_origins, self.facade)
        nursery.start_soon(watch_code, self.facade)
        nursery.start_soon(self._disk.run)
        nursery.start_soon(keep_filling_gaps, self.facade)
        nursery.start_soon(announce_standstills, self.facade)
        nursery.start_soon(announce_low_disks, self.facade)
        nursery.start_soon(remind_nodes, self.facade)
        nursery.start_soon(watch_restore, self.facade)
        if self._config.backup is not None:
            nursery.start_soon(keep_backing_up, self.facade, self._config.backup, self._lifecycle.set_backup_problem)

    async def _follow_address(self, mesh: Mesh) -> None:
        address = await wait_for_new_address(self._config, self._data.path, is_lost=lambda: bool(mesh.lost_address))
        await host_shutdown.stop_services_not_at(address, self._context, self._host)
        self.is_moving = not self._lifecycle.stop_requested.is_set()
        self._lifecycle.stop()

    def _start_tasks_of_every_node(self, nursery: trio.Nursery) -> None:
        nursery.start_soon(self._host.own_record.run)
        nursery.start_soon(self._checkpoint_upkeep.run)
        nursery.start_soon(self.facade.metrics.loop_lag.run)
        nursery.start_soon(self._monitor.run)
        nursery.start_soon(self._planning.run)
        nursery.start_soon(self.facade.usage.run)
        nursery.start_soon(self._host.remember_devices)
        nursery.start_soon(self._closed_nodes.run)

    async def _wait_until_writable(self) -> None:
        context = self._context
        with trio.move_on_after(ALONE_SECONDS):
            while not (context.leads and context.session.is_current) and context.raft.failed is None:
                await self._changes.wait(self._changes.version)

    async def _start_cluster_services(self, nursery: trio.Nursery, peers: PeerSockets | None) -> bool:
        """Start Raft, the leader session and the peer links. Return whether the stored assignments are intact."""
        raft = self._context.raft
        if (noted := membership(self._data.path)) is not None and noted.is_needless:
            # This log was restored from a backup, but the original cluster is still running.
            raise cluster_lives()
        nursery.start_soon(raft.run)
        if self._context.raft.is_alone:
            await self._bootstrap(with_peers=peers is not None)
        member = membership(self._data.path)
        first = NodeId(member.voter) if member is not None and member.voter else None
        store, recovered = open_order_store(self._data.path)
        for text in recovered.warnings:
            log.warning("orders.recovered", text=text)
        received = recovered.heard
        downtime = None
        if peers is not None:
            self._host.secret_keys.node_key = self._trust.secrets_key()
            orders = received.orders if received is not None else ()
            downtime = find_downtime(self._data.path, self._host.supervisor.sandboxes, orders)
        self._context.leader_session = LeaderSession(
            store,
            received,
            own=self._node,
            first=first,
            transport=SessionTransport(
                send=self._context.send,
                reach=self._context.reach,
                members=self._context.member_count,
                voters=self._context.voters,
                announced=self._context.announced_leaders,
                on_leader=self._leader_changed,
            ),
            on_orders=self._host.follow_orders,
            on_registry=self._leadership.registry_learned,
            found=self._host.agent.found_here,
            on_lease=self._host.supervisor.renew_leases,
            secrets_key=self._host.secret_keys.node_key,
            downtime=downtime,
        )
        if peers is not None:
            assert member is not None, "the node has bootstrapped or joined a cluster"
            if received is not None and received.registry:
                self._leadership.registry_learned(
                    RegistryLearned(nodes=frozenset(received.registry), stamp=received.stamp)
                )
            await self._start_mesh(nursery, peers, member, first)
        await nursery.start(self._context.session.run)
        return received is not None and not recovered.warnings

    async def _start_mesh(
        self, nursery: trio.Nursery, peers: PeerSockets, member: Membership, first: NodeId | None
    ) -> None:
        await self._certificates.make_valid()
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
            leader=first if first != self._node or self._context.raft.is_alone else None,
            entropy=secrets.token_bytes(64),
            profile=gossip_profile(),
            on_frame=self._router.route_frame,
            on_link=self._router.link_changed,
            on_member=self._leadership.member_changed,
            on_record=self._leadership.record_changed,
            on_change=self._changes.notify,
            on_address_change=self._host.own_record.publish,
            on_strain=self._context.raft.strained,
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
            on_seen=mesh.mark_seen,
            is_restored=member.is_restored,
            note_needless=self._membership.note_needless,
        )
        nursery.start_soon(self._context.bulk.run)
        await nursery.start(mesh.listen)
        # A clone must exit before it supervises the original's replicas.
        await mesh.clones.check_at_start()
        await nursery.start(self._context.raft_peers.run)

    async def _bootstrap(self, *, with_peers: bool) -> None:
        raft = self._context.raft
        record = self._host.own_record
        await bootstrap(
            raft,
            self._config,
            self._data.path,
            record,
            with_peers=with_peers,
            detect_devices=self._host.wait_for_devices,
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

    async def _serve_job(self, attempt: AttemptId, listener: socket.socket) -> None:
        await self._changes.wait_until(lambda: self._lifecycle.is_ready)
        await serve_job_socket(self._job_app, listener, attempt)

    def _leader_changed(self, leader: NodeId | None) -> None:
        self._leadership.leader_changed(leader)
        self._monitor.reporter.leader_changed()
        self._host.own_record.leader_link_changed()

    def _take_catalog(self, given: CatalogGiven | KeysGiven) -> None:
        self._catalogs.take(given)
        self._changes.notify()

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

    # --- Raft callbacks ---------------------------------------------------------------------------------------------

    def _send_to_member(self, node: NodeId, message: Message) -> None:
        if self._context.raft_peers is not None:
            self._context.raft_peers.links.send(node, message)

    async def _send_snapshot(self, wanted: SendSnapshot, blob: bytes) -> bool:
        return self._context.raft_peers is not None and await self._context.raft_peers.send_snapshot(wanted, blob)

    def _members_changed(self, config: LogConfig, has_log: bool) -> None:
        if self._context.raft_peers is not None:
            self._context.raft_peers.members_changed(config, has_log)
        self._host.own_record.publish()


async def _feed_watchdog(notifier: ServiceNotifier) -> None:
    """Notify systemd from the main event loop, so that a hung loop gets the daemon restarted."""
    assert notifier.watchdog_interval_seconds is not None
    while True:
        notifier.send("WATCHDOG=1")
        await trio.sleep(notifier.watchdog_interval_seconds)

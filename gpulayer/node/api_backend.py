"""Implement NodeFacade, the HTTP handlers' view of the node, on top of the daemon's components."""

from __future__ import annotations

import secrets
import time
from collections.abc import Collection, Mapping
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from functools import partial
from hashlib import sha256
from pathlib import Path

import structlog
import trio
from msgspec.structs import replace

from gpulayer.api.http.backend import AuditReport, LogMember, LogStatus, PeerAnswer
from gpulayer.api.http.caller import ACTOR
from gpulayer.api.http.to_leader import ask_node
from gpulayer.core.agent.core import Agent
from gpulayer.core.cluster.applied import Accepted
from gpulayer.core.cluster.commands import Command
from gpulayer.core.cluster.feature_levels import REFUSAL_CODE, rejection
from gpulayer.core.gateway.traffic import TrafficTotals
from gpulayer.core.metrics.leader_counts import LeaderCounts
from gpulayer.core.metrics.restart_total import RestartTotal
from gpulayer.core.metrics.service_counts import ServiceCounts
from gpulayer.core.placement.plan import Planner, Verdict
from gpulayer.core.replica.messages import Order
from gpulayer.core.uploads import Uploads
from gpulayer.core.views.node_table import make_table
from gpulayer.model import ids
from gpulayer.model.autoscaling import CurrentLoad
from gpulayer.model.check import CheckStatus
from gpulayer.model.cluster import ClusterState
from gpulayer.model.errors import GpulayerError, Refused, Unreachable
from gpulayer.model.gateway import Catalog
from gpulayer.model.ids import AttemptId, JobId, NodeId
from gpulayer.model.member import DISK_LOW
from gpulayer.model.node_view import Table
from gpulayer.model.replica import ReplicaStatus, SandboxState
from gpulayer.model.secret import Sealed
from gpulayer.model.traffic import Traffic
from gpulayer.node.activity.collector import SeriesCollector
from gpulayer.node.activity.monitor import ActivityMonitor
from gpulayer.node.config import Config
from gpulayer.node.gateway.catalog_store import CatalogStore
from gpulayer.node.leader.placeable import Placeable
from gpulayer.node.leader.planning import Planning
from gpulayer.node.membership.certificates import Certificates
from gpulayer.node.membership.wipe import note_left
from gpulayer.node.node_context import NodeContext
from gpulayer.node.raft.proposals import error_of
from gpulayer.node.worker.host_audit import audit_host
from gpulayer.node.worker.node_events import NodeEvents
from gpulayer.node.worker.node_record import OwnRecord
from gpulayer.runtime.accelerators.devices import Devices
from gpulayer.runtime.failpoints import failpoint
from gpulayer.runtime.net.bundle_fetch import BundleFetcher
from gpulayer.runtime.observe.lag import LagMonitor
from gpulayer.runtime.pki.secret_keys import seal_value
from gpulayer.runtime.process.session_command import Surroundings
from gpulayer.runtime.process.supervisor import Supervisor
from gpulayer.runtime.storage.chunk_store import ChunkStore
from gpulayer.runtime.storage.data_dir import DataDir
from gpulayer.runtime.storage.event_store import EventStore
from gpulayer.runtime.storage.usage_ledger import UsageLedger
from gpulayer.runtime.watch import Watch
from gpulayer.wire.peer.messages import RequestHead

log = structlog.get_logger()

# A shim normally answers `quit` at once. A hung one must not block the daemon's exit.
LEAVE_SECONDS = 15.0
# Two elections.
HAND_OVER_SECONDS = 3.0
HAND_OVER_AGAIN_SECONDS = 0.3


class Facade:
    def __init__(
        self,
        *,
        config: Config,
        data: DataDir,
        catalogs: CatalogStore,
        context: NodeContext,
        own_record: OwnRecord,
        placeable: Placeable,
        planning: Planning,
        certificates: Certificates,
        agent: Agent,
        supervisor: Supervisor,
        devices: Devices,
        events: EventStore,
        usage: UsageLedger,
        own_events: NodeEvents,
        view: Watch[int],
        lag: LagMonitor,
        monitor: ActivityMonitor,
    ) -> None:
        """`view` is incremented whenever anything that the API shows changes."""
        self.node_id: NodeId = data.node_id
        self.node_name = config.name
        self.started_at_utc = time.time()
        self.events, self._own_events = events, own_events
        self.usage = usage
        self.advertise = config.advertise
        self.bind_address = config.bind
        self.service_ports = range(config.service_ports[0], config.service_ports[1] + 1)
        self.stop_requested = trio.Event()
        chunks = ChunkStore(data.path, config.disk_free_min_mib * 2**20)
        self.bundles = BundleFetcher(chunks, config.name, self.table, partial(ask_node, self))
        self.uploads = Uploads()
        self.traffic_totals = TrafficTotals()
        self.activity, self.replica_gpu_use = monitor.reporter.activity, monitor.replica_gpu_use
        self.measurements = monitor.history
        self.job_series = SeriesCollector(
            monitor.history, table=self.table, holdings=monitor.reporter.holdings, ask=partial(ask_node, self)
        ).job_series
        self.service_counts, self.restart_total = ServiceCounts(lambda: context.orders), RestartTotal()
        self.leader_counts: LeaderCounts = context.raft.counts
        self.is_ready = False
        self.has_left = False
        self._config, self._data, self._context = config, data, context
        self._own_record, self._placeable, self._planning = own_record, placeable, planning
        self._certificates, self._agent, self._supervisor, self._devices = certificates, agent, supervisor, devices
        self._view, self._lag, self._catalogs = view, lag, catalogs
        self._observed: tuple[ClusterState, int, ClusterState] | None = None

    # --- state ----------------------------------------------------------------------------------------------------

    @property
    def leads(self) -> bool:
        return self._context.leads or self._is_stuck

    @property
    def _is_stuck(self) -> bool:
        """Whether this is a sole voter with failed storage, whose state is therefore final and still readable."""
        return self._context.raft.failed is not None and self._context.raft.is_alone

    @property
    def has_log(self) -> bool:
        return self._context.has_log

    async def read(self) -> None:
        if not self._is_stuck:
            await self._context.raft.read()

    @property
    def age_seconds(self) -> float:
        return self._context.raft.age_seconds

    def log_status(self) -> LogStatus | None:
        raft = self._context.raft
        replicated, store = raft.replicated, raft.store
        if replicated is None or store is None:
            return None
        consensus, stats, now = replicated.consensus, store.stats(), trio.current_time()
        return LogStatus(
            role="failed" if raft.failed is not None else consensus.role,
            last_index=consensus.log.last,
            last_term=consensus.log.last_term,
            members={
                node: LogMember(
                    match=progress.durable,  # unsynced entries would be lost with the daemon
                    answered_seconds_ago=now - progress.acked_at if progress.acked_at is not None else None,
                )
                for node, progress in consensus.followers.items()
            },
            remarks=self._context.leader_loop.members.explain() if self._context.leader_loop is not None else {},
            first_index=stats.first_index,
            snapshot_index=stats.snapshot_index,
            last_write_seconds=stats.last_commit_seconds,
            waiting_write_seconds=stats.oldest_pending_seconds,
        )

    @property
    def removal_notice(self) -> str:
        return self._context.mesh.removal_notice if self._context.mesh is not None else ""

    @property
    def running_here(self) -> int:
        return sum(status.state != "ended" for status in self._agent.statuses().values())

    def end_all_here(self) -> None:
        assert self.removal_notice, "only a removed node may drop its assignments"
        if self._context.leader_session is not None:
            self._context.leader_session.forget_orders()

    async def host_answers(self, node: NodeId) -> bool:
        return await self._context.host_answers(node)

    def has_vote(self, node: NodeId) -> bool:
        return node in self.state.voters | self.state.outgoing

    @property
    def state(self) -> ClusterState:
        return self._context.raft.last_known

    @property
    def observed_state(self) -> ClusterState:
        """The state with each node's current capabilities, which are committed only a little later."""
        state, view = self.state, self._view.value
        made = self._observed
        if made is None or made[0] is not state or made[1] != view:
            nodes = dict(state.nodes)
            for id, node in state.nodes.items():
                facts = self._own_record.facts() if id == self.node_id else self._context.record(id).facts
                if facts is not None and facts.capabilities != node.capabilities:
                    nodes[id] = replace(node, capabilities=facts.capabilities)
            made = self._observed = state, view, replace(state, nodes=nodes)
        return made[2]

    @property
    def leader(self) -> NodeId | None:
        return self._context.leader

    @property
    def leader_name(self) -> str:
        if self._context.leads:
            return self.node_name if not self.not_ready else ""
        table = self.table()
        return table.nodes[table.leader].name if table.leader is not None else ""

    @property
    def catalog(self) -> Catalog:
        return self._catalogs.catalog.value

    @property
    def ca_pem(self) -> str:
        return self._certificates.ca_pem

    def table(self) -> Table:
        if self._context.mesh is not None:
            table = self._context.mesh.table()
        else:
            table = make_table(
                own=self.node_id,
                members={},
                records={self.node_id: self._own_record.now()},
                registry={id: node.name for id, node in self.state.nodes.items()},
                now=trio.current_time(),
                last_seen_at=trio.current_time(),
                is_isolated=False,
                leader=self.node_id if self._context.leads else None,
            )
        own = table.nodes.get(self.node_id)
        if own is None:
            return table
        # Gossip lags slightly behind this node's own record.
        record = self._own_record.now()
        fresh = replace(own, name=self.node_name, facts=record.facts, load=record.load, replicas=record.replicas)
        nodes = {**table.nodes, self.node_id: fresh}
        # Trust the log over gossip: a new voter may fail before it has announced its role.
        if electors := self._context.raft.electors:
            wrong = [node for node in nodes.values() if node.is_voter != (node.id in electors)]
            nodes |= {node.id: replace(node, is_voter=not node.is_voter) for node in wrong}
        return replace(table, nodes=nodes)

    @property
    def warnings(self) -> tuple[str, ...]:
        found = [*self._config.warnings, *self._supervisor.warnings, *self._devices.warnings]
        if self._devices.inventory.gpu_detect == "error":
            found += self._devices.inventory.undetected
        raft, leader_session = self._context.raft, self._context.leader_session
        if raft.failed is not None:
            found.append(f"voter: storage failed: {raft.failed.message}")
        elif raft.leads and raft.store is not None and raft.store.disk_low:
            found.append(f"the disk of {self._data.path} is nearly full: new work is refused until space is freed")
        elif self._own_report(DISK_LOW):
            found.append(
                f"the disk of {self._data.path} is nearly full: this node gets no new replicas until space is freed"
            )
        found += [f"voter: this node cannot vote: {text}" for text in sorted({*raft.objections.values()})]
        if self.usage.warning:
            found.append(self.usage.warning)
        if leader_session is not None:
            found += leader_session.warnings
        if self._context.mesh is not None:
            found += self._context.mesh.warnings
        return tuple(found)

    def _own_report(self, flag: int) -> bool:
        own = self._context.mesh.gossip.member(self.node_id) if self._context.mesh is not None else None
        return own is not None and bool(own.flags & flag)

    @property
    def not_ready(self) -> str:
        raft = self._context.raft
        if raft.failed is not None and self._is_stuck:
            return f"storage failed: {raft.failed.message}"
        if (mesh := self._context.mesh) is not None and mesh.removal_notice:
            return mesh.removal_notice
        return "" if self.is_ready else "starting"

    @property
    def version_of_view(self) -> int:
        return self._view.value

    async def wait_for_change(self, seen: int) -> int:
        return await self._view.wait_for(lambda version: version > seen)

    def statuses(self) -> Mapping[AttemptId, ReplicaStatus]:
        if self._context.mesh is None:
            return self._agent.statuses()
        found: dict[AttemptId, ReplicaStatus] = {}
        for node in self._context.mesh.table().nodes.values():
            if not node.is_self:
                found.update({attempt: replica.status for attempt, replica in node.replicas.items()})
        return found | self._agent.statuses()

    def history(self, attempt: AttemptId) -> tuple[tuple[float, str], ...]:
        now = trio.current_time()
        return tuple((now - at, text) for at, text in self._agent.history(attempt))

    def check_status(self, attempt: AttemptId) -> CheckStatus | None:
        return self._supervisor.check_status(attempt)

    def load_of(self, job: JobId) -> CurrentLoad | None:
        leader_loop = self._context.leader_loop
        return None if leader_loop is None else leader_loop.autoscaler.load_of(job)

    def traffic(self) -> Mapping[JobId, Traffic]:
        return self.traffic_totals.by_service

    def rejected_requests(self) -> Mapping[str, int]:
        return self.traffic_totals.rejected

    def placeable(self) -> Mapping[NodeId, str]:
        return self._placeable.now()

    async def when_placed(self, attempt: AttemptId) -> tuple[Verdict, ...] | None:
        return await self._context.raft.when_placed(attempt)

    @property
    def planner(self) -> Planner:
        return self._planning.planner

    def verified_seconds_ago(self) -> float:
        return self._supervisor.listeners_checked_seconds_ago()

    def surroundings(self, attempt: AttemptId) -> Surroundings | None:
        return self._supervisor.surroundings(attempt)

    def announce(self, attempt: AttemptId, kind: str, text: str, *, is_frequent: bool) -> None:
        self._own_events.report_access(attempt, kind, text, by=ACTOR.get(), is_frequent=is_frequent)

    def sandbox(self, attempt: AttemptId) -> Path:
        return self._supervisor.sandbox_path(attempt)

    def sandbox_state(self, attempt: AttemptId) -> SandboxState | None:
        return self._supervisor.sandbox_state(attempt)

    def log_dir(self, attempt: AttemptId) -> Path:
        return self._supervisor.log_dir(attempt)

    def store_stats(self) -> object:
        store = self._context.raft.store
        return store.stats() if store is not None else None

    def counters(self) -> Mapping[str, int]:
        of_peers = self._context.mesh.counters() if self._context.mesh is not None else {}
        return {**of_peers, **self._planning.counters()}

    def loop_lag_seconds(self, part: float) -> float:
        return self._lag.quantile(part)

    def loop_lag_total(self) -> tuple[int, float]:
        return self._lag.count, self._lag.sum_seconds

    @property
    def orders(self) -> Mapping[AttemptId, Order]:
        return self._context.orders

    # --- time and randomness --------------------------------------------------------------------------------------

    def now_utc(self) -> float:
        return time.time()

    def cluster_time_utc(self) -> float:
        return self._context.raft.now_utc()

    def new_job_id(self) -> JobId:
        return ids.job_id(secrets.token_bytes(8))

    def new_token(self) -> tuple[str, str, str]:
        secret = "gpl_" + secrets.token_urlsafe(32)
        return "t-" + secrets.token_hex(4), secret, sha256(secret.encode()).hexdigest()

    def seal(self, value: str) -> Sealed:
        return seal_value(value, self.state, self._config.secrets_keys, self.node_name)

    def new_secret(self) -> bytes:
        return secrets.token_bytes(32)

    # --- requests -------------------------------------------------------------------------------------------------

    def ask(self, node: NodeId, head: RequestHead) -> AbstractAsyncContextManager[PeerAnswer]:
        if self._context.bulk is None:
            raise Unreachable(
                "this node has no peer connections", hint="retry once it has started; a private node never has peers"
            )
        return self._context.bulk.ask(node, head)

    async def propose(self, command: Command) -> Accepted:
        try:
            return await self._context.raft.propose(command, by=ACTOR.get())
        except Refused as error:
            # The log does not know the nodes' versions, so its refusal cannot name them.
            if error.code == REFUSAL_CODE and (
                named := rejection(command, self.state.feature_level, self.table().nodes.values())
            ):
                raise error_of(named) from None
            raise

    async def hand_over(self) -> None:
        raft = self._context.raft
        replicated = raft.replicated
        if replicated is None:
            return
        if replicated.consensus.config.electors == {self.node_id}:
            await self._give_the_vote_away(replicated.consensus.config.learners)
        with trio.move_on_after(HAND_OVER_SECONDS):
            while raft.status.value.role == "leader":
                if self.node_id in replicated.consensus.config.voters:
                    raft.hand_over()  # retried: a transfer may be in progress, or the successor busy
                with trio.move_on_after(HAND_OVER_AGAIN_SECONDS):
                    await raft.status.wait_for(lambda status: status.role != "leader")
            while self._context.leads:
                await self.wait_for_change(self._view.value)
            return
        raise Refused(
            f"{self.node_name} is the leader, and no other node could take over within {HAND_OVER_SECONDS:g} s",
            hint="run gpulayer cluster status to see which voters are missing",
        )

    async def recover(self) -> None:
        await self._context.raft.recover()

    async def _give_the_vote_away(self, standbys: frozenset[NodeId]) -> None:
        """Move the sole voter's vote to a standby."""
        error: GpulayerError = Refused(
            f"{self.node_name} has the cluster's log, and no reachable node has a copy",
            hint=(
                "run gpulayer cluster status to see the standbys. If the other nodes are permanently gone, leaving "
                "would end the cluster: stop the jobs and the daemon, and delete its data directory"
            ),
        )
        # Skip standbys that are leaving too, or the cluster would lose its only voter.
        for standby in sorted(standbys & self.state.nodes.keys() - self.leaving()):
            try:
                await self._context.raft.change_members(frozenset({standby}), standbys - {standby} | {self.node_id})
                return
            except Refused:
                continue
        raise error

    def leaving(self) -> Collection[NodeId]:
        return self._placeable.leaving()

    def keep_empty(self, node: NodeId, seconds: float) -> None:
        self._placeable.keep_empty(node, seconds)

    def is_port_reserved(self, port: int) -> bool:
        return self._supervisor.ports.is_held(port)

    def expect_datagram(self, content: bytes) -> AbstractContextManager[trio.Event]:
        assert self._context.mesh is not None, "only called for a peer"
        return self._context.mesh.socket.expecting(content)

    async def audit(self) -> AuditReport:
        return await audit_host(
            data_dir=self._data.path,
            orders=lambda: tuple(self._context.orders.values()),
            statuses=self._agent.statuses,
            now_utc=self.now_utc,
            gpu_processes=lambda: self._devices.inventory.processes,
        )

    def note_left(self) -> str:
        if self._context.mesh is None or self._context.leads:
            return ""
        self.has_left, path = True, self._data.path
        try:
            note_left(path)
        except OSError as error:
            log.warning("leave.not_noted", path=str(path), reason=error.strerror)
            return f"the cluster's keys and log remain on {self.node_name} ({error.strerror}): delete {path} manually"
        return ""

    async def leave(self) -> None:
        # The log may show the replicas as released before their shims were told to exit.
        with trio.move_on_after(LEAVE_SECONDS):
            await self._supervisor.wait_for_nothing()
        if self._context.mesh is not None and self.has_left:
            await self._context.mesh.leave()
            failpoint("leave.after_goodbye")
        self.stop_requested.set()

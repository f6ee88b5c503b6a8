"""Publish this node's record: its capabilities, replicas and load.

The record goes to gossip, and directly to the leader loop if this node leads. A change that gossip rejects is retried
with the next one.

The *record* is how the cluster learns what really runs here (model/nodes/record.py). For example, a replica becomes
ready, and `publish` wakes `run`. That builds the record with `now`, and gossips only the entries that have changed. The
entries of batch tasks go through task_reports.py first. The leader's record also carries the cluster's node
restrictions (`marked`) and its probes of hosts. An *order* is one of this node's assignments.

To *pin* a feature level is to note it in the data directory, so that no older release starts there. The leader raises
the cluster's level once every record shows the pin.
"""

import math
import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path

import structlog
import trio
from msgspec.structs import replace

from gpulayer import __version__
from gpulayer.core.cluster.nodes.feature_levels import level_to_pin
from gpulayer.core.disk.report import Report, of_sandboxes, rounded
from gpulayer.core.gateway.gpu_load import SAMPLE_SECONDS, GpuLoadMeter
from gpulayer.core.leader.nodes.node_loss import HostsClassified
from gpulayer.core.views.lost_address import at_lost_address
from gpulayer.model.access.closed_services import needs_key
from gpulayer.model.errors import StorageFailed
from gpulayer.model.ids import AttemptId, JobId, NodeId
from gpulayer.model.jobs.image import Containers
from gpulayer.model.jobs.replicas.replica import LOOPBACK, ReplicaStatus
from gpulayer.model.jobs.services.scraping import valid_metrics_path
from gpulayer.model.nodes.address import Address
from gpulayer.model.nodes.disk import DiskUse
from gpulayer.model.nodes.node import Capabilities, Shutdown
from gpulayer.model.nodes.record import Load, MarkedNode, NodeFacts, NodeRecord, ReplicaRecord
from gpulayer.model.nodes.software import PORT_FILTER, software_of_node
from gpulayer.model.reasons.nodes import address_lost
from gpulayer.model.serving.gateway import GatewayFacts
from gpulayer.model.state.features import SUPPORTED_LEVEL
from gpulayer.node.config import Config
from gpulayer.node.node_context import NodeContext
from gpulayer.node.worker.task_reports import TaskReports
from gpulayer.runtime.accelerators.declared import declared_drivers
from gpulayer.runtime.accelerators.devices import Devices
from gpulayer.runtime.accelerators.nvml import PciGpu
from gpulayer.runtime.accelerators.survey import cards_of_other_vendors
from gpulayer.runtime.host.detect import Host
from gpulayer.runtime.host.engines import installed_engines
from gpulayer.runtime.host.load import LoadMeter, ReservableSpace, disk_free_mib
from gpulayer.runtime.host.software import detect_software
from gpulayer.runtime.process.node_accounts import NodeAccounts
from gpulayer.runtime.process.port_filter import PortFilter
from gpulayer.runtime.storage.data_dir import Membership, pin_level, pinned_level
from gpulayer.runtime.ticks import Pace, next_tick
from gpulayer.runtime.watch import Watch
from gpulayer.wire.peer.record import EntryCache, changes, key_of

log = structlog.get_logger()

# Batches changes: starting a replica makes three within milliseconds.
PUBLISH_SECONDS = 0.02
# The interval while changes keep coming, as with a sweep of short tasks. Each publication costs about a millisecond.
BUSY_PUBLISH_SECONDS = 0.1
PUBLISH_BURST = 20
LOAD_SECONDS = 10.0
# Every node gets every change of a load, so a large cluster measures less often.
LOAD_SECONDS_PER_NODE = 2.0
# A network file system responds in milliseconds, or hangs for minutes.
VOLUME_SECONDS_MAX = 0.5
# The most threads that hung file systems may hold. Each check of one leaves a thread behind.
VOLUME_CHECKS_MAX = 8
# Polled only during an upgrade, until this node has pinned the level that it supports.
PIN_POLL_SECONDS = 0.5
PIN_RETRY_SECONDS = 10.0


class OwnRecord:
    """This node's record. Call `publish` after changing anything in it."""

    def __init__(
        self,
        *,
        node: NodeId,
        epoch: int,
        config: Config,
        data_dir: Path,
        host: Host,
        cards: list[PciGpu],
        devices: Devices,
        statuses: Callable[[], Mapping[AttemptId, ReplicaStatus]],
        reuse_keys: Callable[[], tuple[tuple[str, int], ...]],
        containers: Callable[[], Containers | None],
        containers_pass_gpus: Callable[[list[str]], bool],
        weights: Callable[[], Iterable[str]],
        prepared_jobs: Callable[[], tuple[JobId, ...]],
        accounts: NodeAccounts,
        port_filter: PortFilter,
        unenforced: tuple[tuple[str, str], ...],
        context: NodeContext,
        on_published: Callable[[], None],
    ) -> None:
        """`cards` are the GPUs that the kernel sees. `on_published` is called when the record may have changed."""
        self.api_address: Address | None = None
        """The address at which other hosts reach this node's API."""
        self._gateway: GatewayFacts | None = None
        self._is_usual_voter = False
        self._shutdown: Shutdown | None = None
        self._epoch = epoch
        self._node = node
        self._config = config
        self._data_dir = data_dir
        self._host = host
        self._cards = cards
        self._devices = devices
        self._statuses = statuses
        self._context = context
        self._on_published = on_published
        self._reuse_keys = reuse_keys
        self._containers = containers
        self._accounts = accounts
        self._port_filter = port_filter
        self._unenforced = unenforced
        self._weights = weights
        self._prepared_jobs = prepared_jobs
        self._containers_pass_gpus = containers_pass_gpus
        self._job_env = {**os.environ, **dict(config.env)}
        self._software = detect_software(self._job_env)
        self._labels = config.all_labels
        self._load: Load | None = None
        self._meter = LoadMeter(data_dir)
        self._disks: tuple[DiskUse, ...] = ()
        self._freeable_mib = 0
        self._is_disk_crowded = False
        self._full_disk = ""
        self._gpu_load = GpuLoadMeter()
        self._reservable_disk = ReservableSpace(host.disk_free_mib)
        self._declared_drivers = declared_drivers(config.accelerators)
        self._volume_checks = trio.CapacityLimiter(VOLUME_CHECKS_MAX)
        self._volumes: tuple[tuple[str, str], ...] = ()
        """The configured volumes that currently exist."""
        self._tasks = TaskReports(node, epoch, members=context.member_count)
        self._encoded = EntryCache()
        self._publish_requests: Watch[int] = Watch(0)
        self._pinned_level = pinned_level(data_dir)

    @property
    def pinned_level(self) -> int:
        """The feature level that every member supports."""
        return self._pinned_level

    async def pin(self, level: int) -> None:
        """Pin a feature level in the data directory, then publish it. Raises StorageFailed."""
        if level > self._pinned_level:
            await trio.to_thread.run_sync(pin_level, self._data_dir, level)
            self._pinned_level = level
            self.publish()

    async def _pin_supported_levels(self) -> None:
        """Pin each feature level as soon as every member supports it."""
        context = self._context
        while self._pinned_level < SUPPORTED_LEVEL and context.mesh is not None:
            # Without current assignments, the registry known here may lack members.
            is_current = context.leader_session is not None and context.leader_session.is_current
            level = max(context.state.feature_level, level_to_pin(context.mesh.table()) if is_current else 0)
            try:
                await self.pin(level)
            except StorageFailed as error:
                log.warning("feature_level.not_pinned", reason=error.message, hint=error.hint)
                await trio.sleep(PIN_RETRY_SECONDS)
            await next_tick(PIN_POLL_SECONDS)

    def publish(self) -> None:
        """Schedule the record for publication."""
        self._publish_requests.set(self._publish_requests.value + 1)
        self._on_published()

    def leader_link_changed(self) -> None:
        self._tasks.link_changed()
        self.publish()

    def capabilities(self) -> Capabilities:
        host = self._host
        inventory = self._devices.inventory
        nvidia = [each.uuid for each in inventory.accelerators if each.source == "nvml"]
        software = self._software | ({PORT_FILTER: ""} if self._port_filter.can_filter else {})
        return Capabilities(
            accelerators=inventory.accelerators,
            cpus_milli=self._config.cpus_milli or host.cpus_milli,
            memory_mib=self._config.memory_mib or host.memory_beside(inventory.unified_memory_mib),
            labels=self._labels,
            undetected=(
                *host.undetected,
                *inventory.undetected,
                *cards_of_other_vendors(self._cards, inventory),
            ),
            gpu_detect=inventory.gpu_detect,
            # The library's version overrides the kernel module's. They may differ after an upgrade.
            drivers=tuple(sorted({**self._declared_drivers, **dict(host.drivers), **dict(inventory.drivers)}.items())),
            disk_mib=host.disk_mib,
            disk_usable_mib=self._config.disk_mib or self._reservable_disk.mib,
            is_disk_crowded=self._is_disk_crowded,
            full_disk=self._full_disk,
            volumes=self._volumes,
            gpus_excluded=len(inventory.excluded),
            numa=host.numa,
            reuse_keys=self._reuse_keys(),
            containers=self._containers(),
            accounts=self._accounts.state,
            runs_jobs_as_root=self._accounts.runs_jobs_as_root,
            unenforced=self._unenforced,
            weights=tuple(sorted(self._weights())),
            software=software_of_node(
                software, inventory.accelerators, containers_pass_gpus=self._containers_pass_gpus(nvidia)
            ),
        )

    def facts(self) -> NodeFacts:
        hosts = self._context.leader_loop.hosts if self._context.leader_loop is not None else HostsClassified()
        return NodeFacts(
            name=self._config.name,
            advertise=self._config.advertise,
            capabilities=self.capabilities(),
            api=self.api_address,
            gpulayer_version=__version__,
            is_voter=self._context.raft.is_elector,
            voter=self._config.voter,
            warnings=(
                *self._config.warnings,
                *self._devices.warnings,
                *self._accounts.warnings,
                *self.disk_warnings(),
            ),
            marked=self._marked(),
            hosts_up=tuple(sorted(hosts.up)),
            hosts_silent=tuple(sorted(hosts.silent)),
            refusing=hosts.refusing,
            supported_level=SUPPORTED_LEVEL,
            pinned_level=self._pinned_level,
            gateway=self._gateway,
            is_usual_voter=self._is_usual_voter,
            shutdown=self._shutdown,
            epoch=self._epoch,
            prepared_jobs=self._prepared_jobs(),
        )

    @property
    def shutdown(self) -> Shutdown:
        assert self._shutdown is not None, "the host is shutting down"
        return self._shutdown

    def set_shutdown(self, shutdown: Shutdown) -> None:
        self._shutdown = replace(shutdown, epoch=self._epoch)
        self.publish()

    def set_membership(self, member: Membership) -> None:
        if member.is_usual_voter != self._is_usual_voter:
            self._is_usual_voter = member.is_usual_voter
            self.publish()

    def set_gateway(self, facts: GatewayFacts) -> None:
        self._gateway = facts
        self.publish()

    def set_disks(self, reports: Sequence[Report]) -> None:
        """Take the result of a survey. In a large cluster its figures wait for the next load."""
        self._disks = tuple(map(rounded, reports))
        self._freeable_mib = sum(sum(each.freeable.values()) for each in reports if each.name == "data") // 2**20
        own = of_sandboxes(reports)
        self._is_disk_crowded = own is not None and own.space.is_crowded(was_crowded=self._is_disk_crowded)
        self._full_disk = f"its disk is too full for new jobs: {own.advice}" if own is not None and own.is_full else ""
        is_large_cluster = self._context.member_count() * LOAD_SECONDS_PER_NODE > LOAD_SECONDS
        if not is_large_cluster:
            self._load = replace(self._load or self._meter.measure(), disks=self._disks)
        self.publish()

    def disk_warnings(self) -> list[str]:
        return [self._full_disk] if self._full_disk else []

    def _marked(self) -> tuple[MarkedNode, ...]:
        nodes = self._context.state.nodes if self._context.leader_loop is not None else {}
        return tuple(
            MarkedNode(node=id, marks=node.shown_marks, blocks=node.blocks, shutdown=node.shutdown)
            for id, node in sorted(nodes.items())
            if node.shown_marks or node.blocks or node.shutdown
        )

    def statuses(self) -> Mapping[AttemptId, ReplicaStatus]:
        """Return the statuses of this node's attempts, as every reader in the cluster gets them."""
        statuses = self._statuses()
        mesh = self._context.mesh
        orders = self._context.orders
        if mesh is None or not mesh.lost_address:
            return statuses
        why = address_lost(self._config.name, mesh.lost_address)
        listening = {id for id, order in orders.items() if order.spec.port and not order.spec.has_batch_ports}
        return {
            attempt: at_lost_address(status, why) if attempt in listening else status
            for attempt, status in statuses.items()
        }

    def now(self) -> NodeRecord:
        replicas = {}
        orders = self._context.orders
        for attempt, status in self.statuses().items():
            order = orders.get(attempt)
            if order is None:
                continue  # a leftover that is being stopped
            is_found_on_loopback = status.listener is not None and status.listener.address == LOOPBACK
            # On a node that advertises loopback, a service that has become public keeps its process, and is open.
            is_hidden_there = needs_key(order.spec) or self._config.advertise != LOOPBACK
            has_chosen_loopback = order.assignment.may_use_loopback and is_found_on_loopback and is_hidden_there
            replicas[attempt] = ReplicaRecord(
                status=status,
                job_name=order.job_name,
                kind=order.spec.kind,
                revision=order.assignment.revision,
                devices=order.assignment.devices,
                cpus_milli=order.assignment.cpus_milli,
                memory_mib=order.assignment.memory_mib,
                disk_mib=order.assignment.disk_mib,
                gpu_percent=self._gpu_load.percents.get(attempt),
                metrics=None if attempt.replica.index % order.spec.ranks else valid_metrics_path(order.spec),
                ranks=order.spec.ranks,
                filtered=self._port_filter.state_of(attempt),
                is_on_loopback=order.assignment.is_on_loopback or has_chosen_loopback,
            )
        return NodeRecord(facts=self.facts(), load=self._load, replicas=replicas)

    async def run(self) -> None:
        """Publish changes until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._measure_load)
            nursery.start_soon(self._measure_gpu_load)
            nursery.start_soon(self._watch_software)
            nursery.start_soon(self._pin_supported_levels)
            seen, pace = -1, Pace(burst=PUBLISH_BURST, seconds_min=PUBLISH_SECONDS, seconds_max=BUSY_PUBLISH_SECONDS)
            while True:
                with trio.move_on_at(self._tasks.deadline):
                    seen = await self._publish_requests.wait_for(lambda value, seen=seen: value != seen)  # type: ignore[misc]
                self._send_to_gossip()
                self.notify_leader()
                await trio.sleep(pace.pause_after(trio.current_time()))

    def notify_leader(self) -> None:
        """Pass the record to this node's own leader loop, which does not get it by gossip."""
        if self._context.leader_loop is not None:
            self._context.leader_loop.node_reported(
                self._node, self.facts(), self.statuses(), is_alive=True, load=self._load
            )

    def _send_to_gossip(self) -> None:
        mesh = self._context.mesh
        if mesh is None:
            return
        record = self.now()
        entries = self._encoded.entries_of(record)
        states = {key_of(attempt): each.status.state for attempt, each in record.replicas.items() if each.is_task}
        tasks = {key: entries.pop(key) for key in states}
        ended = {key for key, state in states.items() if state == "ended"}
        leader = self._context.leader if self._context.session.is_current else None
        entries |= self._tasks.publish(mesh, tasks, ended=ended, leader=leader)
        # Compare with what gossip accepted, so that an entry that was too large is retried.
        changed = changes(mesh.gossip.record(self._node), entries)
        if changed:
            mesh.publish(changed)

    async def _measure_load(self) -> None:
        measured_at = -math.inf
        while True:
            await next_tick(LOAD_SECONDS)
            every = self._context.member_count() * LOAD_SECONDS_PER_NODE
            if trio.current_time() - measured_at >= every - LOAD_SECONDS / 2:
                self._load, measured_at = replace(self._meter.measure(), disks=self._disks), trio.current_time()
            free_mib = disk_free_mib(self._data_dir)
            if free_mib is not None:
                held_mib = sum(order.assignment.disk_mib for order in self._context.orders.values())
                self._reservable_disk.update(free_mib + self._freeable_mib, held_mib)
            await self.check_volumes()
            # Publish even without a known change. That costs no traffic, and bounds the delay of a missed one.
            self.publish()

    async def _watch_software(self) -> None:
        """Notice a package that was installed, so that `serve` succeeds when its user retries. No restart is needed."""
        while True:
            await next_tick(LOAD_SECONDS)
            # A directory on the PATH may be on a hung file system.
            found = await trio.to_thread.run_sync(detect_software, self._job_env, abandon_on_cancel=True)
            path = self._job_env.get("PATH", "")
            engines = await trio.to_thread.run_sync(installed_engines, path, abandon_on_cancel=True)
            # An engine that is briefly missing, as during its upgrade, keeps its label.
            labels = tuple(sorted((engines | dict(self._labels)).items()))
            if (found, labels) != (self._software, self._labels):
                self._labels = labels
                self._software = found
                self.publish()

    async def _measure_gpu_load(self) -> None:
        """Sample the GPUs of the replicas whose service balances on their utilization."""
        while True:
            await next_tick(SAMPLE_SECONDS)
            busy = {
                attempt: [self._devices.inventory.busy_percent(share.uuid) for share in order.assignment.devices]
                for attempt, order in self._context.orders.items()
                if order.spec.policy == "gpu"
            }
            if self._gpu_load.sample(busy):
                self.publish()

    async def check_volumes(self) -> None:
        """Check which volumes exist. A hung file system affects only its own volumes."""
        there = set()

        async def check(name: str, path: str) -> None:
            if await trio.to_thread.run_sync(os.path.isdir, path, abandon_on_cancel=True, limiter=self._volume_checks):
                there.add(name)

        with trio.move_on_after(VOLUME_SECONDS_MAX):
            async with trio.open_nursery() as nursery:
                for name, path in self._config.volumes:
                    nursery.start_soon(check, name, path)
        self._volumes = tuple((name, path) for name, path in self._config.volumes if name in there)

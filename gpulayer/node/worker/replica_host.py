"""Connect the parts that run replicas on this host: the agent, the supervisor, the devices and the node's record."""

import operator
import os
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping
from functools import partial
from pathlib import Path

import structlog
import trio
from msgspec.structs import replace

from gpulayer.api.components.replicas import AuditReport
from gpulayer.core.agent import sleepers
from gpulayer.core.agent.core import Agent
from gpulayer.core.agent.gpu_health import Inventory
from gpulayer.core.agent.gpu_mask import masks_of
from gpulayer.core.agent.self_tests import SelfTests
from gpulayer.core.cluster.commands import ReplicaAccepted, ReplicaEnded, ReplicaReleased
from gpulayer.core.metrics.service_counts import ServiceCounts
from gpulayer.core.orders.messages import FollowOrders
from gpulayer.core.orders.reports import LogReport, merged, readable_at, report_of
from gpulayer.core.replica.messages import (
    AgentEffect,
    Announce,
    AttemptEvent,
    AttemptsFound,
    Order,
    OrdersChanged,
    Unlisted,
)
from gpulayer.model.errors import GpulayerError
from gpulayer.model.ids import AttemptId
from gpulayer.model.jobs.replicas.replica import DeviceShare
from gpulayer.model.jobs.replicas.resource_use import ResourceUse
from gpulayer.model.serving.gateway import Catalog
from gpulayer.node.config import Config, DeviceOwner
from gpulayer.node.node_context import NodeContext
from gpulayer.node.worker.agent_loop import AgentLoop
from gpulayer.node.worker.file_reports import report_files
from gpulayer.node.worker.host_audit import audit_host
from gpulayer.node.worker.node_events import NodeEvents
from gpulayer.node.worker.node_record import OwnRecord
from gpulayer.node.worker.sandbox_watch import watch_sandboxes
from gpulayer.runtime.accelerators.declared import declared_accelerators
from gpulayer.runtime.accelerators.device_locks import SHARED_DIRECTORIES, DeviceLocks, shared_directory
from gpulayer.runtime.accelerators.devices import Devices
from gpulayer.runtime.accelerators.exclude import is_excluded
from gpulayer.runtime.accelerators.nvml import PciGpu, pci_gpus
from gpulayer.runtime.accelerators.self_tests import SelfTestRunner, stored_self_tests
from gpulayer.runtime.checkpoints.restore import Restorer
from gpulayer.runtime.host.detect import detect_host
from gpulayer.runtime.host.load import memory_figures
from gpulayer.runtime.host.tools import with_tools
from gpulayer.runtime.pki.secret_keys import SecretKeys
from gpulayer.runtime.process.account_lookup import AccountSettings
from gpulayer.runtime.process.end.held_reports import HeldReports
from gpulayer.runtime.process.end.steps import EndSteps
from gpulayer.runtime.process.sandbox.result_file import read_result
from gpulayer.runtime.process.services import ProvideInputs, ProvideRequeuedFiles, ServeJob
from gpulayer.runtime.process.start.environment import PATH_DEFAULT
from gpulayer.runtime.process.supervisor import Supervisor
from gpulayer.runtime.storage.data_dir import DataDir
from gpulayer.runtime.storage.known_devices import KnownDevices
from gpulayer.runtime.watch import Watch
from gpulayer.runtime.weights.fetcher import WeightFetcher

log = structlog.get_logger()

_STARTING = ("waiting", "assigned", "starting")


class ReplicaHost:
    def __init__(
        self,
        config: Config,
        data: DataDir,
        context: NodeContext,
        own_events: NodeEvents,
        *,
        nofile: tuple[int, int],
        provide_bundle: Callable[[str, Path | None], Awaitable[None]],
        provide_inputs: ProvideInputs,
        provide_requeued_files: ProvideRequeuedFiles,
        serve_job: ServeJob,
        weights: WeightFetcher,
        checkpoints: Restorer,
        freeable_bytes: Callable[[], int],
        on_change: Callable[[], None],
    ) -> None:
        """`nofile` is the open-files limit for replicas."""
        self._config = config
        self._data = data
        self._context = context
        self._own_events = own_events
        self._weights = weights
        self._provide_inputs = provide_inputs
        self._serve_job = serve_job
        self._provide_requeued_files = provide_requeued_files
        self._checkpoints = checkpoints
        self._freeable_bytes = freeable_bytes
        self._nursery: trio.Nursery | None = None
        self._reports: list[LogReport] = []
        self._assigned: tuple[Mapping[AttemptId, Order], Mapping[AttemptId, tuple[DeviceShare, ...]]] | None = None
        self._known_devices = KnownDevices(data.path)
        self._attempts_found = trio.Event()
        self._self_tests = _self_tests(config, data.path)
        cards = pci_gpus()
        self.service_counts = ServiceCounts(lambda: context.orders)
        self.use: dict[AttemptId, ResourceUse] = {}
        """Of the assigned batches. The activity monitor fills it."""
        self.secret_keys = SecretKeys(config.name, config.secrets_keys)
        self.agent = Agent(data.node_id, config.advertise)
        self.agent_loop = AgentLoop(self.agent, perform=self._perform, on_stepped=self._publish)
        self.devices = self._make_devices(cards)
        self.supervisor = self._make_supervisor(nofile, provide_bundle)
        self._ends = HeldReports(
            EndSteps(self.supervisor.sandboxes).take,
            self._report,
            lambda: context.orders,
            lambda: self.own_record.pinned_level,
        )
        self.own_record = OwnRecord(
            node=data.node_id,
            epoch=data.epoch,
            config=config,
            data_dir=data.path,
            host=detect_host(data.path),
            cards=cards,
            devices=self.devices,
            statuses=self.agent.statuses,
            reuse_keys=self.supervisor.reuse_keys,
            containers=lambda: self.supervisor.images.state,
            containers_pass_gpus=self.supervisor.images.can_pass,
            weights=lambda: weights.store.sets,
            prepared_jobs=lambda: self.supervisor.prepared.jobs,
            accounts=self.supervisor.accounts,
            port_filter=self.supervisor.port_filter,
            unenforced=self.supervisor.limit_groups.unenforced,
            context=context,
            on_published=on_change,
        )

    def _make_devices(self, cards: list[PciGpu]) -> Devices:
        config = self._config
        data = self._data
        known = self._context.state.nodes.get(data.node_id)
        owner = config.shares_devices_with or DeviceOwner(data_dir=data.path, node_id=data.node_id)
        devices = known.capabilities.accelerators if known is not None else self._known_devices.accelerators
        if self._self_tests is not None and not self._self_tests.is_required:
            self._self_tests.recall(devices)
        return Devices(
            inventory=Inventory(
                declared=declared_accelerators(config.accelerators, node_id=owner.node_id),
                known=devices,
                is_excluded=lambda device: is_excluded(device, config.devices_excluded),
                masks=masks_of(os.environ),
                foreign_processes=config.foreign_processes,
                forgets_missing=config.forgets_missing_devices,
                self_tests=self._self_tests,
            ),
            locks=DeviceLocks(_lock_directory(), owner.data_dir),
            assigned=self._assigned_devices,
            changed=self._publish,
            cards=cards,
            attempts_found=self._attempts_found,
        )

    def _make_supervisor(
        self, nofile: tuple[int, int], provide_bundle: Callable[[str, Path | None], Awaitable[None]]
    ) -> Supervisor:
        config = self._config
        data = self._data
        return Supervisor(
            data_dir=data.path,
            node_id=data.node_id,
            node_name=config.name,
            advertise=config.advertise,
            emit=self.agent_loop.put_nowait,
            log_max_bytes=config.log_max_bytes,
            log_keep=config.log_keep,
            cgroups=config.cgroups,
            base_env=with_tools(os.environ, data.path, PATH_DEFAULT),
            node_env=dict(config.env),
            secret_keys=self.secret_keys,
            volumes=dict(config.volumes),
            devices=self.devices,
            gpu_ids=config.gpu_ids,
            isolates_gpus=config.isolates_gpus and not config.tethered,
            ports=config.service_ports,
            nofile=nofile,
            wanted=lambda: self._context.orders,
            is_withdrawn=self._context.is_withdrawn,
            tethered=config.tethered,
            provide_bundle=provide_bundle,
            provide_inputs=self._provide_inputs,
            provide_requeued_files=self._provide_requeued_files,
            serve_job=self._serve_job,
            weights=self._weights,
            checkpoints=self._checkpoints,
            engine=config.containers,
            engine_changed=self._publish,
            # A local run is its user's own process.
            accounts=AccountSettings() if config.tethered else config.accounts,
            accounts_changed=self._publish,
            report=self._report,
            commit=self._commit,
            count_check=self.service_counts.checked,
            capabilities=lambda: self.own_record.capabilities(),  # the record is made later
        )

    async def filter_ports(self, catalog: Watch[Catalog]) -> None:
        """Close and open the running services' ports as the catalog changes, until cancelled."""
        await self._attempts_found.wait()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.supervisor.port_filter.run)
            nursery.start_soon(self.supervisor.port_filter.follow_kernel)
            while True:
                seen = catalog.value
                await self.supervisor.port_filter.update()
                await catalog.wait_for(partial(operator.is_not, seen))

    async def start_detection(self, nursery: trio.Nursery) -> None:
        """Start polling the devices and the container engine, and check the volumes."""
        self._nursery = nursery
        await nursery.start(self.devices.run)
        await nursery.start(self.supervisor.images.run)
        await self.own_record.check_volumes()

    async def adopt(self, nursery: trio.Nursery, *, has_all_orders: bool) -> int:
        """Start supervising the attempts in the data directory, and return how many have a running shim."""
        await nursery.start(self.supervisor.run)
        found = await self.supervisor.find_attempts(skip_finished=has_all_orders)
        self._attempts_found.set()
        self.agent_loop.put_nowait(AttemptsFound(found=found))
        self.supervisor.start_events()
        self.supervisor.follow_timeouts()
        nursery.start_soon(self.agent_loop.run)
        nursery.start_soon(
            watch_sandboxes,
            self._data.path,
            self._config.disk_free_min_mib,
            self.supervisor,
            self._freeable_bytes,
            lambda: self._context.orders,
            self.agent_loop.put_nowait,
        )
        nursery.start_soon(report_files, self.supervisor.sandboxes, lambda: self._context.orders, self._report)
        prepares_wakes = self._config.prepares_wakes and not self._config.tethered
        nursery.start_soon(self.supervisor.prepared.run, self._host_of_sleepers, self._publish, prepares_wakes)
        if self._self_tests is not None:
            runner = SelfTestRunner(self._self_tests, self.devices, self._data.path, dict(self._config.env))
            self.devices.test_suspects = runner.test_suspects
            nursery.start_soon(runner.run)
        return sum(attempt.shim_alive for attempt in found)

    async def wait_for_devices(self) -> None:
        """Wait for the first poll of the devices. Call this after `adopt`, unless the cluster is new."""
        self._attempts_found.set()
        with trio.move_on_after(self._config.first_poll_seconds):
            await self.devices.wait_for_first_poll()
            await self.supervisor.images.was_polled.wait()

    async def remember_devices(self) -> None:
        await self._known_devices.run(lambda: self.devices.inventory.accelerators)

    async def audit(self) -> AuditReport:
        return await audit_host(
            data_dir=self._data.path,
            orders=lambda: tuple(self._context.orders.values()),
            statuses=self.agent.statuses,
            now_utc=time.time,
            gpu_processes=lambda: self.devices.inventory.processes,
        )

    def _host_of_sleepers(self) -> sleepers.Host:
        context = self._context
        own = self.own_record.facts()
        # Only the leader's record says which nodes are cordoned or drained.
        leader = own if context.leads or context.leader is None else context.record(context.leader).facts
        marks = {mark for each in (leader or own).marked if each.node == context.own for mark in each.marks}
        statuses = self.agent.statuses()
        assignments = [order.assignment for order in context.orders.values()]
        starting = [each for each in assignments if each.id not in statuses or statuses[each.id].state in _STARTING]
        return sleepers.Host(
            catalog=self.supervisor.catalog(),
            takes_work=marks.isdisjoint(("cordoned", "draining")),
            available_mib=memory_figures().get("MemAvailable", 0) // 2**20,
            unreserved_mib=own.capabilities.memory_mib - sum(each.memory_mib for each in assignments),
            starting_gpus={share.uuid for each in starting for share in each.devices},
            jobs={each.replica.job for each in assignments},
        )

    def _publish(self) -> None:
        self.own_record.publish()

    def follow_orders(self, message: FollowOrders) -> None:
        self.agent_loop.put_nowait(OrdersChanged(orders=message.orders, is_current=message.is_current))
        self.supervisor.follow_timeouts()

    def note_unlisted(self, attempt: AttemptId) -> None:
        self.agent_loop.put_nowait(AttemptEvent(attempt=attempt, event=Unlisted()))

    def warm(self, references: Iterable[str]) -> None:
        self._weights.warmer.want(references)

    def _assigned_devices(self) -> Mapping[AttemptId, tuple[DeviceShare, ...]]:
        """Return the devices that each assignment holds. The result is cached, because it is polled every second."""
        orders = self._context.orders
        if self._assigned is None or self._assigned[0] is not orders:
            found = {id: order.assignment.devices for id, order in orders.items() if order.assignment.devices}
            self._assigned = orders, found
        return self._assigned[1]

    def _has_lost_gpu(self, attempt: AttemptId) -> bool:
        held = {share.uuid for share in self._assigned_devices().get(attempt, ())}
        return any(each.uuid in held and each.fault == "lost" for each in self.devices.inventory.accelerators)

    def _perform(self, effect: AgentEffect) -> None:
        report = report_of(effect)
        done = effect.effect
        if isinstance(report, ReplicaEnded):
            # Without a thread, which the release could overtake. The file is small, and usually cached.
            reported = read_result(self.supervisor.sandbox_path(effect.attempt))
            self._report_end(effect.order, replace(report, use=self.use.get(effect.attempt), reported=reported))
        elif isinstance(report, ReplicaReleased):
            self._report_end(effect.order, report)
        elif isinstance(report, ReplicaAccepted) and self._has_lost_gpu(effect.attempt):
            self._report(replace(report, has_no_work=True))
        elif report is not None:
            self._report(report)
        elif isinstance(done, Announce):
            # The replicated log reports the end of an assigned replica.
            is_logged = done.kind in ("replica.ended", "replica.refused") and effect.order is not None
            self._own_events.announce(effect.attempt, done, to_feed=not is_logged)
            self.service_counts.announced(effect.attempt, done)
            if done.kind == "replica.ready":
                self.supervisor.note_ready(effect.attempt, effect.order)
            elif done.kind == "replica.ended":
                self.supervisor.note_ended(effect.attempt)
        else:
            self.supervisor.perform(effect)

    def _report_end(self, order: Order | None, report: ReplicaEnded | ReplicaReleased) -> None:
        assert self._nursery is not None
        self._ends.report(self._nursery, order, report)

    def _report(self, command: LogReport) -> None:
        """Queue a report, to be sent with the others of the agent's turn."""
        assert self._nursery is not None
        if not self._reports:
            self._nursery.start_soon(self._send_reports)
        self._reports.append(command)

    async def _commit(self, command: LogReport) -> None:
        await self._context.session.report_nowait(readable_at(self.own_record.pinned_level, command)).wait()

    async def _send_reports(self) -> None:
        """Send all reports before waiting, to keep the order: a release that overtook its end would be refused."""
        reports = merged(self._reports)
        self._reports = []
        for sent in [self._context.session.report_nowait(report) for report in reports]:
            try:
                await sent.wait()
            except GpulayerError as error:
                # The agent repeats the report until it is committed.
                log.warning("report.not_committed", report=repr(sent.report)[:200], reason=error.message)


def _self_tests(config: Config, data_dir: Path) -> SelfTests | None:
    if config.tethered or config.tests_gpus is False:
        return None
    return stored_self_tests(data_dir) if config.tests_gpus else SelfTests(is_required=False)


def _lock_directory() -> Path:
    """Return the directory for GPU locks. If there is none, each GPU reports that and everything else works."""
    try:
        return shared_directory()
    except GpulayerError as error:
        log.warning("device_locks.no_directory", reason=error.message, hint=error.hint)
        return Path(SHARED_DIRECTORIES[0])

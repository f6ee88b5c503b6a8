"""Measure this node's activity and record its history.

Samples are taken on the daemon's common tick, and query no driver themselves.
"""

import time
from collections import deque
from collections.abc import Iterable, Mapping

import trio

from gpulayer.core.activity.gpu_meter import GpuMeter, GpuSample
from gpulayer.core.activity.history import STEP_SECONDS, History
from gpulayer.core.activity.rows import Row, gauge_row, replicas_row, traffic_rows
from gpulayer.core.gateway.traffic import TrafficTotals
from gpulayer.model.ids import AttemptId, JobId
from gpulayer.model.jobs.replicas.resource_use import ResourceUse
from gpulayer.model.nodes.activity import Activity, GpuUse, ReplicaGpuUse, ServiceRate
from gpulayer.model.serving.traffic import ModelTraffic, Traffic
from gpulayer.model.units import MILLI
from gpulayer.node.activity.reporting import ActivityReporter
from gpulayer.node.node_context import NodeContext
from gpulayer.node.worker.replica_host import ReplicaHost
from gpulayer.runtime.host.load import CpuMeter, memory_percent, peak_memory_mib
from gpulayer.runtime.ticks import next_tick

SAMPLE_SECONDS = 1
REPORT_SECONDS = 5
type _ByModel = Mapping[JobId, Mapping[str, ModelTraffic]]


class ActivityMonitor:
    def __init__(self, context: NodeContext, host: ReplicaHost, traffic: TrafficTotals) -> None:
        self.history = History(int(trio.current_time() // STEP_SECONDS))
        self.reporter = ActivityReporter(context, self.history)
        self._host = host
        self._context = context
        self._inventory = host.devices.inventory
        self._shim_pid = host.supervisor.shim_pid
        self._statuses = host.agent.statuses
        self._traffic = traffic
        self._gpus_of_report = GpuMeter()
        self._gpus_of_step = GpuMeter()
        self._cpu = CpuMeter()
        self._totals: deque[tuple[float, Mapping[JobId, Traffic], _ByModel]] = deque(
            maxlen=STEP_SECONDS // REPORT_SECONDS
        )
        """The gateway's totals at the latest reports. The oldest is one step old at the next report."""

    def replica_gpu_use(self) -> list[ReplicaGpuUse]:
        return self._use_by_replicas(self.reporter.own.gpus)

    async def run(self) -> None:
        reported = -1
        while True:
            now = trio.current_time()
            self._sample_gpus(now)
            if (period := int(now // REPORT_SECONDS)) != reported:
                reported = period
                self._report(now)
            await next_tick(SAMPLE_SECONDS if self._inventory.has_readings else REPORT_SECONDS)

    def _sample_gpus(self, now: float) -> None:
        holders: dict[str, set[AttemptId]] = {}
        for attempt, order in self._context.orders.items():
            for share in order.assignment.devices:
                holders.setdefault(share.uuid, set()).add(attempt)
        samples = [
            GpuSample(
                uuid=uuid,
                percent=self._inventory.busy_percent(uuid),
                memory_used_mib=self._inventory.memory_used_mib(uuid),
                holders=frozenset(holders.get(uuid, ())),
            )
            for uuid in self._inventory.uuids
        ]
        self._gpus_of_report.sample(samples, now)
        self._gpus_of_step.sample(samples, now)

    def _report(self, now: float) -> None:
        totals = self._traffic.by_service
        traffic = traffic_rows(self._totals[0][1], totals, now - self._totals[0][0]) if self._totals else {}
        services = tuple(self._rate(job, row, now) for job, row in traffic.items())
        self._totals.append((now, totals, self._traffic.by_model))
        if (step := int(now // STEP_SECONDS) - 1) > self.history.last_step:
            self._record(step, self._gpus_of_step.take(now, time.time()), traffic)
            self.reporter.forget_former_members()
        self.reporter.publish(Activity(gpus=self._gpus_of_report.take(now, time.time()), services=services))
        self._add_use()

    def _add_use(self) -> None:
        batches = [id for id, order in self._context.orders.items() if order.spec.kind == "batch"]
        use = {id: self._host.use[id] for id in batches if id in self._host.use}
        for id in batches:
            if peak_mib := peak_memory_mib(self._host.supervisor.pids(id)):
                use[id] = use.get(id, ResourceUse()) + ResourceUse(memory_peak_mib=peak_mib)
        for gpu in self.replica_gpu_use() if use else ():
            if gpu.attempt in use:
                use[gpu.attempt] += ResourceUse(
                    gpu_samples=int(gpu.percent is not None),
                    gpu_percent_sum=gpu.percent or 0,
                    gpu_memory_peak_mib=gpu.memory_used_mib or 0,
                )
        self._host.use = use

    def _rate(self, job: JobId, row: Row, now: float) -> ServiceRate:
        since, _, before = self._totals[0]
        old, new = (sum(each.get(job, {}).values(), ModelTraffic()) for each in (before, self._traffic.by_model))
        return ServiceRate(
            job=job,
            requests_per_second=round(row[0], 2),
            errors_per_second=round(row[1], 2),
            tokens_per_second=round((new.output_tokens - old.output_tokens) / (now - since), 1),
            streams=new.first_token.count - old.first_token.count,
            first_token_seconds=round(new.first_token.sum_seconds - old.first_token.sum_seconds, 4),
        )

    def _record(self, step: int, gpus: Iterable[GpuUse], traffic: Mapping[JobId, Row]) -> None:
        history = self.history
        orders = self._context.orders
        measured = [gpu for gpu in gpus if gpu.percent is not None or gpu.memory_used_mib is not None]
        ready: dict[JobId, list[bool]] = {}
        for attempt, status in self._statuses().items():
            if attempt in orders and status.state != "ended":
                ready.setdefault(attempt.replica.job, []).append(status.state == "ready")
        uses: dict[JobId, list[ReplicaGpuUse]] = {}
        for use in self._use_by_replicas(measured):
            uses.setdefault(use.attempt.replica.job, []).append(use)
        rows = {job: replicas_row(each, uses.get(job, ())) for job, each in ready.items()}
        services = {attempt.replica.job for attempt, order in orders.items() if order.spec.kind == "service"}
        history.services.record(step, {job: row for job, row in rows.items() if job in services})
        history.batches.record(step, {job: row for job, row in rows.items() if job not in services})
        history.traffic.record(step, traffic)
        history.gpus.record(step, {gpu.uuid: gauge_row(gpu.percent, gpu.memory_used_mib) for gpu in measured})
        history.host.record(step, {None: gauge_row(self._cpu.take(), memory_percent())})
        history.last_step = step

    def _use_by_replicas(self, gpus: Iterable[GpuUse]) -> list[ReplicaGpuUse]:
        percents = {gpu.uuid: gpu.percent for gpu in gpus}
        return [
            ReplicaGpuUse(
                attempt=attempt,
                job_name=order.job_name,
                uuid=share.uuid,
                percent=percents.get(share.uuid),
                memory_used_mib=self._inventory.memory_used_mib(share.uuid)
                if share.milli == MILLI
                else self._inventory.memory_of_shim_mib(share.uuid, self._shim_pid(attempt)),
            )
            for attempt, order in self._context.orders.items()
            for share in order.assignment.devices
        ]

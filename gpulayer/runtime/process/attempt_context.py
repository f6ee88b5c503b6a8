"""Hold the state that the parts of one attempt share, and the node-wide services that all attempts use."""

from __future__ import annotations

import socket
from collections.abc import Awaitable, Callable, Container, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import TypeAlias, TypeVar

import structlog
import trio

from gpulayer.core.metrics.service_counts import CheckOutcome
from gpulayer.core.orders.reports import LogReport
from gpulayer.core.replica.messages import Order, ReplicaEvent, StartDelayed
from gpulayer.model.errors import GpulayerError
from gpulayer.model.ids import AttemptId, NodeId
from gpulayer.model.jobs.declarations import GpuIds
from gpulayer.model.jobs.inputs import InputNotes, WantedInputs
from gpulayer.model.jobs.replica import DeviceShare, Reason
from gpulayer.model.meter import Meter, MeterReader
from gpulayer.model.trees.weights import key_of
from gpulayer.runtime.accelerators.devices import Devices
from gpulayer.runtime.checkpoints.restore import Restorer
from gpulayer.runtime.checks.listening_port import ListenerChecks
from gpulayer.runtime.containers.images import Images
from gpulayer.runtime.pki.secret_keys import SecretKeys
from gpulayer.runtime.process.cgroups import CgroupBase
from gpulayer.runtime.process.limit_groups import LimitGroups
from gpulayer.runtime.process.node_accounts import NodeAccounts
from gpulayer.runtime.process.port_filter import PortFilter
from gpulayer.runtime.process.ports import Ports
from gpulayer.runtime.process.run_account import RunAccount
from gpulayer.runtime.process.sandbox.sandboxes import Sandboxes
from gpulayer.runtime.process.shim_link import Json, Spawner
from gpulayer.runtime.process.start.models import JobGateway
from gpulayer.runtime.storage.origin_store import OriginStore
from gpulayer.runtime.weights.fetcher import WeightFetcher

T = TypeVar("T")
PROGRESS_SECONDS = 2.0
STOP_POLL_SECONDS = 0.1

ProvideBundle: TypeAlias = Callable[[str, Path | None], Awaitable[None]]
"""Fetches the bundle with a digest, and unpacks it into a directory if one is given. Raises GpulayerError."""


async def no_bundles(digest: str, work: Path | None) -> None:
    raise GpulayerError("this supervisor has no chunk store")


ProvideInputs: TypeAlias = Callable[[WantedInputs, Path | None, Meter], Awaitable[InputNotes]]
"""Fetches a job's inputs, and copies them into a new directory if one is given. Raises GpulayerError."""


async def no_log(report: LogReport) -> None:
    """For a supervisor without a cluster."""


async def no_inputs(wanted: WantedInputs, directory: Path | None, meter: Meter) -> InputNotes:
    raise GpulayerError("this supervisor cannot reach other jobs")


ProvideRequeuedFiles: TypeAlias = Callable[[AttemptId, NodeId, Path], Awaitable[list[str]]]
"""Copies an attempt's working directory from a node into a directory. Returns what it left out, or raises."""


async def no_requeued_files(attempt: AttemptId, node: NodeId, directory: Path) -> list[str]:
    raise GpulayerError("this supervisor cannot reach earlier attempts")


ServeJob: TypeAlias = Callable[[AttemptId, socket.socket], Awaitable[None]]
"""Serves the API to an attempt on its listening socket, until it is cancelled."""


async def no_api(attempt: AttemptId, listener: socket.socket) -> None:
    """Leave the socket to be closed."""


@dataclass(slots=True)
class Services:
    """The settings and services of this node."""

    sandboxes: Sandboxes
    spawner: Spawner
    ports: Ports
    port_filter: PortFilter
    checks: ListenerChecks
    emit: Callable[[AttemptId, ReplicaEvent], None]
    node_id: NodeId
    node_name: str
    advertise: str
    base_env: Mapping[str, str]
    node_env: Mapping[str, str] = field(repr=False)
    volumes: Mapping[str, str]
    devices: Devices
    gpu_ids: GpuIds
    is_withdrawn: Callable[[AttemptId], bool]
    is_exposed: Callable[[AttemptId], bool]
    live_attempts: Callable[[], Awaitable[Container[AttemptId]]]
    log: Json
    nofile: tuple[int, int] | None
    boot_id: str
    provide_bundle: ProvideBundle
    images: Images
    accounts: NodeAccounts
    origins: OriginStore
    order: Callable[[AttemptId], Order | None]  # the latest one
    report: Callable[[LogReport], None]
    commit: Callable[[LogReport], Awaitable[None]]
    count_check: Callable[[AttemptId, CheckOutcome], None]
    secret_keys: SecretKeys = field(default_factory=SecretKeys)
    provide_inputs: ProvideInputs = no_inputs
    provide_requeued_files: ProvideRequeuedFiles = no_requeued_files
    serve_job: ServeJob = no_api
    gateway: JobGateway | None = None
    weights: WeightFetcher | None = None
    checkpoints: Restorer | None = None
    isolates_gpus: bool = False
    is_local_run: bool = False
    cgroup_base: CgroupBase | None = None
    limit_groups: LimitGroups = field(default_factory=LimitGroups)
    leased_since: float = 0.0  # when the last granted lease renewal was requested (CLOCK_BOOTTIME)
    # Limits concurrent scans of /proc when many shims die together.
    sweeps: trio.CapacityLimiter = field(default_factory=lambda: trio.CapacityLimiter(4))


class AttemptContext:
    """The identity, sandbox and nursery of one attempt."""

    def __init__(self, attempt: AttemptId, services: Services) -> None:
        self.id = attempt
        self.services = services
        self.log = structlog.get_logger().bind(attempt=str(attempt))
        self.directory = services.sandboxes.path(attempt)
        self.runs_as = RunAccount(services.accounts)
        self.cgroup: str | None = None
        self.content: Json = {}  # of attempt.json
        self.shares: tuple[DeviceShare, ...] = ()  # from the assignment or, until that is known, from the sandbox
        self.nursery: trio.Nursery | None = None
        self.stopped_run = 0  # the latest run for which a stop has been queued

    def weight_directories(self, order: Order | None) -> list[str]:
        if order is None or (weights := self.services.weights) is None:
            return []
        return [str(weights.store.directory(key_of(each))) for each in order.spec.requirements.weights]

    def emit(self, event: ReplicaEvent) -> None:
        self.services.emit(self.id, event)

    def start_soon(self, task: Callable[..., Awaitable[None]], *args: object) -> None:
        assert self.nursery is not None
        self.nursery.start_soon(task, *args)

    async def until_stopped(self, run: int, step: Callable[[], Awaitable[Reason | None]], what: str) -> Reason | None:
        """Return the result of a step that prepares a run, or a cancellation. `what` completes `while …`."""
        result: Reason | None = Reason(code="cancelled", text=f"it was stopped while {what}")

        async def work() -> None:
            nonlocal result
            result = await step()
            nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(work)
            while self.stopped_run < run and not self.services.is_withdrawn(self.id):  # noqa: ASYNC110
                await trio.sleep(STOP_POLL_SECONDS)
            nursery.cancel_scope.cancel()
        return result

    async def with_progress(self, run: int, what: Reason, transfer: Callable[[Meter], Awaitable[T]]) -> T:
        """Show a transfer's progress as the reason why the run has not started."""
        reader = MeterReader(Meter(), trio.current_time())

        async def show() -> None:
            await trio.sleep(PROGRESS_SECONDS / 2)
            try:
                while True:
                    text = f"{what.text}: {reader.text(trio.current_time())}"
                    self.emit(StartDelayed(run=run, reason=Reason(code=what.code, text=text)))
                    await trio.sleep(PROGRESS_SECONDS)
            finally:
                self.emit(StartDelayed(run=run, reason=None))

        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(show)
                result = await transfer(reader.meter)
                nursery.cancel_scope.cancel()
        except ExceptionGroup as group:  # only the transfer can fail
            raise group.exceptions[0] from None
        return result

"""What all attempts on a node use, in four groups. The supervisor creates them once."""

import socket
from collections.abc import Awaitable, Callable, Container, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Protocol

import trio

from gpulayer.core.metrics.service_counts import CheckOutcome
from gpulayer.core.orders.reports import LogReport
from gpulayer.core.replica.messages import Order, ReplicaEvent
from gpulayer.model.errors import GpulayerError
from gpulayer.model.ids import AttemptId, JobId, NodeId
from gpulayer.model.jobs.declarations import GpuIds
from gpulayer.model.jobs.files.inputs import InputNotes, WantedInputs
from gpulayer.model.jobs.services.used_services import UsedService
from gpulayer.model.meter import Meter
from gpulayer.model.nodes.node import Capabilities
from gpulayer.model.reasons.reason import Reason
from gpulayer.runtime.accelerators.devices import Devices
from gpulayer.runtime.checkpoints.restore import Restorer
from gpulayer.runtime.checks.listening_port import ListenerChecks
from gpulayer.runtime.containers.images import Images
from gpulayer.runtime.pki.secret_keys import SecretKeys
from gpulayer.runtime.process.cgroups import CgroupBase
from gpulayer.runtime.process.limit_groups import LimitGroups
from gpulayer.runtime.process.node_accounts import NodeAccounts
from gpulayer.runtime.process.port_filter import PortFilter, UsedPorts
from gpulayer.runtime.process.ports import Ports
from gpulayer.runtime.process.prepared_wakes import PreparedWakes
from gpulayer.runtime.process.sandbox.sandboxes import Sandboxes
from gpulayer.runtime.process.shim_link import Json, Spawner
from gpulayer.runtime.storage.origin_store import OriginStore
from gpulayer.runtime.weights.fetcher import WeightFetcher

type ProvideBundle = Callable[[str, Path | None], Awaitable[None]]
"""Fetches the bundle with a digest, and unpacks it into a directory if one is given. Raises GpulayerError."""


async def no_bundles(digest: str, work: Path | None) -> None:
    raise GpulayerError("this supervisor has no chunk store")


type ProvideInputs = Callable[[WantedInputs, Path | None, Meter], Awaitable[InputNotes]]
"""Fetches a job's inputs, and copies them into a new directory if one is given. Raises GpulayerError."""


async def no_log(report: LogReport) -> None:
    """For a supervisor without a cluster."""


async def no_inputs(wanted: WantedInputs, directory: Path | None, meter: Meter) -> InputNotes:
    raise GpulayerError("this supervisor cannot reach other jobs")


type ProvideRequeuedFiles = Callable[[AttemptId, NodeId, Path], Awaitable[list[str]]]
"""Copies an attempt's working directory from a node into a directory. Returns what it left out, or raises."""


async def no_requeued_files(attempt: AttemptId, node: NodeId, directory: Path) -> list[str]:
    raise GpulayerError("this supervisor cannot reach earlier attempts")


type ServeJob = Callable[[AttemptId, socket.socket], Awaitable[None]]
"""Serves the API to an attempt on its listening socket, until it is cancelled."""


async def no_api(attempt: AttemptId, listener: socket.socket) -> None:
    """Leave the socket to be closed."""


class JobGateway(Protocol):
    async def wait_for_access(self, order: Order, uid: int) -> Reason | None:
        """Wait until the gateway accepts the job's key and account, or return why it does not."""

    def port_of(self, job: JobId, used: UsedService) -> int: ...

    def used_ports(self) -> UsedPorts: ...

    def port_and_key(self, job: JobId) -> tuple[int, str] | None: ...


@dataclass(slots=True, frozen=True)
class NodeSettings:
    """This node's identity and configuration, which do not change while the daemon runs."""

    id: NodeId
    name: str
    advertise: str
    boot_id: str
    base_env: Mapping[str, str]
    env: Mapping[str, str] = field(repr=False)
    volumes: Mapping[str, str]
    gpu_ids: GpuIds
    isolates_gpus: bool
    is_local_run: bool
    log: Json
    nofile: tuple[int, int] | None


@dataclass(slots=True)
class HostResources:
    """What the attempts on this machine share: its disk, GPUs, ports, accounts and cgroups."""

    sandboxes: Sandboxes
    spawner: Spawner
    prepared: PreparedWakes
    ports: Ports
    port_filter: PortFilter
    checks: ListenerChecks
    devices: Devices
    accounts: NodeAccounts
    live_attempts: Callable[[], Awaitable[Container[AttemptId]]]
    limit_groups: LimitGroups
    capabilities: Callable[[], Capabilities]
    cgroup_base: CgroupBase | None = None
    # Limits concurrent scans of /proc when many shims die together.
    sweeps: trio.CapacityLimiter = field(default_factory=lambda: trio.CapacityLimiter(4))


@dataclass(slots=True, frozen=True)
class Sources:
    """Where the files, the image and the secrets of a run come from."""

    provide_bundle: ProvideBundle
    provide_inputs: ProvideInputs
    provide_requeued_files: ProvideRequeuedFiles
    images: Images
    origins: OriginStore
    secret_keys: SecretKeys
    weights: WeightFetcher | None
    checkpoints: Restorer | None


@dataclass(slots=True)
class ClusterLink:
    """How an attempt learns what the cluster wants of it, and reports what has happened."""

    order: Callable[[AttemptId], Order | None]  # the latest one
    is_withdrawn: Callable[[AttemptId], bool]
    is_exposed: Callable[[AttemptId], bool]
    emit: Callable[[AttemptId, ReplicaEvent], None]
    report: Callable[[LogReport], None]
    commit: Callable[[LogReport], Awaitable[None]]
    count_check: Callable[[AttemptId, CheckOutcome], None]
    serve_job: ServeJob
    gateway: JobGateway | None = None
    leased_since: float = 0.0  # when the last granted lease renewal was requested (CLOCK_BOOTTIME)


@dataclass(slots=True, frozen=True)
class Services:
    node: NodeSettings
    host: HostResources
    sources: Sources
    cluster: ClusterLink

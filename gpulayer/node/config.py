"""The configuration of a node, and the flags of `gpulayer up`. config_loader.py builds and validates it."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any, ClassVar, Literal

from msgspec import Struct

from gpulayer.model.ids import NodeId
from gpulayer.model.jobs.declarations import GpuIds
from gpulayer.model.jobs.variables import sorted_pairs
from gpulayer.model.locations import API_PORT, PEER_PORT, USER_SOCKET
from gpulayer.model.nodes.node import EPHEMERAL_LABEL
from gpulayer.model.redaction import WithSecrets
from gpulayer.node.backup_config import BackupConfig
from gpulayer.node.gateway.config import GatewayConfig
from gpulayer.runtime.containers.settings import EngineSettings
from gpulayer.runtime.pki.secret_keys import SecretKey
from gpulayer.runtime.process.account_lookup import AccountSettings
from gpulayer.wire.peer.join_secret import JoinSecret
from gpulayer.wire.peer.join_token import JoinTokenText

# Outside the range from which Linux takes ephemeral ports by default (32768-60999, ip(7)), so that an outgoing
# connection never holds a port that a replica is about to be given.
SERVICE_PORTS = (20000, 29999)


class UpOptions(WithSecrets, frozen=True, kw_only=True):
    """The flags of `gpulayer up` as typed; None if a flag was omitted."""

    secrets: ClassVar = ("join_token",)

    data_dir: str | None = None
    bind: str | None = None
    advertise: str | None = None
    api_port: int | None = None
    peer_port: int | None = None
    gateway_port: int | None = None
    join: tuple[str, ...] = ()
    join_token: str | None = None
    join_token_file: str | None = None
    join_secret_file: str | None = None
    secrets_key_file: str | None = None
    bootstrap: tuple[str, ...] = ()
    name: str | None = None
    config: str | None = None
    labels: tuple[tuple[str, str], ...] = ()
    log_format: str | None = None
    log_level: str | None = None
    voter: str | None = None
    run_as: str | None = None
    abandon_state: bool = False
    stop_replicas: bool = False


class DeviceOwner(Struct, frozen=True, kw_only=True):
    """Another node with the same configuration, whose declared devices this node shares."""

    data_dir: Path
    node_id: NodeId


class Seed(Struct, frozen=True, order=True):
    """A node to join through. `host` is an IP address, or a name that is resolved at each attempt."""

    host: str
    port: int

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


class Config(WithSecrets, frozen=True, kw_only=True):
    secrets: ClassVar = ("env",)

    data_dir: Path
    bind: str = "127.0.0.1"
    advertise: str = "127.0.0.1"
    """Empty: detect it from the route to other nodes (node/membership/advertise.py)."""
    api_port: int | None = API_PORT
    """None: only the unix socket."""
    peer_port: int | None = PEER_PORT
    """The UDP and TCP port for other nodes, on `bind`. 0: any free port. None: no peers."""
    gateway: GatewayConfig = GatewayConfig()
    backup: BackupConfig | None = None
    seeds: tuple[Seed, ...] = ()
    join_token: JoinTokenText | None = None
    join_token_file: str = ""
    """The configured path, for the error message if the file is missing."""
    join_secret_file: str = ""
    join_secret: JoinSecret | None = None
    """Read by startup.py, because other commands load the configuration too and may not read the file."""
    user_group: str = ""
    """The Unix group whose members may use `user_socket`. Without one, that socket does not exist."""
    user_socket: str = USER_SOCKET
    secrets_key_file: str = ""
    secrets_keys: tuple[SecretKey, ...] = ()
    """Also read by startup.py."""
    bootstrap: tuple[str, ...] = ()
    """The names of the nodes that create the cluster together (node/membership/roll_call.py)."""
    name: str
    name_is_derived: bool = False
    """The name comes from the hostname, so the cluster may add a number to make it unique."""
    labels: tuple[tuple[str, str], ...] = ()
    follows_address: bool = False
    """The daemon has chosen `advertise`, and chooses again if the host loses that address."""
    detected_labels: tuple[tuple[str, str], ...] = ()
    """Those in `labels` override them."""
    volumes: tuple[tuple[str, str], ...] = ()
    """Volume names and their directories."""
    env: tuple[tuple[str, str], ...] = ()
    """Variables for every replica and check command on this node. A job's own variables override them."""
    voter: str = "auto"
    """Whether this node should be a Raft voter: yes (preferred), no or auto."""
    accelerators: tuple[Mapping[str, Any], ...] = ()
    devices_excluded: tuple[str, ...] = ()
    """UUIDs, PCI bus ids, models, or patterns of them (runtime/accelerators/exclude.py)."""
    foreign_processes: Literal["skip", "allow"] = "skip"
    forgets_missing_devices: bool = False
    """A GPU that is missing after a restart was reassigned, as in a container, and has not failed."""
    gpu_ids: GpuIds = "auto"
    """How CUDA_VISIBLE_DEVICES names the GPUs of jobs that do not set --gpu-ids."""
    isolates_gpus: bool = False
    prepares_wakes: bool = True
    tests_gpus: bool | None = None
    """None: a GPU is tested after a failed run. True: also after a fault and after a reboot."""
    cpus_milli: int | None = None
    """None: all that this process may use."""
    memory_mib: int | None = None
    disk_mib: int | None = None
    """None: the free space."""
    log_max_bytes: int = 10 * 2**20
    log_keep: int = 3
    cgroups: Literal["auto", "off"] = "auto"
    has_flags: bool = False
    """Whether a flag of `gpulayer up` has set any of this."""
    service_ports: tuple[int, int] = SERVICE_PORTS
    accounts: AccountSettings = AccountSettings()
    containers: EngineSettings = EngineSettings()
    snapshot_every: int = 1000
    """Log entries between two snapshots."""
    disk_free_min_mib: int = 64
    weights_max_mib: int | None = None
    weights_dir: Path | None = None
    """Set for a private node, whose data directory is temporary."""
    local_results_dir: Path | None = None
    """Likewise."""
    log_level: str = "info"
    log_format: str = "auto"
    abandon_state: bool = False
    stop_replicas: bool = False
    """Stop the replicas when the daemon exits."""
    shares_devices_with: DeviceOwner | None = None
    tethered: bool = False
    """Replicas end when this process ends, even if it is killed (private.py)."""
    first_poll_seconds: float = 1.5
    """How long start-up waits for the GPU driver. It normally answers in 0.1 s; a hung one must not block the API."""
    observed_seconds: float = 10.0
    """The minimum interval between commits of changed capabilities, each of which is a log entry."""
    warnings: tuple[str, ...] = ()

    @property
    def all_labels(self) -> tuple[tuple[str, str], ...]:
        # The replicas end with the daemon only where the daemon is a container's main process.
        of_container = [EPHEMERAL_LABEL] if self.stop_replicas else []
        return sorted_pairs(dict([*self.detected_labels, *of_container]) | dict(self.labels))

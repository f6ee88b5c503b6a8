"""A node's devices and capacity, and its entry in the registry."""

from collections.abc import Iterable
from typing import Literal, TypeAlias

from msgspec import Struct
from msgspec.structs import replace

from gpulayer.model.errors import InvalidRequest
from gpulayer.model.ids import AttemptId, JobId, NodeId
from gpulayer.model.jobs.image import Containers
from gpulayer.model.nodes.accounts import Accounts
from gpulayer.model.units import MILLI, format_time

ACCELERATOR_KINDS: tuple[str, ...] = ("cuda", "rocm", "mps", "cpu")
Fault: TypeAlias = Literal["", "errors", "lost"]
GpuDetect: TypeAlias = Literal["ok", "none", "error"]
BLOCK_SECONDS = 24 * 3600.0
BLOCK_SECONDS_MAX = 30 * 86400.0
# Block reasons are gossiped to every node in the leader's record.
BLOCK_REASON_CHARS_MAX = 200
# A node *flaps* if it was lost this often within this time. A few reboots or a cable change stay below that.
FLAPPING_LOSSES = 5
FLAPPING_SECONDS = 15 * 60.0
VENDOR_OF_KIND = {"cuda": "nvidia", "rocm": "amd", "mps": "apple", "cpu": "cpu"}
# The key of a vendor's driver in `Capabilities.drivers`. Other vendors use their own name.
DRIVER_OF_VENDOR = {"nvidia": "nvidia", "amd": "amdgpu"}

# The beginning of `Accelerator.unhealthy` for that cause.
SELF_TEST_FAILED = "its self-test failed"


class Accelerator(Struct, frozen=True, kw_only=True):
    """One device that replicas can hold, whole or in milli-GPU shares."""

    uuid: str
    kind: str
    vendor: str
    model: str
    memory_mib: int
    source: str = "declared"
    """How it was found: `declared` (in the configuration file), `nvml` (NVIDIA's driver) or `kfd` (AMD's driver)."""
    index: int | None = None
    """The driver's index, for display only. It differs from CUDA's and may change with a reboot."""
    compute_capability: str = ""
    """Such as `9.0`, or an AMD architecture such as `gfx942`; empty if unknown."""
    pci_bus_id: str = ""
    numa_node: int | None = None
    nvlink_peers: tuple[str, ...] = ()
    """The sorted UUIDs of the devices on this node to which it has a direct NVLink."""
    parent: str = ""
    """For a MIG instance, the UUID of its GPU. The two cannot be used at the same time."""
    unhealthy: str = ""
    """Why nothing new may be placed on it; empty if it is healthy."""
    fault: Fault = ""
    """A hardware fault. With `errors`, running replicas may continue; with `lost`, they cannot."""
    foreign: str = ""
    """Who else uses it: processes that gpulayer did not start, another daemon on this host, or a local run."""
    foreign_milli: int = 0
    """The share that they use; 1000 if it is unknown."""
    desktop_mib: int = 0
    """The memory that is set aside for a desktop session (core/agent/shared_memory.py)."""
    notebook_mib: int = 0
    """If all of `foreign` are idle processes of the daemon's own user, their memory (core/agent/notebooks.py)."""

    def __post_init__(self) -> None:
        if self.kind not in ACCELERATOR_KINDS:
            raise InvalidRequest(
                f"accelerator kind {self.kind!r} is unknown", hint="use one of " + ", ".join(ACCELERATOR_KINDS)
            )
        if not self.uuid or self.memory_mib < 0:
            raise InvalidRequest(
                f"accelerator {self.model!r}: uuid {self.uuid!r}, memory {self.memory_mib} MiB",
                hint="give it a uuid and a memory size",
            )
        if not 0 <= self.foreign_milli <= MILLI or bool(self.foreign) != bool(self.foreign_milli):
            raise InvalidRequest(
                f"accelerator {self.uuid}: {self.foreign_milli} milli-GPUs are held by {self.foreign!r}",
                hint=f"set both or neither, up to {MILLI}",
            )

    @property
    def label(self) -> str:
        """A display name: `GPU 0 (GPU-ecdd1234)`, `MIG 1g.10gb of GPU 0 (MIG-ecdd1234)`, or else the UUID."""
        if self.index is None:
            return self.uuid
        part = f"MIG {self._profile or 'instance'} of " if self.is_instance else ""
        return f"{part}GPU {self.index} ({_beginning_of(self.uuid)})"

    @property
    def is_instance(self) -> bool:
        """Whether it is a MIG instance."""
        return bool(self.parent) or self.uuid.startswith("MIG-")

    @property
    def _profile(self) -> str:
        """The MIG profile, from a model name such as `NVIDIA H100 80GB HBM3 MIG 1g.10gb`."""
        return self.model.partition(" MIG ")[2]

    @property
    def taken_milli(self) -> int:
        """The share that no job can get, because others use it. Some jobs may run beside an idle notebook."""
        return 0 if self.notebook_mib else self.foreign_milli

    @property
    def usable_milli(self) -> int:
        """The share that gpulayer may assign, including what is already assigned."""
        return 0 if self.unhealthy else MILLI - self.taken_milli


def without_desktops(devices: Iterable[Accelerator]) -> tuple[Accelerator, ...]:
    """Return the devices for a command that must be valid at every feature level."""
    return tuple(replace(device, desktop_mib=0, notebook_mib=0) for device in devices)


def _beginning_of(uuid: str) -> str:
    """Return the short form of a UUID, `GPU-ecdd1234`, which CUDA also accepts."""
    return "-".join(uuid.split("-")[:2]) if uuid.startswith(("GPU-", "MIG-")) else uuid


def excluded_by(uuid: str, devices: Iterable[Accelerator]) -> frozenset[str]:
    """Return the devices that cannot be used together with `uuid`: a GPU's MIG instances, or an instance's GPU."""
    devices = tuple(devices)
    parent = next((device.parent for device in devices if device.uuid == uuid), "")
    related = {device.uuid for device in devices if device.parent == uuid or (parent and device.uuid == parent)}
    return frozenset(related - {uuid})


class NumaNode(Struct, frozen=True, kw_only=True):
    """A group of CPUs with their local memory."""

    id: int
    cpus: str
    """In the kernel's notation: `0-15,32-47`."""
    memory_mib: int


class Capabilities(Struct, frozen=True, kw_only=True):
    """The input to placement. `cpus_milli` and `memory_mib` are allocatable totals, not free amounts."""

    accelerators: tuple[Accelerator, ...] = ()
    cpus_milli: int
    memory_mib: int
    labels: tuple[tuple[str, str], ...] = ()
    """Sorted by key."""
    undetected: tuple[str, ...] = ()
    """What could not be detected, and why."""
    gpu_detect: GpuDetect = "none"
    """`ok`: a driver listed the GPUs. `none`: there is no sign of a GPU. `error`: see `undetected`."""
    drivers: tuple[tuple[str, str], ...] = ()
    """Sorted versions: `nvidia` and `amdgpu` are drivers, `cuda` is the newest supported CUDA, `rocm` is installed."""
    disk_mib: int = 0
    """The size of the data directory's file system."""
    disk_usable_mib: int = 0
    """The disk space that replicas may request in total."""
    volumes: tuple[tuple[str, str], ...] = ()
    """Existing directories by volume name, sorted."""
    numa: tuple[NumaNode, ...] = ()
    gpus_excluded: int = 0
    """The number of GPUs that the configuration excludes. They are not in `accelerators`."""
    reuse_keys: tuple[tuple[str, int], ...] = ()
    """The --reuse keys that the node has directories for, sorted, with their number. Those in use count too."""
    containers: Containers | None = None
    """None if the node has no container engine."""
    accounts: Accounts | None = None
    """None if the node has not reported any support for jobs of the role `user`."""
    unenforced: tuple[tuple[str, str], ...] | None = None
    """The limits (`memory`, `cpu`, `pids`) that it cannot enforce, each with the reason. None until it reports."""
    weights: tuple[str, ...] = ()
    """The sorted keys of the sets of weights that it has."""
    software: tuple[tuple[str, str], ...] | None = None
    """Sorted names (model/nodes/software.py), each with its version or "". None until the node reports them."""
    is_disk_crowded: bool = False
    """The disk will soon be short of space, so batches prefer other nodes."""
    full_disk: str = ""
    """Set while the node takes no batch job that works in a sandbox: whose files fill its disk, and what frees it."""
    runs_jobs_as_root: bool = False
    """The daemon is root, and has no `run_as`."""


class Block(Struct, frozen=True, kw_only=True):
    """A temporary exclusion of a node, or of one of its GPUs, from placement."""

    gpu: str = ""
    """The GPU's UUID, which covers its MIG instances; empty for the whole node."""
    since_utc: float
    until_utc: float
    reason: str = ""
    times: int = 0
    """The number of recent automatic blocks after failed starts; 0 if a user set this block."""

    @property
    def text(self) -> str:
        """A description such as `blocked until 14:02 UTC: fan`."""
        until = format_time(self.until_utc, seen_from_utc=self.since_utc)
        return f"blocked until {until}" + (f": {self.reason}" if self.reason else "")


class FailedStart(Struct, frozen=True, kw_only=True):
    """A failed start that counts as a failure of the node, not of the job."""

    job: JobId
    at_utc: float
    reason: str
    """The reason code."""
    gpus: tuple[str, ...] = ()
    """The UUIDs that the replica held; empty if no GPU can be the cause."""


# A node with this label, such as a pod or a spot instance, is not expected back once it is lost.
EPHEMERAL_LABEL = ("ephemeral", "true")


class Shutdown(Struct, frozen=True, kw_only=True):
    """A host has stopped its replicas in good order, to reboot or to be switched off."""

    at_utc: float
    with_files: tuple[AttemptId, ...] = ()
    """The instances of services that have files of their own there."""
    is_lasting: bool = False
    """The daemon stays for a slow job or a copy, which the services that have stopped should not wait for."""
    epoch: int = 0
    """The run of the daemon that it has ended."""

    @property
    def text(self) -> str:
        return f"shut down at {format_time(self.at_utc, seen_from_utc=0)}"


class Downtime(Struct, frozen=True, kw_only=True):
    """The time from a node's last record of its jobs to its daemon's first start after the next boot."""

    since_utc: float
    until_utc: float
    next_boot: str
    """The id of that boot, which identifies the downtime even if a clock is corrected."""


class Node(Struct, frozen=True, kw_only=True):
    """A node's entry in the registry."""

    id: NodeId
    name: str
    capabilities: Capabilities
    advertise: str
    """The address in its endpoints."""
    admitted_at_utc: float
    marks: tuple[str, ...] = ()
    """`cordoned` and `draining`, which exclude it from placement."""
    drained_by_utc: float | None = None
    """The drain deadline, at which replicas that cannot move are stopped; None if they may wait."""
    generation: int = 0
    """Increases when the node is first declared lost after its latest report."""
    lost_at_utc: float | None = None
    """When it was declared lost. Nothing is placed on it until it returns and reports its replicas."""

    blocks: tuple[Block, ...] = ()
    """At most one for the node, first, and one per GPU, by UUID."""
    failed_starts: tuple[FailedStart, ...] = ()
    """The latest of each job, oldest first."""
    blocks_ended: tuple[Block, ...] = ()
    """Expired automatic blocks, which lengthen the next one."""
    shutdown: Shutdown | None = None
    """Set until its daemon is back."""
    downtime: Downtime | None = None
    """The latest one for which GPU time has been refunded."""
    losses_at_utc: tuple[float, ...] = ()
    """When it was last declared lost, oldest first, and at most FLAPPING_LOSSES times."""

    def is_flapping(self, now_utc: float) -> bool:
        return sum(now_utc - at_utc < FLAPPING_SECONDS for at_utc in self.losses_at_utc) >= FLAPPING_LOSSES

    @property
    def is_ephemeral(self) -> bool:
        return EPHEMERAL_LABEL in self.capabilities.labels

    @property
    def shown_marks(self) -> tuple[str, ...]:
        """The marks including `blocked` and `lost`, which a node that was built from gossip already has."""
        blocked = ("blocked",) if self._block is not None else ()
        lost = ("lost",) if self.lost_at_utc is not None else ()
        return tuple(dict.fromkeys([*self.marks, *blocked, *lost]))

    def displayed_marks(self, *, is_empty: bool) -> tuple[str, ...]:
        """Return the marks for display. A draining node that is empty and not lost is shown as `drained`."""
        marks = self.shown_marks
        is_over = is_empty and "lost" not in marks
        return tuple("drained" if is_over and mark == "draining" else mark for mark in marks)

    @property
    def closed(self) -> str:
        """Why the node is excluded from placement, other than being lost; empty if it is not."""
        return self.why_closed(is_empty=False)

    def why_closed(self, *, is_empty: bool) -> str:
        """Like `closed`, but a draining node that is empty is `drained`."""
        marks = ["drained" if is_empty and mark == "draining" else mark for mark in self.marks]
        return ", ".join([*marks, *([self._block.text] if self._block is not None else [])])

    @property
    def _block(self) -> Block | None:
        return self.blocks[0] if self.blocks and not self.blocks[0].gpu else None

    def blocked(self, device: Accelerator) -> str:
        """Return why a device is blocked individually, or an empty string."""
        return next(
            (block.text for block in self.blocks if block.gpu and block.gpu in (device.uuid, device.parent)), ""
        )

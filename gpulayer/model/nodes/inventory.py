"""Readings from a GPU driver. The runtime collects them, and core/agent/gpu_health.py evaluates them."""

from typing import Final

from msgspec import Struct

# The driver needs time to release a killed process's memory. Taking longer than this is a fault.
CONFIRM_SECONDS: Final = 30.0


class DeviceProcess(Struct, frozen=True, kw_only=True):
    """A process that the driver lists on a device."""

    pid: int
    memory_mib: int | None = None
    """None if the driver does not report it, as under WSL or for other users' processes on MIG."""


class DeviceReading(Struct, frozen=True, kw_only=True):
    """The reading of one device or MIG instance. Only `index` is always known."""

    index: int
    """The driver's index. A MIG instance has that of its GPU."""
    kind: str = "cuda"
    """`cuda` or `rocm`. Each kind has its own driver and its own indices."""
    uuid: str = ""
    """Empty if it could not be read; see `problems`."""
    model: str = ""
    memory_mib: int = 0
    visible_mib: int = 0
    """The total that CUDA reports, if `memory_mib` is only a part of it: unified memory, or a shared MIG instance."""
    desktop_mib: int = 0
    """The memory that a desktop session holds."""
    notebook_mib: int = 0
    """See `Accelerator.notebook_mib`. The inventory adds it, because a single reading cannot tell."""
    shares_host_memory: bool = False
    """The GPU uses the host's memory, so a declared size overrides `memory_mib`."""
    needs_declaration: bool = False
    """An integrated display GPU, which jobs use only if the configuration declares it."""
    compute_capability: str = ""
    pci_bus_id: str = ""
    numa_node: int | None = None
    nvlink_peers: tuple[str, ...] = ()
    device_files: tuple[str, ...] = ()
    """The device nodes that a container needs. Empty for NVIDIA, whose toolkit knows them."""
    minor: int | None = None
    """The minor number of its /dev/nvidiaN or /dev/dri/renderDN. A MIG instance has that of its GPU."""
    mig_ids: tuple[int, int] | None = None
    """For a MIG instance, the ids of its GPU instance and its compute instance."""
    parent: str = ""
    """For a MIG instance, the UUID of its GPU."""
    is_exclusive: bool = False
    """Its compute mode admits only one process."""
    is_split: bool = False
    """MIG mode is on, so only the GPU's instances can run work."""
    processes: tuple[DeviceProcess, ...] | None = None
    """Up to PROCESSES_MAX processes, without those of a desktop; None if the driver cannot list them."""
    process_count: int = 0
    """The total number of processes, which may exceed the length of `processes`."""
    busy_percent: int | None = None
    """The share of the driver's last sample period in which the device was working. None for a part of a GPU."""
    memory_used_mib: int | None = None
    problems: tuple[str, ...] = ()
    """Why the device is unhealthy: it is lost, has ECC errors or pages to retire, or reports impossible values."""
    is_lost: bool = False
    """The device is unusable until it is reset or reappears."""


class Reading(Struct, frozen=True, kw_only=True):
    """One complete reading of a driver."""

    driver_version: str = ""
    cuda_version: str = ""
    devices: tuple[DeviceReading, ...] = ()
    notes: tuple[str, ...] = ()
    """What could not be read, and why."""


class ReadingFailed(Struct, frozen=True, kw_only=True):
    """The driver gave no usable reading."""

    code: str
    """`no_driver` (no library), `failed` (an error), `hangs` (a timeout), `crashed` or `garbage` (malformed output)."""
    text: str
    hint: str = ""

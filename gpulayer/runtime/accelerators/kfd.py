"""Read AMD GPUs from the sysfs files of the kernel's compute driver (KFD), which needs no ROCm library.

Any read can block while a GPU hangs, so `KfdReader` and the survey read in a thread that they can abandon. `read_kfd`
touches only values that the kernel has cached. `read_usage` queries the firmware, which wakes a suspended GPU, so the
daemon does not poll it.

KFD lists each GPU as a *node* of its topology, with a file of properties. The *card* is that GPU's PCI device, which
has its name and counters. A card that is split into *partitions* has several nodes, and each becomes a device.
"""

import os
import threading
from collections import Counter
from collections.abc import Mapping
from functools import lru_cache
from pathlib import Path
from typing import NamedTuple

lazy import trio

from gpulayer.model.nodes.inventory import DeviceProcess, DeviceReading, Reading, ReadingFailed

# A healthy driver responds within milliseconds.
READ_SECONDS_MAX = 3.0
NO_KFD = ReadingFailed(code="no_driver", text="the amdgpu driver is not loaded", hint="run modprobe amdgpu")
HANGS = ReadingFailed(
    code="hangs",
    text="the amdgpu driver does not respond",
    hint="check dmesg for amdgpu errors; the host may need a reboot",
)
# Limits on the entries read from one directory, and on the size of a file.
ENTRIES_MAX = 4096
FILE_BYTES_MAX = 256 * 1024

_KFD = "sys/class/kfd/kfd"
_PCI = "sys/bus/pci/devices"
# libdrm's table of marketing names, from AMD's packages or the distribution's.
_NAME_TABLES = ("opt/amdgpu/share/libdrm/amdgpu.ids", "usr/share/libdrm/amdgpu.ids")
_NAME_CHARACTERS_MAX = 128
_MIB = 2**20
# A process's counter is unsigned, and wraps around when the kernel miscounts.
_MEMORY_BYTES_MAX = 16 * 2**40
# The heap types of device memory: visible to the CPU, and private.
_VRAM_HEAPS = (1, 2)
# The display GPUs inside Ryzen processors. Placement prefers the smallest GPU, so it would choose these first.
_INTEGRATED = frozenset(
    {"gfx902", "gfx909", "gfx90c", "gfx1033", "gfx1035", "gfx1036", "gfx1037", "gfx1103", "gfx1150", "gfx1152"}
    | {"gfx1153"}
)
# Ryzen AI Max also uses the host's memory, but is a compute GPU.
_SHARES_HOST_MEMORY = _INTEGRATED | {"gfx1151"}


class Usage(NamedTuple):
    """The current use of a whole card. A value is None if the driver does not report it."""

    busy_percent: int | None = None
    memory_used_mib: int | None = None


class _Node(NamedTuple):
    """A GPU, or one partition of a GPU, in the topology."""

    directory: Path
    gpu_id: int
    properties: Mapping[str, int]
    address: str
    """The PCI address, in which the function number counts the partitions."""


def has_kfd(root: Path) -> bool:
    return os.path.isdir(root / _KFD)


def read_kfd(root: Path) -> Reading | ReadingFailed:
    """Return the GPUs that ROCm enumerates for this process, in ROCm's order. May block."""
    if not has_kfd(root):
        return NO_KFD
    try:
        nodes, notes = _accessible_nodes(root)
        processes = _processes(root, [node.gpu_id for node in nodes])
        cards = [_card(root, node) for node in nodes]
        devices = tuple(
            _device(root, node, index, uuid, card, cards.count(card) > 1, processes)
            for index, (node, uuid, card) in enumerate(zip(nodes, _uuids(nodes), cards, strict=True))
        )
    except (OSError, ValueError) as error:
        # Skipping one node would shift the indices of the others.
        return ReadingFailed(
            code="failed", text=f"cannot read the KFD topology: {error!s:.200}", hint="check dmesg for amdgpu errors"
        )
    return Reading(devices=devices, notes=tuple(notes))


def read_usage(root: Path, pci_bus_id: str) -> Usage:
    """Return the use of a card. May block."""
    card = root / _PCI / pci_bus_id
    busy = _optional_number(card / "gpu_busy_percent")
    used = _optional_number(card / "mem_info_vram_used")
    return Usage(busy, None if used is None else used // _MIB)


class KfdReader:
    """Reads the topology for the daemon. A read that hangs keeps its thread, and no other starts until it returns."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self._is_reading = threading.Lock()

    async def read(self) -> Reading | ReadingFailed:
        """Return a new reading within READ_SECONDS_MAX."""
        if not has_kfd(self._root):
            return NO_KFD
        if not self._is_reading.locked():
            with trio.move_on_after(READ_SECONDS_MAX):
                return await trio.to_thread.run_sync(self._read, abandon_on_cancel=True)
        return HANGS

    def _read(self) -> Reading | ReadingFailed:
        with self._is_reading:
            return read_kfd(self._root)


def _accessible_nodes(root: Path) -> tuple[list[_Node], list[str]]:
    """Return the GPU nodes, and notes on those that a container hides. ROCm skips the same nodes when it counts."""
    nodes = []
    notes = []
    for directory in _numbered(root / _KFD / "topology/nodes"):
        try:
            gpu_id = int(_text(directory / "gpu_id"))
            if not gpu_id:
                continue  # a CPU
            properties = _properties(directory)
        except PermissionError:
            notes.append(f"AMD GPU at KFD node {directory.name}: the device cgroup denies access")
            continue
        if not {"location_id", "drm_render_minor"} <= properties.keys():
            raise ValueError(f"node {directory.name} has no location_id or drm_render_minor")
        location = properties["location_id"]
        address = f"{properties.get('domain', 0):04x}:{location >> 8 & 255:02x}:{location >> 3 & 31:02x}.{location & 7}"
        node = _Node(directory, gpu_id, properties, address)
        if missing := [name for name in _device_files(node) if not os.path.exists(root / name)]:
            notes.append(f"AMD GPU {address}: /{missing[0]} does not exist; pass it into the container")
        else:
            nodes.append(node)
    return nodes, notes


def _device_files(node: _Node) -> tuple[str, str]:
    return "dev/kfd", f"dev/dri/renderD{node.properties['drm_render_minor']}"


def _uuids(nodes: list[_Node]) -> list[str]:
    """Return ROCm's UUID for each node, or an id from its address if ROCm can select the node only by index.

    Many consumer cards have no unique id, and before ROCm 7 all partitions of a card share one.
    """
    ids = Counter(node.properties.get("unique_id", 0) for node in nodes)
    at_address: Counter[str] = Counter()
    uuids = []
    for node in nodes:
        unique_id = node.properties.get("unique_id", 0)
        earlier = at_address[node.address]
        at_address[node.address] += 1
        fallback = f"AMD-{node.address}" + (f"-{earlier}" if earlier else "")
        uuids.append(f"GPU-{unique_id:016x}" if unique_id and ids[unique_id] == 1 else fallback)
    return uuids


def _card(root: Path, node: _Node) -> Path:
    """Return the node's PCI directory. A partition has none of its own, and belongs to function 0."""
    own = root / _PCI / node.address
    return own if os.path.isdir(own / "drm") else own.with_suffix(".0")


def _device(
    root: Path,
    node: _Node,
    index: int,
    uuid: str,
    card: Path,
    is_partition: bool,
    processes: Mapping[int, list[DeviceProcess]] | None,
) -> DeviceReading:
    architecture = _architecture_of(node)
    model = _model_of(root, node, card, architecture)
    denied = [name for name in _device_files(node) if not os.access(root / name, os.R_OK | os.W_OK)]
    listed = None if processes is None else tuple(processes[node.gpu_id])
    # The card's counter covers neither a single partition nor memory that is shared with the host.
    has_counter = not is_partition and architecture not in _SHARES_HOST_MEMORY
    used = _optional_number(card / "mem_info_vram_used") if has_counter else None
    return DeviceReading(
        index=index,
        kind="rocm",
        uuid=uuid,
        model=f"{model} partition" if is_partition else model,
        memory_mib=_memory_bytes_of(node) // _MIB,
        shares_host_memory=architecture in _SHARES_HOST_MEMORY,
        needs_declaration=architecture in _INTEGRATED,
        compute_capability=architecture,
        pci_bus_id=card.name,
        numa_node=_optional_number(card / "numa_node"),
        device_files=tuple(str(root / name) for name in _device_files(node)),
        minor=node.properties["drm_render_minor"],
        processes=listed,
        process_count=len(listed or ()),
        busy_percent=None if is_partition or listed is None else _busy_percent(card, is_used=bool(listed)),
        memory_used_mib=used // _MIB if used is not None and used <= _MEMORY_BYTES_MAX else None,
        problems=tuple(f"no permission to open /{name}: add the user to the render group" for name in denied[:1]),
    )


def _architecture_of(node: _Node) -> str:
    """Return the name of the GPU's instruction set, or "". For example, 90010 is version 9.0.10, named gfx90a."""
    version = node.properties.get("gfx_target_version", 0)
    return f"gfx{version // 10000}{version // 100 % 100:x}{version % 100:x}" if version else ""


def _model_of(root: Path, node: _Node, card: Path, architecture: str) -> str:
    device_id = node.properties.get("device_id", 0)
    return (
        _optional_text(card / "product_name")
        or _marketing_name(root, device_id, _optional_text(card / "revision"))
        or f"AMD {architecture or 'GPU'} (device {device_id:04x})"
    )


def _memory_bytes_of(node: _Node) -> int:
    banks = [_properties(bank) for bank in _numbered(node.directory / "mem_banks")]
    return sum(bank.get("size_in_bytes", 0) for bank in banks if bank.get("heap_type") in _VRAM_HEAPS)


def _busy_percent(card: Path, *, is_used: bool) -> int | None:
    """Return a card's utilization. An unused card is not queried, because that could keep it from suspending."""
    percent = _optional_number(card / "gpu_busy_percent") if is_used else 0
    return percent if percent is not None and percent <= 100 else None


@lru_cache(maxsize=64)
def _marketing_name(root: Path, device_id: int, revision: str) -> str:
    """Look up a card in libdrm's table, whose lines have a hexadecimal device id, a revision and a name."""
    wanted = [f"{device_id:04x}", revision.removeprefix("0x")]
    for table in _NAME_TABLES:
        try:
            lines = _text(root / table).splitlines()
        except OSError:
            continue
        for line in lines:
            *key, name = (field.strip() for field in line.split(",", 2))
            if [field.lower() for field in key] == wanted and name.isprintable():
                return name[:_NAME_CHARACTERS_MAX]
    return ""


def _processes(root: Path, gpu_ids: list[int]) -> dict[int, list[DeviceProcess]] | None:
    """Return the compute processes by GPU id, or None if the kernel does not list them.

    A process has a memory counter for every GPU, so it counts only where it holds memory or has a queue.
    """
    try:
        directories = _numbered(root / _KFD / "proc")
    except OSError:
        return None
    found: dict[int, list[DeviceProcess]] = {gpu_id: [] for gpu_id in gpu_ids}
    for directory in directories:
        try:
            queued = {_optional_number(queue / "gpuid") for queue in _numbered(directory / "queues")}
        except OSError:
            queued = set()  # the process has exited, or the kernel does not list queues
        for gpu_id in gpu_ids:
            used = _optional_number(directory / f"vram_{gpu_id}")
            memory_mib = None if used is None or used > _MEMORY_BYTES_MAX else -(-used // _MIB)
            if memory_mib or gpu_id in queued:
                found[gpu_id].append(DeviceProcess(pid=int(directory.name), memory_mib=memory_mib))
    return found


def _numbered(directory: Path) -> list[Path]:
    names = sorted((name for name in os.listdir(directory) if name.isdecimal()), key=int)
    return [directory / name for name in names[:ENTRIES_MAX]]


def _properties(directory: Path) -> dict[str, int]:
    """Parse a `properties` file, which has a name and a decimal number on each line."""
    pairs = (line.partition(" ") for line in _text(directory / "properties").splitlines())
    return {name: int(value) for name, _, value in pairs if value.isdecimal()}


def _text(path: Path) -> str:
    with open(path, "rb") as file:
        return file.read(FILE_BYTES_MAX).decode(errors="replace").strip()


def _optional_text(path: Path) -> str:
    try:
        text = _text(path)[:_NAME_CHARACTERS_MAX]
    except OSError:
        return ""
    return text if text.isprintable() else ""


def _optional_number(path: Path) -> int | None:
    text = _optional_text(path)
    return int(text) if text.isdecimal() else None

"""Query NVML in a separate process, so that the daemon never loads it. nvml.py runs this file as a program.

Each request is a line on stdin with a number. The response is a line on stdout with that number and a JSON reading, at
most ANSWER_BYTES_MAX long. Of several queued requests, only the last is answered. The process exits at the end of its
input, and dies with the thread that started it.

A device error becomes a problem of that device, a library error fails the reading, and unsupported values are omitted.
NVML stays initialized between readings, because that takes a second or two per GPU without the persistence daemon. The
file imports nothing from gpulayer, so it starts in 0.1 s.

Releases of nvidia-ml-py remove names. Only enumeration depends on them: other functions are found through `_optional`,
and the constants and records, which are part of the driver's ABI, are defined here.
"""

import ctypes
import json
import os
import re
import resource
import signal
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

import pynvml  # type: ignore[import-untyped]

ANSWER_BYTES_MAX = 4 * 1024 * 1024
# More than any host has, so a larger count is a driver bug.
DEVICES_MAX = 1024
# A GPU has up to seven MIG instances.
INSTANCES_MAX = 64
# Limits on the listed processes, per device and in total.
PROCESSES_MAX = 4096
PROCESSES_LISTED_MAX = 32768
# A broken device fails many calls, and the first errors are enough.
PROBLEMS_MAX = 4
NOTES_MAX = 16
TEXT_CHARACTERS_MAX = 200
# NVSwitch systems have 16 GPUs per host, or 72 per rack.
PEERS_MAX = 128
# Graphics-only processes up to this size are ignored: an idle X server permanently holds 4 to 30 MiB of every GPU.
DRAWING_MIB_IGNORED = 64
# Graphics processes within both limits are a desktop session. Beyond them, somebody plays or renders.
DESKTOP_SHARE = 1 / 3
DESKTOP_MIB_MAX = 4096
# A compositor may be listed as computing too. A training that also renders holds more than this.
COMPOSITOR_MIB_MAX = 256
# So is a remote desktop or a browser that encodes video. At this size, the process's name tells it from a training.
ENCODER_MIB_MAX = 1024
_TRAINING_NAMES = (b"python", b"ipython", b"pt_", b"ray::")
# The driver may list a remote desktop only as computing, because its video encoder needs a CUDA context.
_REMOTE_DESKTOP_NAMES = (
    b"gnome-remote-de",  # gnome-remote-desktop-daemon, as the kernel shortens it
    b"dcvagent",  # Amazon DCV
    b"nxnode.bin",  # NoMachine
    b"nxcodec.bin",
    b"rustdesk",
    b"sunshine",
    b"ToDesk_Session",
)
# An idle MPS server holds about 30 MiB. Its clients are listed separately, or before Volta as part of its memory.
MPS_SERVER_MIB_IGNORED = 128
# A GPU with unified memory is listed with this share of the host's, and --memory reserves from the rest.
UNIFIED_SHARE = 7 / 8
# Events handled per reading. A faulty program can raise thousands.
EVENTS_MAX = 1024

_LIBRARY = "libnvidia-ml.so.1"
_REQUEST_BYTES = 64 * 1024
_MIB = 2**20
# Fifty times the memory of the largest GPUs.
_MEMORY_BYTES_MAX = 16 * 2**40
_ROOM_AT_FIRST = 64
_UUID = re.compile(r"[A-Za-z0-9][A-Za-z0-9._:/-]{0,127}")
_VERSION = re.compile(r"[0-9][0-9A-Za-z._-]{0,63}")
_PCI_BUS_ID = re.compile(r"([0-9A-Fa-f]{4,8}):([0-9A-Fa-f]{2}):([0-9A-Fa-f]{2})\.([0-7])")

# From nvml.h.
NVML_COMPUTEMODE_PROHIBITED = 2
NVML_COMPUTEMODE_EXCLUSIVE_PROCESS = 3
NVML_DEVICE_MIG_ENABLE = 1
NVML_ERROR_INVALID_ARGUMENT = 2
NVML_ERROR_NOT_SUPPORTED = 3
NVML_ERROR_NO_PERMISSION = 4
NVML_ERROR_NOT_FOUND = 6
NVML_ERROR_INSUFFICIENT_SIZE = 7
NVML_ERROR_DRIVER_NOT_LOADED = 9
NVML_ERROR_LIBRARY_NOT_FOUND = 12
NVML_ERROR_FUNCTION_NOT_FOUND = 13
NVML_ERROR_GPU_IS_LOST = 15
NVML_ERROR_RESET_REQUIRED = 16
NVML_ERROR_LIB_RM_VERSION_MISMATCH = 18
NVML_ERROR_NO_DATA = 21
NVML_ERROR_ARGUMENT_VERSION_MISMATCH = 25
NVML_ERROR_DEPRECATED = 26
NVML_FEATURE_ENABLED = 1
NVML_GPU_FABRIC_STATE_NOT_STARTED = 1
NVML_GPU_FABRIC_STATE_IN_PROGRESS = 2
NVML_GPU_FABRIC_STATE_COMPLETED = 3
NVML_MEMORY_ERROR_TYPE_UNCORRECTED = 1
NVML_MEMORY_V2 = 0x02000028
NVML_NVLINK_DEVICE_TYPE_SWITCH = 2
NVML_NVLINK_MAX_LINKS = 36
NVML_SUCCESS = 0
NVML_VOLATILE_ECC = 0
_XID_EVENTS = 8

# These errors mean that a value is unavailable, not that the device is faulty.
_UNAVAILABLE = frozenset(
    {
        NVML_ERROR_INVALID_ARGUMENT,
        NVML_ERROR_NOT_SUPPORTED,
        NVML_ERROR_NO_PERMISSION,
        NVML_ERROR_NOT_FOUND,
        NVML_ERROR_FUNCTION_NOT_FOUND,
        NVML_ERROR_NO_DATA,
        NVML_ERROR_ARGUMENT_VERSION_MISMATCH,
        NVML_ERROR_DEPRECATED,
    }
)
# After these errors the device is not queried further: every call would fail, taking a second on some drivers.
_GONE = {
    NVML_ERROR_GPU_IS_LOST: "the GPU is lost: it fell off the bus or was disabled (see the Xid in dmesg)",
    NVML_ERROR_RESET_REQUIRED: "the GPU needs a reset (nvidia-smi --gpu-reset)",
}
_INIT_HINTS = {
    NVML_ERROR_DRIVER_NOT_LOADED: "load the kernel module with modprobe nvidia, and check dmesg if that fails",
    NVML_ERROR_LIB_RM_VERSION_MISMATCH: (
        "reboot or reload the nvidia modules: the driver was upgraded, but its old kernel module is still loaded"
    ),
    NVML_ERROR_NO_PERMISSION: "give the daemon's user access to /dev/nvidiactl and /dev/nvidia*",
    NVML_ERROR_FUNCTION_NOT_FOUND: "install a driver from 2018 or later",
}
_FAILED_HINT = "check that nvidia-smi works, and check dmesg for NVRM errors"
# The Xids that mean a hardware or firmware failure. Most others, such as 13, 31, 43 and 45, come from faulty programs.
_HARDWARE_XIDS = {
    48: "double-bit ECC error",
    62: "internal microcontroller halt",
    64: "memory remapping failed",
    74: "NVLink error",
    79: "fell off the bus",
    95: "uncontained ECC error",
    119: "GSP timeout",
    120: "GSP error",
    140: "unrecovered ECC error",
    143: "initialization failed",
}
# NVML_FI_DEV_GET_GPU_RECOVERY_ACTION and its values, which older versions of pynvml lack.
_RECOVERY_ACTION_FIELD = 230
_RECOVERY_ACTIONS = {1: "a GPU reset", 2: "a reboot", 3: "an end to peer-to-peer traffic", 4: "a drain and a GPU reset"}

Json = dict[str, Any]


class _ProcessV1(ctypes.Structure):
    """The process record of drivers before 2020, which pynvml lacks."""

    _fields_ = (("pid", ctypes.c_uint), ("usedGpuMemory", ctypes.c_ulonglong))


class _ProcessV2(ctypes.Structure):
    _fields_ = (*_ProcessV1._fields_, ("instances", ctypes.c_uint * 2))


class _FabricV1(ctypes.Structure):
    _fields_ = (
        ("clusterUuid", ctypes.c_ubyte * 16),
        ("status", ctypes.c_uint),
        ("cliqueId", ctypes.c_uint),
        ("state", ctypes.c_ubyte),
    )


class _FabricV2(ctypes.Structure):
    _fields_ = (("version", ctypes.c_uint), *_FabricV1._fields_, ("healthMask", ctypes.c_uint))


class _WideProcess(ctypes.Structure):
    """The 32-byte process record that early 535 drivers return from the functions that otherwise use 24 bytes."""

    _fields_ = (*_ProcessV1._fields_, ("instances", ctypes.c_uint * 2), ("protectedMemory", ctypes.c_ulonglong))


# Function name suffixes and their record types, newest first.
_PROCESS_LAYOUTS = (("_v3", _ProcessV2), ("_v2", _ProcessV2), ("", _ProcessV1))


class _Facts(NamedTuple):
    """The static properties of a device."""

    model: str
    pci_bus_id: str
    compute_capability: str
    numa_node: int | None
    minor: int | None


class _Processes(NamedTuple):
    claimed: int
    """The driver's process count, which may exceed the size of `memory_mib`."""
    memory_mib: dict[int, int | None]


class _DeviceQuery:
    """Queries one device and collects its problems."""

    def __init__(self, handle: Any) -> None:
        self.handle = handle
        self.problems: list[str] = []
        self.is_gone = False
        self._errors: set[int] = set()

    def ask(self, what: str, function: Callable[..., Any], *arguments: Any) -> Any:
        """Call an NVML function on the device. Return None if the value is unavailable for any reason."""
        if self.is_gone:
            return None
        try:
            return function(self.handle, *arguments)
        except pynvml.NVMLError as error:
            self._note(what, error)
        except UnicodeDecodeError:
            self.problem(f"the driver returned invalid text for its {what}")
        return None

    def problem(self, text: str) -> None:
        if len(self.problems) < PROBLEMS_MAX and text not in self.problems:
            self.problems.append(text)

    def _note(self, what: str, error: pynvml.NVMLError) -> None:
        if error.value in _UNAVAILABLE:
            return
        if error.value in _GONE:
            self.is_gone = True
            self.problem(_GONE[error.value])
        elif error.value not in self._errors:
            self._errors.add(error.value)
            self.problem(f"querying its {what} failed: {_error_text(error)}")


class Driver:
    """The NVML session. Each reading tries to initialize it until that succeeds."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self._is_initialised = False
        self._listed: frozenset[str] | None = None
        """The kernel module's GPUs at initialization. NVML does not see GPUs that are added later."""
        self._facts: dict[str, _Facts] = {}
        self._peers: dict[str, list[str]] = {}
        self._uuids: dict[int, str] = {}
        """The last known UUID at each index, because a lost GPU cannot report it."""
        self._instances: dict[str, list[Json]] = {}
        """The last known MIG instances of each GPU, reported if it is lost."""
        self._notes: list[str] = []
        self._room = 0
        self._events: Any = None
        """The event set for Xids; None until it is created."""
        self._watched: set[str] = set()
        self._xids: dict[str, int] = {}
        """The first hardware Xid of each GPU. It stays until this process ends, which a GPU reset requires."""

    def read(self) -> Json:
        """Return a reading, or `failed` with a code, text and hint."""
        self._notes = []
        self._room = PROCESSES_LISTED_MAX
        try:
            self._initialise()
            return self._reading()
        except pynvml.NVMLError as error:
            if error.value == NVML_ERROR_LIBRARY_NOT_FOUND:
                return _no_library()
            self._forget()
            return _failed(
                "failed", f"NVIDIA driver error: {_error_text(error)}", _INIT_HINTS.get(error.value, _FAILED_HINT)
            )

    def _initialise(self) -> None:
        listed = self._listed_gpus()
        if self._is_initialised and listed != self._listed:
            self._forget()
        if not self._is_initialised:
            pynvml.nvmlInit()
            self._is_initialised = True
            self._listed = listed

    def _listed_gpus(self) -> frozenset[str] | None:
        try:
            return frozenset(os.listdir(self._root / "proc/driver/nvidia/gpus"))
        except OSError:
            return None

    def _forget(self) -> None:
        if self._is_initialised:
            self._is_initialised, self._events, self._watched = False, None, set()
            try:
                pynvml.nvmlShutdown()
            except pynvml.NVMLError:
                pass  # already shut down, or nvmlInit will report the error

    def _reading(self) -> Json:
        driver_version = self._driver_version()
        cuda_version = self._cuda_version()
        count = pynvml.nvmlDeviceGetCount()
        if count > DEVICES_MAX:
            self._note(f"the driver reports {count} GPUs; only the first {DEVICES_MAX} are inspected")
        handles = self._handles(min(count, DEVICES_MAX))
        self._refresh_uuids(handles)
        self._collect_xids(handles)
        devices = [device for index, query in handles.items() for device in self._gpu(index, query)]
        if len(devices) > DEVICES_MAX:
            self._note(f"the driver reports {len(devices)} GPUs and MIG instances; only {DEVICES_MAX} are inspected")
        return {
            "driver_version": driver_version,
            "cuda_version": cuda_version,
            "devices": _one_of_each_uuid(devices[:DEVICES_MAX]),
            "notes": self._notes,
        }

    def _note(self, text: str) -> None:
        if len(self._notes) < NOTES_MAX and text not in self._notes:
            self._notes.append(text)

    def _driver_version(self) -> str:
        try:
            version = str(_optional("nvmlSystemGetDriverVersion")())
        except UnicodeDecodeError:
            version = "?"
        except pynvml.NVMLError as error:
            _raise_unless_unavailable(error)
            return ""
        if _VERSION.fullmatch(version):
            return version
        self._note(f"invalid driver version {_clean(version)!r}")
        return ""

    def _cuda_version(self) -> str:
        try:
            version = int(_optional("nvmlSystemGetCudaDriverVersion_v2")())
        except pynvml.NVMLError as error:
            _raise_unless_unavailable(error)
            return ""
        if 1000 <= version < 1000_000:
            return f"{version // 1000}.{version % 1000 // 10}"
        self._note(f"the driver reports an invalid CUDA version {version}")
        return ""

    # --- enumeration ---

    def _handles(self, count: int) -> dict[int, _DeviceQuery]:
        """Return the permitted devices by index. `handle` is None if the driver refuses to open one."""
        handles = {}
        for index in range(count):
            try:
                handles[index] = _DeviceQuery(pynvml.nvmlDeviceGetHandleByIndex(index))
            except pynvml.NVMLError as error:
                if error.value == NVML_ERROR_NO_PERMISSION:
                    self._note(f"GPU {index}: this user or container has no permission to access it")
                    continue
                handles[index] = query = _DeviceQuery(None)
                query.is_gone = True
                problem = _GONE.get(error.value, f"the driver cannot open the GPU: {_error_text(error)}")
                query.problem(problem)
        return handles

    def _refresh_uuids(self, handles: dict[int, _DeviceQuery]) -> None:
        answered = {index: _uuid(query) for index, query in handles.items()}
        here = set(answered.values())
        for index, uuid in answered.items():
            before = self._uuids.get(index, "")
            answered[index] = uuid or (before if before not in here else "")
        if answered != self._uuids:
            # The set of GPUs changed, so refresh the cached properties and links. Keep those of lost GPUs.
            lost = {uuid for uuid in answered.values() if uuid and uuid not in here}
            self._facts = {uuid: facts for uuid, facts in self._facts.items() if uuid in lost}
            self._instances = {uuid: seen for uuid, seen in self._instances.items() if uuid in lost}
            self._uuids = answered
            self._peers = self._linked(handles)

    def _collect_xids(self, handles: dict[int, _DeviceQuery]) -> None:
        """Subscribe to the Xid events of new GPUs, and record the pending events without waiting."""
        present = {self._uuids[index]: query.handle for index, query in handles.items() if not query.is_gone}
        uuids = {_address(handle): uuid for uuid, handle in present.items() if uuid}
        try:
            if self._events is None:
                self._events = _optional("nvmlEventSetCreate")()
            for uuid in set(uuids.values()) - self._watched:
                self._watched.add(uuid)
                subscription = _XID_EVENTS, self._events
                _DeviceQuery(present[uuid]).ask("events", _optional("nvmlDeviceRegisterEvents"), *subscription)
            for _ in range(EVENTS_MAX):
                event = _optional("nvmlEventSetWait_v2")(self._events, 0)
                if event.eventData in _HARDWARE_XIDS and _address(event.device) in uuids:
                    self._xids.setdefault(uuids[_address(event.device)], event.eventData)
        except pynvml.NVMLError:
            return  # a timeout, when no event is left; or the driver has no events, as under WSL

    # --- one device ---

    def _gpu(self, index: int, query: _DeviceQuery) -> list[Json]:
        """Return the readings of a GPU and its MIG instances."""
        uuid = self._uuids[index]
        facts = self._facts_of(uuid, query)
        shared_mib = _shared_memory_mib(query)
        memory_mib, used_mib = (shared_mib, None) if shared_mib else self._memory_mib(query, f"GPU {index}")
        if not facts.model and not query.problems:
            self._note(f"the driver reports no valid name for GPU {index}; declare its model under [[accelerators]]")
        instances = self._mig_instances(index, uuid, facts, query)
        mode = query.ask("compute mode", _optional("nvmlDeviceGetComputeMode"))
        is_exclusive = mode == NVML_COMPUTEMODE_EXCLUSIVE_PROCESS
        processes = self._processes(query, memory_mib, is_exclusive=is_exclusive)
        _check_health(query)
        _check_readiness(query, mode, uses_fabric=instances is None)
        if (xid := self._xids.get(uuid)) and not query.is_gone:
            query.problem(f"Xid {xid} ({_HARDWARE_XIDS[xid]}): stop the daemon and reset the GPU, or reboot")
        if query.is_gone:
            instances = self._instances.get(uuid)
        elif instances is not None:
            self._instances[uuid] = [
                {**each, "processes": None, "process_count": 0, "memory_used_mib": None} for each in instances
            ]
        else:
            self._instances.pop(uuid, None)
        gpu = {
            "index": index,
            "uuid": uuid,
            "model": facts.model,
            "memory_mib": memory_mib,
            "memory_used_mib": used_mib,
            "shares_host_memory": bool(shared_mib),
            "visible_mib": _host_memory_mib() if shared_mib else 0,
            "compute_capability": facts.compute_capability,
            "pci_bus_id": facts.pci_bus_id,
            "numa_node": facts.numa_node,
            "minor": facts.minor,
            "nvlink_peers": self._peers.get(uuid, []),
            "is_exclusive": is_exclusive,
            "is_split": instances is not None,
            **processes,
            "busy_percent": _busy_percent(query) if instances is None else None,
            "problems": query.problems,
            "is_lost": query.is_gone,
        }
        # A GPU's problems apply to all of its instances.
        parts = [
            {
                **each,
                "is_exclusive": is_exclusive,
                "problems": [*each["problems"], *query.problems][:PROBLEMS_MAX],
                "is_lost": each["is_lost"] or query.is_gone,
            }
            for each in instances or []
        ]
        return [gpu, *parts]

    def _facts_of(self, uuid: str, query: _DeviceQuery) -> _Facts:
        known = self._facts.get(uuid)
        if known is not None:
            return known
        pci_bus_id = _pci_bus_id(query)
        facts = _Facts(
            model=_model(query),
            pci_bus_id=pci_bus_id,
            compute_capability=_compute_capability(query),
            numa_node=self._numa_node(pci_bus_id),
            minor=query.ask("minor number", _optional("nvmlDeviceGetMinorNumber")),
        )
        if uuid and not query.problems:
            self._facts[uuid] = facts
        return facts

    def _memory_mib(self, query: _DeviceQuery, name: str) -> tuple[int, int | None]:
        """Return the device's total memory (0 if unknown) and its used memory."""
        memory = query.ask("memory", _optional("nvmlDeviceGetMemoryInfo"))
        if memory is None:
            if not query.problems:
                self._note(f"the driver does not report the memory size of {name}")
            return 0, None
        if not _MIB <= memory.total <= _MEMORY_BYTES_MAX:
            query.problem(f"invalid memory size of {memory.total} bytes")
            return 0, None
        used = memory.used
        # That includes what the driver reserves. From driver 510, there is also the figure that nvidia-smi shows.
        with suppress(pynvml.NVMLError):
            used = _optional("nvmlDeviceGetMemoryInfo")(query.handle, NVML_MEMORY_V2).used
        return int(memory.total) // _MIB, int(used) // _MIB if used <= memory.total else None

    def _numa_node(self, pci_bus_id: str) -> int | None:
        """Return the NUMA node of the GPU's bus, from sysfs. NVML's number refers to the GPU's own memory instead."""
        try:
            node = int((self._root / "sys/bus/pci/devices" / (pci_bus_id or "?") / "numa_node").read_text())
        except OSError, ValueError:
            return None
        return node if node >= 0 else None

    # --- MIG ---

    def _mig_instances(self, index: int, parent: str, facts: _Facts, query: _DeviceQuery) -> list[Json] | None:
        """Return the GPU's MIG instances, or None if MIG is disabled."""
        mode = query.ask("MIG mode", _optional("nvmlDeviceGetMigMode"))
        if mode is None or mode[0] != NVML_DEVICE_MIG_ENABLE:
            return None
        slots = query.ask("number of MIG instances", _optional("nvmlDeviceGetMaxMigDeviceCount")) or 0
        found = []
        for slot in range(min(slots, INSTANCES_MAX)):
            handle = query.ask("MIG instances", _optional("nvmlDeviceGetMigDeviceHandleByIndex"), slot)
            if handle is not None:
                found.append(self._instance(index, parent, facts, _DeviceQuery(handle)))
        return [_with_own_memory(each, found) for each in found]

    def _instance(self, index: int, parent: str, gpu: _Facts, query: _DeviceQuery) -> Json:
        memory_mib, used_mib = self._memory_mib(query, f"a MIG instance of GPU {index}")
        return {
            "index": index,
            "uuid": _uuid(query),
            "model": _instance_model(query, gpu.model, memory_mib),
            "memory_mib": memory_mib,
            "memory_used_mib": used_mib,
            "compute_capability": gpu.compute_capability,
            "pci_bus_id": gpu.pci_bus_id,
            "numa_node": gpu.numa_node,
            "minor": gpu.minor,
            "mig_ids": _mig_ids(query),
            "parent": parent,
            **self._processes(query, memory_mib),
            "problems": query.problems,
            "is_lost": query.is_gone,
        }

    # --- processes ---

    def _processes(self, query: _DeviceQuery, total_mib: int, *, is_exclusive: bool = False) -> Json:
        """List each pid once. `processes` is None if unsupported, and shorter than `process_count` if truncated."""
        compute, graphics, mps = (
            query.ask("processes", _running, kind) for kind in ("Compute", "Graphics", "MPSCompute")
        )
        if compute is None:
            return {"processes": None, "process_count": 0}
        computing = compute.memory_mib | (mps.memory_mib if mps is not None else {})
        drawing = graphics.memory_mib if graphics is not None else {}
        if not is_exclusive:  # there, even a remote desktop's context keeps a job from creating its own
            drawing = _remote_desktops(computing) | drawing
        working = {
            pid
            for pid in computing.keys() & drawing.keys()
            if _is_compute_work(pid, max(computing[pid] or 0, drawing[pid] or 0), is_exclusive)
        }
        desktop = _desktop(drawing, working, total_mib)
        memory_mib: dict[int, int | None] = {}
        unlisted = 0
        for kind in (compute, mps, graphics):
            if kind is None:
                continue
            unlisted += kind.claimed - len(kind.memory_mib)
            for pid, mib in kind.memory_mib.items():
                if pid not in desktop and not _is_idle_mps_server(pid, mib):
                    memory_mib[pid] = max(mib or 0, memory_mib.get(pid) or 0) or mib
        listed = list(memory_mib.items())[: min(PROCESSES_MAX, self._room)]
        self._room -= len(listed)
        desktop_mib = sum(drawing[pid] for pid in desktop)
        return {
            "processes": listed,
            "process_count": len(memory_mib) + unlisted,
            "desktop_mib": desktop_mib if desktop_mib > DRAWING_MIB_IGNORED else 0,
        }

    # --- NVLink ---

    def _linked(self, handles: dict[int, _DeviceQuery]) -> dict[str, list[str]]:
        """Map each UUID to its NVLink peers, which on NVSwitches are all GPUs. Link errors are ignored."""
        by_bus_id: dict[str, str] = {}
        remote: dict[str, set[str]] = {}
        on_switch: list[str] = []
        for index, query in handles.items():
            uuid = self._uuids[index]
            if uuid and not query.is_gone:
                link_query = _DeviceQuery(query.handle)
                by_bus_id[_pci_bus_id(link_query)] = uuid
                remote[uuid], is_on_switch = _links(link_query)
                on_switch += [uuid] if is_on_switch else []
        linked: dict[str, list[str]] = {}
        for uuid, bus_ids in remote.items():
            direct = {by_bus_id[bus_id] for bus_id in bus_ids if bus_id in by_bus_id}
            switched = set(on_switch) if uuid in on_switch else set()
            linked[uuid] = sorted((direct | switched) - {uuid})[:PEERS_MAX]
        return linked


# --- queries ---


def _optional(name: str) -> Callable[..., Any]:
    """Return a function of pynvml. One that pynvml lacks fails like one that the driver lacks."""
    return getattr(pynvml, name, _missing_function)


def _missing_function(*_: object) -> Any:
    raise pynvml.NVMLError(NVML_ERROR_FUNCTION_NOT_FOUND)


def _links(query: _DeviceQuery) -> tuple[set[str], bool]:
    """Return the bus ids at the far ends of the active links, and whether any link leads to a switch."""
    bus_ids: set[str] = set()
    is_on_switch = False
    for link in range(NVML_NVLINK_MAX_LINKS):
        state = query.ask("NVLinks", _optional("nvmlDeviceGetNvLinkState"), link)
        if state is None:
            break  # no more links
        if state != NVML_FEATURE_ENABLED:
            continue
        kind = query.ask("NVLinks", _optional("nvmlDeviceGetNvLinkRemoteDeviceType"), link)
        if kind == NVML_NVLINK_DEVICE_TYPE_SWITCH:
            is_on_switch = True
            continue
        pci = query.ask("NVLinks", _optional("nvmlDeviceGetNvLinkRemotePciInfo"), link)
        if pci is not None:
            bus_ids.add(_bus_id(pci))
    return bus_ids, is_on_switch


def _uuid(query: _DeviceQuery) -> str:
    uuid = query.ask("UUID", pynvml.nvmlDeviceGetUUID)
    if uuid is not None and _UUID.fullmatch(uuid):
        return str(uuid)
    if uuid is not None:
        query.problem(f"invalid UUID {_clean(uuid)!r}")
    elif not query.problems:
        query.problem("the driver reports no UUID")
    return ""


def _busy_percent(query: _DeviceQuery) -> int | None:
    """Return the GPU's utilization. Placement does not use it, so an error is not a problem of the device."""
    if query.is_gone:
        return None
    rates = _DeviceQuery(query.handle).ask("utilization", _optional("nvmlDeviceGetUtilizationRates"))
    return int(rates.gpu) if rates is not None and rates.gpu <= 100 else None


def _check_health(query: _DeviceQuery) -> None:
    errors = query.ask(
        "ECC errors",
        _optional("nvmlDeviceGetTotalEccErrors"),
        NVML_MEMORY_ERROR_TYPE_UNCORRECTED,
        NVML_VOLATILE_ECC,
    )
    if errors:
        query.problem(f"{errors} uncorrected ECC errors since the driver was loaded")
    if query.ask("retired pages", _optional("nvmlDeviceGetRetiredPagesPendingStatus")):
        query.problem("memory pages are pending retirement: reset the GPU")
    rows = query.ask("remapped rows", _optional("nvmlDeviceGetRemappedRows"))
    if rows is not None:
        _, _, is_pending, has_failed = rows
        if has_failed:
            query.problem("memory row remapping failed: replace the GPU")
        elif is_pending:
            query.problem("memory rows are pending remapping: reset the GPU")


def _check_readiness(query: _DeviceQuery, compute_mode: int | None, *, uses_fabric: bool) -> None:
    """Check the states in which a GPU responds to queries, but CUDA programs cannot start on it."""
    fields = query.ask("recovery action", _optional("nvmlDeviceGetFieldValues"), [_RECOVERY_ACTION_FIELD])
    if fields is not None and fields[0].nvmlReturn == NVML_SUCCESS and (action := fields[0].value.uiVal):
        query.problem(f"the driver requests {_RECOVERY_ACTIONS.get(action, f'recovery action {action}')}")
    if compute_mode == NVML_COMPUTEMODE_PROHIBITED:
        query.problem("its compute mode is Prohibited: run nvidia-smi -c DEFAULT")
    fabric = _fabric(query) if uses_fabric else None
    if fabric is None:
        return
    if fabric.state in (NVML_GPU_FABRIC_STATE_NOT_STARTED, NVML_GPU_FABRIC_STATE_IN_PROGRESS):
        query.problem("it has not joined the NVLink fabric: start nvidia-fabricmanager")
    elif fabric.state == NVML_GPU_FABRIC_STATE_COMPLETED and fabric.status and fabric.status not in _UNAVAILABLE:
        query.problem(f"it failed to join the NVLink fabric (NVML error {fabric.status}): check nvidia-fabricmanager")


def _fabric(query: _DeviceQuery) -> ctypes.Structure | None:
    """Return the NVLink fabric's record. Old drivers have only the first function, and CUDA 14 removes that."""
    for name, record in (
        ("nvmlDeviceGetGpuFabricInfo", _FabricV1()),
        ("nvmlDeviceGetGpuFabricInfoV", _FabricV2(version=2 << 24 | ctypes.sizeof(_FabricV2))),
    ):
        if query.ask("fabric state", _optional(name), ctypes.byref(record)) is not None:
            return record
    return None


def _address(handle: Any) -> int | None:
    return ctypes.cast(handle, ctypes.c_void_p).value


def _shared_memory_mib(query: _DeviceQuery) -> int:
    """Return the GPU's part of the host's memory if it has no memory of its own (GB10, Jetson), otherwise 0."""
    if not query.is_gone:
        try:
            _optional("nvmlDeviceGetMemoryInfo")(query.handle)
        except pynvml.NVMLError as error:
            if error.value == NVML_ERROR_NOT_SUPPORTED:
                return int(_host_memory_mib() * UNIFIED_SHARE)
    return 0


def _host_memory_mib() -> int:
    return os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") // _MIB


def _with_own_memory(instance: Json, instances: list[Json]) -> Json:
    """Divide the memory of a MIG GPU instance among its compute instances, each of which reports all of it."""
    if instance["mig_ids"] is None:
        return instance
    sharers = [each["mig_ids"][0] for each in instances if each["mig_ids"]].count(instance["mig_ids"][0])
    if sharers == 1:
        return instance
    return {
        **instance,
        "memory_mib": instance["memory_mib"] // sharers,
        "visible_mib": instance["memory_mib"],
        "memory_used_mib": instance["memory_used_mib"] and instance["memory_used_mib"] // sharers,
    }


def _remote_desktops(memory_mib: dict[int, int | None]) -> dict[int, int | None]:
    """Return the processes that have the name of a remote-desktop program, with their memory."""
    return {pid: mib for pid, mib in memory_mib.items() if _process_name(pid) in _REMOTE_DESKTOP_NAMES}


def _is_compute_work(pid: int, memory_mib: int, is_exclusive: bool) -> bool:
    """Return whether a process that both computes and draws is more than a part of a desktop."""
    if memory_mib <= COMPOSITOR_MIB_MAX:
        return False
    if memory_mib > ENCODER_MIB_MAX or is_exclusive:
        return True
    name = _process_name(pid)
    return not name or name.startswith(_TRAINING_NAMES)


def _desktop(drawing_mib: dict[int, int | None], working: set[int], total_mib: int) -> set[int]:
    """Return the graphics processes that leave the GPU usable."""
    known = {pid: mib for pid, mib in drawing_mib.items() if mib is not None}
    session = {pid: mib for pid, mib in known.items() if pid not in working}
    if sum(session.values()) <= min(DESKTOP_SHARE * total_mib, DESKTOP_MIB_MAX):
        return set(session)
    return {pid for pid, mib in session.items() if mib <= DRAWING_MIB_IGNORED}


def _is_idle_mps_server(pid: int, memory_mib: int | None) -> bool:
    if (memory_mib or 0) > MPS_SERVER_MIB_IGNORED:
        return False
    return _process_name(pid) == b"nvidia-cuda-mps"


def _process_name(pid: int) -> bytes:
    """Return the 15 characters that the kernel keeps, or nothing if the process is hidden or gone."""
    try:
        return Path(f"/proc/{pid}/comm").read_bytes().removesuffix(b"\n")
    except OSError:
        return b""


def _model(query: _DeviceQuery) -> str:
    """Return the GPU's name, or "" if it is invalid. Driver 555 under WSL returns garbage for working GPUs."""
    name = query.ask("name", _name)
    return _clean(name.strip()) if name and name.isprintable() else ""


def _name(handle: Any) -> str:
    try:
        return str(_optional("nvmlDeviceGetName")(handle))
    except UnicodeDecodeError:
        return ""


def _instance_model(query: _DeviceQuery, gpu_model: str, memory_mib: int) -> str:
    """Return a name such as `NVIDIA H100 80GB HBM3 MIG 1g.10gb`. Older drivers report only the GPU's name."""
    model = _model(query)
    if "MIG" in model:
        return model
    attributes = query.ask("slices", _optional("nvmlDeviceGetAttributes_v2"))
    slices = f"{attributes.gpuInstanceSliceCount}g." if attributes is not None else ""
    return f"{model or gpu_model} MIG {slices}{round(memory_mib / 1024)}gb".strip()


def _mig_ids(query: _DeviceQuery) -> list[int] | None:
    functions = _optional("nvmlDeviceGetGpuInstanceId"), _optional("nvmlDeviceGetComputeInstanceId")
    ids = [query.ask("instance id", function) for function in functions]
    return None if None in ids else ids


def _compute_capability(query: _DeviceQuery) -> str:
    capability = query.ask("compute capability", _optional("nvmlDeviceGetCudaComputeCapability"))
    if capability is None or not (0 < capability[0] < 1000 and 0 <= capability[1] < 1000):
        return ""
    return f"{capability[0]}.{capability[1]}"


def _pci_bus_id(query: _DeviceQuery) -> str:
    pci = query.ask("PCI address", _optional("nvmlDeviceGetPciInfo_v3"))
    return _bus_id(pci) if pci is not None else ""


def _bus_id(pci: Any) -> str:
    """Convert NVML's bus id to the kernel's format, `0000:3b:00.0`. Return "" if it is invalid."""
    try:
        match = _PCI_BUS_ID.fullmatch(pci.busId)
    except UnicodeDecodeError:
        return ""
    if match is None:
        return ""
    domain, bus, device, function = (int(part, 16) for part in match.groups())
    return f"{domain:04x}:{bus:02x}:{device:02x}.{function}"


def _running(handle: Any, kind: str) -> _Processes:
    """List processes with the driver's newest function. pynvml's wrapper is avoided, because its list is unbounded."""
    for suffix, layout in _PROCESS_LAYOUTS:
        function = getattr(pynvml.nvmlLib, f"nvmlDeviceGet{kind}RunningProcesses{suffix}", None)
        if function is not None:
            return _fetch(function, handle, layout)
    raise pynvml.NVMLError(NVML_ERROR_FUNCTION_NOT_FOUND)


def _fetch(function: Any, handle: Any, layout: Any) -> _Processes:
    room = _ROOM_AT_FIRST
    while True:
        entries = (_WideProcess * room)()
        count = ctypes.c_uint(room)
        status = function(handle, ctypes.byref(count), entries)
        if status == NVML_SUCCESS or (status == NVML_ERROR_INSUFFICIENT_SIZE and room == PROCESSES_MAX):
            break
        if status != NVML_ERROR_INSUFFICIENT_SIZE:
            raise pynvml.NVMLError(status)
        room = min(max(count.value, room) * 2, PROCESSES_MAX)
    # With too small a buffer, the driver fills in what fits or nothing; unfilled entries are zero.
    found = _records(entries, layout, min(count.value, room))
    memory_mib = {entry.pid: _used_mib(entry.usedGpuMemory) for entry in found if entry.pid}
    return _Processes(max(count.value if status else 0, len(memory_mib)), memory_mib)


def _records(buffer: Any, layout: Any, count: int) -> list[Any]:
    """Return the process records in a buffer that was zeroed before the call, detecting their size from the data.

    Wide records extend beyond the end of `count` ordinary ones, or have zeros in place of the second pid.
    """
    ordinary = list((layout * count).from_buffer(buffer))
    wide = list(buffer[:count])
    if layout is _ProcessV1 or count < 2 or not all(record.pid for record in wide):
        return ordinary
    beyond = bytes(buffer)[count * ctypes.sizeof(layout) : count * ctypes.sizeof(_WideProcess)]
    return wide if any(beyond) or not ordinary[1].pid else ordinary


def _used_mib(used_bytes: int) -> int | None:
    # NVML reports "not available" as all ones.
    return -(-used_bytes // _MIB) if used_bytes <= _MEMORY_BYTES_MAX else None


def _one_of_each_uuid(devices: list[Json]) -> list[Json]:
    """Mark devices that share a UUID as unusable. The first keeps the UUID, and the others lose it."""
    first: dict[str, Json] = {}
    for device in devices:
        uuid = device["uuid"]
        if uuid and first.setdefault(uuid, device) is not device:
            problem = f"GPU {first[uuid]['index']} and GPU {device['index']} both report the UUID {uuid}"
            first[uuid]["problems"] = [problem, *first[uuid]["problems"]][:PROBLEMS_MAX]
            device["uuid"] = ""
            device["problems"] = [problem]
    return devices


def _raise_unless_unavailable(error: pynvml.NVMLError) -> None:
    if error.value not in _UNAVAILABLE:
        raise error


def _error_text(error: pynvml.NVMLError) -> str:
    try:
        return _clean(f"{error} (NVML error {error.value})")
    except UnicodeDecodeError:
        return f"NVML error {error.value}"


def _clean(text: str) -> str:
    return "".join(letter if letter.isprintable() else "?" for letter in text)[:TEXT_CHARACTERS_MAX]


def _no_library() -> Json:
    """Distinguish a missing library from one that fails to load; pynvml reports both as not found."""
    try:
        ctypes.CDLL(_LIBRARY)
    except OSError as error:
        if f"{_LIBRARY}: cannot open shared object file: No such file" not in str(error):
            text = f"cannot load the NVIDIA library: {_clean(str(error))}"
            return _failed("failed", text, "reinstall the driver")
    return _failed(
        "no_driver", f"no NVIDIA driver is installed ({_LIBRARY} was not found)", "install the NVIDIA driver"
    )


def _failed(code: str, text: str, hint: str) -> Json:
    return {"failed": {"code": code, "text": text, "hint": hint}}


# --- main loop ---


def main() -> None:
    """Run as `nvml_child.py PARENT_PID ROOT`, where ROOT contains /sys and /proc."""
    parent = int(sys.argv[1])
    root = Path(sys.argv[2])
    _die_with_parent()
    if os.getppid() != parent:
        return  # the parent died before PR_SET_PDEATHSIG took effect
    # A library that crashes repeatedly must not fill the disk with core dumps.
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    # Redirect the library's own output, so that it cannot corrupt the responses.
    answers = os.dup(1)
    os.dup2(2, 1)
    driver = Driver(root)
    while (number := _last_request()) is not None:
        _write(answers, b"%d %s\n" % (number, _line(driver.read())))


def _die_with_parent() -> None:
    """Request SIGKILL on the parent's death, which also works during a hung driver call."""
    pr_set_pdeathsig = 1
    ctypes.CDLL(None).prctl(pr_set_pdeathsig, signal.SIGKILL)


def _last_request() -> int | None:
    """Return the number of the newest queued request, or None at the end of the input."""
    received = b""
    while not received.endswith(b"\n"):
        part = os.read(0, _REQUEST_BYTES)
        if not part:
            return None
        received += part
    return int(received.split()[-1])


def _line(answer: Json) -> bytes:
    line = json.dumps(answer, separators=(",", ":")).encode()
    if len(line) < ANSWER_BYTES_MAX:
        return line
    text = f"the driver's reading has {len(line)} bytes; the limit is {ANSWER_BYTES_MAX}"
    return json.dumps(_failed("failed", text, _FAILED_HINT)).encode()


def _write(descriptor: int, line: bytes) -> None:
    while line:
        line = line[os.write(descriptor, line) :]


if __name__ == "__main__":
    main()

"""Print what the GPU drivers answer, without judging it. recording.py runs this file as `recorder_child.py ROOT`.

Each line is a JSON object. A call of NVML prints one line before it and one after it, so that a hang or a crash names
the function. The fields are paths in the output of `nvidia-smi -q -x`. Only the values that are named here are printed,
so a report has no serial numbers, process ids or commands.
"""

import ctypes
import json
import os
import re
import resource
import sys
from collections.abc import Callable, Iterator
from itertools import islice
from pathlib import Path
from typing import Any

import pynvml  # type: ignore[import-untyped]

GPUS_MAX = 64
INSTANCES_MAX = 64
PROCESSES_MAX = 64
LINKS_MAX = 36
FILES_MAX = 8192
FILE_BYTES_MAX = 8192

_TOPOLOGY = "sys/class/kfd/kfd/topology"
_TOPOLOGY_FILES = ("properties", "gpu_id", "name", "mem_banks/*/properties", "io_links/*/properties")
_UNIQUE_IDS = ("unique_id", "hive_id")
_FABRIC_STATES = {1: "Not Started", 2: "In Progress", 3: "Completed"}
_COMPUTE_MODES = {0: "Default", 2: "Prohibited", 3: "Exclusive_Process"}
_NOT_FOUND = 6
_FUNCTION_NOT_FOUND = 13
_RECOVERY_ACTION_FIELD = 230
# These exported functions have another name in pynvml.
_IN_PYNVML = {
    "nvmlInitWithFlags": "nvmlInit",
    "nvmlDeviceGetCount_v2": "nvmlDeviceGetCount",
    "nvmlDeviceGetHandleByIndex_v2": "nvmlDeviceGetHandleByIndex",
}

Fields = dict[str, object]


class _Fabric(ctypes.Structure):
    _fields_ = (
        ("clusterUuid", ctypes.c_ubyte * 16),
        ("status", ctypes.c_uint),
        ("cliqueId", ctypes.c_uint),
        ("state", ctypes.c_ubyte),
    )


class _Place:
    """The host, a GPU or a MIG instance. `indices` is empty, the GPU's index, or that and the instance's."""

    def __init__(self, output: int, *indices: int) -> None:
        self._output = output
        self._indices = indices

    def below(self, index: int) -> _Place:
        return _Place(self._output, *self._indices, index)

    def print(self, **content: object) -> None:
        with open(self._output, "w", closefd=False) as file:
            print(json.dumps({"place": self._indices, **content}, default=str), file=file)

    def ask(self, function: str, *arguments: object, expected_error: int | None = None) -> Any:
        """Return the function's answer, or print its error and return None."""
        self.print(calling=function)
        answer = None
        try:
            call = getattr(pynvml, _IN_PYNVML.get(function, function), None)
            if call is None:
                raise pynvml.NVMLError(_FUNCTION_NOT_FOUND)
            answer = call(*arguments)
            answer = True if answer is None else answer
        except pynvml.NVMLError as error:
            if error.value != expected_error:
                self.print(function=function, error=error.value, text=str(error))
        except UnicodeDecodeError as error:
            self.print(function=function, error=0, text=f"invalid text: {error.object[:100]!r}")
        self.print(calling="")
        return answer

    def record(self, fields_of: Callable[[Any], Fields], function: str, *arguments: object) -> None:
        if (answer := self.ask(function, *arguments)) is not None:
            self.print(fields=fields_of(answer))


def _field(path: str) -> Callable[[Any], Fields]:
    return lambda answer: {path: answer}


def _mib(size_bytes: int | None) -> str:
    return "N/A" if size_bytes is None else f"{size_bytes // 2**20} MiB"


def _memory(answer: Any) -> Fields:
    return {"fb_memory_usage/total": _mib(answer.total), "fb_memory_usage/used": _mib(answer.used)}


def _form_of_uuid(uuid: str) -> Fields:
    return {"uuid": uuid[:4] + re.sub(r"[0-9A-Za-z]", "0", uuid[4:])}


def _remapped_rows(answer: Any) -> Fields:
    names = ("corr", "unc", "pending", "failure")
    return {f"remapped_rows/remapped_row_{name}": value for name, value in zip(names, answer, strict=False)}


def _recovery_action(answer: Any) -> Fields:
    field = answer[0]
    return {"gpu_recovery_action": f"N/A (error {field.nvmlReturn})" if field.nvmlReturn else field.value.uiVal}


def _record_nvidia(host: _Place) -> None:
    if host.ask("nvmlInitWithFlags") is None:
        return
    host.record(_field("driver_version"), "nvmlSystemGetDriverVersion")
    host.record(
        lambda version: {"cuda_version": f"{version // 1000}.{version % 1000 // 10}"},
        "nvmlSystemGetCudaDriverVersion_v2",
    )
    count = host.ask("nvmlDeviceGetCount_v2") or 0
    host.print(fields={"attached_gpus": count})
    for index in range(min(count, GPUS_MAX)):
        gpu = host.below(index)
        if (handle := gpu.ask("nvmlDeviceGetHandleByIndex_v2", index)) is not None:
            _record_device(gpu, handle)
            _record_gpu(gpu, handle)
            _record_links(gpu, handle)
            _record_instances(gpu, handle)


def _record_device(device: _Place, handle: Any) -> None:
    """Record what a GPU and a MIG instance have in common."""
    device.record(_field("product_name"), "nvmlDeviceGetName", handle)
    device.record(_form_of_uuid, "nvmlDeviceGetUUID", handle)
    device.record(_memory, "nvmlDeviceGetMemoryInfo", handle)
    for letter, kind in (("C", "Compute"), ("G", "Graphics"), ("M", "MPSCompute")):
        processes = device.ask(f"nvmlDeviceGet{kind}RunningProcesses_v3", handle) or []
        for process in processes[:PROCESSES_MAX]:
            device.print(process={"type": letter, "used_memory": _mib(process.usedGpuMemory)}, pid=process.pid)


def _record_gpu(gpu: _Place, handle: Any) -> None:
    gpu.record(lambda pci: {"pci/pci_bus_id": pci.busId}, "nvmlDeviceGetPciInfo_v3", handle)
    gpu.record(
        lambda pair: {"compute_capability": f"{pair[0]}.{pair[1]}"}, "nvmlDeviceGetCudaComputeCapability", handle
    )
    gpu.record(lambda mode: {"compute_mode": _COMPUTE_MODES.get(mode, mode)}, "nvmlDeviceGetComputeMode", handle)
    gpu.record(lambda rates: {"utilization/gpu_util": f"{rates.gpu} %"}, "nvmlDeviceGetUtilizationRates", handle)
    uncorrected, since_loading = 1, 0
    ecc = _field("ecc_errors/volatile/dram_uncorrectable")
    gpu.record(ecc, "nvmlDeviceGetTotalEccErrors", handle, uncorrected, since_loading)
    gpu.record(_field("retired_pages/pending_retirement"), "nvmlDeviceGetRetiredPagesPendingStatus", handle)
    gpu.record(_remapped_rows, "nvmlDeviceGetRemappedRows", handle)
    gpu.record(_recovery_action, "nvmlDeviceGetFieldValues", handle, [_RECOVERY_ACTION_FIELD])
    fabric = _Fabric()
    if gpu.ask("nvmlDeviceGetGpuFabricInfo", handle, ctypes.byref(fabric)) is not None:
        gpu.print(fields={"fabric/state": _FABRIC_STATES.get(fabric.state, "N/A"), "fabric/status": fabric.status})


def _record_links(gpu: _Place, handle: Any) -> None:
    for link in range(LINKS_MAX):
        # The driver refuses the first number that is no link, with one of several errors.
        state = gpu.ask("nvmlDeviceGetNvLinkState", handle, link)
        if state is None:
            return
        gpu.print(fields={f"nvlink/link_{link}/state": state})
        if state:
            gpu.record(_field(f"nvlink/link_{link}/remote_type"), "nvmlDeviceGetNvLinkRemoteDeviceType", handle, link)


def _record_instances(gpu: _Place, handle: Any) -> None:
    modes = gpu.ask("nvmlDeviceGetMigMode", handle)
    if modes is None:
        return
    gpu.print(fields={"mig_mode/current_mig": "Enabled" if modes[0] else "Disabled"})
    count = gpu.ask("nvmlDeviceGetMaxMigDeviceCount", handle) if modes[0] else 0
    for index in range(min(count or 0, INSTANCES_MAX)):
        own = gpu.ask("nvmlDeviceGetMigDeviceHandleByIndex", handle, index, expected_error=_NOT_FOUND)
        if own is not None:
            instance = gpu.below(index)
            instance.record(_field("gpu_instance_id"), "nvmlDeviceGetGpuInstanceId", own)
            instance.record(_field("compute_instance_id"), "nvmlDeviceGetComputeInstanceId", own)
            _record_device(instance, own)


def _topology_rows(topology: Path) -> Iterator[str]:
    """Yield a path, a tab and a line for each line of AMD's topology. Equal ids get equal replacements."""
    replacements = {"0": "0"}
    paths = (path for pattern in _TOPOLOGY_FILES for path in sorted(topology.glob(f"nodes/*/{pattern}")))
    for path in islice(paths, FILES_MAX):
        try:
            with open(path, errors="replace") as file:
                lines = file.read(FILE_BYTES_MAX).splitlines()
        except OSError as error:  # a container may read only its own GPUs
            yield f"{path.relative_to(topology)}.error\t{error.strerror}"
            continue
        for line in lines:
            key, _, value = line.partition(" ")
            shown = f"{key} {replacements.setdefault(value, str(len(replacements)))}" if key in _UNIQUE_IDS else line
            yield f"{path.relative_to(topology)}\t{shown}"


def main() -> None:
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    # The library's own output must not mix with ours.
    host = _Place(os.dup(1))
    os.dup2(2, 1)
    host.print(calling="reading AMD's topology")
    host.print(topology=list(_topology_rows(Path(sys.argv[1], _TOPOLOGY))))
    host.print(calling="")
    _record_nvidia(host)


if __name__ == "__main__":
    main()

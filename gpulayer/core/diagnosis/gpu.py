"""Interpret the facts from probes/gpu.py: name the likely cause of a failure and its fix, and find slow GPUs. Pure."""

import re
from collections.abc import Mapping
from statistics import median

from msgspec import Struct

from gpulayer.model.nodes.finding import Finding

# Half the PCIe lanes, or the previous generation, halves the speed. A remote NUMA node costs less than this.
SLOW_RATIO = 0.6
SLOW_HINT = "compare its PCIe width and generation with theirs in `nvidia-smi -q` or `lspci -vv`; reseat the card"

_STEPS = {
    "load": "loading the library",
    "init": "initializing the driver",
    "context": "creating a context",
    "memory": "writing and reading memory",
    "kernel": "running a kernel",
    "copy": "copying from the host",
}
_RESET = "look for an Xid or an amdgpu error in `dmesg`; reset the GPU or reboot, and replace it if this recurs"
_NO_PEERS = (
    "jobs on several GPUs may hang: run them with --env NCCL_P2P_DISABLE=1, or set that under the node's [env]; "
    "the usual fix is to turn off ACS in the BIOS, or to boot with iommu=pt"
)
_NO_JIT = "the driver's PTX compiler is missing or does not match it: reinstall the driver"
# By the names in cuda.h and hip_runtime_api.h.
CAUSES = {
    "CUDA_ERROR_OUT_OF_MEMORY": "a process that this node cannot see holds the GPU's memory: check `nvidia-smi`",
    "CUDA_ERROR_STUB_LIBRARY": "the CUDA toolkit's stub hides the driver: remove its stubs/ from LD_LIBRARY_PATH",
    "CUDA_ERROR_DEVICE_UNAVAILABLE": (
        "look for an Xid in `dmesg`, and reset the GPU; if it is in exclusive mode, run `nvidia-smi -c DEFAULT`"
    ),
    "CUDA_ERROR_NO_DEVICE": "the job cannot open the GPU: check the mode of /dev/nvidia* and the groups of its account",
    "CUDA_ERROR_DEVICE_NOT_LICENSED": "the vGPU has no licence: check `nvidia-smi -q` and nvidia-gridd",
    "CUDA_ERROR_ECC_UNCORRECTABLE": "its memory has an uncorrectable error: reset the GPU; replace it if this recurs",
    "CUDA_ERROR_NVLINK_UNCORRECTABLE": "an NVLink has failed: check `nvidia-smi nvlink -e`, and reset the GPUs",
    "CUDA_ERROR_INVALID_PTX": _NO_JIT,
    "CUDA_ERROR_JIT_COMPILER_NOT_FOUND": _NO_JIT,
    "CUDA_ERROR_UNSUPPORTED_PTX_VERSION": _NO_JIT,
    "CUDA_ERROR_JIT_COMPILATION_DISABLED": "remove CUDA_DISABLE_PTX_JIT from the node's [env]",
    "CUDA_ERROR_OPERATING_SYSTEM": "SELinux, AppArmor or a seccomp profile blocks the driver: check the audit log",
    "CUDA_ERROR_SYSTEM_NOT_READY": "the NVSwitch fabric is not up: run `systemctl enable --now nvidia-fabricmanager`",
    "CUDA_ERROR_SYSTEM_DRIVER_MISMATCH": (
        "libcuda and the kernel module differ: reboot after a driver upgrade, or remove compat/ from the library path"
    ),
    "CUDA_ERROR_COMPAT_NOT_SUPPORTED_ON_DEVICE": (
        "this GPU does not support the cuda-compat package: remove its compat/ from the library path"
    ),
    "CUDA_ERROR_MPS_CONNECTION_FAILED": "the MPS daemon does not respond: restart it, or remove /tmp/nvidia-mps",
    "hipErrorOutOfMemory": "a process that this node cannot see holds the GPU's memory: check `rocm-smi`",
    "hipErrorNoDevice": "the job cannot open the GPU: add its account to the group of /dev/dri/renderD*",
    "hipErrorNoBinaryForGpu": "this ROCm version does not support the GPU: install one that does",
}
# A device file that cannot be opened causes one of these, or an error that is not listed above.
_NO_ACCESS = ("CUDA_ERROR_NO_DEVICE", "CUDA_ERROR_OPERATING_SYSTEM", "hipErrorNoDevice")
# No program could work after one of these. Other errors may come from the probe itself, or from its environment.
_FAULTS = frozenset(
    (
        "CUDA_ERROR_COMPAT_NOT_SUPPORTED_ON_DEVICE",
        "CUDA_ERROR_DEVICE_NOT_LICENSED",
        "CUDA_ERROR_ECC_UNCORRECTABLE",
        "CUDA_ERROR_NO_DEVICE",
        "CUDA_ERROR_NVLINK_UNCORRECTABLE",
        "CUDA_ERROR_SYSTEM_DRIVER_MISMATCH",
        "CUDA_ERROR_SYSTEM_NOT_READY",
        "CUDA_ERROR_UNKNOWN",
        "hipErrorECCNotCorrectable",
    )
)
_UUID = re.compile(r"(?:GPU-|MIG-)?([0-9a-f-]{36})|GPU-([0-9a-f]{16})", re.IGNORECASE)


class GpuFacts(Struct, frozen=True, kw_only=True):
    assigned: str = ""
    """The UUID that its job was given."""
    step: str = ""
    """The last step that began, or `done`."""
    closed_files: dict[str, str] = {}
    """The driver's shared device files that cannot be opened, each with the error's name."""
    load_error: str = ""
    call: str = ""
    code: int = 0
    code_name: str = ""
    version: int = 0
    visible: int | None = None
    uuid: str = ""
    """Hex digits only."""
    is_corrupt: bool = False
    hung_seconds: float = 0.0
    copy_bytes_per_second: float = 0.0
    pair: tuple[int, int] | None = None
    """The source and the target of the last copy between GPUs, as positions in `assigned`."""
    direct_copies: int = 0


def failure_of(
    facts: GpuFacts, *, kind: str, uuid: str, in_container: bool = False, ending: str = ""
) -> Finding | None:
    """Return why the GPU with this `uuid` has not passed, or None. `ending` says how the probe's process ended."""

    def error(text: str, hint: str) -> Finding:
        return Finding("gpu", "error", text, hint)

    step = _STEPS.get(facts.step, "starting")
    if facts.load_error:
        return _not_loaded(facts, kind, in_container)
    if (facts.visible or 0) > 1:
        hint = "a wrapper, the image or the node's [env] overrides the job's *_VISIBLE_DEVICES: remove that setting"
        return error(f"its job sees {facts.visible} GPUs instead of 1", hint)
    if _is_another(facts.uuid, uuid):
        hint = "the runtime numbers the GPUs differently: set devices.gpu_ids to uuid, and report this as a bug"
        return error("its job got another GPU than the assigned one", hint)
    if facts.code:
        text = f"{step} failed: {facts.call} returned {facts.code_name or 'error'} ({facts.code})"
        is_vague = facts.step == "init" and (facts.code_name in _NO_ACCESS or facts.code_name not in CAUSES)
        return error(text, (is_vague and _closed(facts)) or CAUSES.get(facts.code_name, _RESET))
    if facts.is_corrupt:
        return error(f"{step} gave wrong data", "block the GPU with `gpulayer node block`, and have it replaced")
    if facts.hung_seconds:
        slow = "without nvidia-persistenced, a start can be slow; otherwise " if facts.step == "init" else ""
        return error(f"{step} did not finish within {facts.hung_seconds:g}s", slow + _RESET)
    if facts.step != "done":
        return error(f"the test ended while {step}: {ending}", _RESET)
    return None


def peer_finding(facts: GpuFacts, names: Mapping[str, str], ending: str) -> Finding:
    """Judge the copies between a host's GPUs, each of which has passed alone. `names` are theirs by UUID."""
    gpus = [names.get(uuid, "a GPU") for uuid in facts.assigned.split(",")]
    if facts.step == "done":
        copies = len(gpus) * (len(gpus) - 1)
        text = f"copies between {len(gpus)} GPUs passed; {facts.direct_copies} of {copies} were direct"
        return Finding("peers", "ok", text)
    if facts.code:
        problem = f"failed: {facts.call} returned {facts.code_name or 'error'} ({facts.code})"
    elif facts.is_corrupt:
        problem = "gave wrong data"
    elif facts.hung_seconds:
        problem = f"did not finish within {facts.hung_seconds:g}s"
    else:
        problem = f"ended the test: {facts.load_error or ending}"
    if facts.pair is None or facts.visible != len(gpus):
        text = f"copies between GPUs were not tested, because opening {len(gpus)} GPUs {problem}"
        return Finding("peers", "warning", text, CAUSES.get(facts.code_name, "try again with a longer --timeout"))
    source, target = facts.pair
    text = f"a copy from {gpus[source]} to {gpus[target]} {problem}"
    return Finding("peers", "error", text, CAUSES.get(facts.code_name, _NO_PEERS))


def proves_fault(facts: GpuFacts) -> bool:
    if "EACCES" in facts.closed_files.values():
        return False  # a container may have the access that the daemon lacks
    return facts.code_name in _FAULTS or facts.is_corrupt or bool(facts.hung_seconds)


def _not_loaded(facts: GpuFacts, kind: str, in_container: bool) -> Finding:
    text = f"cannot load the library: {facts.load_error}"
    if kind == "cuda":
        hint = "install the driver's libcuda, and run `ldconfig`"
        return Finding("gpu", "error", text, "set up the NVIDIA Container Toolkit" if in_container else hint)
    if hint := _closed(facts):
        return Finding("gpu", "error", text, hint)
    # PyTorch's wheels bring their own HIP, so jobs may work without it.
    return Finding("gpu", "skipped", text, "install ROCm's HIP runtime, or pass an image that has it with --image")


def _closed(facts: GpuFacts) -> str:
    """Return the fix for a shared device file that the job cannot open, or ""."""
    for path, error in facts.closed_files.items():
        if error == "ENOENT" and path.endswith("nvidia-uvm") and facts.code_name not in _NO_ACCESS:
            return f"{path} is missing: run `nvidia-modprobe -u -c 0` as root, or run the daemon as root"
        if error == "EACCES":
            return f"the job's account cannot open {path}: add the account to that file's group"
        if error == "EPERM":
            return f"a device cgroup denies {path}: restart the container, or allow the device in the systemd unit"
    return ""


def _is_another(reported: str, assigned: str) -> bool:
    """Compare only an id that the driver made. A declared one, or one from a PCI address, is not known to the GPU."""
    found = _UUID.fullmatch(assigned)
    return bool(reported and found and (found[1] or found[2]).replace("-", "").lower() != reported.lower())


def slow_ones[K](speeds: Mapping[K, float]) -> dict[K, float]:
    """Return the GPUs that copy much more slowly than their siblings, each with the siblings' median speed."""
    slow = {}
    for key, speed in speeds.items():
        others = [value for other, value in speeds.items() if other != key]
        if others and speed < SLOW_RATIO * median(others):
            slow[key] = median(others)
    return slow

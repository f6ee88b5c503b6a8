"""Choose how CUDA_VISIBLE_DEVICES names a run's GPUs: by UUID or by index. Pure.

A UUID always names one device. An index depends on which GPUs CUDA enumerates, so it is used only when the inventory
can prove it (`Inventory.cuda_index`). Otherwise a job that asked for indices itself is not started, and any other job
gets UUIDs and a warning.
"""

import re
from collections.abc import Sequence

from msgspec import Struct

from gpulayer.core.replica.programs import recognise
from gpulayer.core.replica.shell_line import read
from gpulayer.model.jobs.declarations import GpuIds
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.replicas.replica import DeviceShare
from gpulayer.model.nodes.node import Accelerator
from gpulayer.model.reasons.gpus import NO_GPU_INDEX
from gpulayer.model.reasons.reason import Reason

_BARE_UUID = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")


class GpuNames(Struct, frozen=True, kw_only=True):
    """The GPU ids of one run. `indices` is in the order of the run's devices, and empty unless all are proven."""

    indices: tuple[int, ...] = ()
    uses_indices: bool = False
    rocm_ids: tuple[str, ...] = ()
    """The entries of ROCR_VISIBLE_DEVICES, if the run's devices are ROCm devices."""
    warning: Reason | None = None
    """The run gets UUIDs although indices were preferred."""
    error: Reason | None = None
    """The run must not start."""


def gpu_names(
    spec: JobSpec, found: Sequence[int | str], *, kinds: frozenset[str], default: GpuIds, node_name: str
) -> GpuNames:
    """Decide a run's GPU ids. `found` has each held device's CUDA index, or the reason why it has none. `kinds` are
    the devices' accelerator kinds, and `default` is the node's `devices.gpu_ids`."""
    obstacle = next((each for each in found if isinstance(each, str)), "") or _other_order(spec)
    indices = () if obstacle else tuple(each for each in found if isinstance(each, int))
    wanted_by = _indices_wanted_by(spec, default) if found else ""
    # A script that works in a shell may read the variable as numbers, as one that imports vLLM does.
    if indices and spec.origin is not None and (spec.gpu_ids or default) == "auto":
        return GpuNames(indices=indices, uses_indices=True)
    if not wanted_by or not obstacle:
        return GpuNames(indices=indices, uses_indices=bool(wanted_by))
    problem = f"no reliable GPU index on {node_name}: {obstacle}"
    hint = "fix the cause, or use --gpu-ids uuid if the program accepts UUIDs"
    if spec.gpu_ids == "index":
        return GpuNames(error=NO_GPU_INDEX.reason(f"--gpu-ids index: {problem}", hint=hint))
    if "cuda" not in kinds:
        return GpuNames()  # CUDA's ids do not matter on other accelerators
    text = f"CUDA_VISIBLE_DEVICES has UUIDs although {wanted_by}; there is {problem}"
    return GpuNames(warning=NO_GPU_INDEX.reason(text, hint=hint))


def gpu_names_in_container(spec: JobSpec, devices: Sequence[Accelerator], default: GpuIds) -> GpuNames:
    """Decide the GPU ids of a container, which sees only its own devices, so that indices are always reliable."""
    if any(device.kind == "rocm" for device in devices):
        return GpuNames(rocm_ids=tuple(map(str, range(len(devices)))))
    by_address = sorted(devices, key=lambda device: device.pci_bus_id.lower())
    return GpuNames(indices=tuple(map(by_address.index, devices)), uses_indices=(spec.gpu_ids or default) != "uuid")


def gpu_names_when_isolated(
    spec: JobSpec, devices: Sequence[Accelerator], *, default: GpuIds, node_name: str
) -> GpuNames:
    """Decide the GPU ids of a run that can open only its own devices, which the runtimes then number from 0."""
    inside = gpu_names_in_container(spec, devices, default)
    if inside.rocm_ids:
        return inside
    found = ["CUDA selects a MIG instance only by its UUID"] if any(each.is_instance for each in devices) else None
    kinds = frozenset(device.kind for device in devices)
    return gpu_names(spec, found or inside.indices, kinds=kinds, default=default, node_name=node_name)


def cuda_uuid(uuid: str) -> str:
    """Return a device's UUID as CUDA_VISIBLE_DEVICES needs it. Jetson's driver reports UUIDs without `GPU-`."""
    return f"GPU-{uuid}" if _BARE_UUID.fullmatch(uuid) else uuid


def rejects_uuid(output: bytes, shares: Sequence[DeviceShare]) -> bool:
    """Return whether `output` has Python's error for `int(uuid)`, for one of the held devices."""
    return any(
        f"invalid literal for int() with base 10: '{cuda_uuid(share.uuid)}".encode() in output for share in shares
    )


def _indices_wanted_by(spec: JobSpec, default: GpuIds) -> str:
    """Return why the run should get indices, as a clause, or "" if it should get UUIDs."""
    mode = spec.gpu_ids or default
    if mode == "uuid" or "CUDA_VISIBLE_DEVICES" in dict(spec.env):
        return ""
    if mode == "index":
        return "devices.gpu_ids is index"
    return next(
        (f"{each.program.name} may need indices" for each in recognise(spec.argv) if each.program.needs_indices), ""
    )


def _other_order(spec: JobSpec) -> str:
    """Return an obstacle if the job changes or removes CUDA_DEVICE_ORDER, which renumbers the GPUs."""
    words = (*read(spec.argv).words, *(f"{name}={value}" for name, value in spec.env))
    for word in words:
        name, _, value = word.removeprefix("--unset=").partition("=")
        if name == "CUDA_DEVICE_ORDER" and value != "PCI_BUS_ID":
            return "the job overrides CUDA_DEVICE_ORDER"
    return ""

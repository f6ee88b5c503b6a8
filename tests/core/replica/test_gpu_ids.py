"""When a GPU index is provable, and which ids a run gets."""

from typing import Any

import pytest

from gpulayer.core.agent.gpu_health import DevicesRead, Inventory
from gpulayer.core.replica.gpu_ids import GpuNames, gpu_names
from gpulayer.model.jobs.declarations import GpuIds
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.run.origin import Origin
from gpulayer.model.nodes.inventory import DeviceProcess, DeviceReading, Reading
from gpulayer.model.nodes.node import Accelerator
from gpulayer.model.units import Instant

DECLARED = [Accelerator(uuid=kind, kind=kind, vendor="any", model="any", memory_mib=1024) for kind in ("cuda", "rocm")]


def gpu(index: int, **changes: Any) -> DeviceReading:
    facts: dict[str, Any] = {"uuid": f"GPU-{index}", "memory_mib": 81559, "pci_bus_id": f"0000:{index + 1:02x}:00.0"}
    return DeviceReading(index=index, model="H100", **facts | changes)


def inventory(*readings: list[DeviceReading]) -> Inventory:
    made = Inventory(declared=DECLARED)
    for devices in readings:
        made.step(DevicesRead(result=Reading(devices=tuple(devices))), Instant(0))
    return made


def names(held: str, *argv: str, default: GpuIds = "auto", **more: Any) -> GpuNames:
    spec = JobSpec(kind="batch", name="x", argv=argv, restart="never", port=False, **more)
    found = [inventory([gpu(0), gpu(1)]).cuda_index(uuid) for uuid in held.split()]
    return gpu_names(
        spec, found, kinds=frozenset({"rocm" if held == "rocm" else "cuda"}), default=default, node_name="n1"
    )


def test_the_index_is_the_rank_by_pci_address_and_not_nvmls() -> None:
    found = inventory([gpu(0, pci_bus_id="10000:01:00.0"), gpu(1, pci_bus_id="2000:01:00.0"), gpu(2)])
    assert [found.cuda_index(f"GPU-{index}") for index in range(3)] == [2, 1, 0]


@pytest.mark.parametrize(
    ("others", "why"),
    [
        ([gpu(0, is_lost=True)], "GPU 0 is lost"),
        ([gpu(0, uuid="")], "GPU 0 is lost or unreadable"),
        ([gpu(0, memory_mib=0, problems=("unknown error",))], "GPU 0 is lost or unreadable"),
        ([gpu(0), gpu(2, pci_bus_id="")], "PCI address of GPU 2"),
        ([gpu(0, pci_bus_id="0000:02:00.0")], "same PCI address"),
        ([gpu(0), gpu(2, is_split=True)], "GPU 2 is in MIG mode"),
        ([], "no permission to read GPU 0"),
    ],
)
def test_an_index_that_cuda_may_not_share_is_not_used(others: list[DeviceReading], why: str) -> None:
    assert why in str(inventory([gpu(1), *others]).cuda_index("GPU-1"))


def test_faults_that_cannot_shift_an_index_do_not_matter() -> None:
    assert inventory([gpu(0, problems=("ECC errors",)), gpu(1), gpu(2, is_lost=True)]).cuda_index("GPU-1") == 1


def test_a_gpu_that_disappeared_makes_later_indices_unprovable() -> None:
    found = inventory([gpu(0), gpu(1), gpu(2)], [gpu(0), gpu(1, uuid="GPU-2", pci_bus_id="0000:03:00.0")])
    assert found.cuda_index("GPU-0") == 0
    assert "GPU-1 has disappeared" in str(found.cuda_index("GPU-2"))


def test_a_mig_instance_has_no_index_and_owns_its_processes() -> None:
    on_it = (DeviceProcess(pid=7),)
    found = inventory([gpu(0, is_split=True, processes=on_it), gpu(0, uuid="MIG-a", parent="GPU-0", processes=on_it)])
    assert "MIG mode" in str(found.cuda_index("MIG-a"))
    assert [each.device.uuid for each in found.processes] == ["MIG-a"]


def test_indices_follow_the_order_of_the_held_devices() -> None:
    assert names("GPU-1 GPU-0", "deepspeed", "train.py") == GpuNames(indices=(1, 0), uses_indices=True)
    assert names("GPU-1", "python", "train.py") == GpuNames(indices=(1,))
    assert names("GPU-1", "vllm", default="uuid") == GpuNames(indices=(1,))


@pytest.mark.parametrize(
    ("argv", "env"),
    [
        (("vllm",), (("CUDA_DEVICE_ORDER", "FASTEST_FIRST"),)),
        (("sh", "-c", "export CUDA_DEVICE_ORDER=FASTEST_FIRST; exec vllm"), ()),
        (("env", "-u", "CUDA_DEVICE_ORDER", "vllm"), ()),
    ],
)
def test_a_job_that_changes_the_device_order_gets_uuids(argv: tuple[str, ...], env: object) -> None:
    found = names("GPU-1", *argv, env=env)
    assert (found.indices, found.uses_indices) == ((), False)
    assert found.warning is not None
    assert "overrides CUDA_DEVICE_ORDER" in found.warning.text


def test_restating_pci_order_keeps_the_indices() -> None:
    assert names("GPU-1", "env", "CUDA_DEVICE_ORDER=PCI_BUS_ID", "vllm").uses_indices


def test_only_a_job_that_asks_for_indices_itself_fails_without_them() -> None:
    explicit, by_default = names("cuda", "train", gpu_ids="index"), names("cuda", "train", default="index")
    assert explicit.error is not None
    assert "declared in the configuration" in explicit.error.text
    assert (by_default.error, by_default.warning is not None) == (None, True)


def test_a_job_without_nvidia_gpus_gets_no_warning() -> None:
    assert names("", "vllm", gpu_ids="index") == names("rocm", "vllm") == GpuNames()


@pytest.mark.parametrize(
    ("held", "more", "uses_indices"),
    [
        ("GPU-1", {}, True),
        ("GPU-1", {"gpu_ids": "uuid"}, False),
        ("GPU-1", {"default": "uuid"}, False),
        ("cuda", {}, False),
    ],
)
def test_a_job_from_a_shell_gets_provable_indices_and_never_a_warning(held, more, uses_indices):
    found = names(held, "python", workdir="/", origin=Origin(id="a", nodes=("n1",)), **more)
    assert (found.uses_indices, found.warning) == (uses_indices, None)

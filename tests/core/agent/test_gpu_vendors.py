"""Test the inventory with two vendors, with declarations of detected GPUs, and with *_VISIBLE_DEVICES masks."""

from typing import Any

import pytest

from gpulayer.core.agent.gpu_health import DevicesRead, Inventory
from gpulayer.core.agent.gpu_mask import masks_of
from gpulayer.model.nodes.inventory import DeviceReading, Reading, ReadingFailed
from gpulayer.model.nodes.node import Accelerator
from gpulayer.model.units import Instant
from tests.wording import pin


def gpu(index: int, uuid: str, **changes: Any) -> DeviceReading:
    facts: dict[str, Any] = {"model": "driver's", "memory_mib": 65536, "pci_bus_id": f"0000:0{index}:00.0"}
    return DeviceReading(index=index, uuid=uuid, **facts | changes)


NVIDIA = [gpu(index, uuid) for index, uuid in enumerate(("GPU-aa-0", "GPU-ab-1", "GPU-cc-2"))]
AMD = [gpu(index, uuid, kind="rocm") for index, uuid in enumerate(("GPU-0a", "GPU-1b", "AMD-0000:02:00.0"))]


def declared(uuid: str, kind: str = "rocm", memory_mib: int = 65536) -> Accelerator:
    return Accelerator(uuid=uuid, kind=kind, vendor="any", model=f"my {uuid}", memory_mib=memory_mib)


def read(inventory: Inventory, devices: list[DeviceReading]) -> Inventory:
    inventory.step(DevicesRead(result=Reading(devices=tuple(devices)), kind=devices[0].kind), Instant(0.0))
    return inventory


def uuids(inventory: Inventory) -> list[str]:
    return [device.uuid for device in inventory.accelerators]


def test_a_failure_of_one_driver_leaves_the_other_vendors_gpus_healthy() -> None:
    inventory = read(read(Inventory(), AMD), NVIDIA)
    assert [each.source for each in inventory.accelerators] == ["nvml"] * 3 + ["kfd"] * 3
    inventory.step(DevicesRead(result=ReadingFailed(code="hangs", text="hung"), kind="rocm"), Instant(1.0))
    assert [each.unhealthy for each in read(inventory, NVIDIA).accelerators] == [""] * 3 + ["hung"] * 3
    assert (inventory.gpu_detect, inventory.undetected) == ("error", ("AMD GPUs: hung",))
    assert (inventory.cuda_index("GPU-cc-2"), inventory.failure_of("GPU-cc-2")) == (2, None)


def test_gpus_that_are_gone_after_a_restart_can_be_forgotten_but_a_later_loss_is_not() -> None:
    known = read(Inventory(), NVIDIA).accelerators
    inventory = Inventory(known=known, forgets_missing=True)
    reading = Reading(devices=(gpu(0, "GPU-cc-2", pci_bus_id="0000:02:00.0"),))
    inventory.step(DevicesRead(result=reading, held=frozenset({"GPU-aa-0"})), Instant(0.0))
    assert {each.uuid: each.fault for each in inventory.accelerators} == {"GPU-aa-0": "lost", "GPU-cc-2": ""}
    assert inventory.cuda_index("GPU-cc-2") == 0
    read(inventory, [gpu(0, "GPU-new")])
    assert {each.uuid: each.fault for each in inventory.accelerators} == {"GPU-cc-2": "lost", "GPU-new": ""}


def test_declared_amd_cards_are_listed_once_and_keep_their_model() -> None:
    inventory = read(Inventory(declared=[declared("x"), declared("GPU-0A")]), AMD)
    assert uuids(inventory) == [each.uuid for each in AMD]
    assert [each.model for each in inventory.accelerators] == ["my GPU-0A", "my x", "driver's"]
    assert (inventory.undetected, inventory.device("x")) == ((), None)
    restarted = Inventory(declared=[declared("x")], known=inventory.accelerators)
    assert uuids(restarted) == uuids(inventory)
    (note,) = read(Inventory(declared=[declared("x"), declared("y")]), AMD[:1]).undetected
    pin(note)


def test_an_integrated_gpu_is_used_only_if_it_is_declared() -> None:
    devices = [gpu(0, "GPU-9", kind="rocm", memory_mib=512, needs_declaration=True, shares_host_memory=True), AMD[1]]
    assert uuids(read(Inventory(), devices)) == uuids(read(Inventory(declared=[declared("x")]), devices)) == ["GPU-1b"]
    found = read(Inventory(declared=[declared("GPU-9", memory_mib=16384)]), devices).accelerators
    assert [each.memory_mib for each in found] == [16384, 65536]


@pytest.mark.parametrize(
    ("model", "models"),
    [
        ("Radeon 780M", ["Radeon 780M", "driver's"]),
        ("Radeon Vega 8", ["Radeon Vega 8", "driver's"]),
        ("Radeon RX Vega 64", ["Radeon RX Vega 64"]),
        ("Radeon RX 6800M", ["Radeon RX 6800M"]),
    ],
)
def test_the_declaration_of_an_integrated_gpu_does_not_rename_the_card_beside_it(model, models):
    apu = gpu(0, "GPU-9", kind="rocm", memory_mib=512, needs_declaration=True, shares_host_memory=True)
    declaration = Accelerator(uuid="x", kind="rocm", vendor="amd", model=model, memory_mib=16384)
    inventory = read(Inventory(declared=[declaration]), [apu, AMD[1]])
    assert [each.model for each in inventory.accelerators] == models


def test_rocm_ids_are_real_uuids_or_indices() -> None:
    assert [read(Inventory(), AMD).rocm_id(each.uuid) for each in AMD] == ["GPU-0a", "GPU-1b", "2"]
    names = ["n-1-rocm-mi210-1-0", "n-1-rocm-mi210-1-1", "GPU-00000000deadbeef", "7"]
    inventory = Inventory(declared=[declared("other", "cuda"), *map(declared, names)])
    assert [inventory.rocm_id(name) for name in names] == ["0", "1", *names[2:]]


def test_a_declaration_fills_in_only_what_the_driver_cannot_report() -> None:
    devices = [gpu(0, "a", model=""), gpu(1, "b", memory_mib=0), gpu(2, "c", shares_host_memory=True), gpu(3, "d")]
    inventory = read(Inventory(declared=[declared(uuid, "cuda", 1024) for uuid in "abcd"]), devices)
    assert [(each.model, each.memory_mib) for each in inventory.accelerators] == [
        ("my a", 65536),
        ("driver's", 1024),
        ("driver's", 1024),
        ("driver's", 65536),
    ]


@pytest.mark.parametrize(
    ("value", "visible"),
    [
        ("1", [1]),
        (" 2, 0", [0, 2]),
        ("", []),
        ("-1", []),
        ("NoDevFiles", []),
        ("1,7,0", [1]),
        ("GPU-cc-2,gpu-AB", [1, 2]),
        ("GPU-a", []),
        ("9" * 5000, []),
    ],
    ids=lambda value: str(value)[:20],
)
def test_cuda_visible_devices_limits_the_nvidia_gpus(value: str, visible: list[int]) -> None:
    inventory = read(Inventory(masks=masks_of({"CUDA_VISIBLE_DEVICES": value})), NVIDIA)
    assert uuids(inventory) == [NVIDIA[index].uuid for index in visible]
    assert [inventory.cuda_index(uuid) for uuid in uuids(inventory)] == visible
    assert len(inventory.excluded) == 3 - len(visible)
    assert all("CUDA_VISIBLE_DEVICES" in inventory.why_hidden(each.uuid) for each in inventory.excluded)


@pytest.mark.parametrize(
    ("variables", "visible"),
    [
        ({"ROCR": "GPU-1B,2"}, [1, 2]),
        ({"HIP": "2"}, [2]),
        ({"CUDA": "1"}, [1]),
        ({"HIP": "0", "CUDA": "1"}, [0]),
        ({"ROCR": "2,1", "HIP": "0"}, [2]),
        ({"ROCR": ""}, []),
    ],
)
def test_hip_indices_count_the_gpus_that_rocr_leaves(variables: dict[str, str], visible: list[int]) -> None:
    masks = masks_of({f"{name}_VISIBLE_DEVICES": value for name, value in variables.items()})
    assert uuids(read(Inventory(masks=masks), AMD)) == [AMD[index].uuid for index in visible]


def test_a_mask_selects_mig_instances_and_declared_devices() -> None:
    devices = [gpu(0, "GPU-p", is_split=True), gpu(0, "MIG-a", parent="GPU-p"), gpu(0, "MIG-b", parent="GPU-p")]
    for value, visible in (("0", ["MIG-a", "MIG-b"]), ("MIG-b", ["MIG-b"]), ("1", [])):
        assert uuids(read(Inventory(masks=masks_of({"CUDA_VISIBLE_DEVICES": value})), devices)) == visible
    both = [declared("a", "cuda"), declared("b", "cuda")]
    inventory = Inventory(declared=both, masks=masks_of({"CUDA_VISIBLE_DEVICES": "1"}))
    assert (uuids(inventory), inventory.excluded, inventory.device("a")) == (["b"], (both[0],), None)


def test_a_mask_keeps_its_gpus_when_another_gpu_disappears() -> None:
    inventory = read(Inventory(masks=masks_of({"CUDA_VISIBLE_DEVICES": "1"})), NVIDIA)
    assert uuids(read(inventory, [gpu(0, "GPU-ab-1"), gpu(1, "GPU-cc-2")])) == ["GPU-ab-1"]

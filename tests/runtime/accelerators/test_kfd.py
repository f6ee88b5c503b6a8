"""Test AMD detection against a fake sysfs tree."""

import os
from pathlib import Path

import pytest
import trio

from gpulayer.model.nodes.inventory import DeviceProcess, Reading, ReadingFailed
from gpulayer.runtime.accelerators import kfd as kfd_module
from gpulayer.runtime.accelerators.kfd import HANGS, NO_KFD, KfdReader, read_kfd
from gpulayer.runtime.accelerators.survey import DriverQuery, Survey, survey
from tests.fakes.kfd import FakeKfd, hanging
from tests.wording import pin


@pytest.fixture
def kfd(tmp_path: Path) -> FakeKfd:
    return FakeKfd(tmp_path)


def reading(kfd: FakeKfd) -> Reading:
    result = read_kfd(kfd.root)
    assert isinstance(result, Reading), result
    return result


def surveyed(kfd: FakeKfd, *excluded: str) -> Survey:
    root = str(kfd.root)
    query = DriverQuery(root=root)
    return survey(query, data_dir=kfd.root, declared=(), excluded=excluded, foreign_processes="skip", root=root)


def test_a_gpu_is_described_by_its_topology_node(kfd: FakeKfd) -> None:
    gpu = kfd.add(unique_id=0x0DEADBEEF)
    (found,) = reading(kfd).devices
    assert (found.kind, found.index, found.uuid) == ("rocm", 0, "GPU-00000000deadbeef")
    assert (found.model, found.memory_mib, found.compute_capability) == ("AMD Instinct MI210", 65520, "gfx90a")
    assert (found.pci_bus_id, found.numa_node, found.processes, found.problems) == (gpu.bus_id, 1, (), ())


def test_a_consumer_card_is_named_by_libdrm_and_identified_by_its_address(kfd: FakeKfd) -> None:
    table = kfd.root / "usr/share/libdrm/amdgpu.ids"
    table.parent.mkdir(parents=True)
    table.write_text("# comment\n\n1.0.0\n744C,\tCC,\tAMD Radeon RX 7900 XT\n744C,\tC8,\tAMD Radeon RX 7900 XTX\n")
    gpus = [kfd.add(name="", version=110000, device_id=device, unique_id=0) for device in (0x744C, 0x7FFF)]
    assert [(each.uuid, each.model) for each in reading(kfd).devices] == [
        (f"AMD-{gpus[0].bus_id}", "AMD Radeon RX 7900 XTX"),
        (f"AMD-{gpus[1].bus_id}", "AMD gfx1100 (device 7fff)"),
    ]


def test_partitions_that_share_a_unique_id_get_distinct_ids(kfd: FakeKfd) -> None:
    card = kfd.add(unique_id=7)
    kfd.add(unique_id=7, partition_of=card)
    devices = reading(kfd).devices
    assert [each.uuid for each in devices] == [f"AMD-{card.bus_id[:-1]}{function}" for function in (0, 1)]
    assert {(each.pci_bus_id, each.model) for each in devices} == {(card.bus_id, "AMD Instinct MI210 partition")}


def test_indices_follow_the_node_numbers_and_skip_gpus_outside_the_container(kfd: FakeKfd) -> None:
    gpus = [kfd.add() for _ in range(11)]
    gpus[0].render.unlink()
    result = reading(kfd)
    assert [(each.index, each.uuid) for each in result.devices] == list(enumerate(gpu.uuid for gpu in gpus[1:]))
    (note,) = result.notes
    pin(note, gpus[0].bus_id)


def test_a_process_counts_only_where_it_has_memory_or_a_queue(kfd: FakeKfd) -> None:
    for _ in range(3):
        kfd.add()
    kfd.start_process(4711, {0: 2048}, queue_on=1)
    assert [each.processes for each in reading(kfd).devices] == [
        (DeviceProcess(pid=4711, memory_mib=2048),),
        (DeviceProcess(pid=4711, memory_mib=0),),
        (),
    ]


@pytest.mark.parametrize("file", ["gpu_id", "properties"])
def test_an_unreadable_node_fails_the_reading(kfd: FakeKfd, file: str) -> None:
    (kfd.add().node / file).write_bytes(b"\xff\n")
    result = read_kfd(kfd.root)
    assert isinstance(result, ReadingFailed)
    assert (result.code, read_kfd(kfd.root / "absent")) == ("failed", NO_KFD)


async def test_a_hung_read_leaves_the_event_loop_running(kfd: FakeKfd, monkeypatch: pytest.MonkeyPatch) -> None:
    reader = KfdReader(kfd.root)
    with hanging(kfd.add().node / "properties"), monkeypatch.context() as patch:
        patch.setattr(kfd_module, "READ_SECONDS_MAX", 0.05)
        assert [await reader.read(), await reader.read()] == [HANGS, HANGS]
    with trio.fail_after(60):
        while not isinstance(await reader.read(), Reading):  # noqa: ASYNC110
            await trio.sleep(0.01)


def test_the_survey_reports_use_exclusions_and_integrated_gpus(kfd: FakeKfd) -> None:
    busy, excluded, _ = kfd.add(), kfd.add(), kfd.add(version=100306, memory_mib=512)
    (busy.card / "gpu_busy_percent").write_text("97\n")
    kfd.start_process(os.getpid(), {0: 100})
    found = surveyed(kfd, excluded.bus_id)
    assert [each.state for each in found.devices][1:] == ["excluded", "excluded"]
    assert (found.gpu_detect, found.warnings, found.devices[0].usage) == ("ok", (), (97, 10))
    assert not [note for note in found.undetected if "AMD" in note or "NVIDIA" in note]
    pin(found.devices[2].why_not)


@pytest.mark.full
def test_the_survey_lists_a_gpu_whose_firmware_hangs(kfd: FakeKfd) -> None:
    with hanging(kfd.add().card / "gpu_busy_percent"):
        (found,) = surveyed(kfd).devices
    assert found.usage == kfd_module.Usage()


def test_utilization_is_read_only_from_a_card_with_processes(kfd: FakeKfd) -> None:
    for gpu in (kfd.add(unique_id=1), kfd.add(unique_id=2)):
        (gpu.card / "gpu_busy_percent").write_text("73\n")
    kfd.start_process(4242, {1: 100})
    assert [each.busy_percent for each in reading(kfd).devices] == [0, 73]

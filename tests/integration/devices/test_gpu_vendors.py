"""Test AMD GPUs, *_VISIBLE_DEVICES masks and Jetson UUIDs through the real daemon and CLI, with fake drivers."""

import json
import os
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.fakes.kfd import FakeKfd, hanging
from tests.fakes.nvml import FakeNvml
from tests.integration.conftest import DaemonMaker
from tests.integration.daemon import Daemon, environment, wait_for
from tests.integration.gpus import SLEEP, devices, held, node, ready, wait_device

DECLARED = '[[accelerators]]\nkind = "rocm"\nmodel = "MI210"\nmemory = "64GiB"\ncount = 2\n'


@pytest.fixture
def kfd(tmp_path: Path) -> Iterator[FakeKfd]:
    """Provide one GPU with a unique id, and one without."""
    made = FakeKfd(tmp_path)
    made.add()
    made.add(unique_id=0)
    yield made
    made.remove_locks()


def masks(host: Daemon, job: str) -> dict[str, str]:
    """Return the replica's *_VISIBLE_DEVICES variables by their first word."""
    pairs = (line.decode().partition("_VISIBLE_DEVICES=") for line in environment(host.replica(job)["pid"]))
    return {name: value for name, is_mask, value in pairs if is_mask}


def test_amd_gpus_are_placed_locked_and_excluded(make_daemon: DaemonMaker, kfd: FakeKfd) -> None:
    first, second, third = *kfd.gpus, kfd.add()
    host = make_daemon(env=kfd.env(), config=f'[devices]\nexclude = ["{third.bus_id}"]\n').start()
    wait_device(host, second.uuid, "unhealthy", text="")
    assert (list(devices(host)), node(host)["gpu_detect"]) == ([first.uuid, second.uuid], "ok")
    assert masks(host, ready(host)) == {"CUDA": "", "ROCR": "", "HIP": ""}
    found = masks(host, ready(host, gpus=2, gpu_model=["gfx90a"]))
    assert (sorted(found.pop("ROCR").split(",")), found) == (["1", first.uuid], {"HIP": "0,1"})
    detected = host.cli_json("resources", "detect", "--config", str(host.config_path))["devices"]
    assert [each["state"] for each in detected] == ["in_use", "in_use", "excluded"]
    assert [detected[0][key] for key in ("source", "busy_percent", "memory_used_mib")] == ["kfd", 0, 10]
    shown = host.cli("resources", "detect").stdout
    assert all(text in shown for text in ("AMD Instinct MI210", "gfx90a", "0% busy", second.uuid))


@pytest.mark.full
def test_a_foreign_process_and_a_hung_driver_are_noticed(make_daemon: DaemonMaker, kfd: FakeKfd) -> None:
    gpu = kfd.gpus[0]
    host = make_daemon(env=kfd.env()).start()
    kfd.start_process(os.getpid(), {0: 2048})
    wait_device(host, gpu.uuid, "foreign", text=str(os.getpid()))
    assert masks(host, ready(host, gpus=1))["ROCR"] == "1"
    kfd.end_process(os.getpid())
    with hanging(gpu.node / "properties"):
        wait_device(host, gpu.uuid, "unhealthy", text="amdgpu")
        ready(host)
        assert host.cli("resources", "detect").returncode == 1
    assert masks(host, ready(host, gpus=1))["ROCR"] == gpu.uuid


@pytest.mark.full
def test_declared_amd_cards_get_valid_ids_and_give_way_to_detected_ones(make_daemon: DaemonMaker, kfd: FakeKfd) -> None:
    host = make_daemon(config=DECLARED).start()
    job = ready(host, gpus=2, gpu_model=["MI210"])
    assert masks(host, job) == {"ROCR": "0,1", "HIP": "0,1"}
    pid = host.replica(job)["pid"]
    host.kill9()
    host.start(env=kfd.env())
    wait_for(lambda: list(devices(host)) == [gpu.uuid for gpu in kfd.gpus], what=lambda: str(devices(host)))
    assert host.replica(job)["pid"] == pid
    os.kill(pid, signal.SIGKILL)
    host.wait_replica(job, lambda replica: replica["pid"] not in (None, pid))
    assert sorted(masks(host, job)["ROCR"].split(",")) == ["1", kfd.gpus[0].uuid]


@pytest.mark.full
def test_the_daemon_local_runs_and_detect_obey_the_mask(make_daemon: DaemonMaker, tmp_path: Path) -> None:
    nvml = FakeNvml(tmp_path, gpus=3)
    host = make_daemon(env=nvml.env() | {"CUDA_VISIBLE_DEVICES": "1"})
    local = ("submit", "--target", "local", "--gpus")
    assert host.cli(*local, "1", "--", "printenv", "CUDA_VISIBLE_DEVICES").stdout == f"{nvml.uuids[1]}\n"
    refused = host.cli(*local, "2", "--", "true")
    assert refused.returncode != 0
    assert "VISIBLE_DEVICES" in refused.stderr
    detected = json.loads(host.cli("resources", "detect", "--json").stdout)["devices"]
    assert [each["why_not"] for each in detected] == [
        "by CUDA_VISIBLE_DEVICES='1'",
        None,
        "by CUDA_VISIBLE_DEVICES='1'",
    ]
    host.start()
    assert held(host, ready(host, gpus=1)) == nvml.uuids[1]
    assert list(devices(host)) == [nvml.uuids[1]]


@pytest.mark.full
def test_a_jetson_gpu_gets_the_uuid_prefix_that_cuda_needs(make_daemon: DaemonMaker, tmp_path: Path) -> None:
    nvml = FakeNvml(tmp_path, gpus=1)
    uuid = nvml.uuids[0]
    nvml.gpus[0].uuid = uuid.removeprefix("GPU-")
    nvml.on("nvmlDeviceGetMemoryInfo", "error", 3)
    host = make_daemon(env=nvml.env()).start()
    job = host.submit(SLEEP, port=False, gpus=1, gpu_memory_mib=512)
    assert held(host, job) == uuid


@pytest.mark.full
def test_unified_memory_is_divided_between_the_gpu_and_the_host(make_daemon: DaemonMaker, tmp_path: Path) -> None:
    nvml = FakeNvml(tmp_path, gpus=1)
    nvml.on("nvmlDeviceGetMemoryInfo", "error", 3)  # not supported, as on DGX Spark
    host = make_daemon(env=nvml.env()).start()
    wait_device(host, nvml.uuids[0], "unhealthy", text="")
    detected = host.cli_json("resources", "detect")
    assert node(host)["memory_mib"] == detected["memory_mib"]
    assert 0 < detected["memory_mib"] <= detected["memory_all_mib"] - devices(host)[nvml.uuids[0]]["memory_mib"]

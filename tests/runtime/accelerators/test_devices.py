"""Test a node's device manager with a real NVML child, a fake driver and real locks."""

import os
from pathlib import Path

import pytest
import trio

from gpulayer.core.agent.gpu_health import Inventory
from gpulayer.model.ids import AttemptId, JobId, ReplicaId
from gpulayer.model.jobs.replicas.replica import DeviceShare
from gpulayer.model.nodes.node import Accelerator
from gpulayer.runtime.accelerators import devices as devices_module
from gpulayer.runtime.accelerators.device_locks import DeviceLocks, Hold
from gpulayer.runtime.accelerators.devices import Devices
from tests.fakes.nvml import FakeNvml
from tests.wording import pin


async def test_of_a_lost_gpu_it_is_not_said_that_processes_are_on_it(
    nursery: trio.Nursery, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The waiter is told that the driver cannot list the processes, and why."""
    nvml = FakeNvml(tmp_path, gpus=1)
    for name, value in nvml.env().items():
        monkeypatch.setenv(name, value)
    devices = Devices(inventory=Inventory(), locks=DeviceLocks(tmp_path, tmp_path), assigned=dict, changed=lambda: None)
    await nursery.start(devices.run)
    assert await devices.wait_for_first_poll()
    nvml.fault(0, "lost")
    told, observe = trio.open_memory_channel[str](8)
    nursery.start_soon(devices.wait_clear, [DeviceShare(uuid=nvml.uuids[0], milli=1000)], told.send_nowait)
    with trio.fail_after(60):
        text = await observe.receive()
    assert nvml.uuids[0] in text
    pin(text, nvml.uuids[0])
    assert "lost" in text
    nursery.cancel_scope.cancel()


async def test_a_gpu_that_another_held_only_between_two_looks_is_told_to_be_free_again(
    nursery: trio.Nursery, tmp_path: Path
) -> None:
    """A refusal publishes the holder, so a poll must publish its release, or the job keeps waiting."""
    gpu = Accelerator(uuid="GPU-a", kind="cuda", vendor="nvidia", model="H100", memory_mib=80 * 1024)
    inventory, told = Inventory(declared=(gpu,)), []
    devices = Devices(
        inventory=inventory,
        locks=DeviceLocks(tmp_path, tmp_path),
        assigned=dict,
        changed=lambda: told.append(inventory.device(gpu.uuid).foreign_milli),
    )
    await nursery.start(devices.run)
    await devices.poll_now()
    anothers = DeviceLocks(tmp_path, tmp_path).acquire(gpu.uuid, 1000, is_declared=True)
    assert isinstance(anothers, Hold)
    attempt = AttemptId(ReplicaId(JobId("j-aaaaaaaaaa"), 0), 1)
    assert await devices.take(attempt, [DeviceShare(uuid=gpu.uuid, milli=1000)]) is not None
    assert told[-1] == 1000
    anothers.close()
    await devices.poll_now()
    assert told[-1] == 0
    nursery.cancel_scope.cancel()


async def test_the_lock_of_a_leaving_shim_is_not_taken_for_an_external_user(
    nursery: trio.Nursery, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A poll between a release and the shim's exit must not withhold the GPU from a sweep."""
    monkeypatch.setattr(devices_module, "RELEASE_SECONDS_MAX", 600)
    gpu = Accelerator(uuid="GPU-a", kind="cuda", vendor="nvidia", model="H100", memory_mib=80 * 1024)
    inventory = Inventory(declared=(gpu,))
    devices = Devices(inventory=inventory, locks=DeviceLocks(tmp_path, tmp_path), assigned=dict, changed=lambda: None)
    await nursery.start(devices.run)
    attempt = AttemptId(ReplicaId(JobId("j-aaaaaaaaaa"), 0), 1)
    assert await devices.take(attempt, [DeviceShare(uuid=gpu.uuid, milli=1000)]) is None
    (shims_copy,) = map(os.dup, devices.shared_fds(attempt).values())
    devices.release(attempt)
    await devices.poll_now()
    assert inventory.device(gpu.uuid).foreign_milli == 0
    monkeypatch.setattr(devices_module, "RELEASE_SECONDS_MAX", 0)  # the shim is stuck
    await devices.poll_now()
    assert inventory.device(gpu.uuid).foreign_milli == 1000
    os.close(shims_copy)
    nursery.cancel_scope.cancel()

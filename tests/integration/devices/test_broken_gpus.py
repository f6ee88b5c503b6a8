"""A failed run makes its node test its GPUs, and says why it failed."""

import time
from contextlib import closing

import pytest

from gpulayer.core.agent.self_tests import CHECK_SECONDS
from gpulayer.runtime.storage.known_devices import KnownDevices
from tests.fakes.nvml import FakeNvml
from tests.fakes.webhook import Receiver
from tests.integration.daemon import wait_for
from tests.integration.gpus import SLEEP, devices, held, ready, wait_device

FAILS_AS_TORCHRUN = """
echo '[rank0]: torch.OutOfMemoryError: CUDA out of memory. Tried to allocate 2.00 GiB'
seq 100
echo 'torch.distributed.elastic.multiprocessing.errors.ChildFailedError:'
exit 1
"""


@pytest.fixture
def nvml(tmp_path):
    return FakeNvml(tmp_path, gpus=2).add_runtime()


def count_tests(daemon):
    return daemon.log_path.read_text().count("device.self_test_")


@pytest.mark.parametrize(
    ("tasks", "gpus"), [(4, 1), *(pytest.param(30, gpus, marks=pytest.mark.full) for gpus in (1, 0.5))]
)
def test_a_broken_gpu_costs_a_sweep_no_task_and_no_retry(make_daemon, nvml, tmp_path, tasks, gpus):
    bad = nvml.uuids[1]
    nvml.on("cuMemAlloc_v2", "error", 214, gpu=1)
    daemon = make_daemon(env=nvml.env()).start()
    wait_device(daemon, bad, "unhealthy", text="")
    script = f"test $CUDA_VISIBLE_DEVICES != {bad} || {{ echo >> {tmp_path}/failures; exit 1; }}"

    ended = daemon.wait_ended(daemon.batch(["sh", "-c", script], gpus=gpus, completions=tasks, retries=1))
    assert (ended["state"], ended["tasks"]["retries"]) == ("succeeded", 0)
    assert 1 <= len((tmp_path / "failures").read_text()) <= 1 / gpus
    wait_device(daemon, bad, "unhealthy", text="ECC_UNCORRECTABLE")


def test_a_jobs_own_failure_blocks_nothing_but_a_driver_upgrade_does(make_daemon, nvml):
    nvml.on("cuMemAlloc_v2", "error", 2, gpu=1)  # out of memory
    daemon = make_daemon(env=nvml.env()).start()
    began = time.monotonic()
    for _ in range(2):
        ended = daemon.wait_ended(daemon.batch(["sh", "-c", FAILS_AS_TORCHRUN], gpus=2))
    is_within_a_minute = time.monotonic() - began < 60
    assert count_tests(daemon) == 2 or not is_within_a_minute
    assert not any(each["unhealthy"] for each in devices(daemon).values())
    assert ended["replicas"][0]["last_lines"][0].startswith("torch.OutOfMemoryError")
    assert "--gpu-memory" in ended["reason"]["hint"]

    nvml.on("cuInit", "error", 803)
    fails = "printf 'RuntimeError: Error 8'; sleep 0.2; echo 03; exit 1"  # in two records of the log
    [replica] = daemon.wait_ended(daemon.batch(["sh", "-c", fails], gpus=2))["replicas"]
    assert (replica["reason"]["code"], replica["attempt"]) == ("gpu_broken", 1)
    for uuid in nvml.uuids:
        wait_device(daemon, uuid, "unhealthy", text="reboot after a driver upgrade")


@pytest.mark.full
def test_many_failing_tasks_cause_one_test_a_minute(make_daemon, nvml):
    daemon = make_daemon(env=nvml.env()).start()
    ended = daemon.wait_ended(daemon.batch(["false"], gpus=1, completions=200))
    minutes = (ended["ended_at_utc"] - ended["submitted_at_utc"]) // 60 + 1
    assert ended["tasks"]["failed"] == 200
    assert 2 <= count_tests(daemon) <= 2 * minutes
    assert not any(each["unhealthy"] for each in devices(daemon).values())


@pytest.mark.full
def test_a_service_leaves_a_gpu_that_fails_its_test(make_daemon, nvml):
    bad, good = sorted(nvml.uuids)
    nvml.on("cuMemAlloc_v2", "error", 214, gpu=nvml.uuids.index(bad))
    daemon = make_daemon(env=nvml.env()).start()
    job = daemon.submit(["sh", "-c", f"test $CUDA_VISIBLE_DEVICES = {good} && exec sleep 300"], gpus=1, port=False)
    wait_device(daemon, bad, "unhealthy", text="its self-test failed")
    daemon.wait_replica(job, lambda each: each["state"] == "ready" and each["devices"][0]["uuid"] == good)

    wait_for(lambda: any(each.unhealthy for each in KnownDevices(daemon.data_dir).accelerators))
    daemon.restart9()
    wait_for(lambda: count_tests(daemon) >= 2)
    wait_device(daemon, bad, "unhealthy", text="its self-test failed")
    nvml.relent()
    wait_device(daemon, bad, "unhealthy", text="")


def test_the_admin_is_notified_of_a_failed_self_test_with_its_cause_and_the_next_step(make_daemon, nvml):
    nvml.on("cuMemAlloc_v2", "error", 214, gpu=1)
    daemon = make_daemon(env=nvml.env()).start()
    with closing(Receiver()) as receiver:
        daemon.client().set_secret("KEY", "key")
        daemon.client().set_destination("ops", webhook=receiver.url, signing_secret="KEY")
        daemon.batch(["false"], gpus=2)
        [event] = wait_for(lambda: receiver.events("gpu.failed"))
    assert event["text"].startswith(f"GPU 1 ({nvml.uuids[1][:12]}) on n1 takes no work, because its self-test failed")
    assert "CUDA_ERROR_ECC_UNCORRECTABLE" in event["text"]
    assert "reset the GPU; replace it if this recurs" in event["text"]


@pytest.mark.parametrize("is_computing", [False, pytest.param(True, marks=pytest.mark.full)])
def test_a_gpu_takes_no_work_after_an_error_that_its_sibling_does_not_have(make_daemon, nvml, is_computing):
    daemon = make_daemon(env=nvml.env()).start()
    training = ready(daemon, gpus=1)
    good = nvml.uuids.index(held(daemon, training))
    if is_computing:
        nvml.processes(good, {daemon.replica(training)["pid"]: 80000})
    nvml.on("cuDevicePrimaryCtxRetain", "error", 46, gpu=1 - good)

    [replica] = daemon.wait_ended(daemon.batch(["false"], gpus=1))["replicas"]
    assert replica["reason"]["code"] == "gpu_broken"
    wait_device(daemon, nvml.uuids[1 - good], "unhealthy", text="DEVICE_UNAVAILABLE (46); look for an Xid")


@pytest.mark.full
@pytest.mark.parametrize("excuse", ["exclusive mode", "no GPU passes"])
def test_an_error_with_an_excuse_blocks_nothing(make_daemon, nvml, excuse):
    nvml.gpus[1].compute_mode = 3 if excuse == "exclusive mode" else 0
    nvml.on("cuDevicePrimaryCtxRetain", "error", 46, gpu=-1 if excuse == "no GPU passes" else 1)
    daemon = make_daemon(env=nvml.env()).start()
    [replica] = daemon.wait_ended(daemon.batch(["false"], gpus=2))["replicas"]
    assert replica["reason"]["code"] == "exit_nonzero"


@pytest.mark.full
def test_a_fallback_to_the_cpu_is_reported_and_stops_nothing(make_daemon, nvml):
    daemon = make_daemon(env=nvml.env()).start()
    with closing(Receiver()) as receiver:
        daemon.client().set_secret("KEY", "key")
        daemon.client().set_destination("ops", webhook=receiver.url, signing_secret="KEY")
        nvml.on("cuInit", "error", 803)
        jobs = [daemon.batch(SLEEP, gpus=1), ready(daemon, gpus=1)]
        events = wait_for(lambda: receiver.events("gpu.failed"))
        assert "reboot after a driver upgrade" in events[0]["text"]
        for job in jobs:
            daemon.wait_replica(job, lambda replica: "DRIVER_MISMATCH" in str(replica["warning"]))
        pids = [daemon.replica(job)["pid"] for job in jobs]
        assert not receiver.events("gpu.recovered")

        nvml.relent()
        time.sleep(CHECK_SECONDS - 10)
        for job in jobs:
            daemon.wait_replica(job, lambda replica: replica["warning"] is None)
        wait_for(lambda: receiver.events("gpu.recovered"))
    assert [daemon.replica(job)["pid"] for job in jobs] == pids

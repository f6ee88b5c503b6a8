"""Which GPUs of a workstation take work with default options."""

import os
import subprocess

import pytest

from tests.fakes.nvml import FakeNvml
from tests.integration.daemon import wait_for
from tests.integration.gpus import SLEEP, devices, held, ready, wait_device


def test_a_job_gets_the_gpu_with_a_desktop_and_neither_a_filled_one_nor_the_display_card(make_daemon, tmp_path):
    nvml = FakeNvml(tmp_path, gpus=0)
    with_desktop, filled = nvml.add(2, model="NVIDIA GeForce RTX 3090", memory_mib=24576)
    [display] = nvml.add(model="Quadro P400", memory_mib=1998)
    compositor, shell = os.getpid(), os.getppid()
    nvml.processes(0, {compositor: 25}, graphics={compositor: 25, shell: 320})
    nvml.use(1, 0, used_mib=22000)
    daemon = make_daemon(env=nvml.env()).start()
    wait_device(daemon, filled.uuid, "foreign", text="does not list")

    assert held(daemon, ready(daemon, gpus=1)) == with_desktop.uuid
    waiting = daemon.batch(SLEEP, gpus=1)
    assert held(daemon, ready(daemon, gpus=1, gpu_memory_mib=1024)) == display.uuid
    nvml.use(1, 0, used_mib=300)
    assert held(daemon, waiting) == filled.uuid


def test_a_job_gets_the_memory_that_a_desktop_leaves(make_daemon, tmp_path):
    nvml = FakeNvml(tmp_path, gpus=0)
    [gpu] = nvml.add(model="NVIDIA GeForce RTX 3080", memory_mib=10240)
    nvml.processes(0, {}, graphics={os.getpid(): 1347})
    daemon = make_daemon(env=nvml.env()).start()
    assert wait_for(lambda: devices(daemon))[gpu.uuid]["foreign"] is None

    too_large = daemon.batch(SLEEP, gpus=1, gpu_memory_mib=9500)
    daemon.wait_job(too_large, lambda job: "a desktop holds 1.5GiB" in str(job))
    ready(daemon, gpus=1, gpu_memory_mib=8192)


def test_a_card_has_its_nominal_size_although_ecc_takes_a_part(make_daemon, tmp_path):
    nvml = FakeNvml(tmp_path, gpus=0)
    nvml.add(model="NVIDIA L40S", memory_mib=46068)
    daemon = make_daemon(env=nvml.env()).start()
    assert daemon.cli("submit", "--dry-run", "--gpus", "1", "--gpu-memory", "48G", "--", "true").returncode == 0
    daemon.batch(["true"], gpus=1, gpu_memory_mib=47000)  # never fits, and must not hold up the next
    assert daemon.wait_ended(daemon.batch(["true"], gpus=1, gpu_memory_mib=48 * 1024))["state"] == "succeeded"


@pytest.mark.full
def test_a_service_leaves_a_gpu_that_a_colleague_has_filled_and_keeps_its_files(make_daemon, tmp_path):
    nvml = FakeNvml(tmp_path, gpus=2)
    daemon = make_daemon(env=nvml.env()).start()
    script = f"""echo $CUDA_VISIBLE_DEVICES >> used; cp used {tmp_path}
    until test -e {tmp_path}/$CUDA_VISIBLE_DEVICES; do sleep 0.1; done; exit 1"""
    job = daemon.submit(["sh", "-c", script], gpus=1, port=False)
    daemon.wait_ready(job)
    filled = held(daemon, job)
    [free] = set(nvml.uuids) - {filled}

    nvml.processes(nvml.uuids.index(filled), {os.getpid(): 80000})
    (tmp_path / filled).touch()
    wait_for(lambda: free in (tmp_path / "used").read_text(), what=lambda: daemon.cli("job", "status", job).stdout)
    assert (tmp_path / "used").read_text().startswith(filled)


@pytest.mark.parametrize(
    ("neighbour", "percent"), [("a desktop", 86), pytest.param("the host", 87, marks=pytest.mark.full)]
)
def test_a_job_is_told_what_it_shares_its_gpu_with(make_daemon, tmp_path, neighbour, percent):
    nvml = FakeNvml(tmp_path, gpus=0)
    nvml.add(memory_mib=10240)
    if neighbour == "a desktop":
        nvml.processes(0, {}, graphics={os.getpid(): 1347})
    else:
        nvml.on("nvmlDeviceGetMemoryInfo", "error", 3)  # as on a DGX Spark
    daemon = make_daemon(env=nvml.env()).start()
    job = daemon.batch(["sh", "-c", "echo left=$GPULAYER_GPU_MEMORY_PERCENT"], gpus=1)
    daemon.wait_ended(job)
    logs = daemon.cli("job", "logs", job)
    assert f"left={percent}" in logs.stdout
    assert f"GPU 0 shares its memory with {neighbour}, which leaves" in logs.stdout + logs.stderr


@pytest.fixture
def other_pid():
    with subprocess.Popen(SLEEP) as process:
        yield process.pid
        process.kill()


def test_a_job_starts_beside_a_remote_desktop(other_pid, make_daemon, tmp_path):
    nvml = FakeNvml(tmp_path, gpus=1)
    nvml.processes(0, {other_pid: 504}, graphics={other_pid: 504})
    daemon = make_daemon(env=nvml.env()).start()
    assert wait_for(lambda: devices(daemon))[nvml.uuids[0]]["foreign"] is None
    logs = daemon.cli("job", "logs", ready(daemon, gpus=1))
    assert "shares its memory with a desktop" in logs.stdout + logs.stderr


def test_a_job_starts_beside_a_remote_desktop_that_the_driver_lists_only_as_computing(make_daemon, tmp_path):
    nvml = FakeNvml(tmp_path, gpus=1)
    (program := tmp_path / "gnome-remote-desktop-daemon").symlink_to("/bin/sh")
    with subprocess.Popen([program], stdin=subprocess.PIPE) as process:
        nvml.processes(0, {process.pid: 157})
        daemon = make_daemon(env=nvml.env()).start()
        assert wait_for(lambda: devices(daemon))[nvml.uuids[0]]["foreign"] is None
        assert held(daemon, ready(daemon, gpus=1)) == nvml.uuids[0]
        nvml.processes(0, {})  # or else the driver would list a process that has ended


def test_the_status_of_a_job_names_a_foreign_process_on_its_gpu(make_daemon, tmp_path, other_pid):
    nvml = FakeNvml(tmp_path, gpus=2)
    daemon = make_daemon(env=nvml.env()).start()
    job, neighbour = daemon.batch(SLEEP, gpus=1), ready(daemon, gpus=1)
    nvml.processes(nvml.uuids.index(held(daemon, job)), {other_pid: 15 * 1024})
    daemon.wait_replica(job, lambda replica: replica["warning"])
    assert f"pid {other_pid} (sleep of user" in daemon.cli("job", "status", job).stdout
    assert daemon.replica(neighbour)["warning"] is None


@pytest.mark.full
def test_only_run_starts_beside_my_idle_notebook(make_daemon, tmp_path, other_pid):
    nvml = FakeNvml(tmp_path, gpus=0)
    nvml.add(memory_mib=10240)
    nvml.processes(0, {other_pid: 400})
    daemon = make_daemon(env=nvml.env()).start()
    submitted = daemon.batch(["true"], gpus=1)
    for _ in range(2):
        done = daemon.cli("run", "--", "sh", "-c", "echo left=$GPULAYER_GPU_MEMORY_PERCENT; sleep 2")
        assert done.stdout == "left=96\n"
        assert f"is shared with a process outside this job: pid {other_pid}" in done.stderr
    assert f"in use: pid {other_pid}" in daemon.job(submitted)["reason"]["text"]

"""With `gpu_isolation`, a replica can open only the device files of its GPUs. The files are real device nodes."""

import os
import signal
from types import SimpleNamespace

import pytest

from gpulayer.core.diagnosis.facts import read_facts
from gpulayer.core.diagnosis.gpu import GpuFacts
from gpulayer.runtime.accelerators.device_files import isolation_error
from tests.accounts import Accounts, UserOf, open_directory
from tests.fakes.kfd import FakeKfd
from tests.fakes.nvml import FakeNvml
from tests.integration.conftest import ONE_GPU, cancel_live_jobs
from tests.integration.daemon import SECONDS_MAX, Daemon, wait_for
from tests.integration.gpus import devices

CONFIG = "gpu_isolation = true\n"
CAPS_MAJOR = 509
needs_isolation = pytest.mark.skipif(bool(isolation_error("auto")), reason="needs cgroup v2 and eBPF")


@pytest.fixture(scope="module")
def shared():
    """Provide a node with two whole NVIDIA GPUs, a third with two MIG instances, and two AMD GPUs."""
    with open_directory() as home:
        (accounts := Accounts(home / "accounts")).add("alice")
        nvml, kfd = FakeNvml(home, gpus=3).add_runtime(), FakeKfd(home)
        kfd.root.rename(nvml.root)
        kfd.root.symlink_to(nvml.root)
        files = {gpu.uuid: {f"nvidia{minor}"} for minor, gpu in enumerate(nvml.gpus)}
        for minor, name in {0: "nvidia0", 1: "nvidia1", 2: "nvidia2", 255: "nvidiactl"}.items():
            nvml.device_node(name, 195, minor)
        table = "config 1\n"
        for number, instance in enumerate(nvml.split(2, 2), 1):
            minors = 10 * number, 10 * number + 1
            table += f"gpu2/gi{number}/access {minors[0]}\ngpu2/gi{number}/ci0/access {minors[1]}\n"
            files[instance.uuid] = {
                "nvidia2",
                *(nvml.device_node(f"cap{each}", CAPS_MAJOR, each).name for each in minors),
            }
        nvml.proc_file("driver/nvidia-caps/mig-minors", table)
        nvml.proc_file("devices", f"Character devices:\n  1 mem\n{CAPS_MAJOR} nvidia-caps\n\nBlock devices:\n")
        for minor in (128, 129):
            files[kfd.add().uuid] = {nvml.device_node(f"renderD{minor}", 226, minor).name}
        daemon = Daemon(home / "node", command=accounts.command(), config=CONFIG, env=nvml.env() | kfd.env())
        # Prints the files that it may open. A denied open fails with EPERM, and any other reaches the missing driver.
        each = 'cat $f 2>&1 | grep -q "not permitted" || echo $f'
        show = f"cd {nvml.root}/dev; echo $(for f in cap* nvidia* render*; do {each}; done)"
        try:
            daemon.start()
            wait_for(lambda: len(devices(daemon)) == 6)
            yield SimpleNamespace(daemon=daemon, alice=UserOf(daemon, "alice"), nvml=nvml, files=files, show=show)
        finally:
            daemon.end()
            nvml.remove_locks()
            kfd.remove_locks()


@pytest.fixture
def site(shared):
    yield shared
    cancel_live_jobs(shared.daemon)


def allowed(site, uuids):
    return " ".join(sorted({"nvidiactl"}.union(*(site.files[uuid] for uuid in uuids))))


@pytest.mark.root
@needs_isolation
@pytest.mark.parametrize(
    "needs",
    [{}, {"gpus": 1, "gpu_model": ["*HBM3"]}, {"gpus": 1, "gpu_model": ["*MIG*"]}, {"gpus": 1, "vendor": "amd"}],
    ids=["none", "nvidia", "mig", "amd"],
)
def test_a_job_opens_only_its_own_gpus(site, needs):
    held, opened = site.alice.run(f"echo +$GPULAYER_GPU_UUIDS; {site.show}", **needs)
    assert (opened, len(held) > 1) == (allowed(site, filter(None, [held[1:]])), bool(needs))


@pytest.mark.root
@needs_isolation
def test_restarts_checks_and_sessions_are_isolated_too(site):
    daemon, script = site.daemon, f"{site.show}; exec sleep 300"
    check = {"command": f"({site.show}) >checked; test -s checked"}
    job = daemon.submit(["sh", "-c", script], gpus=1, gpu_model=["*HBM3"], port=False, check=check)
    daemon.wait_ready(job)
    own = allowed(site, [daemon.replica(job)["devices"][0]["uuid"]])
    # The shim makes a new cgroup for each run.
    os.kill(daemon.replica(job)["pid"], signal.SIGKILL)
    wait_for(lambda: daemon.output(job) == [own, own], what=lambda: daemon.output(job))
    daemon.wait_ready(job)
    assert daemon.cli("job", "exec", job, "--", "sh", "-c", site.show).stdout == f"{own}\n"
    wait_for(lambda: daemon.cli("job", "exec", job, "--", "cat", "checked").stdout == f"{own}\n")
    # Even root gets no further with a device node of its own.
    assert "not permitted" in daemon.cli("job", "exec", job, "--", "mknod", "mine", "c", "195", "7").stderr


@pytest.mark.full
@pytest.mark.root
@needs_isolation
def test_indices_count_only_the_gpus_of_the_replica(site):
    probe = (os.path.dirname(__file__), "../../../gpulayer/probes/gpu.py")
    script = f'echo $CUDA_VISIBLE_DEVICES; CUDA_VISIBLE_DEVICES=0,1,2 "$GPULAYER_PYTHON" {os.path.join(*probe)} cuda 50'
    job = site.daemon.batch(
        ["sh", "-c", script], gpus=1, gpu_model=["*HBM3"], replicas=2, spread="any", gpu_ids="index"
    )
    for replica in site.daemon.wait_ended(job)["replicas"]:
        index, *facts = site.daemon.output(job, f"replica={replica['index']}")
        found = read_facts(GpuFacts, facts)
        assert (index, found.visible, found.uuid) == ("0", 1, found.assigned[4:].replace("-", ""))


@pytest.mark.root
@needs_isolation
@pytest.mark.full
def test_a_running_replica_keeps_its_isolation_when_the_setting_changes(site):
    daemon = site.daemon
    daemon.wait_ready(job := daemon.submit(["sleep", "300"], port=False))
    daemon.config_path.write_text((config := daemon.config_path.read_text()).replace(CONFIG, ""))
    daemon.restart9()
    daemon.wait_ready(job)
    assert daemon.cli("job", "exec", job, "--", "sh", "-c", site.show).stdout == "nvidiactl\n"
    assert site.alice.run(site.show) == [allowed(site, site.files)]
    daemon.config_path.write_text(config)
    daemon.restart9()


@pytest.mark.root
@needs_isolation
def test_a_declared_gpu_cannot_be_isolated_so_its_job_does_not_start(make_daemon):
    daemon = make_daemon(config=CONFIG + ONE_GPU).start()
    job = daemon.batch(["echo", "ran"], gpus=1)
    assert "no driver reports GPU-a" in daemon.wait_ended(job)["replicas"][0]["reason"]["text"]
    assert daemon.output(job) == []


def test_a_daemon_that_cannot_isolate_does_not_start(make_daemon):
    daemon = make_daemon(config=CONFIG + '[supervision]\ncgroups = "off"\n')
    assert daemon.spawn().wait(SECONDS_MAX) == 5
    assert "gpu_isolation is on, but" in daemon.log_tail()


@pytest.mark.root
def test_a_root_daemon_creates_the_device_file_that_cuda_needs(make_daemon, tmp_path):
    nvml = FakeNvml(tmp_path)
    nvml.proc_file("driver/nvidia/version", "NVRM version: NVIDIA UNIX x86_64 Kernel Module  550.54.15\n")
    (nvml.root / "dev").mkdir()
    (modprobe := tmp_path / "modprobe").write_text(f'#!/bin/sh\necho "510 $1" >{nvml.root}/proc/devices\n')
    modprobe.chmod(0o755)
    env = {"PATH": f"{tmp_path}:{os.environ['PATH']}", "GPULAYER_TEST_HOST_ROOT": str(nvml.root)}
    daemon = make_daemon(env=nvml.env() | env)
    assert "/dev/nvidia-uvm is missing" in daemon.cli("doctor").stdout
    daemon.start()
    wait_for(lambda: "devices.uvm_created" in daemon.log_tail())
    made = (nvml.root / "dev/nvidia-uvm").stat()
    assert (made.st_rdev, made.st_mode) == (os.makedev(510, 0), 0o20666)

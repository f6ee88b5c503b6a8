"""`gpulayer doctor --gpus` and `devices.self_test`, with real daemons and jobs on fake drivers."""

import json
import os
import signal
import subprocess
from pathlib import Path

import pytest

from tests.accounts import Accounts, UserOf, open_directory
from tests.fakes.kfd import FakeKfd
from tests.fakes.nvml import FakeNvml
from tests.integration.daemon import SECONDS_MAX, Daemon, wait_for
from tests.integration.gpus import devices, ready, wait_device
from tests.own_ports import free_port

ROOT = Path(__file__).parents[3]
SELF_TEST = "[devices]\nself_test = true\n"


def doctor(caller, *options, code=0):
    done = caller.cli("doctor", "--gpus", "--json", *options)
    assert done.returncode == code, done.stdout + done.stderr
    return json.loads(done.stdout)


def by_gpu(report, node="node-1"):
    return {each["gpu"]: each for each in report["findings"] if each["check"] == "gpu" and each["node"] == node}


def statuses(report, node="node-1"):
    return [each["status"] for _, each in sorted(by_gpu(report, node).items())]


def assert_nothing_left(daemon):
    assert daemon.call("GET", "/v1/jobs?state=all")["jobs"] == []
    daemon.wait_nothing_left()
    assert all(each["share_free"] == 1 and not each["foreign"] for each in devices(daemon).values())


def evenly_slow(nvml):
    """Make every copy slow, so that the machine's own stalls single out no GPU. Earlier rules prevail."""
    nvml.on("cuMemcpyHtoD_v2", "delay", 100)


@pytest.fixture
def nvml(tmp_path):
    return FakeNvml(tmp_path, gpus=2).add_runtime()


def test_every_node_is_tested_and_busy_gpus_are_left_alone(make_daemon, tmp_path):
    drivers = [FakeNvml(tmp_path / str(number), gpus=3).add_runtime() for number in range(2)]
    drivers[1].on("cuMemcpyHtoD_v2", "delay", 900, gpu=2)
    for each in drivers:
        evenly_slow(each)
    first = make_daemon(name="paris", env=drivers[0].env(), peer_port=free_port()).start()
    token = first.call("POST", "/v1/join-tokens", {"advertise": "127.0.0.1"})["token"]
    second = make_daemon(name="rome", env=drivers[1].env())
    second.start("--join", f"127.0.0.1:{first.peer_port}", env={"GPULAYER_JOIN_TOKEN": token})
    wait_for(lambda: [len(node["devices"]) for node in first.call("GET", "/v1/nodes")] == [3, 3])
    job = ready(first, gpus=0.5, node="paris")
    busy, pid = drivers[0].uuids.index(first.replica(job)["devices"][0]["uuid"]), first.replica(job)["pid"]

    report = doctor(first, "--all")
    assert statuses(report) == ["skipped" if index == busy else "ok" for index in range(3)]
    assert statuses(report, "node-2") == ["ok", "ok", "warning"]
    assert "PCIe" in by_gpu(report, "node-2")[2]["hint"]
    assert [each["status"] for each in report["findings"] if each["check"] == "peers"] == ["ok", "ok"]
    network = [(each["node"], each["status"]) for each in report["findings"] if each["check"] == "network"]
    assert network == [("node-1", "ok"), ("node-2", "ok"), (None, "ok")]
    assert not any(word in json.dumps(report) for word in ("paris", "rome", "127.0.0.1", *drivers[0].uuids))
    assert [each["id"] for each in first.call("GET", "/v1/jobs?state=all")["jobs"]] == [job]
    assert first.replica(job)["pid"] == pid

    first.cli("node", "cordon", "paris")
    shown = first.cli("doctor", "--gpus").stdout
    assert "paris: not tested: it is cordoned" in shown
    assert "rome" not in shown


@pytest.mark.full
def test_each_failure_has_its_cause_and_a_hung_driver_leaves_nothing(make_daemon, tmp_path):
    nvml = FakeNvml(tmp_path, gpus=7).add_runtime()
    faults = {
        ("cuInit", "error", 802): ("CUDA_ERROR_SYSTEM_NOT_READY", "nvidia-fabricmanager"),
        ("cuDeviceGetCount", "wrong", 3): ("sees 4 GPUs", "_VISIBLE_DEVICES"),
        ("cuDeviceGetUuid_v2", "wrong", 1): ("another GPU", "gpu_ids"),
        ("cuMemcpyDtoH_v2", "wrong", 1): ("memory gave wrong data", "node block"),
        ("cuLaunchKernel", "wrong", 1): ("kernel gave wrong data", "node block"),
        ("cuModuleLoadData", "crash", 0): ("while running a kernel", "dmesg"),
        ("cuDevicePrimaryCtxRetain", "hang", 0): ("creating a context did not finish within 12s", "dmesg"),
    }
    for index, fault in enumerate(faults):
        nvml.on(*fault, gpu=index)
    daemon = make_daemon(env=nvml.env()).start()
    found = by_gpu(doctor(daemon, "--timeout", "12s", code=1))
    for index, (text, hint) in enumerate(faults.values()):
        assert found[index]["status"] == "error"
        assert text in found[index]["text"]
        assert hint in found[index]["hint"]
    assert_nothing_left(daemon)


@pytest.mark.parametrize(
    ("action", "value", "text"),
    [
        ("wrong", 1, "gave wrong data"),
        pytest.param("hang", 0, "did not finish within 8s", marks=pytest.mark.full),
        pytest.param("error", 999, "CUDA_ERROR_UNKNOWN", marks=pytest.mark.full),
        pytest.param("crash", 0, "ended the test", marks=pytest.mark.full),
    ],
)
def test_a_failed_copy_between_gpus_has_a_next_step_and_blocks_no_gpu(make_daemon, nvml, action, value, text):
    nvml.on("cuMemcpyPeer", action, value)
    daemon = make_daemon(env=nvml.env()).start()
    [found] = (each for each in doctor(daemon, "--timeout", "8s", code=1)["findings"] if each["check"] == "peers")
    assert all(each in found["text"] for each in (text, "GPU 0", "GPU 1")), found
    assert "NCCL_P2P_DISABLE=1" in found["hint"]
    assert_nothing_left(daemon)
    ready(daemon, gpus=2)


@pytest.mark.full
def test_a_display_card_is_tested_too(make_daemon, nvml):
    nvml.add(model="Quadro P400", memory_mib=1998)
    evenly_slow(nvml)
    assert statuses(doctor(make_daemon(env=nvml.env()).start())) == ["ok"] * 3


def test_a_gpu_returns_from_a_fault_and_a_reboot_only_after_its_self_test(make_daemon, nvml):
    good, bad = nvml.uuids
    nvml.on("cuMemAlloc_v2", "error", 214, gpu=1)
    daemon = make_daemon(env=nvml.env(), config=SELF_TEST).start()
    wait_device(daemon, bad, "unhealthy", text="CUDA_ERROR_ECC_UNCORRECTABLE")
    job = ready(daemon, gpus=1)
    assert daemon.replica(job)["devices"][0]["uuid"] == good

    # The result outlives the daemon, and the GPU of a running replica is not tested again.
    nvml.relent()
    nvml.hang("cuInit")
    wait_for(lambda: good in (daemon.data_dir / "self-tests.json").read_text())
    daemon.restart9()
    wait_device(daemon, bad, "unhealthy", text="waiting for its self-test")
    wait_device(daemon, good, "unhealthy", text="")
    nvml.relent()
    wait_device(daemon, bad, "unhealthy", text="")

    nvml.hang("cuInit")
    nvml.ecc_errors(1, 1)
    wait_device(daemon, bad, "unhealthy", text="ECC")
    nvml.well(1)
    wait_device(daemon, bad, "unhealthy", text="waiting for its self-test")
    nvml.relent()
    wait_device(daemon, bad, "unhealthy", text="")

    daemon.cancel(job)
    daemon.wait_ended(job)
    daemon.stop()
    (daemon.data_dir / "self-tests.json").write_text(json.dumps({"boot_id": "an earlier boot", "passed": nvml.uuids}))
    nvml.on("cuInit", "error", 803)
    daemon.start()
    for uuid in nvml.uuids:
        wait_device(daemon, uuid, "unhealthy", text="CUDA_ERROR_SYSTEM_DRIVER_MISMATCH")


@pytest.mark.full
def test_a_missing_library_and_a_missing_driver_are_errors(make_daemon, tmp_path):
    nvml = FakeNvml(tmp_path)
    daemon = make_daemon(env=nvml.env()).start()
    assert all("libcuda.so.1" in each["text"] for each in by_gpu(doctor(daemon, code=1)).values())
    assert_nothing_left(daemon)
    nvml.hang("nvmlDeviceGetCount_v2")
    wait_device(daemon, nvml.uuids[0], "unhealthy", text="not responded")
    assert statuses(doctor(daemon, code=1)) == ["error", "error"]


@pytest.mark.full
def test_mig_instances_and_amd_gpus_are_tested(make_daemon, nvml, tmp_path):
    nvml.split(1, 2)
    evenly_slow(nvml)
    (kfd := FakeKfd(tmp_path)).add(name="first")
    kfd.add(name="second", unique_id=0)
    daemon = make_daemon(env=nvml.env() | kfd.env()).start()
    assert statuses(doctor(daemon)) == ["ok"] * 3 + ["skipped"] * 2
    nvml.add_runtime("libamdhip64.so")
    assert statuses(doctor(daemon)) == ["ok"] * 5
    kfd.remove_locks()


@pytest.mark.full
def test_ctrl_c_ends_the_jobs_of_a_hung_test(make_daemon, nvml):
    nvml.hang("cuInit")
    daemon = make_daemon(env=nvml.env()).start()
    arguments = [*daemon.command, "doctor", "--gpus", "--data-dir", daemon.data_dir]
    with subprocess.Popen(arguments, env=daemon.env, stderr=subprocess.DEVNULL) as command:
        wait_for(lambda: all(each["held_by"] for each in devices(daemon).values()))
        command.send_signal(signal.SIGINT)
        assert command.wait(SECONDS_MAX) == 130
    assert_nothing_left(daemon)


@pytest.mark.full
def test_a_user_tests_under_their_account_and_within_their_quota():
    with open_directory() as home:
        (accounts := Accounts(home / "accounts")).add("alice")
        evenly_slow(nvml := FakeNvml(home).add_runtime())
        daemon = Daemon(home / "node", command=accounts.command(), env=nvml.env())
        try:
            alice = UserOf(daemon.start(), "alice")
            assert statuses(doctor(alice)) == ["ok", "ok"]
            nvml.device_node("nvidia1", 195, 1).chmod(0o600)
            assert "groups of its account" in by_gpu(doctor(alice, code=1))[1]["hint"]
            daemon.cli("quota", "set", "alice", "--max-gpus", "0")
            (refused,) = by_gpu(doctor(alice)).values()
            assert (refused["status"], "quota" in refused["text"]) == ("warning", True), refused
            assert_nothing_left(daemon)
        finally:
            daemon.end()


@pytest.mark.full
@pytest.mark.skipif(os.path.exists("/dev/nvidiactl") or os.path.exists("/dev/kfd"), reason="this host has a GPU")
def test_a_run_that_tests_less_than_it_could_says_so(make_daemon, nvml):
    daemon = make_daemon(env=nvml.env(), api_port=free_port()).start()
    wait_for(lambda: len(devices(daemon)) == 2)
    reader = daemon.call("POST", "/v1/tokens", {"role": "read"})["token"]
    done = daemon.cli("doctor", "--gpus", env={"GPULAYER_URL": daemon.url, "GPULAYER_TOKEN": reader})
    assert (done.returncode, "needs the role submit" in done.stderr) == (5, True)
    limited = daemon.call("POST", "/v1/tokens", {"role": "submit", "user": "alice", "max_gpus": 1})["token"]
    done = daemon.cli("doctor", "--gpus", "--json", env={"GPULAYER_URL": daemon.url, "GPULAYER_TOKEN": limited})
    assert sorted(statuses(json.loads(done.stdout))) == ["ok", "warning"]
    ready(daemon, gpus=2)
    assert "no GPU was tested" in json.dumps(doctor(daemon))


@pytest.mark.full
@pytest.mark.parametrize("victim", ["doctor", "daemon"])
def test_a_hung_test_frees_its_gpus_after_a_kill(make_daemon, nvml, victim):
    nvml.on("cuMemcpyHtoD_v2", "delay", 600_000)
    daemon = make_daemon(env=nvml.env()).start()
    wait_for(lambda: len(devices(daemon)) == 2)
    command = [*daemon.command, "--data-dir", daemon.data_dir, "doctor", "--gpus", "--timeout", "3s"]
    with subprocess.Popen(command, env=daemon.env, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as run:
        wait_for(lambda: all(each["held_by"] for each in devices(daemon).values()))
        run.kill() if victim == "doctor" else daemon.kill9()
        output = run.communicate(timeout=SECONDS_MAX)[0]
    assert ("Traceback" in output, run.returncode != 0) == (False, True), output
    if victim == "daemon":
        daemon.start()
    wait_for(lambda: all(each["share_free"] == 1 for each in devices(daemon).values()))
    daemon.wait_nothing_left()


@pytest.mark.shared_daemon
@pytest.mark.full
@pytest.mark.parametrize(
    "options",
    ["--all", "--timeout 5s", "--gpus --timeout 0", "--gpus --image A:B:C", "--gpus --image a --no-containers"],
)
def test_options_that_cannot_apply_are_refused_before_any_job(daemon, options):
    done = daemon.cli("doctor", *options.split())
    assert (done.returncode, done.stdout) == (2, ""), done.stderr
    assert daemon.call("GET", "/v1/jobs?state=all")["jobs"] == []

"""The suite of `.ci/run gpu`: a daemon on this host's real GPUs. Every test fails if there is none.

pytest does not collect this file by itself. The daemon has its own data directory, and uses only free GPUs.
"""

import json
import os
import shutil
import subprocess
import tempfile
from pathlib import Path

import pytest

from tests import host_devices
from tests.integration.daemon import Daemon, wait_for
from tests.integration.gpus import devices, node
from tests.root import IS_ROOT, REASON

HOLD = """
import ctypes, time
cuda, context = ctypes.CDLL("libcuda.so.1"), ctypes.c_void_p()
assert not cuda.cuInit(0) and not cuda.cuDevicePrimaryCtxRetain(ctypes.byref(context), 0)
print("holding", flush=True)
time.sleep(600)
"""
COUNT = """
import ctypes
cuda, count = ctypes.CDLL("libcuda.so.1"), ctypes.c_int()
print(0 if cuda.cuInit(0) or cuda.cuDeviceGetCount(ctypes.byref(count)) else count.value)
"""


@pytest.fixture
def start(monkeypatch):
    host_devices.reveal(monkeypatch)
    started, home = [], Path(tempfile.mkdtemp(prefix="gl"))  # short enough for a socket
    env = {"GPULAYER_CONTAINER_ENGINE": "auto"} if "GPULAYER_TEST_IMAGE" in os.environ else {}

    def start(config=""):
        started.append(daemon := Daemon(home, config=config, env=env))
        daemon.start()
        assert devices(daemon), f"no GPU was detected: {node(daemon)['undetected']}"
        wait_for(lambda: free(daemon), what=lambda: f"no GPU is free and healthy: {devices(daemon)}")
        return daemon

    yield start
    for daemon in started:
        daemon.end()
    shutil.rmtree(home)


def free(daemon):
    return [each for each in devices(daemon).values() if each["share_free"] == 1 and not each["unhealthy"]]


def nvidia_only(daemon):
    if not any(each["kind"] == "cuda" for each in free(daemon)):
        pytest.skip("needs an NVIDIA GPU")


def python(source):
    return ["sh", "-c", 'exec "$GPULAYER_PYTHON" -c "$0"', source]


def assert_doctor_passes(daemon, *options):
    wanted = len(free(daemon))
    report = json.loads(daemon.cli("doctor", "--gpus", "--json", *options).stdout)
    passed = [each for each in report["findings"] if each["copy_bytes_per_second"] and not each["engine"]]
    assert (report["errors"], len(passed)) == (0, wanted), json.dumps(report, indent=2)


def test_every_free_gpu_passes_the_doctor(start):
    image = os.environ.get("GPULAYER_TEST_IMAGE")
    assert_doctor_passes(start(), *(["--image", image] if image else ["--no-containers"]))


def test_detection_agrees_with_nvidia_smi(start):
    nvidia_only(daemon := start())
    assert shutil.which("nvidia-smi"), "nvidia-smi is not on PATH"
    listed = subprocess.run(["nvidia-smi", "-L"], capture_output=True, text=True, check=True).stdout
    found = [each for each in devices(daemon).values() if each["kind"] == "cuda"]
    assert all(each["uuid"] in listed for each in found)
    assert len({each["parent"] or each["uuid"] for each in found}) == listed.count("UUID: GPU-")


def test_a_replica_is_not_foreign_and_its_gpu_is_free_after_a_kill(start):
    nvidia_only(daemon := start())
    job = daemon.submit(python(HOLD), gpus=1, accelerator="cuda", port=False)
    wait_for(lambda: "holding" in daemon.output(job), what=lambda: daemon.job(job))
    uuid = daemon.replica(job)["devices"][0]["uuid"]
    daemon.restart9()
    daemon.wait_in_order()
    assert not devices(daemon)[uuid]["foreign"]
    daemon.cancel(job)
    wait_for(lambda: uuid in [each["uuid"] for each in free(daemon)], what=lambda: devices(daemon)[uuid])


def test_every_gpu_passes_its_self_test_at_the_start(start):
    daemon = start("[devices]\nself_test = true\n")
    wait_for(lambda: all(each["foreign"] or not each["unhealthy"] for each in devices(daemon).values()))
    assert "device.self_test_passed" in daemon.log_path.read_text()


def test_an_isolated_job_works_and_cannot_reach_other_gpus(start):
    if not IS_ROOT:
        start()
        pytest.skip(REASON)
    assert_doctor_passes(daemon := start("gpu_isolation = true\n"), "--no-containers")
    nvidia_only(daemon)
    for gpus in (0, 1):
        needs = {"gpus": 1, "accelerator": "cuda"} if gpus else {}
        daemon.wait_ended(job := daemon.batch(["env", "-u", "CUDA_VISIBLE_DEVICES", *python(COUNT)], **needs))
        assert daemon.output(job) == [str(gpus)]

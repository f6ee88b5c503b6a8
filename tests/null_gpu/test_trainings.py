"""Trainings with CUDA's PyTorch on the null GPU. No kernel runs, so no test looks at a loss."""

import json
import os
import re
from operator import itemgetter

import pytest

from tests.accounts import UserOf
from tests.integration.conftest import cancel_live_jobs
from tests.integration.daemon import wait_for
from tests.integration.gpus import devices
from tests.null_gpu.engines import VLLM_WHEELS, installed
from tests.null_gpu.host import START_SECONDS_MAX, needs_device_filter, simulated_host

pytestmark = [pytest.mark.full, pytest.mark.real_start]

TRAIN = """
import os, torch

rank = int(os.environ.get("LOCAL_RANK", 0))
torch.cuda.set_device(rank)
model = torch.nn.Sequential(torch.nn.Linear(64, 256), torch.nn.ReLU(), torch.nn.Linear(256, 8)).cuda()
if "LOCAL_RANK" in os.environ:
    torch.distributed.init_process_group("nccl")
    model = torch.nn.parallel.DistributedDataParallel(model, device_ids=[rank])
optimizer = torch.optim.AdamW(model.parameters())
for step in range(3):
    model(torch.randn(32, 64, device="cuda")).square().mean().backward()
    optimizer.step()
torch.save(model.state_dict(), f"model-{rank}.pt")
os.write(1, f"trained on GPU-{torch.cuda.get_device_properties(rank).uuid} of {torch.cuda.device_count()}\\n".encode())
"""
HOLD = """
import sys, time, torch

held = torch.empty(int(sys.argv[1]) * 2**30, dtype=torch.uint8, device="cuda")
print("holding", flush=True)
time.sleep(int(sys.argv[2]))
"""


@pytest.fixture(scope="module")
def host():
    with simulated_host("4090", gpus=2) as host:
        yield with_project(host)


def with_project(host):
    """Add `project`, a directory with the scripts, and `env`, with which CUDA's PyTorch is the active environment."""
    host.project = host.home / "project"
    host.project.mkdir()
    (host.project / "train.py").write_text(TRAIN)
    (host.project / "hold.py").write_text(HOLD)
    host.env = {"PATH": f"{host.environment_of(installed(VLLM_WHEELS))}/bin:{os.defpath}"}
    return host


@pytest.fixture(autouse=True)
def everything_is_modelled(host):
    yield
    assert host.driver.reports("unmodelled") == []


def run(host, *arguments):
    return host.cli("run", *arguments, cwd=host.project, env=host.env)


def test_run_trains_on_one_gpu_by_default(host):
    done = run(host, "--name", "one", "python", "train.py")
    assert done.returncode == 0, done.stderr
    assert done.stdout.splitlines() in [[f"trained on {uuid} of 1"] for uuid in host.driver.uuids]
    assert (host.project / "model-0.pt").exists()
    assert (host.node.job("one")["warning_codes"], "warning" in done.stderr) == ([], False)


def test_torchrun_gives_each_rank_a_gpu(host):
    done = run(host, "--gpus", "2", "torchrun", "train.py")
    assert done.returncode == 0, done.stderr
    assert sorted(done.stdout.splitlines()) == [f"trained on {uuid} of 2" for uuid in sorted(host.driver.uuids)]
    assert sorted(host.driver.reports("joined")) == ["as rank 0 of 2", "as rank 1 of 2"]


def test_two_jobs_share_a_gpu_and_each_is_charged_with_its_own_memory(host):
    held_gib = {"small": 4, "large": 8}

    def charged_gib():
        metrics = host.node.request("GET", "/metrics")[1].decode()
        return int(sum(map(float, re.findall(r"replica_gpu_memory_used_bytes{.*} (\S+)", metrics))) / 2**30)

    try:
        for name, gib in held_gib.items():
            done = run(host, "--detach", "--name", name, "--gpus", "0.5", "python", "hold.py", str(gib), "600")
            assert done.returncode == 0, done.stderr
        gpus = {host.node.wait_replica(name, itemgetter("devices"))["devices"][0]["uuid"] for name in held_gib}
        assert len(gpus) == 1
        wait_for(lambda: charged_gib() == sum(held_gib.values()), what=charged_gib)
        assert not any(each["foreign"] for each in devices(host.node).values())
    finally:
        cancel_live_jobs(host.node)
        wait_for(lambda: all(each["share_free"] == 1 for each in devices(host.node).values()))


def test_an_out_of_memory_error_gets_its_hint(host):
    done = run(host, "--name", "huge", "python", "hold.py", "30", "0")
    assert (done.returncode, "CUDA out of memory" in done.stderr) == (1, True)
    assert "use smaller batches, or request a larger GPU with --gpu-memory" in host.cli("job", "status", "huge").stdout


def test_doctor_passes_every_gpu(host):
    report = json.loads(host.cli("doctor", "--gpus", "--json").stdout)
    passed = [each for each in report["findings"] if each["copy_bytes_per_second"]]
    assert (report["errors"], len(passed)) == (0, 2), json.dumps(report, indent=2)


@needs_device_filter
def test_a_job_under_an_account_can_use_only_its_own_gpu():
    with simulated_host("4090", gpus=2, config="gpu_isolation = true\n", accounts=["alice"]) as host:
        alice = UserOf(with_project(host).node, "alice")
        script = f'unset CUDA_VISIBLE_DEVICES; id -un; "$GPULAYER_WEIGHTS"/bin/python {host.project}/train.py'
        job = alice.submit(["sh", "-c", script], gpus=1, weights=[VLLM_WHEELS])
        uuid = host.node.wait_replica(job, lambda replica: replica["devices"])["devices"][0]["uuid"]
        wait_for(lambda: host.node.job(job)["state"] != "running", START_SECONDS_MAX)
        assert host.node.wait_ended(job)["state"] == "succeeded", host.node.output(job)
        assert host.node.output(job) == ["alice", f"trained on {uuid} of 1"]
        assert host.driver.reports("unmodelled") == []

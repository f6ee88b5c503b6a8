"""GPU ids in CUDA_VISIBLE_DEVICES, and replicas on GPUs that they do not hold. Only the driver is faked."""

from pathlib import Path

import pytest

from gpulayer.model.errors import InvalidRequest
from gpulayer.node.config import UpOptions
from gpulayer.node.config_loader import load_config
from tests.fakes.nvml import FakeNvml
from tests.integration.conftest import DaemonMaker
from tests.integration.daemon import wait_for
from tests.integration.gpus import SLEEP, wait_device
from tests.integration.programs import python, sh
from tests.serving.replica_env import variables
from tests.wording import pin

NUMBERS_ONLY = python("import os; print([int(x) for x in os.environ['CUDA_VISIBLE_DEVICES'].split(',')])")


@pytest.fixture
def vllm(tmp_path: Path) -> str:
    """A stand-in that is named like vLLM and prints its GPU ids."""
    path = tmp_path / "vllm"
    path.write_text('#!/bin/sh\necho "$CUDA_VISIBLE_DEVICES"\n[ "$1" = serve ] && exec sleep 1000\nexit 0\n')
    path.chmod(0o755)
    return str(path)


def test_programs_that_need_indices_get_them_while_they_are_provable(
    make_daemon: DaemonMaker, tmp_path: Path, vllm: str
) -> None:
    nvml = FakeNvml(tmp_path, gpus=3)
    daemon = make_daemon(env=nvml.env(), config=f'[devices]\nexclude = ["{nvml.uuids[0]}"]\n').start()
    uuids = ",".join(sorted(nvml.uuids[1:]))

    assert daemon.cli("submit", "--gpus", "2", "--", vllm).stdout == "1,2\n"
    assert daemon.cli("submit", "--gpus", "2", "--gpu-ids", "uuid", "--", vllm).stdout == f"{uuids}\n"
    assert daemon.cli("submit", "--gpus", "2", "--gpu-ids", "index", "--", *NUMBERS_ONLY).stdout == "[1, 2]\n"
    crashed = daemon.cli("submit", "--gpus", "2", "--", *NUMBERS_ONLY)
    assert crashed.returncode == 1
    assert "--gpu-ids index" in crashed.stderr.rpartition("\nhint: ")[2]
    assert "--gpu-ids" not in daemon.wait_ended(daemon.batch(python("int('x')"), gpus=1))["reason"]["hint"]

    nvml.fault(1, "lost")
    wait_device(daemon, nvml.uuids[1], "unhealthy", text="lost")
    refused = daemon.wait_ended(daemon.batch(NUMBERS_ONLY, gpus=1, gpu_ids="index"))["reason"]
    assert refused["code"] == "no_gpu_index"
    assert "GPU 1 is lost or unreadable" in refused["text"]

    submitted = daemon.cli("submit", "--service", "--no-port", "--name", "llm", "--gpus", "1", "--", vllm, "serve")
    (warning,) = (line for line in submitted.stderr.splitlines() if line.startswith("warning: "))
    assert "vLLM" in warning
    pin(warning)
    found = variables(daemon, "llm")
    assert (found["CUDA_VISIBLE_DEVICES"], found["GPULAYER_GPU_INDICES"]) == (nvml.uuids[2], "")
    assert daemon.replica("llm")["warning"]["code"] == "no_gpu_index"
    wait_for(lambda: any("GPU 1 is lost" in line["text"] for line in daemon.log_lines("llm")))


@pytest.mark.full
def test_the_node_default_applies_to_jobs_without_gpu_ids(make_daemon: DaemonMaker, tmp_path: Path) -> None:
    nvml = FakeNvml(tmp_path, gpus=1)
    daemon = make_daemon(env=nvml.env(), config='[devices]\ngpu_ids = "index"\n').start()
    by_default = variables(daemon, daemon.batch(SLEEP, gpus=0.5))
    explicit = variables(daemon, daemon.batch(SLEEP, gpus=0.5, gpu_ids="auto"))
    assert (by_default["CUDA_VISIBLE_DEVICES"], explicit["CUDA_VISIBLE_DEVICES"]) == ("0", nvml.uuids[0])
    for found in (by_default, explicit):
        assert (found["GPULAYER_GPU_UUIDS"], found["GPULAYER_GPU_INDICES"]) == (nvml.uuids[0], "0")


def test_an_unknown_node_default_is_refused(tmp_path: Path) -> None:
    path = tmp_path / "gpulayer.toml"
    path.write_text('[devices]\ngpu_ids = "indices"\n')
    with pytest.raises(InvalidRequest, match=r"devices.gpu_ids: .*'indices'") as raised:
        load_config(UpOptions(config=str(path)), {}, uid=0)
    pin(f"{raised.value.message}\nhint: {raised.value.hint}")


@pytest.mark.full
def test_a_process_on_a_gpu_that_its_replica_does_not_hold_is_reported(
    make_daemon: DaemonMaker, tmp_path: Path
) -> None:
    nvml = FakeNvml(tmp_path, gpus=2)
    daemon = make_daemon(env=nvml.env()).start()
    owner = daemon.batch(SLEEP, gpus=1, name="llm")
    gpu = nvml.uuids.index(variables(daemon, owner)["GPULAYER_GPU_UUIDS"])
    job = daemon.batch(sh("env -i sleep 1000 & echo $!; wait"), gpus=1, name="train")
    worker = int(wait_for(lambda: daemon.output(job))[0])
    nvml.processes(gpu, {daemon.replica(owner)["pid"]: 1000, worker: 500})

    warning = daemon.wait_replica(job, lambda replica: replica["warning"] is not None)["warning"]
    assert warning["code"] == "gpu_not_held"
    assert warning["text"].startswith(f"train.0 uses GPU {gpu} ")
    assert daemon.replica(owner)["warning"] is None
    assert warning["text"] in daemon.cli("status").stdout
    wait_for(lambda: warning["text"] in daemon.cli("job", "events", job).stdout)
    [found] = daemon.differences()
    assert (found["kind"], found["job"], found["pids"]) == ("gpu_not_held", job, [worker])
    assert "of llm.0" in found["text"]

    daemon.restart9()
    daemon.wait_replica(job, lambda replica: replica["warning"] == warning)
    nvml.processes(gpu, {})
    daemon.wait_replica(job, lambda replica: replica["warning"] is None)
    assert not daemon.differences()


@pytest.mark.full
def test_submit_notes_a_missing_check_and_a_launcher_that_picks_gpus(make_daemon: DaemonMaker, vllm: str) -> None:
    daemon = make_daemon().start()
    service = ("submit", "--detach", "--service", "--gpus", "1")
    assert "; add --check /health\n" in daemon.cli(*service, "--", vllm, "serve").stderr
    launcher = daemon.cli(*service, "--", "deepspeed", "--num_gpus", "1", "train.py")
    assert "--num_gpus" in launcher.stderr
    pin(launcher.stderr.splitlines()[0])

"""A start that has gone silent, and an engine that does not use its GPU or its CPU fully."""

import os
import shutil
import sys
from contextlib import closing
from pathlib import Path

import pytest

import gpulayer as gl
from gpulayer.core.serving.cpu_builds import slow_build
from gpulayer.runtime.host.software import cpuinfo
from tests.fakes.nvml import FakeNvml
from tests.fakes.webhook import Receiver
from tests.forking.process import with_constants
from tests.integration.daemon import wait_for
from tests.serving import smollm2
from tests.serving.models import llama_server

IMPATIENT = "import gpulayer.runtime.process.start_watch as watch; watch.SILENT_SECONDS = 0.5"


def test_a_silent_start_on_two_gpus_names_nccl_until_it_is_ready(make_daemon, tmp_path):
    node = make_daemon(command=with_constants(IMPATIENT), env=FakeNvml(tmp_path).env()).start()
    os.mkfifo(tmp_path / "go")
    script = f"echo using nccl; cat {tmp_path}/go; exec {sys.executable} -m http.server --bind $HOST $PORT"
    with closing(Receiver(200)) as receiver:
        node.client().set_secret("KEY", "k" * 32)
        node.cli_json("notification", "set", "ops", "--webhook", receiver.url, "--signing-secret", "KEY")
        job = node.submit(["sh", "-c", script], gpus=2)
        (notice,) = wait_for(lambda: receiver.events("job.silent"))
    assert ("NCCL_P2P_DISABLE" in notice["text"], notice["output"]) == (True, [])
    assert "NCCL_P2P_DISABLE" in node.cli("job", "status", job).stdout
    (tmp_path / "go").write_text("")
    node.wait_job(job, lambda status: status["ready"] and status["warning"] is None)


def test_the_warning_of_a_missing_gpu_reaches_the_status(make_daemon, tmp_path):
    node = make_daemon(env=FakeNvml(tmp_path).env()).start()
    job = node.submit(["sh", "-c", "echo 'warning: no usable GPU found'; exec sleep 600"], gpus=1)
    assert node.wait_job(job, lambda status: status["warning"])["warning"]["code"] == "gpu_unused"


@pytest.mark.full
def test_llama_cpp_on_the_cpu_is_not_reported_as_on_its_gpu(make_daemon, tmp_path):
    llama_server()  # skips without it
    node = make_daemon(env=FakeNvml(tmp_path).env()).start()
    wait_for(lambda: node.call("GET", "/v1/nodes")[0]["devices"])
    job = node.client().submit(gl.model(str(smollm2.model_path()), gpus=1))
    status = node.wait_job(job.id, lambda status: status["ready"] and status["warning"])
    assert status["warning"]["code"] == "gpu_unused"


LISTED = "system_info: n_threads = 2 (n_threads_batch = 2) / 2 | CPU : {} | LLAMAFILE = 1 | OPENMP = 1 | "
BASELINE = LISTED.format("SSE3 = 1")
with_vector_instructions = pytest.mark.skipif(not slow_build([BASELINE], cpuinfo()), reason="this CPU is too old")


@pytest.mark.parametrize(
    ("built_with", "flags", "is_slow"),
    [
        ("SSE3 = 1", "avx avx2", True),
        ("SSE3 = 1", "avx", False),
        ("AVX = 1 | AVX2 = 1", "avx2 avx512f", False),
        ("NEON = 1", "asimd asimddp", True),
        ("NEON = 1 | DOTPROD = 1", "asimd asimddp", False),
    ],
)
def test_a_build_is_slow_only_if_it_lacks_what_the_cpu_has(built_with, flags, is_slow):
    assert bool(slow_build([LISTED.format(built_with)], f"flags : {flags}")) == is_slow


@with_vector_instructions
def test_a_slow_build_is_named_by_doctor_and_in_the_status(make_daemon, tmp_path):
    program = tmp_path / "llama-server"
    program.write_text(f"#!/bin/sh\necho '{BASELINE}'\n[ $# != 0 ] || exec sleep 600\n")
    program.chmod(0o755)
    node = make_daemon(config=f'[env]\nPATH = "{tmp_path}:/usr/bin:/bin"\n').start()
    job = node.submit(["llama-server"], model=["m"])
    assert node.wait_job(job, lambda status: status["warning"])["warning"]["code"] == "slow_cpu_build"
    assert "was built without" in node.cli("doctor", "--config", str(node.config_path), "--json").stdout


@pytest.mark.full
@with_vector_instructions
def test_serve_says_that_conda_forges_llama_server_is_slow(make_daemon):
    llama_server()  # skips without it
    if not (Path(shutil.which("llama-server")).resolve().parents[1] / "conda-meta").exists():
        pytest.skip("llama-server is not conda-forge's")
    served = make_daemon().start().cli("serve", str(smollm2.model_path()))
    assert "was built without" in served.stderr

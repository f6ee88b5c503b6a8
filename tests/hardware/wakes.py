"""Cases for what a prepared wake assumes of the driver. They call the functions of the product's vllm_start.py."""

import os
import subprocess

from gpulayer.runtime.weights import vllm_start
from tests.hardware.case import case
from tests.hardware.host import processes_on
from tests.hardware.node import news_in, program


def _expect_fork_to_work(trial, python, *modules):
    card = trial.host.free_card()
    command = program("fork_after_imports", vllm_start.__file__, *modules, python=python)
    env = os.environ | {"CUDA_VISIBLE_DEVICES": card.uuid}
    with subprocess.Popen(command, env=env, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        prepared = next(news for line in process.stdout for news in news_in(line, "prepared"))
        trial.expect("a prepared process is not on the GPU", not processes_on(card))
        (forked,) = news_in(process.communicate("wake\n")[0], "forked")
    trial.figure("device files after the imports", prepared["files_before"])
    trial.figure("shutdowns of NVML", prepared["nvml_users"])
    trial.figure("device files after the last shutdown", prepared["files_after"])
    trial.expect("the imports do not initialize CUDA", not prepared["is_cuda_initialized"])
    trial.expect("NVML's last shutdown closes the device files", prepared["files_after"] == [])
    trial.expect("the forked child has the GPU", forked["uuid"] == card.uuid)
    trial.expect_of_card("the forked child computes correctly", lambda: forked["is_correct"])


@case(seconds=60)
def fork_after_pytorch(trial):
    """NVML's last shutdown closes the device files, and CUDA works in a child that is forked after PyTorch's import."""
    _expect_fork_to_work(trial, trial.host.python_with("torch"))


@case(seconds=120)
def fork_after_vllm(trial):
    """NVML's last shutdown closes the device files, and CUDA works in a child that is forked after vLLM's imports."""
    python = trial.host.engine_directory() / "python"
    _expect_fork_to_work(trial, python, vllm_start.CLI, "vllm.v1.engine.core", vllm_start.WORKER)

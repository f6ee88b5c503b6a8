"""The probe of vLLM's wheels fails only for Triton's compiler or assembler. vLLM, PyTorch and Triton are fakes.

The errors are those of Triton 3.8.0: runtime/build.py, knobs.py, and compiler.py and driver.c in backends/nvidia.
"""

import os
import subprocess
import sys

import pytest

from gpulayer.core.replica.start_errors import start_error
from gpulayer.core.serving.probe import command_for
from tests.integration.daemon import wait_for

TORCH = """
class ones:
    def __init__(self, *shape, device): pass
    def sum(self): return 1
"""
TRITON = """
import inspect, os, subprocess, sys, time
def jit(function):
    inspect.getsourcelines(function)
    return {{(1,): launch}}
def launch():
    open("launched", "w").close()
    {launch}
"""
GCC_FAILS = "raise subprocess.CalledProcessError(1, ['gcc', 'driver.c', '-o', '/tmp/cuda_utils.so'])"
NO_COMPILER = "it cannot compile on that host"
WRONG_ASSEMBLER = "its assembler does not suit the GPU"


def raises(text):
    return f"raise RuntimeError({text!r})"


def prints(text, then):
    return f"print({text!r}, file=sys.stderr, flush=True); {then}"


def probed(directory, launch, vllm="LLM = None", timeout_seconds=None):
    (directory / "bin").mkdir()
    (directory / "bin/python3").symlink_to(sys.executable)
    (directory / "bin/vllm").touch(0o755)
    (directory / "vllm.py").write_text(vllm)
    (directory / "torch.py").write_text(TORCH)
    (directory / "triton.py").write_text(TRITON.format(launch=launch))
    *command, source = command_for("vllm", tests_triton=True)
    if timeout_seconds is not None:
        source = source.replace("SECONDS_MAX = 90", f"SECONDS_MAX = {timeout_seconds}")
    env = {"PATH": os.defpath, "GPULAYER_WEIGHTS": directory}
    return subprocess.run([*command, source], cwd=directory, env=env, capture_output=True, text=True, timeout=60)


@pytest.mark.parametrize(
    ("launch", "fault"),
    [
        (raises("Failed to find C compiler. Please specify via CC environment variable"), NO_COMPILER),
        (prints("driver.c:8:10: fatal error: Python.h: No such file or directory", GCC_FAILS), NO_COMPILER),
        (prints("cuda.h:56:10: fatal error: stdlib.h: No such file or directory", GCC_FAILS), NO_COMPILER),
        (prints("gcc: fatal error: cannot execute 'cc1': execvp: No such file or directory", GCC_FAILS), NO_COMPILER),
        (raises("Cannot find ptxas-blackwell"), WRONG_ASSEMBLER),
        (raises("Triton only support CUDA 10.0 or higher, but got CUDA version: 9.1"), WRONG_ASSEMBLER),
        (
            raises("PTXAS error:\nptxas-blackwell fatal   : Value 'sm_70' is not defined for option 'gpu-name'"),
            WRONG_ASSEMBLER,
        ),
        (prints("LLVM ERROR: PTX version 8.8 does not support target 'sm_110a'.", "os._exit(1)"), WRONG_ASSEMBLER),
        (
            raises("Triton Error [CUDA]: device kernel image is invalid"),
            "the driver is too old for one of its kernels",
        ),
        (
            raises("Triton Error [CUDA]: the provided PTX was compiled with an unsupported toolchain."),
            "the driver is too old for one of its kernels",
        ),
        (
            raises("Triton Error [CUDA]: no kernel image is available for execution on the device"),
            "it lacks a kernel for the GPU",
        ),
    ],
)
def test_a_missing_compiler_or_a_wrong_assembler_is_a_fault_of_the_build(tmp_path, launch, fault):
    done = probed(tmp_path, launch)
    assert done.returncode == 1
    assert start_error((done.stdout + done.stderr).splitlines()).cause.fault.text == fault


@pytest.mark.parametrize(
    "launch",
    [
        "pass",
        raises("libcuda.so.1: cannot open shared object file"),  # a fault of the build in any other step
        raises("Triton Error [CUDA]: out of memory"),
        raises("PTXAS error: `ptxas` failed with error code -9"),
        prints("gcc: fatal error: Killed signal terminated program cc1", GCC_FAILS),
        prints("Failed to find C compiler", "pass"),
        "os.kill(os.getpid(), 9)",
    ],
)
def test_any_other_end_of_the_kernel_lets_the_start_go_on(tmp_path, launch):
    assert probed(tmp_path, launch).returncode == 0
    assert (tmp_path / "launched").exists()


def test_a_compiler_that_hangs_is_ended_and_lets_the_start_go_on(tmp_path):
    hangs = "subprocess.run(['flock', 'lock', 'sleep', '600'])"
    assert probed(tmp_path, hangs, timeout_seconds=1).returncode == 0
    wait_for(lambda: subprocess.run(["flock", "--nonblock", tmp_path / "lock", "true"]).returncode == 0)


def test_an_engine_that_does_not_import_still_fails(tmp_path):
    assert probed(tmp_path, "pass", vllm=raises("no")).returncode == 1
    assert not (tmp_path / "launched").exists()

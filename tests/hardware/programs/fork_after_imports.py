"""fork_after_imports.py VLLM_START [MODULE...]: prepare as vllm_start.py does, await a line, and compute in a fork."""

import ctypes
import multiprocessing
import os
import runpy
import sys
from importlib import import_module

import torch
from news import tell


def device_files():
    paths = {os.path.realpath(f"/proc/self/fd/{each}") for each in os.listdir("/proc/self/fd")}
    return sorted(each.rpartition("/dev/")[2] for each in paths if "/dev/nvidia" in each)


def compute():
    matrix = torch.randint(0, 9, (256, 256)).float()
    is_correct = torch.equal((matrix.cuda() @ matrix.cuda()).cpu(), matrix @ matrix)
    tell("forked", uuid=f"GPU-{torch.cuda.get_device_properties(0).uuid}", is_correct=is_correct)


product = runpy.run_path(sys.argv[1])
for name in sys.argv[2:]:
    import_module(name)
torch.cuda.device_count()  # as vLLM's imports do, it asks NVML
files_before = device_files()
nvml_users = product["_shut_down_nvml"]()
tell(
    "prepared",
    files_before=files_before,
    nvml_users=nvml_users,
    files_after=device_files(),
    is_cuda_initialized=product["_is_cuda_initialized"](),
)

sys.stdin.readline()
for _ in range(nvml_users):
    ctypes.CDLL("libnvidia-ml.so.1").nvmlInit_v2()
child = multiprocessing.get_context("fork").Process(target=compute)
child.start()
child.join()
sys.exit(child.exitcode)

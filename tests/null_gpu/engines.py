"""Install each engine once, through a real daemon, into a store that all simulated hosts then share."""

import fcntl
import os
import subprocess
import sys
import tempfile
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

import pytest

from gpulayer.core.serving.environments import VLLM
from gpulayer.model.trees.weights import key_of
from gpulayer.runtime.host.software import ARCHITECTURE
from tests.cache import CACHE
from tests.integration.daemon import ENDED, Daemon, wait_for
from tests.null_gpu import libraries

STORE = CACHE / "null-gpu/weights"
INSTALL_SECONDS_MAX = 3600
VLLM_WHEELS = f"env://{VLLM}"
CUDA_12_HEADERS = ("nvidia-cuda-runtime-cu12==12.9.79", "nvidia-cuda-nvcc-cu12==12.9.86")


class Installed(NamedTuple):
    reference: str
    directory: Path

    @property
    def python(self):
        return self.directory / "bin/python"

    @property
    def packages(self):
        return next(self.directory.glob("lib/python3*/site-packages"))

    def libraries(self):
        """Return the null GPU, built against this engine's toolkit."""
        of_vllm = [installed(VLLM_WHEELS).packages / "nvidia" / name for name in ("cu13", "nccl")]
        headers = [each / "include" for each in of_vllm]
        if self.reference == VLLM_WHEELS:
            return libraries.build(headers, [each / "lib" for each in of_vllm])
        # conda-forge's llama.cpp brings no headers.
        originals = self.directory / "conda/targets/x86_64-linux/lib"
        is_for_cuda_12 = (originals / "libcudart.so.12").exists()
        return libraries.build(headers, [originals], _headers_of_cuda_12() if is_for_cuda_12 else ())


def installed(reference):
    """Return the engine of an env:// reference. Skips the test if it cannot be installed here."""
    if ARCHITECTURE != "x64":
        pytest.skip("the table is for x86-64")
    directory = STORE / "sets" / key_of(reference)
    with _alone():
        if not directory.with_suffix(".json").exists():
            _install(reference)
    return Installed(reference, directory)


def _headers_of_cuda_12():
    directory = STORE.with_name("cuda-12")
    with _alone():
        if not (directory / "nvidia").exists():
            command = [sys.executable, "-m", "pip", "install", "--quiet", "--target", directory, *CUDA_12_HEADERS]
            if subprocess.run(command).returncode:
                pytest.skip("CUDA 12's headers cannot be installed here")
    return [directory / "nvidia" / name / "include" for name in ("cuda_runtime", "cuda_nvcc")]


@contextmanager
def _alone():
    STORE.mkdir(parents=True, exist_ok=True)
    with open(STORE.with_name("lock"), "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


def _install(reference):
    with tempfile.TemporaryDirectory() as home:
        node = Daemon(Path(home))
        node.env.pop("CONDA_CHANNEL_ALIAS", None)
        node.data_dir.mkdir(mode=0o700)
        os.symlink(STORE, node.data_dir / "weights")
        try:
            job = node.start().batch(["true"], weights=[reference], retries=0)
            with suppress(AssertionError):
                wait_for(lambda: node.job(job)["state"] in ENDED, INSTALL_SECONDS_MAX)
            status = node.job(job)
            (node.data_dir / "weights").unlink()  # so that the node's end leaves the store alone
        finally:
            node.end()
    if status["state"] != "succeeded":
        pytest.skip(f"{reference} cannot be installed here: {status['replicas'][0]['reason']}")

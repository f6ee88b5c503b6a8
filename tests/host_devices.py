"""Hide this host's GPUs from the tests, and from every process that they start. tests/fakes provides others."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from gpulayer.runtime.accelerators.host_root import ROOT_VARIABLE

DRIVER_LIBRARIES = ("libnvidia-ml.so*", "libcuda.so*", "libamdhip64.so*")
# It has no /sys, /proc or /dev.
EMPTY_ROOT = str(Path(__file__).with_name("fakes"))
ORIGINAL = {name: os.environ.get(name, "") for name in (ROOT_VARIABLE, "LD_LIBRARY_PATH")}


def hide():
    os.environ[ROOT_VARIABLE] = EMPTY_ROOT
    directories = re.split("[:;]", os.environ.pop("LD_LIBRARY_PATH", ""))
    if kept := [each for each in directories if each and not _has_driver(Path(each))]:
        os.environ["LD_LIBRARY_PATH"] = ":".join(kept)
    for name in list(os.environ):
        if name.endswith("_VISIBLE_DEVICES"):
            del os.environ[name]


def reveal(monkeypatch):
    for name, value in ORIGINAL.items():
        monkeypatch.setenv(name, value)


@pytest.fixture
def without_installed_driver():
    """Skip a test in which the loader must not find NVML. No variable hides it in the system's directories."""
    command = [sys.executable, "-I", "-S", "-c", "import ctypes; ctypes.CDLL('libnvidia-ml.so.1')"]
    if subprocess.run(command, env={}, capture_output=True, timeout=60).returncode == 0:
        pytest.skip("needs a host without NVIDIA's driver")


def _has_driver(directory):
    return os.access(directory, os.R_OK) and any(any(directory.glob(pattern)) for pattern in DRIVER_LIBRARIES)

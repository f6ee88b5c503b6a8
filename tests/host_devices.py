"""Hide this host's GPUs from the tests, and from every process that they start. tests/fakes provides others."""

import os
import re
import subprocess
import sys
from functools import cache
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


def require_absent(library):
    """Skip a test that needs the loader not to find a library. No variable hides one in the system's directories."""
    if _is_installed(library):
        pytest.skip(f"needs a host without {library}")


def _has_driver(directory):
    return os.access(directory, os.R_OK) and any(any(directory.glob(pattern)) for pattern in DRIVER_LIBRARIES)


@cache
def _is_installed(library):
    command = [sys.executable, "-I", "-S", "-c", f"import ctypes; ctypes.CDLL({library!r})"]
    return subprocess.run(command, env={}, capture_output=True, timeout=60).returncode == 0

"""Find the directory below which the GPU drivers' files in /sys, /proc and /dev are read."""

import os
from pathlib import Path

# Tests point this variable at a directory with fake ones.
ROOT_VARIABLE = "GPULAYER_TEST_HOST_ROOT"


def host_root(root: str | None = None) -> Path:
    return Path(root or os.environ.get(ROOT_VARIABLE) or "/")

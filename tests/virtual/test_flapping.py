"""A service outlives a host whose link keeps flapping, and the cluster names that host."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.forking.process import lend_server


@pytest.mark.parametrize("times", [12, pytest.param(100, marks=pytest.mark.full)])
def test_a_service_outlives_a_flapping_host(times):
    command = [sys.executable, "-m", "tests.virtual.flapping", str(times)]
    env = os.environ | lend_server()
    done = subprocess.run(command, cwd=Path(__file__).parents[2], env=env, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr[-3000:]

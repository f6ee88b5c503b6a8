"""A test that runs wild stays within tests/bounds.py."""

import subprocess
import sys

import pytest

from tests import bounds
from tests.integration.daemon import all_pids, read

# Each stops by itself a little beyond the bound.
FORKS = f"""
import os, time
count = 0
try:
    while count < {bounds.PROCESSES_MAX + 10}:
        os.posix_spawnp("sleep", ["sleep", "61.25"], os.environ)
        count += 1
except BlockingIOError:
    print("refused")
"""
RESERVES = f"import mmap; mmap.mmap(-1, {bounds.MEMORY_BYTES_MAX + 1}, flags=mmap.MAP_PRIVATE)"


def run(*command):
    done = subprocess.run([*bounds.COMMAND, *command], capture_output=True, text=True, timeout=120)
    if done.returncode == bounds.UNAVAILABLE:
        pytest.skip(done.stderr)
    return done


def test_a_bounded_command_sees_only_its_own_processes_and_leaves_none():
    done = run("sh", "-c", "setsid sleep 62.25 & cd /proc; echo [0-9]*; exit 3")
    assert (done.returncode, done.stdout) == (3, "1 2 3\n")
    assert not [pid for pid in all_pids() if read(f"/proc/{pid}/cmdline") == b"sleep\x0062.25\x00"]


def test_a_bounded_command_gets_no_memory_beyond_the_bound():
    assert "Cannot allocate memory" in run(sys.executable, "-c", RESERVES).stderr


@pytest.mark.full
def test_a_bounded_command_gets_no_process_beyond_the_bound():
    assert run(sys.executable, "-c", FORKS).stdout == "refused\n"

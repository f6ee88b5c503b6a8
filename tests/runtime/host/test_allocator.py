"""The memory of large blocks returns to the kernel."""

import platform
import subprocess
import sys

import pytest

PROGRAM = """
import sys
from gpulayer.runtime.host.allocator import return_large_blocks

def resident_mib():
    return int(open("/proc/self/statm").read().split()[1]) // 256

if sys.argv[1] == "tuned":
    return_large_blocks()
first = b"x" * 2**24
del first
before = resident_mib()
blocks = [b"x" * size for _ in range(8) for size in (2**23, 2**18)]
del blocks[::2]
print(resident_mib() - before)
"""


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="needs glibc")
def test_large_blocks_that_are_freed_between_small_ones_leave_the_process():
    plain, tuned = (int(subprocess.check_output([sys.executable, "-c", PROGRAM, how])) for how in ("plain", "tuned"))
    assert tuned < 16 < 48 < plain

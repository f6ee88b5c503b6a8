"""Linux constants and system calls that some Python builds lack.

conda-forge builds Python against old kernel headers, so these names are missing from its standard library even though
the running kernel has them. The numbers are the same on all architectures that GPUs are used with.
"""

import ctypes
import functools
import os
import time
from typing import Any

CLOCK_BOOTTIME = 7
F_OFD_GETLK = 36
F_OFD_SETLK = 37
F_SETPIPE_SZ = 1031
F_GETPIPE_SZ = 1032
O_PATH = 0o10000000
TCP_USER_TIMEOUT = 18

_SYS_PIDFD_SEND_SIGNAL = 424
_SYS_PIDFD_OPEN = 434
_LIBC = ctypes.CDLL(None, use_errno=True)

# The C module behind `signal`, which takes and returns plain numbers. The conversions to enums raise exceptions
# internally, and so copy dozens of memory pages in a forked process.
raw_signal: Any = __import__("_signal")


@functools.cache
def boot_id() -> str:
    with open("/proc/sys/kernel/random/boot_id") as file:
        return file.read().strip()


def boot_time() -> float:
    """Return the seconds since boot, including time spent suspended."""
    return time.clock_gettime(CLOCK_BOOTTIME)


def pidfd_open(pid: int) -> int:
    """Return a close-on-exec descriptor for a process. Raises OSError, with ENOSYS before Linux 5.3."""
    return syscall(_SYS_PIDFD_OPEN, pid, 0)


def pidfd_send_signal(pidfd: int, signal_number: int) -> None:
    syscall(_SYS_PIDFD_SEND_SIGNAL, pidfd, signal_number, 0, 0)


def memfd_create(name: bytes) -> int:
    """Return a descriptor for a file in memory, which stays open across exec."""
    if (fd := int(_LIBC.memfd_create(name, 0))) < 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
    return fd


def syscall(*arguments: int) -> int:
    """Raises OSError."""
    result: int = _LIBC.syscall(*map(ctypes.c_long, arguments))
    if result < 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
    return result

"""Make the C library return large freed blocks to the kernel.

After glibc has freed a large block, it serves later ones of that size from its heaps, which rarely shrink. Each
snapshot is such a block, and each thread has its own heap. Fixed thresholds turn that adaptation off (mallopt(3)).
"""

import ctypes

_M_TRIM_THRESHOLD = -1
_M_MMAP_THRESHOLD = -3
# Larger than the buffers of sockets, for which a new mapping each time would be slow.
MAPPED_BYTES_MIN = 1024 * 1024


def return_large_blocks() -> None:
    """Do nothing with a C library that lacks mallopt, such as musl."""
    if mallopt := getattr(ctypes.CDLL(None), "mallopt", None):
        mallopt(_M_MMAP_THRESHOLD, MAPPED_BYTES_MIN)
        mallopt(_M_TRIM_THRESHOLD, 2 * MAPPED_BYTES_MIN)

"""Inspect and empty the page cache of a file."""

import ctypes
import mmap
import os

_LIBC = ctypes.CDLL(None, use_errno=True)


def cached_part(path):
    """Return the part of a file that is in the page cache, from 0 to 1, without reading any of it."""
    with open(path, "rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY) as mapped:
        pages = (ctypes.c_ubyte * -(-len(mapped) // mmap.PAGESIZE))()
        address = ctypes.addressof(ctypes.c_char.from_buffer(mapped))
        assert _LIBC.mincore(ctypes.c_void_p(address), ctypes.c_size_t(len(mapped)), pages) == 0, ctypes.get_errno()
    return 1 - bytes(pages).count(0) / len(pages)


def evict(path):
    """Drop a file from the page cache. Return False if its file system keeps it there, as a tmpfs does."""
    with open(path, "rb") as file:
        os.fsync(file.fileno())
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
    return cached_part(path) < 0.1

"""Read weights into the page cache while their engine is not reading yet. core/weights/warming.py has the rules.

This is only a head start: an engine reads whatever is missing, so every failure is ignored.
"""

import ctypes
import mmap
import os
import time
from collections.abc import Iterable
from pathlib import Path

import structlog
import trio

from gpulayer.core.weights.warming import Memory, is_read_at_start, readable_bytes
from gpulayer.model.trees.weights import key_of
from gpulayer.runtime.host.detect import detect_host
from gpulayer.runtime.host.load import memory_figures
from gpulayer.runtime.watch import Watch
from gpulayer.runtime.weights.store import WeightStore

log = structlog.get_logger()

# Further sets are left to their engines.
WAITING_MAX = 8
PIECE_BYTES = 16 * 2**20
_READ_BYTES = 2**20
_LIBC = ctypes.CDLL(None)


class WeightWarmer:
    """Reads one set at a time, because a disk is fastest that way, and the first model is then ready first."""

    def __init__(self, store: WeightStore) -> None:
        self._store = store
        self._waiting: Watch[tuple[str, ...]] = Watch(())
        """The keys of the sets. The first is being read."""
        self._limit_bytes = 0

    def want(self, references: Iterable[str]) -> None:
        sets = self._store.sets
        keys = (key for key in map(key_of, references) if key in sets and is_read_at_start(sets[key].manifest))
        self._waiting.set(tuple(dict.fromkeys((*self._waiting.value, *keys)))[:WAITING_MAX])

    async def run(self) -> None:
        while True:
            key, *_ = await self._waiting.wait_for(bool)
            try:
                await trio.to_thread.run_sync(self._read_set, key, abandon_on_cancel=True)
            except (OSError, ValueError) as error:  # mmap raises the second for a file that has shrunk
                log.debug("weights.not_warmed", key=key, reason=str(error))
            self._waiting.set(self._waiting.value[1:])

    def _read_set(self, key: str) -> None:
        if (stored := self._store.sets.get(key)) is None:
            return
        began = time.monotonic()
        allowed = readable_bytes(self._memory())
        done = 0
        # Engines read the parts of a model in the order of their names.
        for path in sorted(file.path for file in stored.manifest.files):
            done += read_ahead(self._store.directory(key) / path, allowed - done)
        if done >= PIECE_BYTES:
            seconds = round(time.monotonic() - began, 2)
            log.info("weights.warmed", weights=stored.manifest.reference, bytes=done, seconds=seconds)

    def _memory(self) -> Memory:
        self._limit_bytes = self._limit_bytes or detect_host(self._store.root).memory_mib * 2**20
        figures = memory_figures()
        total, free, inactive = (figures.get(name, 0) for name in ("MemTotal", "MemFree", "Inactive(file)"))
        return Memory(total=total, free=free, inactive_files=inactive, limit=self._limit_bytes)


def read_ahead(path: Path, bytes_max: int) -> int:
    """Read the pieces of a file that are not in the page cache, and return their size. Blocks; raises OSError."""
    done = 0
    buffer = bytearray(_READ_BYTES)
    with open(path, "rb", buffering=0) as file:
        size = os.fstat(file.fileno()).st_size
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_SEQUENTIAL)
        for start in range(0, size, PIECE_BYTES):
            trio.from_thread.check_cancelled()
            length = min(PIECE_BYTES, size - start)
            if done + length > bytes_max:
                break
            if not _is_cached(file.fileno(), start, length):
                # The advice WILLNEED would not do: the kernel cuts it to one read-ahead window.
                offsets = range(start, start + length, _READ_BYTES)
                done += sum(os.preadv(file.fileno(), [buffer], offset) for offset in offsets)
    return done


def _is_cached(fd: int, start: int, length: int) -> bool:
    """Ask without reading. A read that must not block would start the disk, and sometimes succeed."""
    pages = (ctypes.c_ubyte * -(-length // mmap.PAGESIZE))()
    # ctypes gives the address only of a writable buffer.
    with mmap.mmap(fd, length, offset=start, access=mmap.ACCESS_COPY) as mapped:
        address = ctypes.addressof(ctypes.c_char.from_buffer(mapped))
        has_failed = _LIBC.mincore(ctypes.c_void_p(address), ctypes.c_size_t(length), pages)
    return not has_failed and 0 not in bytes(pages)

"""Persist a node's last known devices, so that a device that disappears during a restart is reported as missing.

Only nodes without the Raft log need this file. It is a hint; the driver's list takes precedence. An unreadable file
counts as empty.
"""

import os
from collections.abc import Callable, Iterable
from pathlib import Path

import structlog
import trio
from msgspec import Struct
from msgspec.structs import replace

from gpulayer.files.atomic import atomic_write
from gpulayer.model.nodes.node import Accelerator
from gpulayer.runtime.ticks import next_tick
from gpulayer.wire.codec import DecodeError, decode, encode

log = structlog.get_logger()

FILE_NAME = "devices.last"
# Ten times the size of several hundred devices.
FILE_BYTES_MAX = 1024 * 1024
# Limits the fsyncs that a flapping device causes.
POLL_SECONDS = 10.0


class _Kept(Struct, frozen=True, kw_only=True):
    devices: tuple[Accelerator, ...] = ()


class KnownDevices:
    """The stored device list, which `run` keeps up to date."""

    def __init__(self, data_dir: Path) -> None:
        self._path = data_dir / FILE_NAME
        self._kept = _read(self._path)

    @property
    def accelerators(self) -> tuple[Accelerator, ...]:
        return self._kept.devices

    async def run(self, now: Callable[[], tuple[Accelerator, ...]]) -> None:
        """Store the result of `now()` periodically, until cancelled."""
        while True:
            await self.keep(now())
            await next_tick(POLL_SECONDS)

    async def keep(self, devices: Iterable[Accelerator]) -> None:
        """Durably store the devices if they have changed. A failure is logged, and the next call retries."""
        found = _Kept(devices=tuple(map(_without_foreign_use, devices)))
        if found == self._kept:
            return
        try:
            await trio.to_thread.run_sync(atomic_write, self._path, encode(found), abandon_on_cancel=True)
            self._kept = found
        except OSError as error:
            log.warning("devices.not_kept", path=str(self._path), reason=error.strerror or str(error))


def _without_foreign_use(device: Accelerator) -> Accelerator:
    """Return the device without its foreign usage, which is detected again after a restart."""
    return replace(device, foreign="", foreign_milli=0, desktop_mib=0, notebook_mib=0)


def _read(path: Path) -> _Kept:
    try:
        with open(path, "rb") as file:
            if os.fstat(file.fileno()).st_size > FILE_BYTES_MAX:
                raise DecodeError(f"larger than {FILE_BYTES_MAX} bytes")
            return decode(_Kept, file.read())
    except FileNotFoundError:
        return _Kept()
    except (OSError, DecodeError) as error:
        log.warning("devices.forgotten", path=str(path), reason=str(error))
        return _Kept()

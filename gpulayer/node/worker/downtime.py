"""Find out for how long this host was off, so that its jobs are not charged for that time.

The file `boot.json` has the id of the boot in which the daemon last ran. While jobs hold GPUs here, its modification
time is renewed every minute. A daemon that finds another boot's id knows that no job has run since that time, or since
the last thing that a shim has written. core/cluster/scheduling/refunds.py has the refund.
"""

import os
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path

import msgspec
import trio
from msgspec import Struct

from gpulayer.core.replica.messages import Order
from gpulayer.files.atomic import atomic_write
from gpulayer.model.ids import AttemptId
from gpulayer.model.nodes.node import Downtime
from gpulayer.runtime.process.sandbox.sandboxes import Sandboxes
from gpulayer.runtime.ticks import next_tick
from gpulayer.shim import linux

FILE_NAME = "boot.json"
# A job gets at most this much more back than it should.
RENEW_SECONDS = 60.0
_BYTES_MAX = 4096


class _Boot(Struct, frozen=True, kw_only=True):
    id: str
    downtime: Downtime | None = None
    """The time before this boot. It is stored because the daemon may restart before it has reached a leader."""


def find_downtime(data_dir: Path, sandboxes: Sandboxes, orders: Iterable[Order]) -> Downtime | None:
    """Record this boot, and return the downtime before it if jobs held GPUs then. Call it before any job starts."""
    path = data_dir / FILE_NAME
    this_boot = linux.boot_id()
    last = _read(path)
    if last is not None and last.id == this_boot:
        return last.downtime

    downtime = None
    holders = [order.assignment.id for order in orders if order.assignment.devices]
    if last is not None and holders:
        records = [path, *(each for attempt in holders for each in _written_by_shim(sandboxes, attempt))]
        downtime = Downtime(since_utc=max(map(_changed_at_utc, records)), until_utc=time.time(), next_boot=this_boot)
    with suppress(OSError):  # a full disk must not stop supervision (P10)
        atomic_write(path, msgspec.json.encode(_Boot(id=this_boot, downtime=downtime)))
    return downtime


async def record_uptime(data_dir: Path, orders: Callable[[], Mapping[AttemptId, Order]]) -> None:
    while True:
        await next_tick(RENEW_SECONDS)
        if any(order.assignment.devices for order in orders().values()):
            now_utc = time.time()
            with suppress(OSError):
                await trio.to_thread.run_sync(os.utime, data_dir / FILE_NAME, (now_utc, now_utc))


def _read(path: Path) -> _Boot | None:
    try:
        with open(path, "rb") as file:
            return msgspec.json.decode(file.read(_BYTES_MAX), type=_Boot)
    except OSError, ValueError, RecursionError, msgspec.DecodeError:
        return None


def _written_by_shim(sandboxes: Sandboxes, attempt: AttemptId) -> Iterator[Path]:
    """Yield an attempt's logs and the notes of its runs. A shim writes them also while the daemon is down."""
    for directory in (sandboxes.logs(attempt), sandboxes.path(attempt) / "runs"):
        with suppress(OSError):
            yield from directory.iterdir()


def _changed_at_utc(path: Path) -> float:
    try:
        return path.lstat().st_mtime
    except OSError:
        return 0.0

"""Durably store a node's assignments, the node registry, and the newest leader stamp that it has accepted.

All functions block; node/worker/orders.py calls them in a thread, one at a time. The file contains:

    two identical 4 KiB blocks with the newest (generation, term)          rarely overwritten, in place
    checksummed records: all assignments, then changes                     appended, one sync each
    zeros: reserved space, so that a withdrawal fits even on a full disk

The file is rewritten atomically when the changes outgrow the assignments.

Reading stops at the first damaged record, which is either an unacknowledged torn write or a loss of assignments from
the current term. Both are safe: a restarted node starts nothing until the leader has resent all of its assignments, and
a term has only one leader. Fencing of older leaders (P4) needs only the term, which is stored in both blocks and in the
records. The store refuses to open only if all three copies are unreadable.
"""

import errno
import os
import stat
import struct
import zlib
from collections.abc import Mapping
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path

from msgspec import Struct
from msgspec.structs import replace

from gpulayer.core.orders.changes import bytes_of
from gpulayer.core.orders.messages import BEFORE_ALL, OrderStamp, ReceivedOrders
from gpulayer.core.replica.messages import Order
from gpulayer.files.atomic import replacing, sync_directory
from gpulayer.model.errors import StorageFailed
from gpulayer.model.ids import AttemptId, NodeId
from gpulayer.runtime.failpoints import failpoint
from gpulayer.wire.codec import BYTES_MAX, DecodeError, EncodeError, decode, encode

FILE_NAME = "orders"
BLOCK_BYTES = 4096
# Room for several hundred withdrawals on a full disk.
RESERVE_BYTES = 256 * 1024
# Rewriting the file gains nothing below this size.
CHANGES_BYTES_MIN = 64 * 1024
# Tens of thousands of assignments, or dozens with the largest environment.
FILE_BYTES_MAX = 256 * 1024 * 1024
# A record is decoded in one piece, within the codec's size limit.
RECORD_BYTES = 4 * 1024 * 1024

_MAGIC = b"gpulayer orders 1"
_BLOCK = struct.Struct(f">{len(_MAGIC)}sQQ")
_CRC = struct.Struct(">I")
_HEAD = struct.Struct(">II")
RECORDS_AT = 2 * BLOCK_BYTES
_DAMAGE_HINT = (
    "check that the cluster's current leader is the intended one, then move the file away; the node will follow "
    "that leader"
)


class OrdersRecord(Struct, frozen=True, kw_only=True):
    """One record. If `is_whole`, `changed` replaces all earlier assignments."""

    stamp: OrderStamp
    is_whole: bool
    changed: tuple[Order, ...] = ()
    gone: tuple[AttemptId, ...] = ()
    registry: tuple[NodeId, ...] | None = None
    """None if unchanged."""
    continues: bool = False
    """Whether it continues a full set that did not fit in the previous record."""


class Recovered(Struct, frozen=True, kw_only=True):
    heard: ReceivedOrders | None
    """None if nothing was ever stored."""
    warnings: tuple[str, ...] = ()


@dataclass(slots=True)
class _File:
    fd: int
    end: int
    """The offset after the last record."""
    size: int
    whole_bytes: int
    """The size of the records that hold the full set; changes follow them."""

    @property
    def changes_bytes(self) -> int:
        return self.end - RECORDS_AT - self.whole_bytes


class OrderStore:
    """An open assignment store; see `open_order_store`."""

    def __init__(self, path: Path, heard: ReceivedOrders | None, file: _File | None) -> None:
        """`file` is the file to append to, or None if the next write must rewrite it."""
        self.path = path
        self._file = file
        """None if the file may not match this object, as after a failed write."""
        self._stamp = heard.stamp if heard is not None else BEFORE_ALL
        self._orders: dict[AttemptId, Order] = {o.assignment.id: o for o in heard.orders} if heard is not None else {}
        self._registry = heard.registry if heard is not None else ()

    def persist(self, heard: ReceivedOrders) -> None:
        """Durably store the changes since the last call, with one sync. Raises StorageFailed, which may be retried."""
        assert heard.is_whole
        assert heard.stamp >= self._stamp, "the stamp never decreases"
        orders = {order.assignment.id: order for order in heard.orders}
        try:
            if self._file is None or not self._append(self._file, heard, orders):
                self._rewrite(heard, orders)
        except OSError as error:
            self.close()
            code = "disk_full" if error.errno in (errno.ENOSPC, errno.EDQUOT) else None
            raise StorageFailed(
                f"cannot store this node's assignments in {self.path}: {error.strerror or error}",
                hint="free up space or check the disk; until then, this node starts and stops no replicas",
                code=code,
            ) from error
        except EncodeError as error:
            raise StorageFailed(f"cannot store this node's assignments in {self.path}: {error}") from error
        self._stamp, self._orders, self._registry = heard.stamp, orders, heard.registry

    def close(self) -> None:
        if self._file is not None:
            os.close(self._file.fd)
            self._file = None

    def _append(self, file: _File, heard: ReceivedOrders, orders: Mapping[AttemptId, Order]) -> bool:
        """Append the changes. Return False if the caller must rewrite the file instead."""
        changed = tuple(order for id, order in orders.items() if self._orders.get(id) != order)
        gone = tuple(id for id in self._orders if id not in orders)
        registry = heard.registry if heard.registry != self._registry else None
        data = _records(heard.stamp, changed, gone=gone, registry=registry, is_whole=False)
        if file.changes_bytes + len(data) > max(CHANGES_BYTES_MIN, file.whole_bytes):
            # If there is no room for a second file, keep appending into the reserve.
            with suppress(OSError):
                self._rewrite(heard, orders)
            if self._file is not file:
                return self._file is not None
        if file.end + len(data) > file.size:
            file.size = _reserve(file.fd, file.end + len(data) + RESERVE_BYTES)
        if (heard.stamp.generation, heard.stamp.term) != (self._stamp.generation, self._stamp.term):
            # Write both blocks before the record, so that any state left by a power failure holds a received term.
            _write_blocks(file.fd, heard.stamp)
            failpoint("orders.after_term")
        _write_all(file.fd, data, file.end)
        failpoint("orders.before_sync")
        os.fdatasync(file.fd)
        file.end += len(data)
        return True

    def _rewrite(self, heard: ReceivedOrders, orders: Mapping[AttemptId, Order]) -> None:
        """Rewrite the file atomically. If the directory sync fails, no file is left open for appending."""
        data = _records(heard.stamp, tuple(orders.values()), registry=heard.registry, is_whole=True)
        with ExitStack() as on_failure:
            with replacing(self.path) as file:
                fd = os.dup(file.fileno())
                on_failure.callback(os.close, fd)
                size = _reserve(fd, RECORDS_AT + len(data) + RESERVE_BYTES)
                _write_blocks(fd, heard.stamp)
                _write_all(fd, data, RECORDS_AT)
                failpoint("orders.before_replace")
            self.close()
            sync_directory(self.path.parent)
            on_failure.pop_all()
        self._file = _File(fd=fd, end=RECORDS_AT + len(data), size=size, whole_bytes=len(data))


def open_order_store(directory: Path) -> tuple[OrderStore, Recovered]:
    """Read the store in a data directory. Raises StorageFailed if it is unreadable or has no valid term."""
    path = directory / FILE_NAME
    try:
        data = _content(path)
    except OSError as error:
        raise StorageFailed(
            f"cannot read {path}: {error.strerror or error}", hint="check the disk and the file's owner"
        ) from error
    if data is None:
        return OrderStore(path, None, None), Recovered(heard=None)
    blocks = [_read_block(data[at : at + BLOCK_BYTES]) for at in (0, BLOCK_BYTES)]
    read = _read_records(data)
    stamps = [stamp for stamp in (*blocks, read.heard.stamp if read.heard is not None else None) if stamp is not None]
    if not stamps:
        raise StorageFailed(
            f"{path} is damaged: it has no readable term, so this node cannot recognize a stale leader",
            hint=_DAMAGE_HINT,
        )
    warnings = [f"{path}: {read.trouble}"] if read.trouble else []
    warnings += [f"{path}: block {number} is damaged" for number, stamp in enumerate(blocks) if stamp is None]
    heard = read.heard
    newest = max(stamps)
    if heard is None or (heard.stamp.generation, heard.stamp.term) < (newest.generation, newest.term):
        warnings.append(f"{path}: no assignments of term {newest.term} are readable; requesting them from the leader")
        # An older term's assignments still describe the running replicas, until the leader responds.
        heard = replace(heard or ReceivedOrders(stamp=newest), stamp=newest, is_whole=False)
    file: _File | None = None
    if not warnings:
        fd = os.open(path, os.O_RDWR | os.O_NOFOLLOW | os.O_CLOEXEC)
        file = _File(fd=fd, end=read.end, size=len(data), whole_bytes=read.whole_bytes)
    return OrderStore(path, heard, file), Recovered(heard=heard, warnings=tuple(warnings))


def _content(path: Path) -> bytes | None:
    try:
        fd = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_CLOEXEC)
    except FileNotFoundError:
        return None
    with open(fd, "rb") as file:
        found = os.fstat(file.fileno())
        if not stat.S_ISREG(found.st_mode) or found.st_size > FILE_BYTES_MAX:
            raise OSError(f"not a regular file, or larger than {FILE_BYTES_MAX // 2**20} MiB")
        return file.read()


def _read_block(data: bytes) -> OrderStamp | None:
    """Return the lowest stamp of the block's term, or None if the block is damaged."""
    if len(data) < _BLOCK.size + _CRC.size:
        return None
    magic, generation, term = _BLOCK.unpack_from(data)
    (crc,) = _CRC.unpack_from(data, _BLOCK.size)
    if magic != _MAGIC or crc != zlib.crc32(data[: _BLOCK.size]):
        return None
    return OrderStamp(generation, term, 0)


@dataclass(slots=True)
class _Read:
    """The state built from the records before the first damaged one, and a description of the damage."""

    heard: ReceivedOrders | None = None
    end: int = RECORDS_AT
    whole_bytes: int = 0
    trouble: str = ""


def _read_records(data: bytes) -> _Read:
    read = _Read()
    orders: dict[AttemptId, Order] = {}
    while read.end + _HEAD.size <= len(data):
        length, crc = _HEAD.unpack_from(data, read.end)
        if length == 0:
            break
        content = data[read.end + _HEAD.size : read.end + _HEAD.size + length]
        if length > BYTES_MAX or len(content) < length or crc != zlib.crc32(content):
            break
        try:
            record: OrdersRecord = decode(OrdersRecord, content)
        except DecodeError as error:
            read.trouble = f"the record at byte {read.end} is damaged or from another version: {error}"
            break
        if read.heard is None and not record.is_whole:
            read.trouble = "the first record is not a full set of assignments"
            break
        _take(read, record, orders)
        read.end += _HEAD.size + length
        if record.is_whole or record.continues:
            read.whole_bytes = read.end - RECORDS_AT
    if not read.trouble and data.count(0, read.end) != len(data) - read.end:
        read.trouble = f"ignoring an incomplete or damaged last record at byte {read.end}"
    if read.heard is not None:
        read.heard = replace(read.heard, orders=tuple(orders.values()))
    return read


def _take(read: _Read, record: OrdersRecord, orders: dict[AttemptId, Order]) -> None:
    if record.is_whole:
        orders.clear()
    for id in record.gone:
        orders.pop(id, None)
    orders |= {order.assignment.id: order for order in record.changed}
    before = read.heard.registry if read.heard is not None else ()
    registry = record.registry if record.registry is not None else before
    read.heard = ReceivedOrders(stamp=record.stamp, registry=registry)


def _block(stamp: OrderStamp) -> bytes:
    data = _BLOCK.pack(_MAGIC, stamp.generation, stamp.term)
    return data + _CRC.pack(zlib.crc32(data))


def _records(
    stamp: OrderStamp,
    changed: tuple[Order, ...],
    *,
    gone: tuple[AttemptId, ...] = (),
    registry: tuple[NodeId, ...] | None,
    is_whole: bool,
) -> bytes:
    """Encode the assignments in as many records as needed."""
    groups: list[list[Order]] = [[]]
    size = 0
    for order in changed:
        if size > RECORD_BYTES:
            groups.append([])
            size = 0
        groups[-1].append(order)
        size += bytes_of(order)
    first, *others = (tuple(group) for group in groups)
    records = [OrdersRecord(stamp=stamp, is_whole=is_whole, changed=first, gone=gone, registry=registry)]
    records += [OrdersRecord(stamp=stamp, is_whole=False, changed=group, continues=is_whole) for group in others]
    return b"".join(map(_framed, records))


def _framed(record: OrdersRecord) -> bytes:
    content = encode(record)
    return _HEAD.pack(len(content), zlib.crc32(content)) + content


def _write_blocks(fd: int, stamp: OrderStamp) -> None:
    for at in (0, BLOCK_BYTES):
        _write_all(fd, _block(stamp), at)


def _reserve(fd: int, size: int) -> int:
    os.ftruncate(fd, size)
    if hasattr(os, "posix_fallocate"):  # without it, no space is reserved
        os.posix_fallocate(fd, 0, size)
    return size


def _write_all(fd: int, data: bytes, at: int) -> None:
    view = memoryview(data)
    while view:
        written = os.pwrite(fd, view, at)
        view = view[written:]
        at = at + written

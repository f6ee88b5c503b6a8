"""Read and write runs/NNNNNN, the durable record of one run.

The first half, the marker, is durable before the command is executed. The second half, the exit note, is durable before
the exit is reported. The whole file is preallocated, so a full disk cannot lose the exit.

A marker with no exit note and no live process means that the shim or the host died during the run. A file with no
marker belongs to a run that was never executed, usually the next one, prepared in advance.
"""

import errno
import json
import os
from typing import Any, NamedTuple, TypeAlias

Json: TypeAlias = dict[str, Any]

# One file system block, so writing the exit note allocates nothing, except on copy-on-write file systems.
HALF_BYTES = 4096
RUNS_KEPT = 20

compact_json = json.JSONEncoder(separators=(",", ":")).encode


class RunRecord(NamedTuple):
    run: int
    marker: Json
    exit: Json | None


def prepare(runs_fd: int, run: int, marker: Json | None = None) -> int:
    """Durably create a run's file. Doing so before its marker is known saves a restart one sync. Cleans up on error."""
    name = _name(run)
    fd = os.open(name, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600, dir_fd=runs_fd)
    try:
        _reserve(fd)
        if marker is not None:
            _write_at(fd, _half(marker), 0)
        os.fsync(fd)
        os.fsync(runs_fd)
    except BaseException:
        discard(runs_fd, run, fd)
        raise
    return fd


def create(runs_fd: int, run: int, marker: Json, prepared_fd: int | None = None) -> int:
    """Durably write a run's marker, and return the file's descriptor. Cleans up on OSError.

    Takes ownership of `prepared_fd`, the result of `prepare` for this run.
    """
    if prepared_fd is not None and not _is_in_place(runs_fd, run, prepared_fd):
        os.close(prepared_fd)  # the file was deleted
        prepared_fd = None
    if prepared_fd is None:
        return prepare(runs_fd, run, marker)
    try:
        _write_at(prepared_fd, _half(marker), 0)
        os.fdatasync(prepared_fd)
    except BaseException:
        discard(runs_fd, run, prepared_fd)
        raise
    return prepared_fd


def discard(runs_fd: int, run: int, fd: int) -> None:
    """Close and delete a file that has no marker."""
    os.close(fd)
    try:
        os.unlink(_name(run), dir_fd=runs_fd)
    except OSError:
        pass  # a file without a marker is ignored anyway


def _is_in_place(runs_fd: int, run: int, fd: int) -> bool:
    try:
        return os.path.samestat(os.stat(_name(run), dir_fd=runs_fd), os.fstat(fd))
    except OSError:
        return False


def amend_marker(fd: int, marker: Json) -> None:
    """Add the pid and start time after the fork. Not synced, because the original marker is durable."""
    _write_at(fd, _half(marker), 0)


def write_exit(fd: int, note: Json) -> None:
    _write_at(fd, _half(note), HALF_BYTES)
    os.fdatasync(fd)


def read(path: str) -> RunRecord | None:
    """Read one run's file. Return None if it is missing or has no marker."""
    try:
        with open(path, "rb") as file:
            content = file.read(2 * HALF_BYTES)
    except OSError:
        return None
    marker = parse(content[:HALF_BYTES])
    name = os.path.basename(path)
    if marker is None or not name.isdigit():
        return None
    return RunRecord(run=int(name), marker=marker, exit=parse(content[HALF_BYTES:]))


def read_all(runs_directory: str) -> list[RunRecord]:
    """Return the recorded runs, oldest first."""
    records = (read(os.path.join(runs_directory, _name(run))) for run in numbers(runs_directory))
    return [record for record in records if record is not None]


def numbers(runs_directory: str | int) -> list[int]:
    """Return the sorted run numbers of all files, including those without a marker."""
    try:
        return sorted(int(name) for name in os.listdir(runs_directory) if name.isdigit())
    except OSError:
        return []


def drop_unmarked(runs_fd: int) -> None:
    """Delete the files that an earlier shim prepared but never used."""
    for run in numbers(runs_fd):
        if read(f"/proc/self/fd/{runs_fd}/{_name(run)}") is None:
            os.unlink(_name(run), dir_fd=runs_fd)


def prune(runs_fd: int, keep: int = RUNS_KEPT) -> None:
    for run in numbers(runs_fd)[: -keep or None]:
        try:
            os.unlink(_name(run), dir_fd=runs_fd)
        except OSError:
            return  # the next run retries


def _name(run: int) -> str:
    return f"{run:06d}"


def _half(content: Json) -> bytes:
    encoded = compact_json(content).encode()
    if len(encoded) >= HALF_BYTES:
        raise ValueError(f"the run's record has {len(encoded)} bytes; it must be under {HALF_BYTES}")
    return encoded.ljust(HALF_BYTES - 1) + b"\n"


def parse(raw: bytes | bytearray) -> Json | None:
    """Parse a JSON object from a shim. Return None for zeros, a torn write or other invalid data.

    Lone surrogates are replaced: they are valid JSON, but cannot be encoded into a log or file.
    """
    try:
        content = json.loads(raw)
        if b"\\u" in raw or not raw.isascii():
            content = json.loads(json.dumps(content, ensure_ascii=False).encode("utf-8", "replace"))
    except ValueError, RecursionError:
        return None
    return content if isinstance(content, dict) else None


def _reserve(fd: int) -> None:
    try:
        os.posix_fallocate(fd, 0, 2 * HALF_BYTES)
    except OSError as error:
        if error.errno not in (errno.EOPNOTSUPP, errno.EINVAL, errno.ENOSYS):
            raise
        _write_at(fd, bytes(2 * HALF_BYTES), 0)


def _write_at(fd: int, content: bytes, offset: int) -> None:
    written = os.pwrite(fd, content, offset)
    if written != len(content):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

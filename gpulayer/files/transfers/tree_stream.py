"""Receive one file into standard output, a device or a pipe. Blocks.

tree_receiver.py renames a complete copy into place. That would replace such a destination, so it is written as the
bytes arrive, as `cp` does. An interrupted copy then cannot be undone or continued.
"""

import os
import re
import stat
from contextlib import suppress
from typing import NamedTuple

from gpulayer.files.transfers.tree_copy import CopiedEntry, explained, same_as_source
from gpulayer.model.errors import InvalidRequest
from gpulayer.model.jobs.replicas.session import Copied, Frame, Kind, malformed, warning_in
from gpulayer.model.meter import Meter
from gpulayer.system.files import O_BINARY

STANDARD_OUTPUT = "-"
# Linux follows no more links in one path.
_LINKS_MAX = 40
_DESCRIPTOR = re.compile(r"(?:/dev|/proc/(?P<process>[0-9]+)(?:/task/[0-9]+)?)/fd/(?P<number>[0-9]{1,9})")


class _Descriptor(NamedTuple):
    number: int
    is_own: bool


def is_stream(path: str) -> bool:
    """Return whether `path` is, or links to, a device, a socket, a pipe or an open descriptor."""
    try:
        mode = os.stat(path).st_mode
    except OSError, ValueError:
        return False
    return not stat.S_ISDIR(mode) and (not stat.S_ISREG(mode) or names_descriptor(path))


def is_stream_destination(destination: str) -> bool:
    return destination == STANDARD_OUTPUT or is_stream(destination)


def is_standard_output(destination: str) -> bool:
    return destination == STANDARD_OUTPUT or _descriptor_named(destination) == _Descriptor(1, is_own=True)


def names_descriptor(path: str) -> bool:
    """Return whether `path` is like /dev/stdout, also if its descriptor is closed."""
    return _descriptor_named(path) is not None


def _descriptor_named(path: str) -> _Descriptor | None:
    """Return the descriptor that a path stands for, such as 1 for /dev/stdout, whatever file is open there."""
    with suppress(OSError, ValueError):  # the last name is not a link
        for _ in range(_LINKS_MAX):
            parent, name = os.path.split(os.path.abspath(path))
            parent = os.path.realpath(parent)
            if match := _DESCRIPTOR.fullmatch(f"{parent}/{name}"):
                return _Descriptor(int(match["number"]), is_own=match["process"] in (None, str(os.getpid())))
            path = os.path.join(parent, os.readlink(path))
    return None


def not_one_file(destination: str) -> InvalidRequest:
    return InvalidRequest(
        f"only a single file can be copied to {destination!r}", hint="name one file, or copy into a directory"
    )


class StreamReceiver:
    """Writes a tree that is a single file. Call `close`."""

    def __init__(self, destination: str, meter: Meter) -> None:
        self._destination = destination
        self._meter = meter
        self._entry: CopiedEntry | None = None
        self._written = 0
        self._warning = ""
        self._must_truncate = False
        descriptor = _Descriptor(1, is_own=True) if destination == STANDARD_OUTPUT else _descriptor_named(destination)
        with explained("write", destination):
            if descriptor is not None and descriptor.is_own:
                # Opening the path would lose the position of a shell's `>>`, and fails for a socket.
                fd = os.dup(descriptor.number)
            else:
                fd = os.open(destination, os.O_WRONLY | O_BINARY)
                # Another process's descriptor may lead to a regular file.
                self._must_truncate = stat.S_ISREG(os.fstat(fd).st_mode)
            self._file = open(fd, "wb")  # noqa: SIM115

    def take(self, frame: Frame) -> bool:
        """Handle the next frame, and return whether the copy is complete. Raises BrokenPipeError."""
        if self._entry is None and frame.kind == Kind.ENTRY:
            self._entry = CopiedEntry.of(frame)
            if self._entry.type != "file":
                raise not_one_file(self._destination)
            if self._must_truncate:
                self._truncate(self._entry)
            self._meter.total_bytes += self._entry.size
            return False
        left = -1 if self._entry is None else self._entry.size - self._written
        if frame.kind == Kind.DATA and len(frame.payload) <= left:
            self._write(frame.payload)
            return False
        if frame.kind != Kind.EOF or left != 0:
            raise malformed("a file does not have its stated size")
        self._warning = warning_in(frame)
        return True

    def _truncate(self, entry: CopiedEntry) -> None:
        with explained("write", self._destination):
            if entry.is_from(os.fstat(self._file.fileno())):
                raise same_as_source(self._destination)
            self._file.truncate(0)

    def _write(self, data: bytes) -> None:
        try:
            self._file.write(data)
            self._file.flush()
        except BrokenPipeError:
            raise  # the reader has enough, as with `| head`
        except OSError:
            with explained("write", self._destination):
                raise
        self._written += len(data)
        self._meter.add(len(data))

    def close(self) -> None:
        with suppress(OSError):  # a failed write has been reported
            self._file.close()

    @property
    def result(self) -> Copied:
        copied: Copied = {"files": 1, "bytes": self._written, "skipped": []}
        if self._warning:
            copied["warnings"] = [self._warning]
        return copied

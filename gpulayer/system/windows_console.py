"""Make the console and the standard streams of Windows behave like those of Linux.

Windows can wait for a socket only together with other sockets, so a thread copies standard input into one.
"""

import codecs
import ctypes
import io
import os
import select
import socket
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import suppress
from ctypes import wintypes
from functools import cache
from typing import Any

if sys.platform == "win32":
    lazy import msvcrt

# The modes of SetConsoleMode, for input and for output.
_PROCESSED_INPUT, _LINE_INPUT, _ECHO_INPUT, _VIRTUAL_TERMINAL_INPUT = 0x1, 0x2, 0x4, 0x200
_PROCESSED_OUTPUT = 0x1
_VIRTUAL_TERMINAL_PROCESSING = 0x4
_NO_AUTO_RETURN = 0x8
_KEY_EVENT = 1
_ALT_KEY = 0x12
# A console without virtual terminal input reports these keys only by their codes.
_SEQUENCES = {
    **{0x21: "\033[5~", 0x22: "\033[6~", 0x23: "\033[F", 0x24: "\033[H", 0x2D: "\033[2~", 0x2E: "\033[3~"},
    **{0x25: "\033[D", 0x26: "\033[A", 0x27: "\033[C", 0x28: "\033[B"},
}
_READ_BYTES = 64 * 1024
_SIZE_POLL_SECONDS = 0.2


class _InputRecord(ctypes.Structure):
    """INPUT_RECORD, with the fields of a key event."""

    _fields_ = (
        ("kind", wintypes.WORD),
        ("is_down", wintypes.BOOL),
        ("repeats", wintypes.WORD),
        ("key", wintypes.WORD),
        ("scan_code", wintypes.WORD),
        ("character", wintypes.WORD),
        ("modifiers", wintypes.DWORD),
    )


def _call(function: str, fd: int, *arguments: Any) -> bool:
    """Call a function of kernel32 with the handle of a descriptor, and return whether it has succeeded."""
    if sys.platform == "win32":
        return bool(getattr(ctypes.windll.kernel32, function)(wintypes.HANDLE(msvcrt.get_osfhandle(fd)), *arguments))
    return False


def mode_of(fd: int) -> int | None:
    """Return None unless the descriptor is a console."""
    mode = wintypes.DWORD()
    return mode.value if os.isatty(fd) and _call("GetConsoleMode", fd, ctypes.byref(mode)) else None


def prepare_streams() -> None:
    """Use UTF-8 and plain line feeds in pipes and files, and let the console interpret escape sequences."""
    encoding = None if os.environ.get("PYTHONIOENCODING") else "utf-8"
    if isinstance(sys.stdin, io.TextIOWrapper):
        sys.stdin.reconfigure(encoding=encoding, errors="replace")
    for fd, stream in ((1, sys.stdout), (2, sys.stderr)):
        if (mode := mode_of(fd)) is not None:
            _call("SetConsoleMode", fd, mode | _PROCESSED_OUTPUT | _VIRTUAL_TERMINAL_PROCESSING)
        elif isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(encoding=encoding, newline="\n")


def size() -> tuple[int, int]:
    """Only the output side of a console has a size."""
    columns, rows = os.get_terminal_size(1 if mode_of(1) is not None else 2)
    return columns, rows


def watch_size(on_change: Callable[[], None], *, until: threading.Event) -> None:
    def watch(known: tuple[int, int]) -> None:
        with suppress(OSError):
            while not until.wait(_SIZE_POLL_SECONDS):
                if (current := size()) != known:
                    known = current
                    on_change()

    with suppress(OSError):  # there is no console
        threading.Thread(target=watch, args=(size(),), daemon=True).start()


def take_keys(*, is_raw: bool) -> Callable[[], None]:
    before = {fd: mode for fd in (0, 1) if (mode := mode_of(fd)) is not None}
    if 0 in before:
        mode = before[0] & ~(_LINE_INPUT | _ECHO_INPUT | (_PROCESSED_INPUT if is_raw else 0))
        if not _call("SetConsoleMode", 0, mode | _VIRTUAL_TERMINAL_INPUT):
            _call("SetConsoleMode", 0, mode)
    if 1 in before and is_raw:
        _call("SetConsoleMode", 1, before[1] | _NO_AUTO_RETURN)  # the remote terminal sends its own returns

    def restore() -> None:
        for fd, mode in before.items():
            _call("SetConsoleMode", fd, mode)

    return restore


@cache
def input_socket() -> socket.socket:
    """Return a socket that receives standard input. The console's mode at the first call selects keys or lines."""
    reader, writer = socket.socketpair()
    if (mode := mode_of(0)) is None:
        pieces = iter(lambda: os.read(0, _READ_BYTES), b"")
    else:
        pieces = _lines() if mode & _LINE_INPUT else _keys()

    def copy() -> None:
        with writer, suppress(OSError):
            for piece in pieces:
                writer.sendall(piece)

    threading.Thread(target=copy, daemon=True).start()
    return reader


def _lines() -> Iterator[bytes]:
    # Python's own stream converts from UTF-16. `os.read` would give bytes in the console's code page.
    with open(0, "rb", buffering=0, closefd=False) as console:
        while line := console.read(4096):
            yield line.replace(b"\r\n", b"\n")


def _keys() -> Iterator[bytes]:
    records = (_InputRecord * 256)()
    count = wintypes.DWORD()
    decoder = codecs.getincrementaldecoder("utf-16-le")("replace")  # an emoji arrives as two events
    while _call("ReadConsoleInputW", 0, records, len(records), ctypes.byref(count)):
        for record in records[: count.value]:
            # A character that is entered by its number arrives with the release of Alt.
            if record.kind == _KEY_EVENT and (record.is_down or record.key == _ALT_KEY):
                unit = record.character.to_bytes(2, "little")
                text = decoder.decode(unit) if record.character else _SEQUENCES.get(record.key, "")
                yield text.encode() * max(1, record.repeats)


def discard_keys() -> None:
    if mode_of(0) is not None and input_socket.cache_info().currsize:
        while select.select([input_socket()], [], [], 0)[0] and input_socket().recv(_READ_BYTES):
            pass


def has_piped_input() -> bool:
    available = wintypes.DWORD()
    return _call("PeekNamedPipe", 0, None, 0, None, ctypes.byref(available), None) and available.value > 0


@cache
def _decoder_of(fd: int) -> codecs.IncrementalDecoder:
    return codecs.getincrementaldecoder("utf-8")("replace")


def write(fd: int, data: bytes) -> None:
    """Write UTF-8 to the console, whatever its code page. `data` may end within a character."""
    stream = sys.stdout if fd == 1 else sys.stderr
    encoded = _decoder_of(fd).decode(data).encode()
    while encoded:  # with PYTHONUNBUFFERED, a write may be short
        encoded = encoded[stream.buffer.write(encoded) :]
    stream.buffer.flush()

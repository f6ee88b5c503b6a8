"""Read a file over several connections, but in order, so that its download can resume and peers can follow it."""

import threading
from collections import deque
from collections.abc import Callable, Iterator
from queue import SimpleQueue
from typing import TypeAlias

# A hub limits the rate of each connection.
CONNECTIONS = 8
RANGE_BYTES = 8 * 2**20
# At most this much waits in memory, and is lost at an interruption.
WINDOW_BYTES = CONNECTIONS * RANGE_BYTES

type ReadRange = Callable[[int, int], Iterator[bytes]]
_Pieces: TypeAlias = "SimpleQueue[bytes | Exception | None]"


def in_parallel(read: ReadRange, start: int, end: int) -> Iterator[bytes]:
    """Yield the bytes from `start` to `end`. Raises what `read` raises, after all bytes before that error."""
    is_over = threading.Event()
    ahead: deque[_Pieces] = deque()
    try:
        for first in range(start, end, RANGE_BYTES):
            if len(ahead) == CONNECTIONS:
                yield from _taken(ahead.popleft())
            ahead.append(SimpleQueue())
            arguments = (read, first, min(end, first + RANGE_BYTES), ahead[-1], is_over)
            threading.Thread(target=_fill, args=arguments, daemon=True).start()
        while ahead:
            yield from _taken(ahead.popleft())
    finally:
        is_over.set()


def _fill(read: ReadRange, start: int, end: int, pieces: _Pieces, is_over: threading.Event) -> None:
    left = end - start
    try:
        for piece in read(start, end):
            left -= len(piece)
            if left < 0 or is_over.is_set():
                break
            pieces.put(piece)
        pieces.put(ConnectionError("a range has the wrong length") if left else None)
    except Exception as error:  # noqa: BLE001 - the reader raises it
        pieces.put(error)


def _taken(pieces: _Pieces) -> Iterator[bytes]:
    while (piece := pieces.get()) is not None:
        if isinstance(piece, Exception):
            raise piece
        yield piece

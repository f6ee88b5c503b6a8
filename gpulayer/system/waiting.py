"""Wait for sockets and threads so that Ctrl-C ends the wait.

On Windows, no signal interrupts a system call, and Python handles Ctrl-C only after the call has returned. Every long
wait there is therefore a series of short ones.
"""

import math
import select
import socket
import sys
import time
from collections.abc import Callable, Generator, Iterator, Sequence
lazy import queue
lazy import threading

from gpulayer.system.host import IS_WINDOWS

_SLICE_SECONDS = 0.2


def slices(seconds: float | None) -> Iterator[float | None]:
    """Yield timeouts that add up to `seconds`, and at least one. None is no limit."""
    if not IS_WINDOWS:
        yield seconds
        return
    deadline = math.inf if seconds is None else time.monotonic() + seconds
    while (left := deadline - time.monotonic()) > _SLICE_SECONDS:
        yield _SLICE_SECONDS
    yield max(0.0, left)


def until(is_done_within: Callable[[float | None], bool], seconds: float | None = None) -> bool:
    """Call a function that waits, such as `Event.wait`, and return whether it has succeeded in time."""
    return any(is_done_within(each) for each in slices(seconds))


def on_socket[T](blocking: socket.socket, call: Callable[[], T]) -> T:
    """Make a call that may be repeated after a timeout, such as `recv` or `accept`, within the socket's timeout."""
    if not IS_WINDOWS:
        return call()
    seconds = blocking.gettimeout()
    try:
        for each in slices(seconds):
            blocking.settimeout(each or 0.001)  # zero would make the socket non-blocking
            try:
                return call()
            except TimeoutError as error:
                if error.errno is not None:  # the connection has timed out, and not this slice
                    raise
        raise TimeoutError("timed out")
    finally:
        blocking.settimeout(seconds)


def ready(readers: Sequence[int], writers: Sequence[int], seconds: float) -> list[int]:
    """Return the descriptors that are ready or have failed. Windows accepts only those of sockets."""
    if sys.platform == "linux":
        # select cannot take a descriptor above 1023.
        poll = select.poll()
        for fd in {*readers, *writers}:
            poll.register(fd, (select.POLLIN if fd in readers else 0) | (select.POLLOUT if fd in writers else 0))
        return [fd for fd, _ in poll.poll(1000 * seconds)]
    # The poll of macOS does not support terminals.
    for each in slices(seconds):
        readable, writable, _ = select.select(readers, writers, [], each)
        if readable or writable:
            return list({*readable, *writable})
    return []


def items_of[T](source: Generator[T]) -> Generator[T]:
    """Yield the items of a generator that blocks in another library. On Windows, it runs in a thread."""
    if not IS_WINDOWS:
        yield from source
        return
    # An item in a list, an empty list at the end, or the error.
    results: queue.SimpleQueue[list[T] | Exception] = queue.SimpleQueue()
    may_continue = threading.Semaphore(0)
    is_abandoned = False

    def produce() -> None:
        try:
            for item in source:
                results.put([item])
                may_continue.acquire()
                if is_abandoned:
                    source.close()
            results.put([])
        except Exception as error:  # noqa: BLE001
            results.put(error)

    threading.Thread(target=produce, daemon=True).start()
    try:
        while True:
            try:
                result = results.get(timeout=_SLICE_SECONDS)
            except queue.Empty:
                continue
            if isinstance(result, Exception):
                raise result
            if not result:
                return
            yield result[0]
            may_continue.release()
    finally:
        is_abandoned = True
        may_continue.release()

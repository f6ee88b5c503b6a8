"""Hold a command's output until the writing thread takes it, in bounded memory."""

import threading
from collections import deque

from gpulayer.shim.stream_messages import TERMINAL, WINDOW_BYTES, Message

# More than the shim sends without a confirmation, for as long as it holds the command back.
TERMINAL_BYTES_MAX = 4 * WINDOW_BYTES
# What a message costs in memory beside its payload.
_OVERHEAD_BYTES = 160


class OutputQueue:
    """The shim's window bounds the output for pipes and files, because a message is confirmed only once it is written.

    For a terminal that stays stalled, the shim stops waiting and sends on. The oldest of that output is dropped here.
    """

    def __init__(self) -> None:
        self._items: deque[Message | threading.Event] = deque()
        self._changed = threading.Condition()
        self._terminal_bytes = 0
        self.has_dropped = False

    def put(self, item: Message | threading.Event) -> None:
        with self._changed:
            self._items.append(item)
            self._terminal_bytes += _terminal_bytes_of(item)
            while self._terminal_bytes > TERMINAL_BYTES_MAX:
                oldest = next(filter(_terminal_bytes_of, self._items))
                self._items.remove(oldest)
                self._terminal_bytes -= _terminal_bytes_of(oldest)
                self.has_dropped = True
            self._changed.notify()

    def get(self) -> Message | threading.Event:
        with self._changed:
            self._changed.wait_for(lambda: self._items)
            item = self._items.popleft()
            self._terminal_bytes -= _terminal_bytes_of(item)
            return item


def _terminal_bytes_of(item: Message | threading.Event) -> int:
    if isinstance(item, Message) and item.kind == TERMINAL:
        return len(item.payload) + _OVERHEAD_BYTES
    return 0

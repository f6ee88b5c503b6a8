"""Track pending writes, and hold back votes and acknowledgements until a crash can no longer undo them."""

from collections import deque
from dataclasses import dataclass

from gpulayer.core.consensus.messages import Send
from gpulayer.model.units import NEVER, Instant


@dataclass(slots=True)
class _Write:
    seq: int
    term: int
    upto: int
    at: Instant


class Durable:
    def __init__(self, term: int, upto: int) -> None:
        self.term = term
        """The durable term, whose vote is durable too."""
        self.upto = upto
        """The last index up to which the in-memory log is on disk."""
        self._seq = 0
        self._writes: deque[_Write] = deque()
        self._held: deque[tuple[int, Send]] = deque()

    @property
    def next_seq(self) -> int:
        return self._seq + 1

    @property
    def is_idle(self) -> bool:
        return not self._writes

    def begun(self, term: int, upto: int, now: Instant) -> None:
        """Record a write with `next_seq`, after which the log ends at `upto`."""
        self._seq += 1
        self._writes.append(_Write(self._seq, term, upto, now))

    def truncated(self, index: int) -> None:
        """Discount pending writes of entries from `index` on, which the log no longer has."""
        self.upto = min(self.upto, index - 1)
        for write in self._writes:
            write.upto = min(write.upto, index - 1)

    def hold(self, send: Send) -> None:
        """Hold a message until all pending writes are complete."""
        assert self._writes
        self._held.append((self._seq, send))

    def done(self, seq: int) -> list[Send]:
        """Complete the writes up to `seq`, and return the messages that may now be sent."""
        while self._writes and self._writes[0].seq <= seq:
            write = self._writes.popleft()
            self.term, self.upto = write.term, max(self.upto, write.upto)
        released = []
        while self._held and self._held[0][0] <= seq:
            released.append(self._held.popleft()[1])
        return released

    def overdue_at(self, seconds: float) -> Instant:
        """Return when the oldest pending write will be `seconds` old."""
        return Instant(self._writes[0].at + seconds) if self._writes else NEVER

    def check(self, last: int) -> None:
        assert self.upto <= last, (self.upto, last)
        assert all(write.upto <= last for write in self._writes)
        assert not self._held or self._writes

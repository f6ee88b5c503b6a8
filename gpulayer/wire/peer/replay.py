"""Detect replayed packets of one run with the sliding window of IPsec (RFC 4303 §3.4.3). Pure."""

# The tolerated reordering, at 128 bytes per run.
WINDOW_PACKETS = 1024
_ALL = (1 << WINDOW_PACKETS) - 1


class ReplayWindow:
    """Treats accepted counters, and all counters below the window, as seen."""

    __slots__ = ("_seen", "_top")

    def __init__(self, above: int) -> None:
        """Start with `above` and all lower counters marked as seen."""
        self._top = above
        self._seen = _ALL

    def is_fresh(self, counter: int) -> bool:
        behind = self._top - counter
        return behind < 0 or (behind < WINDOW_PACKETS and not self._seen >> behind & 1)

    def accept(self, counter: int) -> bool:
        """Mark a counter as seen. Return False if it already was."""
        if not self.is_fresh(counter):
            return False
        behind = self._top - counter
        if behind < 0:
            # Avoid building a huge integer for a counter that is far ahead.
            self._seen = (self._seen << -behind | 1) & _ALL if -behind < WINDOW_PACKETS else 1
            self._top = counter
        else:
            self._seen |= 1 << behind
        return True

    def close(self, counter: int) -> None:
        """Mark all counters up to this accepted one as seen."""
        behind = self._top - counter
        self._seen |= _ALL >> behind << behind

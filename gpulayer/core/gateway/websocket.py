"""Follow the frames of one direction of a WebSocket, without reading their payload (RFC 6455, section 5.2). Pure."""

# 1012 is "service restart": the client should connect again.
CLOSE_FOR_RESTART = b"\x88\x02" + (1012).to_bytes(2)
_IS_CONTROL = 0x08
_IS_MASKED = 0x80
_LENGTH_BYTES = {126: 2, 127: 8}


class Frames:
    __slots__ = ("_head", "_is_data", "_left")

    def __init__(self) -> None:
        self._head = b""
        self._left = 0
        self._is_data = False

    @property
    def is_between_frames(self) -> bool:
        return not self._left and not self._head

    def feed(self, data: bytes) -> bool:
        """Return whether any of these bytes belong to a message, as opposed to a ping, a pong or a close."""
        has_data = self._is_data and self._left > 0 and bool(data)
        data = self._head + data
        self._head = b""
        at = self._left
        while at < len(data):
            second = data[at + 1] if at + 1 < len(data) else 0
            extra = _LENGTH_BYTES.get(second & ~_IS_MASKED, 0)
            end = at + 2 + extra + (4 if second & _IS_MASKED else 0)
            if end > len(data):
                self._head, at = data[at:], len(data)
                break
            self._is_data = not data[at] & _IS_CONTROL
            has_data |= self._is_data
            at = end + (int.from_bytes(data[at + 2 : at + 2 + extra]) if extra else second & ~_IS_MASKED)
        self._left = at - len(data)
        return has_data

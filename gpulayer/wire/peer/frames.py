"""Frame peer messages on a byte stream: a four-byte length, then the CBOR of one PeerFrame. Sans-IO.

The size limit is FIRST_BYTES_MAX until the hello is validated. A frame's length is checked as soon as it arrives.
"""

import struct
from typing import Any, cast

from gpulayer.wire.codec import DecodeError, EncodeError, decode, encode
from gpulayer.wire.peer.messages import PeerFrame

HEADER_BYTES = 4
# A hello with four addresses is about 400 bytes.
FIRST_BYTES_MAX = 16 * 1024
# A joining node is unauthenticated. Its capabilities are about 30 KiB with 64 devices.
JOIN_BYTES_MAX = 256 * 1024
# 1 MiB of content plus overhead. Larger frames would block the event loop and delay heartbeats.
FRAME_BYTES_MAX = 1024 * 1024 + 64 * 1024

_LENGTH = struct.Struct(">I")


def encode_frame(frame: PeerFrame) -> bytes:
    """Return the length-prefixed frame. Raises EncodeError if it is invalid or exceeds FRAME_BYTES_MAX."""
    content = encode(frame)
    if len(content) > FRAME_BYTES_MAX:
        raise EncodeError(f"{type(frame).__name__} has {len(content)} bytes; the frame limit is {FRAME_BYTES_MAX}")
    return _LENGTH.pack(len(content)) + content


class FrameReader:
    """Splits a byte stream into frames. `kind` and `bytes_max` restrict the next frame, and may change between frames.

    After a DecodeError, the stream must be closed.
    """

    def __init__(self, *, kind: Any = PeerFrame, bytes_max: int = FIRST_BYTES_MAX) -> None:
        self.kind = kind
        self.bytes_max = bytes_max
        self._buffer = bytearray()
        self._start = 0

    @property
    def has_header(self) -> bool:
        """Whether the next frame's length has arrived."""
        return len(self._buffer) - self._start >= HEADER_BYTES

    @property
    def buffered_bytes(self) -> int:
        return len(self._buffer) - self._start

    def feed(self, data: bytes | bytearray) -> None:
        """Append received bytes. To bound the buffer, take all frames before feeding more."""
        if self._start:
            del self._buffer[: self._start]
            self._start = 0
        self._buffer += data

    def rest(self) -> bytes:
        """Return the bytes after the last frame, for a link that continues with another protocol."""
        return bytes(self._buffer[self._start :])

    def next_frame(self) -> PeerFrame | None:
        """Return the next frame, or None if it is incomplete. Raises DecodeError."""
        if not self.has_header:
            return None
        (size,) = _LENGTH.unpack_from(self._buffer, self._start)
        if not 0 < size <= self.bytes_max:
            raise DecodeError(f"invalid frame size {size}; expected 1 to {self.bytes_max} bytes")
        end = self._start + HEADER_BYTES + size
        if len(self._buffer) < end:
            return None
        content = bytes(memoryview(self._buffer)[self._start + HEADER_BYTES : end])
        self._start = end
        return cast(PeerFrame, decode(self.kind, content, bytes_max=self.bytes_max))

"""WebSocket frames. The gateway must see their ends where a plain reading of RFC 6455 does."""

from fuzz.pieces import pieces
from gpulayer.core.gateway.websocket import Frames


def one(data: bytes) -> None:
    ends, has_message = _frames_of(data)
    frames, at, saw_message = Frames(), 0, False
    for each in pieces(data):
        saw_message |= frames.feed(each)
        at += len(each)
        assert frames.is_between_frames == (at in ends)
    assert saw_message == has_message


def _frames_of(data: bytes) -> tuple[set[int], bool]:
    """Return where each frame ends, and whether any whole header is that of a data frame."""
    ends, has_message, at = set(), False, 0
    while at + 2 <= len(data):
        opcode, is_masked, length = data[at] & 0x0F, data[at + 1] >> 7, data[at + 1] & 0x7F
        at += 2
        if length >= 126:
            size = 2 if length == 126 else 8
            length, at = int.from_bytes(data[at : at + size]), at + size
        at += 4 * is_masked
        has_message |= opcode < 8 and at <= len(data)
        ends.add(at := at + length)
    return ends, has_message

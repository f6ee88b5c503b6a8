"""Frames are followed however the bytes are split."""

from hypothesis import given
from hypothesis import strategies as st

from gpulayer.core.gateway.websocket import Frames


def frame(opcode, size, is_masked):
    length = bytes([size]) if size < 126 else b"\x7e" + size.to_bytes(2) if size < 65536 else b"\x7f" + size.to_bytes(8)
    return bytes([0x80 | opcode, length[0] | 0x80 * is_masked]) + length[1:] + b"\x81" * (4 * is_masked + size)


_frames = st.tuples(st.sampled_from([0, 1, 2, 9, 10]), st.sampled_from([0, 1, 125, 126, 65535, 65536]), st.booleans())


@given(st.lists(st.tuples(_frames, st.integers(1, 16)), max_size=6))
def test_only_messages_count_as_use(sent):
    frames = Frames()
    for (opcode, size, is_masked), cut in sent:
        data = frame(opcode, size, is_masked)
        has_data = frames.feed(data[:cut])
        assert frames.is_between_frames == (cut >= len(data))
        assert (frames.feed(data[cut:]) or has_data) == (opcode < 8)
        assert frames.is_between_frames

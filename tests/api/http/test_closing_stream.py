"""A client may close a session while the server still sends the end of its response."""

import pytest
import trio

from gpulayer.api.http.server import _Stream


def test_a_send_during_the_close_fails_like_one_after_a_disconnect():
    async def main():
        ours, theirs = trio.socket.socketpair()
        with ours, theirs:
            stream = _Stream(trio.SocketStream(ours))
            closing = stream.send_eof()
            closing.send(None)  # runs until its checkpoint, where it holds the socket
            try:
                with pytest.raises(trio.BrokenResourceError):
                    await stream.send_all(b"end")
            finally:
                closing.close()

    trio.run(main)

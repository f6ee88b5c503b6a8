"""Keep the beginning of a response from the client while its request can still go to another target. No I/O."""

from gpulayer.core.gateway.first_event import STREAM_BYTES_MAX, FirstEvent, Verdict
from gpulayer.core.gateway.provider_errors import cause_in
from gpulayer.gateway.http.messages import CHUNKED, UNTIL_CLOSE, ChunkedBody, ResponseHead

ERROR_BYTES_MAX = 16 * 1024
# A server that sends only the head of an error delays the fallback by this much.
ERROR_SECONDS_MAX = 0.5


class HeldResponse:
    __slots__ = ("_chunks", "_first", "_is_whole_answer", "_length", "received")

    def __init__(self, head: ResponseHead) -> None:
        self.received = bytearray()
        """What has followed the head, with its framing."""
        self._length = head.length
        self._is_whole_answer = False
        self._chunks = ChunkedBody() if head.length == CHUNKED else None
        self._first = FirstEvent(b"" if head.header(b"content-encoding") else head.header(b"content-type"))

    @property
    def cause(self) -> str:
        return self._first.cause

    def feed(self, data: bytes) -> Verdict:
        """Raises Malformed."""
        if self._is_whole_answer:
            return "answer"
        self.received += data
        if self._chunks is not None:
            data, is_complete = self._chunks.feed(data)
        else:
            is_complete = self._length != UNTIL_CLOSE and len(self.received) >= self._length
        verdict = self._first.feed(data, is_last=is_complete)
        return "answer" if verdict == "undecided" and len(self.received) > STREAM_BYTES_MAX else verdict

    def is_answer_at_close(self) -> bool:
        """Note that the replica has closed the connection, which is how some responses end."""
        self._is_whole_answer = self._length == UNTIL_CLOSE and self._first.feed(b"", is_last=True) == "answer"
        return self._is_whole_answer


class HeldError:
    """An error of a model's server. Only its body tells the cause, such as a spent account or a long prompt."""

    __slots__ = ("_chunks", "_content", "_length", "is_over", "received")

    def __init__(self, head: ResponseHead) -> None:
        self.received = bytearray()
        """What has followed the head, with its framing."""
        self.is_over = False
        """No more of it is awaited."""
        self._content = bytearray()
        self._length = head.length
        self._chunks = ChunkedBody() if head.length == CHUNKED else None

    @property
    def cause(self) -> str:
        return cause_in(bytes(self._content[:ERROR_BYTES_MAX]))

    def feed(self, data: bytes) -> None:
        """Raises Malformed."""
        self.received += data
        if self._chunks is not None:
            data, is_complete = self._chunks.feed(data)
        else:
            is_complete = self._length != UNTIL_CLOSE and len(self.received) >= self._length
        self._content += data
        if is_complete or len(self.received) > ERROR_BYTES_MAX:
            self.is_over = True

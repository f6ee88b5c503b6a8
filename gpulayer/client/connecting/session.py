"""The client's side of a session (model/jobs/replicas/session.py).

One thread drives both directions, as TLS sockets require.
"""

import json
import socket
import time
from collections import deque
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Any
lazy import ssl

from gpulayer.client.connecting.http_common import RESPONSE_SECONDS_MAX, encoded, error_in
from gpulayer.client.connecting.http_connection import ResponseReader, request_head
from gpulayer.client.connecting.transport import Transport
from gpulayer.model.errors import Unreachable
from gpulayer.model.jobs.replicas.session import (
    HEARTBEAT_SECONDS,
    PAYLOAD_BYTES_MAX,
    RESUME_HEADER,
    WINDOW_BYTES,
    Frame,
    FrameReader,
    Kind,
)
from gpulayer.system import waiting
from gpulayer.wire.api.errors import error_from_json

SILENCE_SECONDS_MAX = max(RESPONSE_SECONDS_MAX, 6 * HEARTBEAT_SECONDS)
# The daemon's response headers have a few hundred bytes.
_HEAD_BYTES_MAX = 16 * 1024


class Session:
    """Opens a session, or raises the daemon's error. Call `poll` until `result` is set, and then `close`."""

    def __init__(self, transport: Transport, path: str, body: Mapping[str, object], resume_key: str = "") -> None:
        self.result: dict[str, Any] | None = None
        self._socket, headers = transport.connect()
        self._socket.setblocking(False)
        self._would_block: tuple[type[OSError], ...] = (BlockingIOError,)
        if type(self._socket) is not socket.socket:
            self._would_block += (ssl.SSLWantReadError, ssl.SSLWantWriteError)
        self._response = ResponseReader(_HEAD_BYTES_MAX)
        self._reader = FrameReader()
        self._error = b""
        self._received: list[Frame] = []
        self._waiting: deque[Frame] = deque()
        self._unacknowledged = 0
        fields = {
            "Host": headers["Host"],
            **headers,
            "Content-Type": "application/json",
            "Transfer-Encoding": "chunked",
        }
        if resume_key:
            fields[RESUME_HEADER] = resume_key
        self._unsent = bytearray(request_head("POST", path, fields))
        self._write(encoded(body) + b"\n")
        self._last_seen_at = time.monotonic()
        try:
            while self._response.status != 200:
                self._poll_once((), None)
        except BaseException:
            self.close()
            raise

    @property
    def source(self) -> str:
        """The response's RESUME_HEADER."""
        return self._response.resume_source

    @property
    def can_send(self) -> bool:
        """Whether the caller should produce more frames."""
        return not self._waiting and len(self._unsent) < PAYLOAD_BYTES_MAX

    def send(self, frame: Frame) -> None:
        if frame.kind == Kind.RESIZE:
            self._write(frame.encoded())
        else:
            self._waiting.append(frame)
            self._fill_window()

    def poll(self, inputs: Iterable[int] = (), seconds: float | None = None) -> tuple[list[Frame], list[int]]:
        """Wait for progress. Return the frames that have arrived, and the descriptors in `inputs` that are readable."""
        readable = self._poll_once(inputs, seconds) if not self._received else []
        frames = self._received
        self._received = []
        for at, frame in enumerate(frames):
            if frame.kind == Kind.END:
                if at:  # deliver the output before a possible error
                    self._received = [frame]
                    return frames[:at], readable
                self._finish(frame)
                return [], []
        return frames, readable

    def interrupt(self) -> None:
        """Make `poll` fail. Any thread may call this."""
        with suppress(OSError):
            socket.socket.shutdown(self._socket, socket.SHUT_RDWR)

    def close(self) -> None:
        self._socket.close()

    def _finish(self, frame: Frame) -> None:
        result = json.loads(frame.payload)
        if "error" in result:
            raise error_from_json(result["error"], result["status"])
        self.result = result

    def _write(self, data: bytes) -> None:
        """Queue one chunk of the request's body. An empty chunk would end the body."""
        self._unsent += b"%x\r\n%b\r\n" % (len(data), data)

    def _fill_window(self) -> None:
        while self._waiting and self._unacknowledged + self._waiting[0].size <= WINDOW_BYTES:
            frame = self._waiting.popleft()
            self._unacknowledged += frame.size
            self._write(frame.encoded())

    def _poll_once(self, inputs: Iterable[int], seconds: float | None) -> list[int]:
        own = self._socket.fileno()
        seconds = min(HEARTBEAT_SECONDS, HEARTBEAT_SECONDS if seconds is None else seconds)
        ready = waiting.ready([own, *inputs], [own] if self._unsent else [], seconds)
        if own in ready:
            ready.remove(own)
            self._transfer()
        if time.monotonic() - self._last_seen_at > SILENCE_SECONDS_MAX:
            raise _lost(f"the daemon has sent nothing for {SILENCE_SECONDS_MAX:g}s")
        return ready

    def _transfer(self) -> None:
        try:
            while self._unsent:
                del self._unsent[: self._socket.send(self._unsent)]
        except self._would_block:
            pass
        except OSError:
            self._unsent.clear()  # the result may still be waiting to be read
        try:
            self._response.feed(self._socket.recv(PAYLOAD_BYTES_MAX))
            self._last_seen_at = time.monotonic()
            if self._response.status == 200:
                self._read_frames()
            else:
                self._read_refusal()
        except self._would_block:
            pass
        except OSError as error:
            raise _lost("the connection was closed") from error

    def _read_frames(self) -> None:
        """Take the frames that have arrived. Raises if the response ends before the session's last frame."""
        response = self._response
        for part in response.take_parts():
            for frame in self._reader.feed(part):
                if frame.kind == Kind.ACK:
                    self._unacknowledged -= frame.fields(bytes=int)[0]
                    self._fill_window()
                    continue
                self._received.append(frame)
                if frame.kind == Kind.END:
                    return
        if response.is_complete:
            raise _lost("the connection was closed")
        if response.failure is not None:
            raise response.failure

    def _read_refusal(self) -> None:
        """Collect a response that has not opened the session, and raise its error once it is complete."""
        response = self._response
        self._error += b"".join(response.take_parts())
        self._error = self._error[:PAYLOAD_BYTES_MAX]
        if response.is_complete:
            raise error_in(self._error, response.status, response.daemon_version)
        if response.failure is not None:
            raise response.failure


def _lost(why: str) -> Unreachable:
    hint = "a session ends when a daemon on its path stops or its token is revoked; see gpulayer status"
    return Unreachable(f"the session was interrupted: {why}", hint=hint, code="no_answer")

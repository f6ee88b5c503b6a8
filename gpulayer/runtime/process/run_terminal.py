"""Connect to the terminal of an interactive run, or to the streams of `gpulayer run`. The shim owns both."""

import os
import socket
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import trio

from gpulayer.model.errors import Refused, Unreachable
from gpulayer.runtime.process.shim_link import REPLY_SECONDS_MAX, Json, ShimGone, ShimLink, ShimSilent
from gpulayer.shim.stream_messages import REST_NAME, WINDOW_BYTES, split_rest

# The window, and what the shim drains from three streams at the end.
REST_BYTES_MAX = 16 * WINDOW_BYTES
VISIT_SECONDS = 10.0
_AFTER_ALL_OUTPUT = 2**53


class RunTerminal:
    """One for each attempt. Its requests raise Unreachable while the shim is not connected."""

    def __init__(self, link: Callable[[], ShimLink | None]) -> None:
        self._link = link
        self._client: trio.SocketStream | None = None
        self._attaching = trio.Lock()
        self._visited_at = float("-inf")

    async def attach(self, offset: int, rows: int, columns: int) -> tuple[trio.SocketStream, int]:
        """Return the terminal's stream, and the offset in the output at which it begins. Raises Refused and OSError."""
        async with self._attaching:
            self._client, offset = await self._attach(offset=offset, rows=rows, columns=columns)
            return self._client, offset

    async def attend(self) -> None:
        """Keep the shim from stopping the run as unattended, until cancelled.

        Attaching for a moment restarts the shim's count. Unlike a new request, that works with shims of every release.
        """
        while True:
            with trio.CancelScope(shield=True), suppress(Refused, Unreachable, OSError):  # a short session counts too
                await self._visit()
            await trio.sleep(VISIT_SECONDS)

    async def _visit(self) -> None:
        if trio.current_time() < self._visited_at + VISIT_SECONDS:
            return
        self._visited_at = trio.current_time()
        async with self._attaching:
            has_client = self._client is not None and self._client.socket.fileno() >= 0
            if not has_client:  # it would be replaced
                stream, _ = await self._attach(offset=_AFTER_ALL_OUTPUT)
                await stream.aclose()

    async def _attach(self, **fields: int) -> tuple[trio.SocketStream, int]:
        ours, its = socket.socketpair()
        with ours, its:
            reply = await self._request("attach", fds=[its.fileno()], **fields)
            if reply.get("ok") is not True:
                text = f"cannot attach: {(reply.get('error') or {}).get('message')}"
                raise Refused(text, hint="see gpulayer job status", code="replica_ended")
            return trio.SocketStream(trio.socket.from_stdlib_socket(ours.dup())), int(reply["offset"])

    async def connect_streams(self, *, is_relayed: bool) -> trio.socket.SocketType:
        """Return a socket for the messages of shim/streams.py. Raises Refused and OSError."""
        ours, its = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with ours, its:
            reply = await self._request("streams", fds=[its.fileno()], is_relayed=is_relayed)
            if reply.get("ok") is not True:
                raise Refused("the command is not running", hint="see gpulayer job status", code="replica_ended")
            return trio.socket.from_stdlib_socket(ours.dup())

    async def note_client_left(self) -> None:
        """Tell the shim that the client of its streams is not waiting, even if the caller is being cancelled."""
        with trio.CancelScope(shield=True), suppress(Unreachable):  # the shim then only waits for longer
            await self._request("streams_left")

    async def resize(self, rows: int, columns: int) -> None:
        await self._request("terminal", rows=rows, columns=columns)

    async def is_open(self) -> bool:
        return (await self._request("terminal")).get("ok") is True

    async def _request(self, op: str, **fields: Any) -> Json:
        try:
            if (link := self._link()) is None:
                raise ShimGone("the shim is not connected")
            return await link.request(op, timeout_seconds=REPLY_SECONDS_MAX, **fields)
        except (ShimGone, ShimSilent) as error:
            raise Unreachable(f"cannot reach the terminal: {error}", hint="see gpulayer job status") from error


def read_rest(sandbox: Path) -> list[bytes]:
    """Return the messages that were unconfirmed when the command of `gpulayer run` ended. Blocks."""
    try:
        with open(os.open(sandbox / REST_NAME, os.O_RDONLY | os.O_NOFOLLOW | os.O_CLOEXEC), "rb") as file:
            return list(split_rest(file.read(REST_BYTES_MAX)))
    except OSError:
        return []

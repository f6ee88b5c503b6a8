"""Connect to the terminal of an interactive run, which its shim owns (shim/terminal.py)."""

from __future__ import annotations

import socket
from collections.abc import Callable
from typing import Any

import trio

from gpulayer.model.errors import Refused, Unreachable
from gpulayer.runtime.process.shim_link import REPLY_SECONDS_MAX, Json, ShimGone, ShimLink, ShimSilent


class RunTerminal:
    """Every method raises Unreachable while the shim is not connected."""

    def __init__(self, link: Callable[[], ShimLink | None]) -> None:
        self._link = link

    async def attach(self, offset: int, rows: int, columns: int) -> tuple[trio.SocketStream, int]:
        """Return the terminal's stream, and the offset in the output at which it begins. Raises Refused and OSError."""
        ours, its = socket.socketpair()
        with ours, its:
            reply = await self._request("attach", fds=[its.fileno()], offset=offset, rows=rows, columns=columns)
            if reply.get("ok") is not True:
                text = f"cannot attach: {(reply.get('error') or {}).get('message')}"
                raise Refused(text, hint="see gpulayer job status", code="replica_ended")
            return trio.SocketStream(trio.socket.from_stdlib_socket(ours.dup())), int(reply["offset"])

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

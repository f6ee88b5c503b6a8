"""Send a changed timeout to an attempt's shim, which enforces it even without the daemon."""

import trio

from gpulayer.runtime.process.attempt_context import AttemptContext
from gpulayer.runtime.process.run_notes import RunNotes
from gpulayer.runtime.process.shim_connection import ShimConnection
from gpulayer.runtime.process.shim_link import REPLY_SECONDS_MAX, ShimGone, ShimLink, ShimProcess, ShimSilent

RETRY_SECONDS = 1.0


class RunTimeout:
    """Call `send_soon` whenever the attempt may have a shim that has not received the timeout."""

    def __init__(self, context: AttemptContext, connection: ShimConnection, notes: RunNotes) -> None:
        self._context = context
        self._connection = connection
        self._notes = notes
        self._is_set = self._is_sending = False
        self._wanted: float | None = None
        self._sent: tuple[ShimProcess, float | None] | None = None

    def set(self, seconds: float | None) -> None:
        self._is_set = True
        self._wanted = seconds
        self.send_soon()

    def send_soon(self) -> None:
        shim = self._connection.shim
        if self._is_set and self._context.content and shim is not None and not (self._is_sending or self._has(shim)):
            self._is_sending = True
            self._context.start_soon(self._send_until_current)

    def _has(self, shim: ShimProcess) -> bool:
        if self._sent is not None and self._sent[0] == shim:
            return self._sent[1] == self._wanted
        if (hello := self._connection.first_hello) is None:
            return False
        return bool(hello.get("timeout_seconds", self._context.content.get("timeout_seconds")) == self._wanted)

    async def _send_until_current(self) -> None:
        try:
            while (link := await self._connection.link_when_settled()) is not None and not self._has(link.shim):
                try:
                    await self._send(link, self._wanted)
                except (ShimGone, ShimSilent) as error:
                    self._context.log.warning("timeout.not_sent", error=str(error))
                    await trio.sleep(RETRY_SECONDS)
        finally:
            self._is_sending = False

    async def _send(self, link: ShimLink, seconds: float | None) -> None:
        self._sent = link.shim, -1.0  # unknown until the shim replies
        reply = await link.request("timeout", timeout_seconds=REPLY_SECONDS_MAX, extra={"timeout_seconds": seconds})
        self._sent = link.shim, seconds
        if reply.get("ok") is not True:
            error = reply.get("error") or {}
            why = "it was started by an older gpulayer" if error.get("code") == "unknown_op" else error.get("message")
            await self._notes.write(link, f"warning: this attempt keeps its previous timeout, because {why}")

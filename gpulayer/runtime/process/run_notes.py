"""Write the daemon's own lines into a replica's log: through the shim, or directly once the shim is dead."""

import os

from gpulayer.runtime.process.attempt_context import AttemptContext
from gpulayer.runtime.process.shim_link import REPLY_SECONDS_MAX, ShimGone, ShimLink, ShimSilent
from gpulayer.shim import log_format, log_writer

PENDING_MAX = 16


class RunNotes:
    """Keeps the newest lines pending while no shim is connected."""

    def __init__(self, context: AttemptContext) -> None:
        self._context = context
        self.pending: list[str] = []

    async def write(self, link: ShimLink | None, text: str) -> None:
        if link is None or link.ended.is_set():
            self.pending = [*self.pending, text][-PENDING_MAX:]
            return
        try:
            await link.request("log", timeout_seconds=REPLY_SECONDS_MAX, kind="supervisor", text=text)
        except (ShimGone, ShimSilent) as error:
            self._context.log.warning("note.not_written", text=text, error=str(error))

    def flush_to_disk(self, run: int) -> None:
        """Append the pending lines to the log files. Blocks; the shim must be dead."""
        logs = self._context.host.sandboxes.logs(self._context.id)
        try:
            logs.mkdir(mode=0o700, exist_ok=True)
            logs_fd = os.open(logs, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        except OSError as error:
            self._context.log.warning("note.not_written", text=" / ".join(self.pending), error=str(error))
            return
        try:
            writer = log_writer.LogWriter(logs_fd, **self._context.node.log)
            for text in self.pending:
                writer.note(log_format.SUPERVISOR, run, text)
            writer.close()
        finally:
            os.close(logs_fd)

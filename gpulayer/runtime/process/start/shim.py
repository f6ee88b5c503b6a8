"""Give an attempt a living shim. The first run spawns it, and a restart reuses it unless its sandbox was deleted."""

import os
from contextlib import suppress

import trio

from gpulayer.core.replica.messages import Order
from gpulayer.runtime.process.attempt_context import AttemptContext
from gpulayer.runtime.process.run_notes import RunNotes
from gpulayer.runtime.process.sandbox.inherited_directories import holder_of
from gpulayer.runtime.process.sandbox.reused_directories import link_in
from gpulayer.runtime.process.sandbox.sandbox_account import hand_over
from gpulayer.runtime.process.shim_connection import ShimConnection
from gpulayer.runtime.process.shim_link import ShimLink
from gpulayer.runtime.process.start.prepared import shim_with_process
from gpulayer.runtime.process.start.sandbox import make_sandbox
from gpulayer.runtime.process.start.work_path import PATH_IN_USE


class RunShim:
    def __init__(self, context: AttemptContext, connection: ShimConnection, notes: RunNotes) -> None:
        self._context = context
        self._connection = connection
        self._notes = notes
        self._verified: tuple[int, int] | None = None  # inode and mtime of shim.json when it last named this shim

    async def ensure(self, order: Order) -> ShimLink:
        link = await self._connection.living_link()
        if link is not None and not self._is_sandbox_intact(link):
            self._context.log.warning("sandbox.removed", directory=str(self._context.directory), shim=link.shim.pid)
            await self._connection.quit(link)
            link = await self._connection.living_link()
        if link is None:
            takes_over = order.spec.reuse is not None or order.spec.checkpoint is not None
            live = await self._context.host.live_attempts() if takes_over else ()
            await trio.to_thread.run_sync(make_sandbox, self._context, order, live)
            if order.spec.checkpoint is not None and "work_path" not in self._context.content:
                await self._notes.write(None, PATH_IN_USE)
            link = await self._connection.spawn(await shim_with_process(self._context, order))
        pending = self._notes.pending
        self._notes.pending = []
        for text in pending:
            await self._notes.write(self._connection.link, text)
        return link

    def _is_sandbox_intact(self, link: ShimLink) -> bool:
        """Return whether shim.sock and shim.json still lead to this shim. Recreates a deleted `work` directory.

        Runs without a thread: the kernel has these names cached, and threads would dominate the cost of mass restarts.
        """
        try:
            os.stat(self._context.directory / "shim.sock")
            stat = os.stat(self._context.directory / "shim.json")
        except OSError:
            return False
        if (stat.st_ino, stat.st_mtime_ns) != self._verified and self._connection.published_shim() != link.shim:
            return False
        self._verified = stat.st_ino, stat.st_mtime_ns
        with suppress(FileExistsError):
            work = self._context.directory / "work"
            is_elsewhere = link_in(work.parent) or holder_of(work.parent) != work.parent
            os.makedirs(work.resolve() if is_elsewhere else work, 0o700)
        if (account := self._context.runs_as.account) is not None:
            hand_over(self._context.directory, account)
        return True

"""Get an attempt's bundle to this node and into its working directory before the first run."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial

import trio

from gpulayer.core.replica.messages import StartDelayed
from gpulayer.model.errors import GpulayerError, StorageFailed, Unreachable
from gpulayer.model.jobs.replica import Reason
from gpulayer.runtime.process.attempt_context import AttemptContext
from gpulayer.runtime.process.placed_files import is_placed, mark_placed

# A holder's daemon may be restarting, and a batch that fails to start is not tried again.
UNAVAILABLE_SECONDS_MAX = 60.0
RETRY_SECONDS = 2.0
_MARKER = "bundle.done"


class RunBundle:
    """Both steps return the reason why the run cannot start, or None. A stop interrupts them."""

    def __init__(self, context: AttemptContext) -> None:
        self._context = context
        self._work = context.services.sandboxes.work(context.id)

    async def fetch(self, digest: str | None, run: int) -> Reason | None:
        if digest is None or await trio.to_thread.run_sync(self._is_unpacked, digest):
            return None
        return await self._until_stopped(run, partial(self._context.services.provide_bundle, digest, None))

    async def unpack(self, digest: str | None, run: int) -> Reason | None:
        """Raises OSError if the result cannot be recorded."""
        if digest is None or await trio.to_thread.run_sync(self._is_unpacked, digest):
            return None
        failure = await self._until_stopped(run, partial(self._context.services.provide_bundle, digest, self._work))
        if failure is None:
            await trio.to_thread.run_sync(mark_placed, self._context, _MARKER, digest)
        return failure

    def _is_unpacked(self, digest: str) -> bool:
        with suppress(OSError):
            return is_placed(self._context, _MARKER, digest) and any(self._work.iterdir())
        return False

    async def _until_stopped(self, run: int, step: Callable[[], Awaitable[None]]) -> Reason | None:
        return await self._context.until_stopped(
            run, partial(self._with_retries, run, step), "its bundle was being fetched"
        )

    async def _with_retries(self, run: int, step: Callable[[], Awaitable[None]]) -> Reason | None:
        reason = None
        for retries_left in reversed(range(int(UNAVAILABLE_SECONDS_MAX / RETRY_SECONDS))):
            try:
                await step()
                if reason is not None:
                    self._context.emit(StartDelayed(run=run, reason=None))
                break
            except StorageFailed as error:
                code = "disk_full" if error.code == "disk_full" else "spawn_failed"
                return Reason(code=code, text=error.message, hint=error.hint)
            except GpulayerError as error:
                reason = Reason(code="bundle_unavailable", text=error.message, hint=error.hint)
                if not retries_left or not isinstance(error, Unreachable):
                    return reason
                self._context.emit(StartDelayed(run=run, reason=reason))
            await trio.sleep(RETRY_SECONDS)
        return None

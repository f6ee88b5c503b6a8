"""Get an attempt's bundle to this node and into its working directory before the first run."""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

import trio

from gpulayer.core.replica.messages import StartDelayed
from gpulayer.model.errors import GpulayerError, StorageFailed, Unreachable
from gpulayer.model.reasons.files import BUNDLE_UNAVAILABLE, DISK_FULL
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.reasons.starts import SPAWN_FAILED
from gpulayer.runtime.process.attempt_context import AttemptContext
from gpulayer.runtime.process.sandbox.inherited_directories import holder_of
from gpulayer.runtime.process.sandbox.placed_files import KEPT, is_placed, mark_placed, placed_version, save_names
from gpulayer.runtime.process.sandbox.sandbox_account import give_tree
from gpulayer.runtime.storage.bundle_merge import merge
from gpulayer.runtime.storage.removal import remove_tree

# A holder's daemon may be restarting, and a batch that fails to start is not tried again.
UNAVAILABLE_SECONDS_MAX = 60.0
RETRY_SECONDS = 2.0
_MARKER = "bundle.done"


def _make_empty(*directories: Path) -> None:
    for directory in directories:
        remove_tree(directory)
        directory.mkdir(mode=0o700)


class RunBundle:
    """Both steps return the reason why the run cannot start, or None. A stop interrupts them."""

    def __init__(self, context: AttemptContext) -> None:
        self._context = context
        self._work = context.host.sandboxes.work(context.id)

    async def fetch(self, digest: str | None, run: int) -> Reason | None:
        if digest is None or await trio.to_thread.run_sync(self._is_unpacked, digest):
            return None
        return await self._until_stopped(run, partial(self._context.sources.provide_bundle, digest, None))

    async def unpack(self, digest: str | None, run: int) -> Reason | None:
        """Raises OSError if the result cannot be recorded."""
        if digest is None or await trio.to_thread.run_sync(self._is_unpacked, digest):
            return None
        order = self._context.cluster.order(self._context.id)
        if order is not None and order.assignment.has_earlier_files:
            failure = await self._merge(digest, run)
        else:
            failure = await self._until_stopped(run, partial(self._context.sources.provide_bundle, digest, self._work))
        if failure is None:
            await trio.to_thread.run_sync(mark_placed, self._context, _MARKER, digest)
        return failure

    async def _merge(self, digest: str, run: int) -> Reason | None:
        """Apply the bundle to a directory in which an earlier attempt has worked."""
        provide = self._context.sources.provide_bundle
        old, new = (self._context.directory / name for name in ("bundle.old", "bundle.next"))
        earlier = await trio.to_thread.run_sync(placed_version, self._context, _MARKER)

        async def provide_both() -> None:
            await provide(digest, new)
            # Without the old bundle, every file that differs from the new one counts as the service's work.
            with suppress(GpulayerError):
                if earlier and earlier != digest:
                    await provide(earlier, old)

        try:
            await trio.to_thread.run_sync(_make_empty, old, new)
            if failure := await self._until_stopped(run, provide_both):
                return failure
            await trio.to_thread.run_sync(self._apply, old, new, digest)
        finally:
            with trio.CancelScope(shield=True):
                await trio.to_thread.run_sync(remove_tree, old)
                await trio.to_thread.run_sync(remove_tree, new)
        return None

    def _apply(self, old: Path, new: Path, digest: str) -> None:
        give_tree(new, self._context.runs_as.account)
        kept = merge(old, new, self._work.resolve(), holder_of(self._context.directory) / "bundle.own", digest)
        save_names(self._context.directory, KEPT, kept)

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
                kind = DISK_FULL if error.code == "disk_full" else SPAWN_FAILED
                return kind.reason(error.message, hint=error.hint)
            except GpulayerError as error:
                reason = BUNDLE_UNAVAILABLE.reason(error.message, hint=error.hint)
                if not retries_left or not isinstance(error, Unreachable):
                    return reason
                self._context.emit(StartDelayed(run=run, reason=reason))
            await trio.sleep(RETRY_SECONDS)
        return None

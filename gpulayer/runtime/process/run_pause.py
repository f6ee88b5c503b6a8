"""Ask an attempt's shim to pause its run (shim/pause.py), and tell the health checks which results do not count."""

import math
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress

import trio

from gpulayer.runtime.process.shim_link import REPLY_SECONDS_MAX, ShimGone, ShimLink, ShimSilent

PAUSE_SECONDS_MAX = 60.0


class PauseFailed(Exception):
    """The run could not be paused, or has not stayed paused. The message says why."""


class RunPause:
    def __init__(self, link: Callable[[], ShimLink | None]) -> None:
        self._link = link
        self._ended_at = -math.inf
        """Infinite during a pause."""

    def was_paused_since(self, at: float) -> bool:
        """Return whether the run has been paused at any time since `at`, by trio's clock."""
        return self._ended_at >= at

    @asynccontextmanager
    async def paused(self, seconds: float = PAUSE_SECONDS_MAX) -> AsyncIterator[None]:
        """Keep the run paused during the block, and cancel the block after `seconds`. Raises PauseFailed."""
        if (link := self._link()) is None:
            raise PauseFailed("its shim is not connected")
        if self._ended_at == math.inf:
            raise PauseFailed("it is paused for another save")
        self._ended_at = math.inf
        has_lasted = False
        try:
            await _pause(link, seconds)
            with trio.move_on_after(seconds) as bound:
                yield
        finally:
            with trio.CancelScope(shield=True), suppress(ShimGone, ShimSilent):
                reply = await link.request("resume", timeout_seconds=REPLY_SECONDS_MAX)
                has_lasted = reply.get("has_lasted") is True
            self._ended_at = trio.current_time()
        if bound.cancelled_caught:
            raise PauseFailed(f"the copy takes longer than the {seconds:g}s that a pause may last")
        if not has_lasted:
            raise PauseFailed("the pause ended before the copy was complete")


async def _pause(link: ShimLink, seconds: float) -> None:
    try:
        reply = await link.request("pause", timeout_seconds=REPLY_SECONDS_MAX, seconds=seconds)
    except (ShimGone, ShimSilent) as error:
        raise PauseFailed(str(error)) from error
    if reply.get("ok") is True:
        return
    failure = reply.get("error") or {}
    if failure.get("code") == "unknown_op":
        raise PauseFailed("an earlier release has started it, whose shim cannot pause")
    raise PauseFailed(str(failure.get("message")))

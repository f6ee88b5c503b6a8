"""Send the start request to the shim, and abort a start that hangs."""

from functools import partial

import trio

from gpulayer.core.replica.messages import Order, StartRun
from gpulayer.runtime.process.attempt_context import AttemptContext
from gpulayer.runtime.process.run_tracker import Run, RunTracker
from gpulayer.runtime.process.shim_link import Json, ShimGone, ShimLink, ShimSilent

# The shim syncs the run marker before exec, and the disk may be slow. A slower start is aborted, not retried.
START_SECONDS_MAX = 60.0
ENGINE_POLL_SECONDS = 2.0


class Launcher:
    def __init__(self, context: AttemptContext, tracker: RunTracker) -> None:
        self._context = context
        self._tracker = tracker
        self._connection = tracker.connection

    async def launch(
        self,
        link: ShimLink,
        run: Run,
        effect: StartRun,
        order: Order,
        command: Json,
        task_status: trio.TaskStatus[None],
    ) -> None:
        """Call `task_status.started` once the request is sent, and then wait for the shim's reply."""
        is_sent = False

        def sent() -> None:
            nonlocal is_sent
            if not is_sent:
                is_sent = True
                task_status.started()
                if order.spec.image is not None:
                    self._context.start_soon(self._abort_if_withdrawn, link, run)

        try:
            await link.request(
                "start_as" if "account" in command else "start",
                timeout_seconds=float("inf"),
                on_sent=sent,
                on_reply=partial(self._tracker.on_start_reply, run),
                slow_seconds=START_SECONDS_MAX
                if order.spec.image is None
                else self._context.sources.images.start_seconds,
                on_slow=partial(self._abort, link, run),
                run=run.number,
                **command,
                pre_stop=None if effect.is_setup else order.spec.pre_stop,
                pre_stop_timeout_seconds=order.spec.pre_stop_timeout_seconds,
                terminal=order.spec.interactive and not effect.is_setup,
                cause=effect.cause,
                is_last=order.spec.kind == "batch" and not effect.is_setup,
                port=run.port,
                restart_serial=effect.restart_serial,
                note={
                    "restarts": effect.restarts,
                    "failures": effect.failures,
                    "run_id": run.run_id,
                    "setup": effect.is_setup,
                },
            )
        except ShimGone:
            sent()
            # The link's reader usually reports the outcome, but it may have finished before this run existed.
            new_link = await self._connection.living_link()
            if run.is_started or run.is_gone or run.is_orphaned:
                return
            if new_link is None:
                await self._connection.handle_death(link.shim)
            else:
                text = "the connection to the shim was lost before the start was sent"
                self._tracker.on_start_reply(run, {"error": {"code": "spawn_failed", "message": text}})

    async def _abort_if_withdrawn(self, link: ShimLink, run: Run) -> None:
        """Keep a slow engine from delaying a cancellation, which the life cycle defers until the run has started."""
        await trio.sleep(ENGINE_POLL_SECONDS)
        while not (run.is_started or run.is_gone or run.is_orphaned):
            if self._context.cluster.is_withdrawn(self._context.id):
                await self._abort(link, run)
                return
            await trio.sleep(ENGINE_POLL_SECONDS)

    async def _abort(self, link: ShimLink, run: Run) -> None:
        """Abort a start that hangs in exec (a dead file system), in writing the marker, or in the engine."""
        self._context.log.warning("start.hangs", run=run.number)
        try:
            await link.stop_run("KILL", 0, "start_hangs")
        except ShimGone, ShimSilent:
            await self._connection.kill(link.shim)

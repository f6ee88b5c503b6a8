"""Get an attempt's image to this node before each run, and that of its successor before an update stops it.

No run starts until the leader has committed which content the reference stands for (core/cluster/jobs/images.py).
"""

from functools import partial

import trio
from msgspec.structs import replace

from gpulayer.core.cluster.commands import ImagePulled
from gpulayer.core.replica.engine_output import start_failure
from gpulayer.core.replica.messages import Order, PullProgressed, StartRefused
from gpulayer.model.jobs.image import ImagePin, WantedImage
from gpulayer.model.reasons.containers import IMAGE_FAILURES
from gpulayer.model.reasons.reason import Reason
from gpulayer.runtime.containers.client import LocalImage
from gpulayer.runtime.containers.images import NoImage
from gpulayer.runtime.process.attempt_context import AttemptContext
from gpulayer.runtime.process.run_notes import RunNotes

REPORT_AGAIN_SECONDS = 2.0
PULL_AGAIN_SECONDS_MAX = 60.0
PIN_POLL_SECONDS = (0.002, 0.1)


class RunImage:
    def __init__(self, context: AttemptContext, notes: RunNotes) -> None:
        self._context = context
        self._images = context.sources.images
        self._notes = notes
        self._next = trio.CancelScope()
        self.local: LocalImage | None = None
        """The image of the latest run that this daemon has started."""

    async def require(self, run: int, order: Order, engine_error: str) -> Reason | StartRefused | None:
        """Get the image, if the job has one. `engine_error` is why the engine failed to start the previous run."""
        if order.spec.image is None:
            return None
        if engine_error and (earlier := start_failure(engine_error)).code in IMAGE_FAILURES:
            text = f"{earlier.text} (on {self._context.node.name})"
            return StartRefused(run=run, reason=replace(earlier, text=text))
        failure = await self._context.until_stopped(run, partial(self._provide, order), "its image was being pulled")
        if failure is not None and failure.code in IMAGE_FAILURES:
            return StartRefused(run=run, reason=failure)
        return failure

    async def _provide(self, order: Order) -> Reason | None:
        """Set `local`, or return why this node cannot run the image. Waits as long as there is no leader."""
        report = partial(self._show, is_next=False)
        image = order.spec.wanted_image(order.assignment.revision)
        assert image is not None
        try:
            if image.pin is None:
                own, self.local, warning = await self._images.resolve(image, report)
                if warning:
                    await self._notes.write(None, f"warning: {warning}")
                if (pin := await self._committed(own)) == own:
                    return None
            else:
                pin = image.pin
            self.local = await self._images.provide(image.reference, pin, report)
        except NoImage as error:
            return error.reason
        finally:
            report("")
        return None

    async def _committed(self, proposed: ImagePin) -> ImagePin:
        """Propose a pin, and return the one that was committed, which may be another node's."""
        pause = PIN_POLL_SECONDS[0]
        report_at = 0.0
        while (order := self._context.cluster.order(self._context.id)) is None or order.spec.image_pin is None:
            if order is not None and trio.current_time() >= report_at:
                self._report(order.assignment.revision, pin=proposed)
                report_at = trio.current_time() + REPORT_AGAIN_SECONDS
            await trio.sleep(pause)
            pause = min(pause * 1.5, PIN_POLL_SECONDS[1])
        return order.spec.image_pin

    def pull_next(self, image: WantedImage | None) -> None:
        """Replace the pull for the next revision. The result is reported until the next call."""
        self._next.cancel()
        self._next = trio.CancelScope()
        if image is not None and self._images.engine is not None:
            self._context.start_soon(self._pull_next, image, self._next)

    async def _pull_next(self, image: WantedImage, scope: trio.CancelScope) -> None:
        report = partial(self._show, is_next=True)
        pause = REPORT_AGAIN_SECONDS
        with scope:
            while True:
                try:
                    if image.pin is not None:
                        await self._images.provide(image.reference, image.pin, report)
                        report("")
                        return
                    pin, _, warning = await self._images.resolve(image, report)
                    if warning:
                        self._context.log.warning("image.not_refreshed", reason=warning)
                    self._report(image.revision, pin=pin)
                except NoImage as error:
                    self._report(image.revision, failure=error.reason)
                await trio.sleep(pause)
                pause = min(pause * 2, PULL_AGAIN_SECONDS_MAX)

    def _show(self, text: str, *, is_next: bool) -> None:
        self._context.emit(PullProgressed(text=text, is_next=is_next))

    def _report(self, revision: int, *, pin: ImagePin | None = None, failure: Reason | None = None) -> None:
        id = self._context.id
        self._context.cluster.report(
            ImagePulled(
                job=id.replica.job,
                replica=id.replica.index,
                attempt=id.attempt,
                revision=revision,
                pin=pin,
                failure=failure,
            )
        )

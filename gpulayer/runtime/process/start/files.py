"""Fill a sandbox with the files that its run expects. Each kind of file has a module of its own in this package."""

from __future__ import annotations

import os

import trio

from gpulayer.core.agent.shared_memory import sharing_notes
from gpulayer.core.cluster.checkpoints.checkpoints import REFUSALS
from gpulayer.core.replica.messages import Order, StartRefused, StartRun
from gpulayer.model.reasons.reason import Reason
from gpulayer.runtime.checkpoints.work_path import MOUNTED
from gpulayer.runtime.process.attempt_context import AttemptContext
from gpulayer.runtime.process.run_notes import RunNotes
from gpulayer.runtime.process.sandbox.inherited_directories import holder_of
from gpulayer.runtime.process.sandbox.placed_files import note_used
from gpulayer.runtime.process.sandbox.removed_packages import note_setup_done, set_aside_environments
from gpulayer.runtime.process.shim_connection import ShimConnection
from gpulayer.runtime.process.shim_link import ShimLink
from gpulayer.runtime.process.start.bundle import RunBundle
from gpulayer.runtime.process.start.cache import claim_cache
from gpulayer.runtime.process.start.code import prepare_code
from gpulayer.runtime.process.start.container import open_to_any_user
from gpulayer.runtime.process.start.data import check_job_data
from gpulayer.runtime.process.start.devices import gpu_readings
from gpulayer.runtime.process.start.directory import holder_for, place_copied_directory
from gpulayer.runtime.process.start.gate import pass_gate
from gpulayer.runtime.process.start.image import RunImage
from gpulayer.runtime.process.start.inputs import place_inputs
from gpulayer.runtime.process.start.load import place_loaded_directory
from gpulayer.runtime.process.start.origin import RunOrigin
from gpulayer.runtime.process.start.requeue import earlier_files, place_requeued_files
from gpulayer.runtime.process.start.setup import prepare_setup
from gpulayer.runtime.process.start.work_path import make_temporary_directory


class RunFiles:
    def __init__(
        self,
        context: AttemptContext,
        connection: ShimConnection,
        notes: RunNotes,
        bundle: RunBundle,
        origin: RunOrigin,
        image: RunImage,
    ) -> None:
        self._context = context
        self._connection = connection
        self._notes = notes
        self._bundle = bundle
        self._origin = origin
        self._image = image

    async def place(self, effect: StartRun, order: Order, link: ShimLink) -> Reason | StartRefused | None:
        """Provide the bundle, the inputs, the setup, the checkpoint and the cache. Raises OSError."""
        context = self._context
        image = self._image.local
        lines = earlier_files(order) if effect.run == 1 else []
        if not effect.is_setup and (failure := await place_copied_directory(context, order, effect.run, lines)):
            return failure
        if not effect.is_setup and (failure := await place_loaded_directory(context, order, lines)):
            return failure
        holder = None if holder_for(order) is None else holder_of(context.directory)
        if holder is not None:
            lines += await trio.to_thread.run_sync(set_aside_environments, holder, context.id.attempt)
        if failure := await self._bundle.unpack(order.spec.bundle, effect.run):
            return failure
        if failure := await prepare_code(context, effect, order, self._origin.shell(order), lines):
            return failure
        if failure := await check_job_data(context, effect, order, lines):
            return failure
        lines += sharing_notes(gpu_readings(context))
        if failure := await place_requeued_files(context, order.assignment, effect.run, lines):
            return failure
        if failure := await place_inputs(context, order.spec, effect.run, lines):
            return failure
        for text in lines:
            await self._notes.write(link, text)
        if context.content.get("work_path") == MOUNTED:
            await trio.to_thread.run_sync(make_temporary_directory, context)
        image_id = image.id if image else ""
        if failure := await prepare_setup(context, effect, order, image_id):
            return failure
        if not effect.is_setup and (failure := await self._pass_gate(effect.run, order)):
            return StartRefused(run=effect.run, reason=failure) if failure.code in REFUSALS else failure
        if not effect.is_setup and holder is not None:
            await trio.to_thread.run_sync(note_used, context.directory)
            await trio.to_thread.run_sync(note_setup_done, holder)
        for text in await claim_cache(context, effect, order, image_id):
            await self._notes.write(link, text)
        has_image_user = image is not None and not image.runs_as_root
        if has_image_user and not os.geteuid() and context.runs_as.account is None:
            await trio.to_thread.run_sync(open_to_any_user, context.host.sandboxes.work(context.id))
        return None

    async def _pass_gate(self, run: int, order: Order) -> Reason | None:
        lines: list[str] = []
        failure = await pass_gate(self._context, order, run, lines)
        for text in lines:
            await self._notes.write(self._connection.link, text)
        return failure

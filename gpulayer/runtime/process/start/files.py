"""Fill a sandbox with the files that its run expects. Each kind of file has a module of its own in this package.

For example, a training with `--setup` has two runs, and each passes through `RunFiles.place`. The setup's run gets the
bundle and the inputs. The command's run finds those in place, and also gets its checkpoint. A service's earlier files
come only then too, so that its setup has run in a new directory.

A step returns the reason why the run cannot start, or None. It adds what the user should know to `lines`, which go to
the replica's log.
"""

import os

import trio

from gpulayer.core.agent.shared_memory import sharing_notes
from gpulayer.core.cluster.checkpoints.checkpoints import REFUSALS
from gpulayer.core.replica.messages import Order, StartRefused, StartRun
from gpulayer.model.reasons.commands import HELD
from gpulayer.model.reasons.reason import Reason
from gpulayer.runtime.checkpoints.work_path import MOUNTED
from gpulayer.runtime.containers.client import LocalImage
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
from gpulayer.runtime.process.start.directory import holder_for, own_resumed_directory, place_copied_directory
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
        image_id = image.id if image else ""
        is_command = not effect.is_setup
        lines = earlier_files(order) if effect.run == 1 else []

        # 1. A service's earlier files: from another node, from an archive, or in the sandbox of an earlier attempt.
        if is_command and (failure := await self._place_earlier_directory(effect, order, lines)):
            return failure
        holder = None if holder_for(context, order) is None else holder_of(context.directory)
        if holder is not None:
            lines += await trio.to_thread.run_sync(set_aside_environments, holder, context.id.attempt)

        # 2. What the job has brought along.
        if failure := await self._place_code_and_inputs(effect, order, lines):
            return StartRefused(run=effect.run, reason=failure) if HELD.matches(failure) else failure
        await self._write(link, lines)
        if context.content.get("work_path") == MOUNTED:
            await trio.to_thread.run_sync(make_temporary_directory, context)
        if failure := await prepare_setup(context, effect, order, image_id):
            return failure

        # 3. The checkpoint. A refusal returns the replica to the queue, and any other failure is a failed start.
        if is_command and (obstacle := await self._pass_gate(effect.run, order)):
            return StartRefused(run=effect.run, reason=obstacle) if obstacle.code in REFUSALS else obstacle
        if is_command and holder is not None:
            await trio.to_thread.run_sync(own_resumed_directory, context, order)
            await trio.to_thread.run_sync(note_used, context.directory)
            await trio.to_thread.run_sync(note_setup_done, holder)

        # 4. The compilers' cache, and the rights to all of these files.
        await self._write(link, await claim_cache(context, effect, order, image_id))
        if self._runs_as_unknown_user(image):
            await trio.to_thread.run_sync(open_to_any_user, context.host.sandboxes.work(context.id))
        return None

    async def _place_earlier_directory(
        self, effect: StartRun, order: Order, lines: list[str]
    ) -> Reason | StartRefused | None:
        if failure := await place_copied_directory(self._context, order, effect.run, lines):
            return failure
        return await place_loaded_directory(self._context, order, lines)

    async def _place_code_and_inputs(self, effect: StartRun, order: Order, lines: list[str]) -> Reason | None:
        context = self._context
        if failure := await self._bundle.unpack(order.spec.bundle, effect.run):
            return failure
        if failure := await prepare_code(context, effect, order, self._origin.shell(order), lines):
            return failure
        if failure := await check_job_data(context, effect, order, lines):
            return failure
        lines += sharing_notes(gpu_readings(context))
        if failure := await place_requeued_files(context, order.assignment, effect.run, lines):
            return failure
        return await place_inputs(context, order.spec, effect.run, lines)

    def _runs_as_unknown_user(self, image: LocalImage | None) -> bool:
        """Return whether the files belong to root, while the run has the unprivileged user that its image names."""
        has_image_user = image is not None and not image.runs_as_root
        return has_image_user and os.geteuid() == 0 and self._context.runs_as.account is None

    async def _write(self, link: ShimLink, lines: list[str]) -> None:
        for text in lines:
            await self._notes.write(link, text)

    async def _pass_gate(self, run: int, order: Order) -> Reason | None:
        lines: list[str] = []
        failure = await pass_gate(self._context, order, run, lines)
        for text in lines:
            await self._notes.write(self._connection.link, text)
        return failure

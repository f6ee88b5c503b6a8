"""Start a run by taking its steps in order. Each step has a module of its own in this package.

A step returns None to go on, a Reason if the run has failed, or StartRefused if the run cannot start here or cannot
start yet. For example, a secret that cannot be opened fails the run, but a GPU that is still busy only refuses it.
"""

import errno

import trio

from gpulayer.core.replica.messages import Order, StartRefused, StartRun
from gpulayer.model.errors import GpulayerError
from gpulayer.model.reasons.files import DISK_FULL
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.reasons.starts import BAD_COMMAND, SPAWN_FAILED
from gpulayer.runtime.process.adoption import START_HINTS, run_id_of
from gpulayer.runtime.process.attempt_context import AttemptContext
from gpulayer.runtime.process.job_socket import JobSocket
from gpulayer.runtime.process.ports import NoPort, choose_port
from gpulayer.runtime.process.run_notes import RunNotes
from gpulayer.runtime.process.run_tracker import Run, RunTracker
from gpulayer.runtime.process.sandbox.placed_files import note_used
from gpulayer.runtime.process.shim_link import ShimGone, ShimSilent, SpawnFailed
from gpulayer.runtime.process.start.account import AccountChoice
from gpulayer.runtime.process.start.arrival import await_files
from gpulayer.runtime.process.start.bundle import RunBundle
from gpulayer.runtime.process.start.command import RunCommand
from gpulayer.runtime.process.start.devices import lock_devices, name_gpus
from gpulayer.runtime.process.start.directory import await_directory
from gpulayer.runtime.process.start.files import RunFiles
from gpulayer.runtime.process.start.image import RunImage
from gpulayer.runtime.process.start.launch import Launcher
from gpulayer.runtime.process.start.lease import RunLease
from gpulayer.runtime.process.start.lost_directory import await_lost_directory, lost_directory
from gpulayer.runtime.process.start.origin import RunOrigin
from gpulayer.runtime.process.start.prepared import provide_program
from gpulayer.runtime.process.start.restore_wait import await_restore
from gpulayer.runtime.process.start.shim import RunShim
from gpulayer.runtime.process.start.uses import await_access
from gpulayer.runtime.process.start.weights import check_weights


class RunStarter:
    """Carries out StartRun effects, and hands each run to the tracker."""

    def __init__(self, context: AttemptContext, tracker: RunTracker, notes: RunNotes) -> None:
        self._context = context
        self._tracker = tracker
        self._connection = tracker.connection
        self._notes = notes
        self._account = AccountChoice(context)
        self._origin = RunOrigin(context)
        self._bundle = RunBundle(context)
        self.image = RunImage(context, notes)
        self._shim = RunShim(context, self._connection, notes)
        self._files = RunFiles(context, self._connection, notes, self._bundle, self._origin, self.image)
        self.job_socket = JobSocket(context)
        self.lease = RunLease(context.cluster)
        self.command = RunCommand(context, self._account, self._origin, self.image)
        self._launcher = Launcher(context, tracker)

    async def start(self, effect: StartRun, order: Order | None) -> None:
        """Return once the start has been sent to the shim or has failed, so that a stop cannot overtake it."""
        previous = self._tracker.run
        if order is None:
            failure: Reason | StartRefused | None = SPAWN_FAILED.reason("the assignment no longer exists")
        elif previous is not None and not previous.is_gone:
            failure = SPAWN_FAILED.reason(f"processes of run {previous.number} are still alive")
        else:
            failure = (
                await self._gather(effect.run, order)
                or await lock_devices(self._context, self._connection.locks, effect.run, order)
                or await self._prepare_and_launch(effect, order)
            )
        if isinstance(failure, StartRefused):
            self._context.emit(failure)
        elif failure is not None:
            self._tracker.fail_start(effect.run, failure)

    async def _gather(self, run: int, order: Order) -> Reason | StartRefused | None:
        """Get what the run needs of this node. That may take long, so the devices are not locked yet."""
        context = self._context
        spec = order.spec
        previous = self._tracker.run
        return (
            await await_restore(context, order, run)
            or await await_lost_directory(context, order, run)
            or await self._account.require(run, order)
            or _as_refusal(run, context.host.limit_groups.obstacle(spec.requirements, context.node.name))
            or _as_refusal(run, await check_weights(context.sources.weights, context.node.name, order))
            or context.sources.secret_keys.open(spec.secrets, order.secrets).failure
            or self._origin.obstacle(order)
            or await self._bundle.fetch(spec.bundle, run)
            or await await_directory(context, order, run)
            or await self.image.require(run, order, "" if previous is None else previous.engine_error)
            or await await_files(context, order, run)
            or await await_access(context, order, run)
        )

    async def _prepare_and_launch(self, effect: StartRun, order: Order) -> Reason | StartRefused | None:
        node = self._context.node.name
        try:
            await provide_program(self._context, order)
            link = await self._shim.ensure(order)
            if (gpus := name_gpus(self._context, order)).error is not None:
                return gpus.error
            if failure := await self._files.place(effect, order, link):
                return failure
            await self.job_socket.open()
            await self._connection.locks.share(link)
            await self.lease.give_first(effect, order, link)
            port = None if effect.is_setup else choose_port(self._context.host.ports, self._context.id, order)
            if port is not None or order.spec.used_services:
                await self._context.host.port_filter.update()  # before anything listens or connects
        except NoPort as error:
            return Reason(code=error.reason.code, text=f"{error.reason.text} (on {node})", hint=error.reason.hint)
        except (SpawnFailed, ShimGone, ShimSilent) as error:
            code = DISK_FULL.code if isinstance(error, SpawnFailed) and error.code == "disk_full" else SPAWN_FAILED.code
            text = f"cannot start a shim on {node}: {error}"
            return Reason(code=code, text=text, hint=START_HINTS[code].format(node=node))
        except OSError as error:
            code = DISK_FULL.code if error.errno in (errno.ENOSPC, errno.EDQUOT) else SPAWN_FAILED.code
            text = f"cannot prepare the sandbox {self._context.directory} on {node}: {error.strerror or error}"
            return Reason(code=code, text=text, hint=START_HINTS[code].format(node=node))
        run_id = run_id_of(self._context.id, effect.run, self._context.node.boot_id)
        run = Run(number=effect.run, run_id=run_id, port=port, gpus=gpus)
        try:
            command = self.command.start_request(run, order, link.shim.pid, is_setup=effect.is_setup)
        except GpulayerError as error:
            self._tracker.release_port(run)
            return BAD_COMMAND.reason(f"{error.message} (on {node})", hint=error.hint)
        self._tracker.run = run
        assert self._context.nursery is not None
        await self._context.nursery.start(self._launcher.launch, link, run, effect, order, command)
        return None

    async def hold(self, number: int, order: Order) -> None:
        """Lock the devices and prepare the sandbox without a run, unless that is done. A reboot undoes it."""
        context = self._context
        if self._tracker.run is None:
            run_id = run_id_of(context.id, number, context.node.boot_id)
            self._tracker.run = Run(number=number, run_id=run_id, is_gone=True)
        if failure := await self._account.choose(number + 1, order):  # run `number` has been stopped
            await self._notes.write(self._connection.link, f"warning: the hold cannot be entered: {failure.text}")
            return
        if await self._connection.living_link() is not None:
            return
        if await lost_directory(context, order) is not None:
            return  # the sandbox would put an empty directory in its place
        context.shares = order.assignment.devices
        if (refused := await context.host.devices.take(context.id, context.shares)) is not None:
            await self._notes.write(None, f"warning: the hold could not lock its GPUs: {refused.reason.text}")
        try:
            await self._connection.locks.share(await self._shim.ensure(order))
            await trio.to_thread.run_sync(note_used, context.directory)
            if failure := await self._bundle.unpack(order.spec.bundle, number + 1):
                await self._notes.write(self._connection.link, f"warning: the hold has no bundle: {failure.text}")
        except (SpawnFailed, ShimGone, ShimSilent, OSError) as error:
            self._context.log.warning("hold.no_shim", error=str(error))


def _as_refusal(run: int, obstacle: Reason | None) -> StartRefused | None:
    return None if obstacle is None else StartRefused(run=run, reason=obstacle)

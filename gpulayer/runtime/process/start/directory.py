"""Give a service's instance the directory that its assignment names (core/cluster/services/directories.py).

One on this node is taken over as it is (inherited_directories.py), and so is that of an ended service that is resumed.
One on another node is copied, and stays there too.
The copy follows the setup, which thus runs in a new directory as usual. Only its environments are kept.
An instance that depends on those files never starts without them: it waits for their node, or fails.
"""

import os
from contextlib import suppress
from functools import partial

import trio

from gpulayer.core.replica.messages import Order, StartDelayed, StartRefused
from gpulayer.model.ids import AttemptId
from gpulayer.model.jobs.files.directories import Directory, resumed_sandbox
from gpulayer.model.jobs.files.setup_cache import is_cached
from gpulayer.model.reasons.files import FETCHING
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.reasons.service_files import FILES_UNAVAILABLE
from gpulayer.model.reasons.starts import STARTING
from gpulayer.model.state.hosts import works_elsewhere
from gpulayer.runtime.checkpoints.directories import copy_directory
from gpulayer.runtime.checkpoints.restore import Restorer
from gpulayer.runtime.checkpoints.sources import Unusable
from gpulayer.runtime.checkpoints.transfer import BUSY
from gpulayer.runtime.process.attempt_context import AttemptContext
from gpulayer.runtime.process.sandbox.inherited_directories import become_owner, holder_of, is_handed_on, owning_job
from gpulayer.runtime.process.sandbox.placed_files import (
    UNCOPIED,
    has_been_used,
    is_placed,
    mark_placed,
    placed_bundle,
    save_names,
)
from gpulayer.runtime.process.sandbox.removed_packages import require_setup
from gpulayer.runtime.process.start.bundle import RETRY_SECONDS
from gpulayer.runtime.storage.own_files import note_first_ready
from gpulayer.runtime.storage.removal import remove_tree

POLL_SECONDS = 0.2
_COPIED = "copied.done"


def holder_for(context: AttemptContext, order: Order) -> AttemptId | None:
    """Return the attempt on this node in whose directory the instance works, unless it has a new one."""
    own = order.assignment
    if (resumed := resumed_sandbox(own.load)) is not None:
        return resumed
    if own.directory_attempt != own.attempt:
        return AttemptId(own.replica, own.directory_attempt)
    # Once a resumed instance has its files, only its sandbox says where they are.
    return context.id if order.spec.stateful and holder_of(context.directory) != context.directory else None


def own_resumed_directory(context: AttemptContext, order: Order) -> None:
    """Call this once the cluster has recorded the directory as the new job's. Blocks, and raises OSError."""
    own = order.assignment
    become_owner(context.host.sandboxes.path(AttemptId(own.replica, own.directory_attempt)))


async def await_directory(context: AttemptContext, order: Order, run: int) -> Reason | StartRefused | None:
    """Wait until no earlier attempt uses the directory on this node. Return why the run cannot start, or None."""
    holder = holder_for(context, order)
    if holder is None or holder == context.id:
        return None
    is_resumed = holder.replica.job != context.id.replica.job
    if is_resumed and (obstacle := await trio.to_thread.run_sync(_prepare_resume, context, order, holder, run)):
        return obstacle
    is_required = order.spec.stateful or order.assignment.gate != "open"
    if not await trio.to_thread.run_sync(os.path.isdir, context.host.sandboxes.work(holder)):
        if is_required and not works_elsewhere(order.spec):
            return _unavailable(order, f"the directory of attempt {holder.attempt} is no longer on its node")
        # It is created again. If its sandbox still has the logs, they suggest that the setup has run there.
        with suppress(OSError):
            await trio.to_thread.run_sync(require_setup, holder_of(context.host.sandboxes.path(holder)))

    async def wait() -> None:
        why = STARTING.reason("waiting until the earlier attempt in its directory has stopped")
        context.emit(StartDelayed(run=run, reason=why))
        while await _is_in_use(context, holder):  # noqa: ASYNC110
            await trio.sleep(POLL_SECONDS)
        context.emit(StartDelayed(run=run, reason=None))

    if await _is_in_use(context, holder) and (
        failure := await context.until_stopped(run, wait, "an earlier attempt was using its directory")
    ):
        return failure
    has_plain_setup = order.spec.setup is not None and not is_cached(order.spec.setup)
    if has_plain_setup and not is_required:
        await trio.to_thread.run_sync(_drop_unfinished_setup, context, holder)
    return None


def _prepare_resume(context: AttemptContext, order: Order, ended: AttemptId, run: int) -> Reason | StartRefused | None:
    """Return why the ended service's directory cannot be taken over, or None. Blocks."""
    sandbox = context.host.sandboxes.path(ended)
    if is_handed_on(sandbox):
        job = owning_job(sandbox)
        hint = f"cancel it, and run `gpulayer job rerun {job} --resume`"
        return FILES_UNAVAILABLE.reason(f"the directory of {ended.replica.job} now belongs to {job}", hint=hint)
    if (context.directory / "work").is_dir() and holder_of(context.directory) == context.directory:
        # An earlier release has begun this attempt, and would have copied the files over that directory.
        return StartRefused(run=run, reason=STARTING.reason("starting again, in the directory that it resumes"))
    if placed_bundle(sandbox) != order.spec.bundle:
        with suppress(OSError):  # a setup that fails would not stop the service either
            require_setup(holder_of(sandbox))
    return None


def _drop_unfinished_setup(context: AttemptContext, holder: AttemptId) -> None:
    """Empty a directory that has only what an interrupted setup has left, on which the next setup would fail."""
    sandboxes = context.host.sandboxes
    path = sandboxes.path(holder)
    if context.id in sandboxes.users_of(holder) or has_been_used(path) or not sandboxes.work(holder).is_dir():
        return
    with suppress(OSError):  # the setup then reports what is in its way
        for marker in ("bundle.done", "inputs.done"):
            (path / marker).unlink(missing_ok=True)
        remove_tree(sandboxes.work(holder))
        sandboxes.work(holder).mkdir(mode=0o700)


async def _is_in_use(context: AttemptContext, holder: AttemptId) -> bool:
    users = await trio.to_thread.run_sync(context.host.sandboxes.users_of, holder)
    if context.id in users:
        return False  # it has taken the directory over before an earlier run
    live = await context.host.live_attempts()
    return any(user in live for user in users)


async def place_copied_directory(
    context: AttemptContext, order: Order, run: int, notes: list[str]
) -> Reason | StartRefused | None:
    """Return why the run cannot start, or None. Adds lines for the replica's log to `notes`. Raises OSError."""
    restorer = context.sources.checkpoints
    if restorer is None or order.assignment.gate == "open":
        return None
    source = order.assignment.inherits
    if source is None or source.node == order.assignment.node:
        return None
    if await trio.to_thread.run_sync(is_placed, context, _COPIED):
        return None
    if await trio.to_thread.run_sync(has_been_used, context.directory):
        return _unavailable(order, "the copy would replace a directory that is already in use")
    # The files that arrive after this count as the service's work (runtime/storage/own_files.py).
    await trio.to_thread.run_sync(note_first_ready, context.directory)
    copy = partial(_copy, context, order, restorer, source, run, notes)
    if failure := await context.until_stopped(run, copy, "its files were being copied"):
        goes_back = order.assignment.may_return and failure.code == FILES_UNAVAILABLE.code
        return StartRefused(run=run, reason=failure) if goes_back else failure
    await trio.to_thread.run_sync(_mark_copied, context, source)
    return None


async def _copy(
    context: AttemptContext, order: Order, restorer: Restorer, source: Directory, run: int, notes: list[str]
) -> Reason | None:
    node = restorer.name_of(source.node)
    account = context.runs_as.account
    owner = None if account is None else (account.uid, account.gid)
    copy = partial(copy_directory, restorer.sources(), context.id.replica, source, context.directory / "work", owner)
    copying = FETCHING.reason(f"copying its files from {node}")
    while True:
        try:
            skipped = await context.with_progress(run, copying, copy)
            break
        except OSError as error:
            return _unavailable(order, f"cannot store its files from {node}: {error.strerror}")
        except Unusable as error:
            why = _unavailable(order, f"cannot get its files from {node}: {error}")
            if error.is_permanent:
                return why
            if str(error) == BUSY:
                why = FETCHING.reason(f"waiting until its earlier instance on {node} has stopped")
        context.emit(StartDelayed(run=run, reason=why))
        await trio.sleep(POLL_SECONDS if why.code == FETCHING.code else RETRY_SECONDS)
    notes.append(f"starting with the files of attempt {source.attempt}, copied from {node}")
    await trio.to_thread.run_sync(save_names, context.directory, UNCOPIED, list(map(os.fsdecode, skipped)))
    return None


def _mark_copied(context: AttemptContext, source: Directory) -> None:
    """The bundle and the inputs have come with the directory, in the state in which the service has left them."""
    mark_placed(context, "bundle.done", source.bundle or "")
    mark_placed(context, "inputs.done")
    mark_placed(context, _COPIED)


def _unavailable(order: Order, text: str) -> Reason:
    name = f"{order.job_name}.{order.assignment.replica.index}"
    hint = f"see `gpulayer job files {name}`, whose --restore chooses another directory"
    if order.spec.stateful:
        hint += f"; to start without any files, run `gpulayer job move {name} --empty`"
    return FILES_UNAVAILABLE.reason(text, hint=hint)

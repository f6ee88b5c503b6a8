"""Give the attempt that follows a requeue the working directory that its predecessor left, before its first run.

The earlier sandbox is copied and stays as it is, so a start that fails or is preempted loses nothing. Without those
files the attempt fails, because it would otherwise silently begin its work again.
"""

import os
from functools import partial

import trio

from gpulayer.core.replica.messages import Order
from gpulayer.model.errors import GpulayerError, Unreachable
from gpulayer.model.ids import AttemptId, ReplicaId
from gpulayer.model.jobs.replicas.replica import Assignment
from gpulayer.model.reasons.files import INPUTS_UNAVAILABLE
from gpulayer.model.reasons.reason import Reason
from gpulayer.runtime.process.attempt_context import AttemptContext
from gpulayer.runtime.process.sandbox.placed_files import is_placed, mark_placed
from gpulayer.runtime.process.sandbox.sandbox_account import give_tree
from gpulayer.runtime.process.start.bundle import RETRY_SECONDS, UNAVAILABLE_SECONDS_MAX
from gpulayer.runtime.storage.removal import remove_tree

_STAGED = "requeued.new"
_MARKER = "requeued.done"
_SKIPPED_NAMED_MAX = 5


def earlier_files(order: Order) -> list[str]:
    """Return a line for the log of a batch that starts again without its working directory."""
    spec = order.spec
    own = order.assignment
    keeps_directory = own.requeued_from or spec.workdir or spec.reuse
    if spec.kind != "batch" or own.attempt == 1 or keeps_directory:
        return []
    command = f"gpulayer job cp {own.replica.job}.{own.replica.index}:. DIR --attempt {own.attempt - 1}"
    return [f"attempt {own.attempt} has a new directory; for the files of an earlier one, run: {command}"]


async def place_requeued_files(
    context: AttemptContext, assignment: Assignment, run: int, notes: list[str]
) -> Reason | None:
    """Return why the run cannot start, or None. Adds lines for the replica's log to `notes`. Raises OSError."""
    if not assignment.requeued_from or await trio.to_thread.run_sync(is_placed, context, _MARKER):
        return None
    skipped: list[str] = []
    fetch = partial(_fetch, context, assignment, skipped)
    if failure := await context.until_stopped(run, fetch, "its earlier files were being copied"):
        await trio.to_thread.run_sync(remove_tree, context.directory / _STAGED)
        return failure
    await trio.to_thread.run_sync(_move_in, context)
    notes.append(f"requeued: starting with the files of attempt {assignment.requeued_from[0][1].attempt}")
    if skipped:
        names = ", ".join(map(repr, sorted(set(skipped))[:_SKIPPED_NAMED_MAX]))
        notes.append(f"requeued: left out {names}; virtual environments, sockets and pipes are not copied")
    return None


async def _fetch(context: AttemptContext, assignment: Assignment, skipped: list[str]) -> Reason | None:
    staged = context.directory / _STAGED
    deadline = None
    while True:
        try:
            await trio.to_thread.run_sync(remove_tree, staged)
            await trio.to_thread.run_sync(staged.mkdir)
            for index, saved in assignment.requeued_from:
                earlier = AttemptId(ReplicaId(assignment.replica.job, index), saved.attempt)
                skipped += await context.sources.provide_requeued_files(earlier, saved.node, staged)
        except OSError as error:
            return _unavailable(str(error.strerror))
        except GpulayerError as error:
            deadline = deadline or trio.current_time() + UNAVAILABLE_SECONDS_MAX
            if not isinstance(error, Unreachable) or trio.current_time() > deadline:
                return _unavailable(error.message)
        else:
            return None
        await trio.sleep(RETRY_SECONDS)


def _unavailable(why: str) -> Reason:
    return INPUTS_UNAVAILABLE.reason(
        f"cannot get the files that the job left when it was requeued: {why}",
        hint="submit it again; with a shared file system, add --chdir",
    )


def _move_in(context: AttemptContext) -> None:
    """Replace the bundle's files, some of which the job may have deleted. None of its processes runs yet."""
    staged = context.directory / _STAGED
    work = context.directory / "work"
    give_tree(staged, context.runs_as.account)
    for path in list(work.iterdir()):
        if path.is_symlink() or not path.is_dir():
            path.unlink()
        else:
            remove_tree(path)
    for path in list(staged.iterdir()):
        os.rename(path, work / path.name)
    staged.rmdir()
    mark_placed(context, _MARKER)

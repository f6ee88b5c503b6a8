"""Put the results of the jobs that an attempt runs after into its sandbox, before its first run."""

from functools import partial
from pathlib import Path

import trio

from gpulayer.model.errors import GpulayerError, Unreachable
from gpulayer.model.jobs.files.inputs import INPUTS_DIRECTORY
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.meter import Meter
from gpulayer.model.reasons.files import FETCHING, INPUTS_UNAVAILABLE
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.trees.ways import INPUT, left_out_text
from gpulayer.runtime.process.attempt_context import AttemptContext
from gpulayer.runtime.process.sandbox.placed_files import is_placed, mark_placed
from gpulayer.runtime.process.sandbox.sandbox_account import give_tree
from gpulayer.runtime.process.start.bundle import RETRY_SECONDS, UNAVAILABLE_SECONDS_MAX
from gpulayer.runtime.process.start.job_warnings import record_warning
from gpulayer.runtime.storage.removal import remove_tree

_MARKER = "inputs.done"


async def place_inputs(context: AttemptContext, spec: JobSpec, run: int, notes: list[str]) -> Reason | None:
    """Return why the run cannot start, or None. Adds lines for the replica's log to `notes`. Raises OSError."""
    if not spec.inputs or await trio.to_thread.run_sync(is_placed, context, _MARKER):
        return None
    staged = context.directory / "inputs.new"
    await trio.to_thread.run_sync(remove_tree, staged)
    fetch = partial(fetch_inputs, context, spec, run, staged, notes)
    if failure := await context.until_stopped(run, fetch, "its inputs were being copied"):
        await trio.to_thread.run_sync(remove_tree, staged)
        return failure
    return await trio.to_thread.run_sync(_move_in, context)


async def fetch_inputs(
    context: AttemptContext, spec: JobSpec, run: int, staged: Path | None, notes: list[str]
) -> Reason | None:
    """Without `staged`, only bring them to this node."""
    fetch = partial(_fetch, context, spec, staged, notes)
    return await context.with_progress(run, FETCHING.reason("copying its inputs"), fetch)


async def _fetch(
    context: AttemptContext, spec: JobSpec, staged: Path | None, notes: list[str], meter: Meter
) -> Reason | None:
    wanted = spec.wanted_inputs(context.id.replica.job)
    most_bytes = -1
    deadline = 0.0
    while True:
        try:
            skipped, warnings = await context.sources.provide_inputs(wanted, staged, meter)
        except GpulayerError as error:
            if meter.done_bytes > most_bytes:  # the limit ends only a copy that makes no progress
                most_bytes = meter.done_bytes
                deadline = trio.current_time() + UNAVAILABLE_SECONDS_MAX
            if not isinstance(error, Unreachable) or trio.current_time() > deadline:
                return INPUTS_UNAVAILABLE.reason(error.message, hint=error.hint)
        else:
            if skipped:
                notes.append(f"warning: {left_out_text(INPUT, skipped)}")
            for text in () if staged is None else warnings:
                await record_warning(context, "input_changed", text, notes)
            return None
        await trio.sleep(RETRY_SECONDS)


def _move_in(context: AttemptContext) -> Reason | None:
    """Hand over the files while the job cannot reach them, and replace those of an earlier job with --reuse."""
    staged = context.directory / "inputs.new"
    target = context.directory / "work" / INPUTS_DIRECTORY
    staged.mkdir(exist_ok=True)
    give_tree(staged, context.runs_as.account)
    remove_tree(target)
    target.unlink(missing_ok=True)
    staged.rename(target)
    mark_placed(context, _MARKER)
    return None

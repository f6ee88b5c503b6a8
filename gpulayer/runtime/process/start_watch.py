"""Warn about a service whose start has gone silent, or whose engine does not use its GPU or its CPU fully."""

import time
from contextlib import suppress

import trio

from gpulayer.core.replica import causes
from gpulayer.core.replica.messages import RunWarning
from gpulayer.core.replica.start_errors import SEARCHED_LINES
from gpulayer.core.serving.cpu_builds import slow_build
from gpulayer.core.serving.llama_conda import conda_build_in
from gpulayer.core.serving.remedies import step_to_next_build
from gpulayer.model.reasons.engines import running_on_cpu
from gpulayer.model.reasons.health import silent_for
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.trees.weights import key_of
from gpulayer.runtime.host.software import cpuinfo
from gpulayer.runtime.process.attempt_context import AttemptContext
from gpulayer.runtime.process.sandbox.replica_logs import LogLine, last_lines
from gpulayer.runtime.process.start.job_warnings import record_warning
from gpulayer.runtime.weights.conda_builds import installed_title

SILENT_SECONDS = 300.0
# The pause grows, because the warning of a missing GPU is among an engine's first lines.
POLL_SECONDS = (0.25, 10.0)


async def output_of(context: AttemptContext, run: int) -> list[LogLine]:
    """Return the last output of a run, or nothing if its log cannot be read."""
    with suppress(OSError):
        logs = context.host.sandboxes.logs(context.id)
        lines = await trio.to_thread.run_sync(last_lines, logs, SEARCHED_LINES, run, abandon_on_cancel=True)
        return [line for line in lines if line.kind == "output"]
    return []


async def watch_start(context: AttemptContext, run: int, start_ended: trio.Event) -> None:
    context.start_soon(_record_conda_build, context)
    began_utc = time.time()
    pause, pause_max = POLL_SECONDS
    shown = None
    is_starting = True
    while is_starting:
        with trio.move_on_after(pause):
            await start_ended.wait()
        pause = min(2 * pause, pause_max)
        is_starting = not start_ended.is_set()
        lines = await output_of(context, run)
        last_output_utc = lines[-1].at_utc if lines else began_utc
        warning = None
        if context.shares and any(line.text.startswith(causes.LLAMA_CPP_WITHOUT_GPU) for line in lines):
            warning = _gpu_unused(context)
        elif is_starting and time.time() - last_output_utc >= SILENT_SECONDS:
            warning = _silence(context)
        elif not context.shares:
            warning = slow_build((line.text for line in lines), cpuinfo())
        if warning != shown:
            shown = warning
            context.emit(RunWarning(run=run, warning=warning))


async def _record_conda_build(context: AttemptContext) -> None:
    """Keep in the job's status which build its node has taken, because the plan has left that open."""
    order = context.cluster.order(context.id)
    weights = context.sources.weights
    if order is None or weights is None:
        return
    for reference in filter(conda_build_in, order.spec.requirements.weights):
        if title := await trio.to_thread.run_sync(installed_title, weights.store.directory(key_of(reference))):
            await record_warning(context, "conda_build", title, notes=[])


def _gpu_unused(context: AttemptContext) -> Reason:
    order = context.cluster.order(context.id)
    hint = "" if order is None else step_to_next_build(order.spec)
    return running_on_cpu(hint=hint)


def _silence(context: AttemptContext) -> Reason:
    order = context.cluster.order(context.id)
    has_several_gpus = len(context.shares) > 1 or (order is not None and order.spec.ranks > 1)
    hint = causes.SILENT_START_OF_SEVERAL_GPUS if has_several_gpus else causes.SILENT_START
    return silent_for(SILENT_SECONDS, hint=hint)

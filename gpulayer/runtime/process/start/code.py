"""Before the command of a job from `gpulayer run` starts, fill its snapshot, and compare its code with the record."""

import os
from functools import partial
from typing import Any

import msgspec
import trio

from gpulayer.core.replica.messages import Order, StartDelayed, StartRun
from gpulayer.files.jobs import code_record
from gpulayer.files.jobs.code_check import Verdict, check_code
from gpulayer.files.snapshots.manifest import PYTHON_DIRECTORY
from gpulayer.files.snapshots.outputs import Taken
from gpulayer.model.errors import escaped
from gpulayer.model.jobs.run.code import Code, changed_text
from gpulayer.model.reasons.commands import HELD
from gpulayer.model.reasons.files import FETCHING, INPUTS_UNAVAILABLE
from gpulayer.model.reasons.reason import Reason
from gpulayer.runtime.process.attempt_context import AttemptContext
from gpulayer.runtime.process.children import ask_child
from gpulayer.runtime.process.start.job_warnings import record_warning
from gpulayer.runtime.process.task_directory import fill_task_directory, in_task_directory
from gpulayer.runtime.storage.origin_store import ShellState

# The examination has a limit of its own. This one is for a file system that hangs.
CHECK_SECONDS_MAX = code_record.SECONDS_MAX + 3.0
# The most threads that a dead file system may hold.
_threads = trio.CapacityLimiter(16)


async def prepare_code(
    context: AttemptContext, effect: StartRun, order: Order, shell: ShellState | None, notes: list[str]
) -> Reason | None:
    """Return why the run cannot start, or None. Adds lines for the replica's log to `notes`."""
    code = order.spec.code
    # A setup command may itself change the project, so the check comes before it.
    follows_setup = order.spec.setup is not None and not effect.is_setup
    if code is None or shell is None or follows_setup:
        return None
    prepare = partial(_prepare, context, order, code, shell, effect.run, notes)
    return await context.until_stopped(effect.run, prepare, "its code was being examined")


def with_snapshot_variables(code: Code | None, env: dict[str, str]) -> dict[str, str]:
    if code is None or code.snapshot is None:
        return env
    env = in_task_directory(code, env)
    hook = f"{code.snapshot.directory}/{PYTHON_DIRECTORY}"
    python_path = os.pathsep.join(filter(None, (hook, env.get("PYTHONPATH"))))
    of_uv = {"UV_NO_SYNC": "1"} if code.snapshot.has_environment else {}
    return {**of_uv, **env, "PYTHONPATH": python_path}


async def _prepare(
    context: AttemptContext, order: Order, code: Code, shell: ShellState, run: int, notes: list[str]
) -> Reason | None:
    if code.snapshot is not None and (code.snapshot.after or code.snapshot.project_outputs_since_utc is not None):
        context.emit(StartDelayed(run=run, reason=FETCHING.reason("copying the outputs of earlier jobs")))
        request = {"action": "outputs", "awaited_end_utc": order.awaited_end_utc, "has_inputs": bool(order.spec.inputs)}
        result = await _ask_child(context, code, shell, {**request, "workdir": order.spec.workdir})
        context.emit(StartDelayed(run=run, reason=None))
        if problem := result.get("problem"):
            text = escaped(f"cannot copy the outputs of an earlier job: {problem}")
            # Most remedies are options, such as --after, which a rerun cannot change.
            return INPUTS_UNAVAILABLE.reason(text, hint="correct that, and submit the job again")
        await _report_outputs(context, order, Taken(**result), notes)
    filled = await fill_task_directory(context, order, run)
    if isinstance(filled, Reason):
        return filled
    await _report_outputs(context, order, filled, notes)

    # Without a record, there is nothing to compare with. A snapshot has its manifest in any case.
    if code.basis == "unknown" and code.snapshot is None:
        return None
    verdict = await _check(context, order, code, shell)
    if verdict.hold_text:
        return HELD.reason(verdict.hold_text)
    if verdict.changed:
        text = f"the code has changed since the submit: {changed_text(list(verdict.changed))}"
        await record_warning(context, "code_changed", text, notes)
    elif verdict.problem is not None:
        text = escaped(f"whether the code has changed since the submit is unknown: {verdict.problem}")
        await record_warning(context, "code_unknown", text, notes)
    if verdict.data_warning:
        await record_warning(context, "input_changed", verdict.data_warning, notes)
    return None


async def _report_outputs(context: AttemptContext, order: Order, taken: Taken, notes: list[str]) -> None:
    if taken.linked:
        notes.append(f"shared with the earlier job, and not copied: {changed_text(taken.linked)}")
    if taken.late:
        text = f"it gets files that were written after the earlier job had ended: {changed_text(taken.late)}"
        await record_warning(context, "input_changed", text, notes)
    if taken.skipped:
        text = f"it keeps its own version of files that an earlier job has written: {changed_text(taken.skipped)}"
        await record_warning(context, "input_changed", text, notes)
    # A job that names inputs has followed this advice.
    if taken.collided and not order.spec.inputs:
        await record_warning(context, "input_changed", _collision_text(order, taken), notes)


def _collision_text(order: Order, taken: Taken) -> str:
    assert order.spec.snapshot is not None
    first = os.path.relpath(f"{order.spec.snapshot.directory}/{taken.collided[0]}", order.spec.workdir)
    remedy = escaped(f"--after {taken.sweep}:{first.partition('/')[0]}")
    return (
        f"several tasks of {taken.sweep} have written these files, so it gets none of their versions: "
        f"{changed_text(taken.collided, 4)}; with {remedy}, it gets each task's below $GPULAYER_INPUTS"
    )


async def _check(context: AttemptContext, order: Order, code: Code, shell: ShellState) -> Verdict:
    name = order.spec.argv[0]
    variables = shell.variables | dict(order.spec.env)
    with trio.move_on_after(CHECK_SECONDS_MAX):
        if context.runs_as.account is None:  # a thread saves the start of a process
            check = partial(
                check_code, code_record.Record(code, shell.fingerprints, order.writing_utc), name, variables
            )
            return await trio.to_thread.run_sync(check, limiter=_threads, abandon_on_cancel=True)
        request = {"action": "check", "fingerprints": shell.fingerprints, "name": name, "variables": variables}
        result = await _ask_child(context, code, shell, {**request, "writing_utc": order.writing_utc})
        return msgspec.convert(result, Verdict)
    return Verdict(problem="its file system does not respond")


async def _ask_child(context: AttemptContext, code: Code, shell: ShellState, request: dict[str, Any]) -> dict[str, Any]:
    sandbox = None if context.runs_as.account is None else str(context.directory)
    request = {**request, "code": msgspec.to_builtins(code), "sandbox": sandbox, "umask": shell.umask}
    try:
        result: dict[str, Any] = await ask_child("code", request)
    except OSError, ValueError:
        return {"problem": "a helper process has failed"}
    return result

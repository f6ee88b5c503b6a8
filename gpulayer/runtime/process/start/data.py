"""Before the command of a job from `gpulayer run` starts, compare its data with the records, and list it again."""

from collections import defaultdict
from contextlib import suppress
from functools import partial

import trio

from gpulayer.core.replica.messages import Order, StartRun
from gpulayer.files.records.linked_data import TABLE_SUFFIXES, save
from gpulayer.files.records.start_check import Awaited, StartRequest, StartVerdict, check_data
from gpulayer.files.records.task_files import LinkedAtStart, unpacked
from gpulayer.model.errors import escaped
from gpulayer.model.jobs.run.code import Code, Snapshot
from gpulayer.model.jobs.run.snapshot_paths import frozen_directory
from gpulayer.model.reasons.reason import Reason
from gpulayer.runtime.process.attempt_context import AttemptContext
from gpulayer.runtime.process.job_account import call_as_job
from gpulayer.runtime.process.local_end import record_in
from gpulayer.runtime.process.start.job_warnings import record_warning

START_RECORD_NAME = "linked.json"
# The listing has limits of its own. This one is for a file system that hangs.
CHECK_SECONDS_MAX = 20.0
AWAITED_RECORDS_MAX = 16


def lists_directory(snapshot: Snapshot) -> str:
    """Return the snapshot with the lists that all tasks of a job share."""
    return frozen_directory(snapshot.directory) if snapshot.has_task_directories else snapshot.directory


async def check_job_data(context: AttemptContext, effect: StartRun, order: Order, notes: list[str]) -> Reason | None:
    """Return a reason only if the run was stopped meanwhile. Adds lines for the replica's log to `notes`."""
    spec = order.spec
    follows_setup = spec.setup is not None and not effect.is_setup
    if spec.code is None or follows_setup or (spec.snapshot is None and not spec.dependencies):
        return None
    check = partial(_check, context, order, spec.code, notes)
    return await context.until_stopped(effect.run, check, "its data was being examined")


async def _check(context: AttemptContext, order: Order, code: Code, notes: list[str]) -> None:
    try:
        with trio.fail_after(CHECK_SECONDS_MAX):
            verdict = await _verdict(context, order, code)
    except (OSError, trio.TooSlowError) as error:
        problem = error.strerror if isinstance(error, OSError) else "its file system does not respond"
        notes.append(escaped(f"whether its data has changed is unknown: {problem}"))
        return
    notes += verdict.notes
    for text in verdict.warnings:
        await record_warning(context, "input_changed", text, notes)


async def _verdict(context: AttemptContext, order: Order, code: Code) -> StartVerdict:
    snapshot = None if code.snapshot is None else lists_directory(code.snapshot)
    awaited = None
    if order.spec.dependencies:
        awaited = await trio.to_thread.run_sync(_awaited, context, order, abandon_on_cancel=True)
    if snapshot is None and (awaited is None or not awaited.written):
        return StartVerdict()
    request = StartRequest(code.project, snapshot, awaited)
    verdict = await call_as_job(check_data, request, context.directory, has_account=context.runs_as.account is not None)
    if snapshot is not None and verdict.linked is not None:
        at_start = LinkedAtStart(code.project, snapshot, verdict.linked)
        with suppress(OSError):  # on a full disk, the status cannot name what the job overwrites
            await trio.to_thread.run_sync(save, str(context.directory / START_RECORD_NAME), at_start)
    return verdict


def _awaited(context: AttemptContext, order: Order) -> Awaited:
    """Read this node's records of the jobs that this one runs after. Blocks."""
    sandboxes = context.host.sandboxes
    by_job = defaultdict(list)
    for attempt in sorted(sandboxes.attempts_of(set(order.spec.dependencies))):
        by_job[attempt.replica.job].append(attempt)
    written = defaultdict(list)
    tables = {}
    recorded = set()
    for job, of_job in list(by_job.items())[-AWAITED_RECORDS_MAX:]:
        for attempt in of_job[-max(1, AWAITED_RECORDS_MAX // len(by_job)) :]:
            # The names of another account's files must not reach this job's process.
            is_own = (sandboxes.read_attempt(attempt) or {}).get("user") == context.content.get("user")
            if not is_own or (record := unpacked(record_in(sandboxes.path(attempt)))) is None:
                continue
            recorded.add(job)
            for path, version in record.written.items():
                written[path].append(version.stamp)
                if path.endswith(TABLE_SUFFIXES):
                    tables[path] = version
    end_utc = None if order.spec.after_each else order.awaited_end_utc
    return Awaited(end_utc, dict(written), is_recorded=len(recorded) == len(order.spec.dependencies), tables=tables)

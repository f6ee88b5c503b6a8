"""Record an ended task's files in its sandbox, and warn if it has run while shared files were overwritten."""

import posixpath
from contextlib import suppress

import trio

from gpulayer.files.records.collisions import Comparison, Written, find_collisions
from gpulayer.files.records.linked_data import load
from gpulayer.files.records.task_files import RECORD_NAME, EndRequest, LinkedAtStart, TaskFiles, record_task, unpacked
from gpulayer.files.snapshots.plan import WEIGHTS_SUFFIXES
from gpulayer.model.ids import JobId
from gpulayer.model.jobs.run.code import OWN_DIRECTORY
from gpulayer.model.jobs.run.snapshot_paths import has_independent_tasks
from gpulayer.model.jobs.warnings import SEPARATE_TASKS, naming
from gpulayer.runtime.process.end.ended import Ended, Finding
from gpulayer.runtime.process.job_account import call_as_job
from gpulayer.runtime.process.local_end import record_in
from gpulayer.runtime.process.start.data import START_RECORD_NAME, lists_directory

SWEEPS_MAX = 64


class FileRecords:
    """One for each node."""

    def __init__(self) -> None:
        self._first_tasks: dict[JobId, Written] = {}
        """Of each recent sweep, the first task that has succeeded here."""

    async def take(self, ended: Ended) -> list[Finding]:
        record = await _recorded(ended)
        spec = ended.order.spec
        findings = []
        if record.overwritten:
            text = naming("files of the project have changed while it ran", record.overwritten)
            findings.append(Finding("project_changed", text))
        if has_independent_tasks(spec) and (collisions := await self._collisions(ended, record)):
            text = naming("its tasks seem to overwrite each other's files", collisions, SEPARATE_TASKS)
            are_weights = any(path.endswith(WEIGHTS_SUFFIXES) for path in collisions)
            holds = are_weights and spec.code is not None and spec.code.holds_on_overwrite
            findings.append(Finding("tasks_overwrite", text, holds))
        return findings

    async def _collisions(self, ended: Ended, record: TaskFiles) -> list[str]:
        spec = ended.order.spec
        replica = ended.order.assignment.replica
        shared = record.written
        if spec.snapshot is not None and spec.snapshot.has_task_directories:
            shared = {path: shared[path] for path in shared if not path.startswith(f"{spec.snapshot.directory}/")}
        own = Written(replica.index, ended.has_succeeded, shared)
        if ended.has_succeeded and replica.job not in self._first_tasks:
            self._first_tasks[replica.job] = own
            if len(self._first_tasks) > SWEEPS_MAX:
                del self._first_tasks[next(iter(self._first_tasks))]
        first = self._first_tasks.get(replica.job)
        shared_record = None
        if spec.snapshot is not None and spec.origin is not None and len(spec.origin.nodes) > 1:
            shared_record = f"{lists_directory(spec.snapshot)}/{OWN_DIRECTORY}/first-task-{replica.job}.json"
        has_common_files = first is not None and first is not own and not first.files.keys().isdisjoint(own.files)
        if not own.files or not (has_common_files or shared_record):
            return []
        asked = Comparison(own, first, shared_record)
        paths = await call_as_job(find_collisions, asked, ended.sandbox, has_account=ended.has_account)
        return [_shown(path, (spec.workdir, None if spec.code is None else spec.code.project)) for path in paths]


async def _recorded(ended: Ended) -> TaskFiles:
    """An earlier daemon's record stays, because the files may have changed since."""
    record, at_start = await trio.to_thread.run_sync(_read, ended, abandon_on_cancel=True)
    if record is None:
        assert ended.order.spec.workdir is not None
        request = EndRequest(ended.order.spec.workdir, ended.started_at_utc, ended.ended_at_utc, at_start)
        record = await call_as_job(record_task, request, ended.sandbox, has_account=ended.has_account)
        await trio.to_thread.run_sync(_write, ended, record, abandon_on_cancel=True)
    return record


def _read(ended: Ended) -> tuple[TaskFiles | None, LinkedAtStart | None]:
    return unpacked(record_in(ended.sandbox)), load(str(ended.sandbox / START_RECORD_NAME), LinkedAtStart)


def _write(ended: Ended, record: TaskFiles) -> None:
    """Without a sync: a reader treats a damaged record as unknown. On a full disk, the warnings still go out."""
    with suppress(OSError):
        (ended.sandbox / RECORD_NAME).write_bytes(record.packed())
        (ended.sandbox / START_RECORD_NAME).unlink(missing_ok=True)


def _shown(path: str, roots: tuple[str | None, ...]) -> str:
    root = next((each for each in roots if each and path.startswith(f"{each}/")), None)
    return path if root is None else posixpath.relpath(path, root)

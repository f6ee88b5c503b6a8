"""Add to the end of a job what only the node with its files knows: its own clock, and the record of the task."""

import time
from pathlib import Path

from msgspec.structs import replace

from gpulayer.files.records.task_files import RECORD_NAME
from gpulayer.model.ids import AttemptId
from gpulayer.model.jobs.run.job_end import JobEnd, Span
from gpulayer.model.jobs.run.snapshot_paths import task_directory
from gpulayer.runtime.process.adoption import number
from gpulayer.runtime.process.sandbox.sandboxes import Sandboxes, attempt_id


def local_end(end: JobEnd, sandbox: Path) -> JobEnd:
    """If the leader's clock is behind, a job's last files would seem to be from after its end. Blocks."""
    if (attempt := attempt_id(sandbox.name)) is None:
        return end
    if end.snapshot is not None and end.has_task_directories:
        end = replace(end, snapshot=task_directory(end.snapshot, attempt.replica.index))
    sandboxes = Sandboxes(sandbox.parent.parent)
    exits = [number(run.exit.get("ended_at_utc"), 0.0) for run in sandboxes.runs(attempt) if run.exit is not None]
    record = record_in(sandbox)
    return replace(
        end,
        at_utc=max([end.at_utc, *exits]),
        task=span_of(sandboxes, attempt),
        task_files=record,
        last_files=record if end.has_one_task else end.last_files,
    )


def span_of(sandboxes: Sandboxes, attempt: AttemptId) -> Span | None:
    """Return None for an attempt that has started no process. Blocks."""
    runs = sandboxes.runs(attempt)
    if not runs:
        return None
    from_utc = number(runs[0].marker.get("started_at_utc"), 0.0)
    if runs[-1].exit is not None:
        until_utc = number(runs[-1].exit.get("ended_at_utc"), from_utc)
    elif sandboxes.read_shim(attempt) is not None and not (sandboxes.path(attempt) / RECORD_NAME).exists():
        until_utc = time.time()
    else:  # its shim was killed, or its host has rebooted
        until_utc = sandboxes.ended_at_utc(attempt)
    return Span(attempt.replica.index, from_utc, max(from_utc, until_utc))


def record_in(sandbox: Path) -> bytes:
    """Return no bytes if the attempt has not ended, or has ended under an earlier release. Blocks."""
    try:
        return (sandbox / RECORD_NAME).read_bytes()
    except OSError:
        return b""

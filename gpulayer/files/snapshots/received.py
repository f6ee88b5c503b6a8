"""Record which files a snapshot has received from earlier jobs, and which job has written each of them.

The record is passed on with the files, so it still names the training after two evaluations and a prune. A rerun that
continues a job is the same work, so that job's files count as its own. Each function raises OSError.
"""

import glob
import json
import os
from collections.abc import Iterator, Mapping
from itertools import islice

import msgspec
from msgspec import Struct

from gpulayer.files.snapshots.lineage import lineage_of
from gpulayer.files.snapshots.making import job_name_of, recorded_jobs
from gpulayer.files.snapshots.manifest import stamp_of
from gpulayer.model.jobs.files.weight_sources import UNKNOWN_WRITER, Writer
from gpulayer.model.jobs.run.code import OWN_DIRECTORY
from gpulayer.model.jobs.run.snapshot_paths import TASK_PREFIX, frozen_directory, run_directory

_RECORD_PATH = f"{OWN_DIRECTORY}/received.json"
_RECORD_BYTES_MAX = 64 * 2**20
_TASKS_MAX = 100
# Stands for the jobs without a snapshot, whose outputs come from the project itself.
PROJECT = ""


class Received(Struct, frozen=True):
    files: dict[str, tuple[str, Writer]] = {}
    """By path: the stamp with which it has arrived, and its writer."""
    givers: dict[str, str] = {}
    """By the id of each job that has given files: the path of one of them."""

    def writer_of(self, path: str, stamp: str) -> Writer | None:
        """Return None unless the file is as it was received."""
        received_stamp, writer = self.files.get(path, ("", None))
        return writer if received_stamp == stamp else None


def received_in(directory: str) -> Received:
    """A task has also received what its sweep has."""
    own = _read(directory)
    of_sweep = Received() if _task_of(directory) is None else _read(frozen_directory(directory))
    return Received(of_sweep.files | own.files, of_sweep.givers | own.givers)


def givers_to(snapshot: str) -> dict[str, str]:
    """Return the `givers` of a job and of its tasks."""
    tasks = glob.iglob(f"{glob.escape(os.path.dirname(snapshot))}/{TASK_PREFIX}*")
    directories = [snapshot, *islice(tasks if snapshot == frozen_directory(snapshot) else (), _TASKS_MAX)]
    return {job: path for each in directories for job, path in _read(each).givers.items()}


def received_links(runs: str, depth_max: int) -> Iterator[tuple[str, str]]:
    """Yield each received link in the snapshots below `runs`, with its target. Large outputs arrive as links."""
    for depth in range(1, depth_max + 1):
        for record in glob.iglob(f"{glob.escape(runs)}{'/*' * depth}/{_RECORD_PATH}"):
            directory = record.removesuffix(f"/{_RECORD_PATH}")
            paths = (f"{directory}/{path}" for path in _read(directory).files)
            yield from ((path, os.readlink(path)) for path in paths if os.path.islink(path))


def is_continued_by(snapshot: str, giver: str) -> bool:
    return run_directory(giver) in map(run_directory, lineage_of(_submitted_snapshot(snapshot)))


def record_received(snapshot: str, givers: Mapping[str, str | None]) -> None:
    """`givers` has the directory from which each path has just been copied, or None for the project."""
    record = Received()
    described = {giver: _described(snapshot, giver) for giver in set(givers.values())}
    for path, giver in givers.items():
        earlier, jobs, writer, is_same_work = described[giver]
        stamp = stamp_of(os.lstat(f"{snapshot}/{path}"))
        first_writer = earlier.writer_of(path, stamp)
        if first_writer is not None or not is_same_work:
            record.files[path] = stamp, first_writer or writer
        record.givers.update(earlier.givers if is_same_work else dict.fromkeys(jobs, path))
    with open(f"{snapshot}/{_RECORD_PATH}", "w") as file:
        json.dump(msgspec.to_builtins(record), file)


def _read(directory: str) -> Received:
    """An old snapshot has no record, and a job may have damaged its own."""
    try:
        with open(f"{directory}/{_RECORD_PATH}", "rb") as file:
            return msgspec.convert(json.loads(file.read(_RECORD_BYTES_MAX)), Received)
    except OSError, ValueError, RecursionError:
        return Received()


def _described(snapshot: str, giver: str | None) -> tuple[Received, list[str], Writer, bool]:
    """Return a giver's record, its jobs, the writer of its own files, and whether the snapshot continues it."""
    if giver is None:
        return Received(), [PROJECT], UNKNOWN_WRITER, False
    jobs = recorded_jobs(_submitted_snapshot(giver))
    # Of the runs that have worked in one snapshot, the last has completed its files.
    writer = Writer(jobs[-1], job_name_of(giver), _task_of(giver)) if jobs else UNKNOWN_WRITER
    return received_in(giver), jobs, writer, is_continued_by(snapshot, giver)


def _submitted_snapshot(directory: str) -> str:
    return directory if _task_of(directory) is None else frozen_directory(directory)


def _task_of(directory: str) -> int | None:
    name = os.path.basename(directory)
    index = name.removeprefix(TASK_PREFIX)
    is_task = index != name and index.isdecimal() and os.path.isdir(frozen_directory(directory))
    return int(index) if is_task else None

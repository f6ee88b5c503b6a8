"""Notice the files of a copy that may no longer be those of the job or the task under whose name they are read.

The sender checks each file before its first byte. The warning is the payload of the tree's EOF frame.
Times and records never show who has written a file, so a refusal needs more than a doubt:

| the file                                                                     | result  |
| was replaced after the job's end, while an unrelated job ran there           | refused |
| was written while this task ran alone, and replaced while another task ran   | refused |
| is such a file of text, unless it is the very file that is asked of one task | warning |
| has weights that a job will load, and was replaced after the job's end       | refused |
| was added or changed after the job's end in any other way                    | warning |
| was written while another task ran, unless its path has that task's index    | warning |
| is linked, and is older than the task or was written while another job ran   | warning |
"""

import os
import posixpath
import shlex
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from functools import cached_property
from typing import Literal, NamedTuple

from gpulayer.files.jobs.result_paths import ResultPath
from gpulayer.files.records.task_files import TaskFiles, unpacked
from gpulayer.files.records.versions import Version, fate_of
from gpulayer.files.snapshots.plan import is_weights
from gpulayer.files.transfers.tree_copy import CopiedEntry
from gpulayer.model.errors import Refused
from gpulayer.model.jobs.files.weight_sources import is_model_file
from gpulayer.model.jobs.replicas.session import Frame, Kind
from gpulayer.model.jobs.run.code import changed_text, is_source
from gpulayer.model.jobs.run.job_end import FILE_CLOCK_SECONDS, JobEnd, Span, Sweep, Visit, numbers_in
from gpulayer.model.jobs.warnings import SEPARATE_TASKS

_NAMES_SHOWN_MAX = 5
_TEXT_SUFFIXES = (".json", ".jsonl", ".csv", ".tsv", ".txt", ".md", ".log", ".out")
# The clocks of a file server and of two nodes may differ by this much, without a wrong refusal.
_CLOCKS_APART_SECONDS = 2.0

_Doubt = Literal["changed", "added", "of_other_task", "older", "of_other_job"]
_TEXTS: dict[_Doubt, str] = {
    "changed": "files have changed since the job {job} has ended: {names}",
    "added": "files have been added since the job {job} has ended: {names}",
    "of_other_task": "the tasks of {job} share these files, so they may be from another task: {names}",
    "older": "linked files are older than the job {job}: {names}",
    "of_other_job": "linked files were written while another job ran beside {job}, so they may be from that: {names}",
}


class _File(NamedTuple):
    name: str
    """As the reader would write it after JOB:."""
    real_path: str
    entry: CopiedEntry

    @property
    def written_at_utc(self) -> float:
        return self.entry.mtime_ns / 1e9


def checked(frames: Iterable[Frame], end: JobEnd | None, source: ResultPath) -> Iterator[Frame]:
    """Pass on the tree of `source`. Raises Refused for a file of an unrelated job, or of another task."""
    if end is None:
        yield from frames
        return
    judge = _Judge(end, source)
    names = defaultdict[_Doubt, list[str]](list)
    counts = Counter[_Doubt]()
    for frame in frames:
        if frame.kind == Kind.ENTRY:
            file = _file_of(CopiedEntry.of(frame), source)
            if (doubt := judge.doubt_about(file)) is not None:
                counts[doubt] += 1
                if counts[doubt] <= _NAMES_SHOWN_MAX:
                    names[doubt].append(file.name)
        if frame.kind == Kind.EOF and counts:
            texts = (_text_of(doubt, end.name, names[doubt], counts[doubt]) for doubt in _TEXTS if doubt in counts)
            yield Frame.of(Kind.EOF, {"warning": "; ".join(texts)})
        else:
            yield frame


def _file_of(entry: CopiedEntry, source: ResultPath) -> _File:
    below = entry.path.partition("/")[2]
    name = posixpath.normpath(posixpath.join(source.path, below))
    return _File(name, posixpath.normpath(posixpath.join(source.real_path, below)), entry)


def _text_of(doubt: _Doubt, job: str, names: list[str], count: int) -> str:
    more = f" and {count - len(names)} more" if count > len(names) else ""
    return _TEXTS[doubt].format(job=job, names=changed_text(names) + more)


class _Judge:
    def __init__(self, end: JobEnd, source: ResultPath) -> None:
        self._end = end
        self._source = source
        self._other_jobs = end.in_project if source.is_linked else end.beside
        self._real_root = os.path.realpath(source.root)

    def doubt_about(self, file: _File) -> _Doubt | None:
        """Raises Refused."""
        end = self._end
        among_tasks = None
        is_shared = self._source.is_linked or not end.has_task_directories
        if file.entry.type == "file" and is_shared and end.sweep is not None and end.task is not None:
            among_tasks = self._among_tasks(file, end.sweep, end.task)
        return self._after_end(file) or among_tasks or self._behind_link(file)

    @cached_property
    def _own_record(self) -> TaskFiles | None:
        return unpacked(self._end.task_files)

    @cached_property
    def _last_record(self) -> TaskFiles | None:
        return self._own_record if self._end.has_task_directories else unpacked(self._end.last_files)

    @cached_property
    def _has_indexed_results(self) -> bool:
        """The tree has results such as out/3/model.pt. A summary beside them must not keep those from their reader."""
        if self._own_record is None or self._end.task is None:
            return False
        top = f"{self._source.real_path}/"
        below = (path.removeprefix(top) for path in self._own_record.written if path.startswith(top))
        return any(self._end.task.task in numbers_in(path) for path in below)

    def _version_left(self, file: _File) -> Version | None:
        """Return the file as the task has left it, if it was written while the task ran."""
        return None if self._own_record is None else self._own_record.written.get(file.real_path)

    def _after_end(self, file: _File) -> _Doubt | None:
        end = self._end
        entry = file.entry
        # Unlike the time of modification, ctime also reveals `mv` and `cp -p`. Only a file's entry has it.
        changed_at_utc = max(entry.ctime_ns, entry.mtime_ns if entry.type == "link" else 0) / 1e9
        if changed_at_utc <= end.at_utc or _covering(end.reruns, changed_at_utc):
            return None
        if self._source.is_linked:
            # The project's data is there for all to change. Only what this job may have saved is protected.
            left = self._version_left(file)
            is_replaced = left is not None and fate_of(file.real_path, left) == "replaced"
            suspects = end.in_project if is_replaced else ()
        elif self._is_added(file):
            return "added"
        else:
            suspects = end.unrelated
        # A chmod or a new hard link changes ctime too, so that alone is no reason to refuse.
        if file.written_at_utc > end.at_utc and (visit := _covering(suspects, file.written_at_utc)):
            raise self._of_unrelated_job(file, visit)
        has_weights = is_model_file(file.name) or is_weights(file.name)
        if has_weights and (end.is_read_as_weights or end.is_read_as_input) and self._is_rewritten(file):
            raise Refused(
                f"{changed_text([file.name])} has been replaced since the job {end.name} has ended; "
                "to use today's files, name their directory instead of the job"
            )
        return "changed"

    def _is_rewritten(self, file: _File) -> bool:
        if (left := self._version_left(file)) is not None:
            return fate_of(file.real_path, left) == "replaced"
        return file.written_at_utc > self._end.at_utc + _CLOCKS_APART_SECONDS

    def _is_added(self, file: _File) -> bool:
        record = self._last_record
        return record is not None and record.own.lacks(posixpath.relpath(file.real_path, self._real_root))

    def _among_tasks(self, file: _File, sweep: Sweep, task: Span) -> _Doubt | None:
        at_utc = file.written_at_utc
        writers = sweep.running(at_utc - FILE_CLOCK_SECONDS, at_utc + FILE_CLOCK_SECONDS)
        left = self._version_left(file)
        if left is not None and self._has_run_alone(left.stamp[1] / 1e9, sweep, task):
            fate = fate_of(file.real_path, left)
            if fate == "same":
                return None
            # A person may edit the code while a sweep runs.
            is_of_other_task = fate == "replaced" and writers - {task.task} and not is_source(file.name)
            if is_of_other_task and not self._has_indexed_results and not self._may_be_summary(file):
                raise self._of_other_task(file, task)
        is_unchanged = left is None or left.stamp == (file.entry.size, file.entry.mtime_ns)
        if left is not None and is_unchanged:
            # By the task's own clock, the file may lie a moment before its start.
            writers |= {task.task} | sweep.running(at_utc - _CLOCKS_APART_SECONDS, at_utc + _CLOCKS_APART_SECONDS)
        # out/3/model.pt says itself whose it is.
        if writers & numbers_in(file.name):
            return None
        is_only_own = is_unchanged and writers <= {task.task} and sweep.is_complete
        return None if is_only_own else "of_other_task"

    def _may_be_summary(self, file: _File) -> bool:
        """Each task may add its score to out/scores.json, by writing the whole file again."""
        is_asked_of_one_task = file.real_path == self._source.real_path and not self._end.is_read_for_all_tasks
        return file.name.endswith(_TEXT_SUFFIXES) and not is_asked_of_one_task

    def _has_run_alone(self, at_utc: float, sweep: Sweep, task: Span) -> bool:
        """Return whether no other task or job ran when a file was written during this task."""
        from_utc = max(task.from_utc, at_utc - _CLOCKS_APART_SECONDS)
        until_utc = min(task.until_utc, at_utc + _CLOCKS_APART_SECONDS)
        if from_utc > until_utc:  # the file's clock is far off
            from_utc, until_utc = task.from_utc, task.until_utc
        has_other_tasks = bool(sweep.running(from_utc, until_utc) - {task.task})
        return sweep.is_complete and not has_other_tasks and not _covering(self._other_jobs, at_utc)

    def _behind_link(self, file: _File) -> _Doubt | None:
        task = self._end.task
        if not self._source.is_linked or file.entry.type != "file" or task is None:
            return None
        if self._version_left(file) is None and file.written_at_utc < task.from_utc - FILE_CLOCK_SECONDS:
            return "older"
        return "of_other_job" if _covering(self._other_jobs, file.written_at_utc) else None

    def _of_unrelated_job(self, file: _File, visit: Visit) -> Refused:
        where = "project" if self._source.is_linked else "directory"
        other = "another job of that name" if visit.name == self._end.name else f"the job {visit.name}"
        message = (
            f"{changed_text([file.name])} was written after the job {self._end.name} had ended, "
            f"while {other} ran in the same {where}; "
            # A job that fails for its inputs shows no hint, and must not show the directory to other owners.
            "name only the files that you need, or read this one directly from that directory"
        )
        remedy = "a snapshot without that link" if self._source.is_linked else "`gpulayer run --snapshot`"
        return Refused(message, hint=f"{self._ways_round(file)}; {remedy} keeps the outputs of jobs apart")

    def _of_other_task(self, file: _File, task: Span) -> Refused:
        message = (
            f"{changed_text([file.name])} is no longer the file of {self._end.name}.{task.task}: "
            f"something has replaced it while another task ran; {SEPARATE_TASKS}"
        )
        return Refused(message, hint=self._ways_round(file))

    def _ways_round(self, file: _File) -> str:
        return (
            f"to take it anyway, use {posixpath.join(self._source.root, file.name)}; "
            f"to copy the rest, add --exclude {shlex.quote(posixpath.basename(file.name))}"
        )


def _covering(visits: Sequence[Visit], at_utc: float) -> Visit | None:
    return next((each for each in visits if each.covers(at_utc)), None)

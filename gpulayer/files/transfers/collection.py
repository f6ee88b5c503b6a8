"""Receive the trees of many tasks, each into its own directory. Blocks.

The stream is a PLAN frame, and for each task a TASK frame followed by a tree (tree_copy.py). A TASK frame with a
`problem` reports missing tasks instead, and abandons a tree that is incomplete.

A task's directory appears when its tree is complete. The journal names it after that, so a copy that was interrupted
never counts. Only a rerun replaces a tree, and only if that tree has nothing but the earlier copy. Others are merged.
"""

import json
import os
import posixpath
import shutil
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import chain
from typing import NamedTuple

from gpulayer.files.transfers.staging import Staging
from gpulayer.files.transfers.tree_copy import explained, name_of
from gpulayer.files.transfers.tree_receiver import SKIPPED_LISTED_MAX, TreeReceiver
from gpulayer.model import ranges
from gpulayer.model.errors import Refused
from gpulayer.model.jobs.replicas.session import Collected, Frame, Kind, malformed
from gpulayer.model.meter import Meter
from gpulayer.system.files import changed_at_utc, lock

JOURNAL = ".gpulayer-collected"
_PARTIAL = ".gpulayer-partial"
# Each task may have a reason of its own. Further reasons are merged.
REASONS_MAX = 100


class _Copy(NamedTuple):
    """A task's line in the journal, after its index and the name under which it arrived."""

    job: str
    job_name: str
    path: str
    exclude: list[str]
    at_utc: float
    is_merged: bool
    """The tree may have files that this copy did not bring."""


class CollectionReceiver:
    """Writes `path` of task N into `destination/N/`. Call `close`."""

    def __init__(
        self,
        destination: str,
        path: str,
        exclude: Sequence[str] = (),
        *,
        overwrite: bool = False,
        report: Callable[[int, int], None] | None = None,
        meter: Meter | None = None,
    ) -> None:
        self.staging: Staging | None = None
        """If set, it keeps the tasks that are interrupted."""
        self.has_unreachable = False
        self.is_cut = False
        """Whether a task whose node broke off is still unreachable."""
        self._cut: set[int] = set()
        self._copied_from: dict[int, str] = {}
        """By task: the job from which this call has copied it."""
        self._meter = meter or Meter()
        self._resumed_bytes = 0
        self._missing_count = 0
        self._root = destination
        self._name = name_of(path)
        self._overwrite = overwrite
        self._report = report or (lambda done, total: None)
        self._path = posixpath.normpath(path)
        self._exclude = sorted(exclude)
        self._job_name = ""
        self._tree: TreeReceiver | None = None
        self._task = (0, "")
        self._is_new = False
        self._is_merged = False
        self._total = self._present = self._copied = self._files = self._bytes = 0
        self._jobs: dict[str, str] = {}
        self._missing: dict[str, list[ranges.Ranges]] = {}
        self._skipped: list[str] = []
        self._warnings: list[str] = []
        self._earlier: dict[int, _Copy] = {}
        """By task: the last copy of an earlier call under the same name."""
        with explained("write", destination):
            os.makedirs(destination, exist_ok=True)
            self._journal = open(f"{destination}/{JOURNAL}", "a+b", buffering=0)  # noqa: SIM115
        try:
            lock(self._journal.fileno())
        except BlockingIOError:
            self._journal.close()
            raise Refused(f"another copy is writing to {destination!r}", hint="wait for it to end") from None
        except OSError:
            pass  # some network file systems have no locks
        self._journal.seek(0)
        for line in self._journal.read().splitlines():
            with suppress(ValueError, TypeError):
                index, name, job, job_name, path, exclude, at_utc, is_merged = json.loads(line)
                if name == self._name:
                    self._earlier[int(index)] = _Copy(str(job), job_name, path, exclude, float(at_utc), is_merged)

    def present(self) -> dict[str, str]:
        """Return the tasks that need no copy, by the job that they came from."""
        found = defaultdict(list)
        for index, job in self._copied_from.items():
            found[job].append(index)
        for index, copy in self._earlier.items():
            if index in self._copied_from:
                continue
            is_same = (copy.path, copy.exclude) == (self._path, self._exclude)
            if is_same and not self._overwrite and os.path.lexists(f"{self._root}/{index}/{self._name}"):
                found[copy.job].append(index)
        return {job: ranges.formatted(ranges.of(indices)) for job, indices in found.items()}

    def take(self, frame: Frame) -> None:
        with explained("write", self._root):
            if frame.kind == Kind.PLAN:
                self._begin_session(*frame.fields(name=str, tasks=int, present=int, jobs=dict))
                self._refuse_mixture(json.loads(frame.payload).get("indices", ""))
            elif frame.kind == Kind.TASK:
                self._take_task(frame)
            elif self._tree is not None:
                try:
                    if self._tree.take(frame):
                        self._commit(self._tree)
                except Refused as error:
                    self._discard()
                    self._begin(str(self._task[0]), "", f"{error.message}; {error.hint}")

    def _begin_session(self, job_name: str, total: int, present: int, jobs: dict[str, str]) -> None:
        self._job_name = job_name
        self._total = total
        self._present = max(0, present - self._copied)
        self._jobs = jobs
        self._missing.clear()
        self._missing_count = 0
        self.is_cut = self.has_unreachable = False
        self._report(present, total)

    def _refuse_mixture(self, indices: str) -> None:
        """Refuse a directory with tasks that this job cannot replace. `indices` is empty if the sender omits them."""
        if indices and not self._overwrite:
            tasks = ranges.parsed(indices)
            if left := [index for index in self._leftovers() if not ranges.contains(tasks, index)]:
                message = f"{self._root!r} has tasks that {self._job_name} lacks: {ranges.formatted(ranges.of(left))}"
                raise Refused(message, hint="copy to a new directory, or add --overwrite to mix both jobs' results")

    def _take_task(self, frame: Frame) -> None:
        tasks, job, problem = frame.fields(tasks=str, job=str, problem=str)
        more = json.loads(frame.payload)
        if more.get("code") != "unreachable":
            self._discard()
        self._begin(tasks, job, problem, str(more.get("attempt", "")))
        if more.get("interrupted"):
            self._cut.add(self._task[0])
        if more.get("code") == "unreachable":
            self.has_unreachable = True
            indices = ranges.parsed(tasks)
            self.is_cut |= any(ranges.contains(indices, index) for index in self._cut)

    def _begin(self, tasks: str, job: str, problem: str, attempt: str = "") -> None:
        self.abandon()
        try:
            indices = ranges.parsed(tasks)
            self._task = indices[0], job
        except ValueError, IndexError:
            raise malformed(f"{tasks!r:.80} names no tasks") from None
        if problem:
            self._missing_count += ranges.count(indices)
            is_listed = problem in self._missing or len(self._missing) < REASONS_MAX
            self._missing.setdefault(problem if is_listed else "further reasons", []).append(indices)
            return
        target = f"{self._root}/{indices[0]}"
        self._is_new = not os.path.lexists(target) or self._is_unchanged_copy(indices[0])
        self._is_merged = not self._is_new and os.path.lexists(f"{target}/{self._name}")
        if self._is_new:
            shutil.rmtree(target := f"{self._root}/{_PARTIAL}", ignore_errors=True)
            os.mkdir(target)
        elif not os.path.isdir(target):
            return self._begin(tasks, job, f"{target!r} exists, and is not a directory")
        later_tasks = max(0, self._total - self._present - self._copied - self._missing_count - 1)
        expected_bytes = later_tasks * self._bytes // max(1, self._copied)
        self._meter.become(Meter(self._bytes, self._bytes, self._resumed_bytes, expected_bytes))
        self._tree = TreeReceiver(
            target,
            name=self._name,
            overwrite=self._overwrite,
            resumes_in=self._staging_for(attempt, target),
            meter=self._meter,
        )

    def _staging_for(self, attempt: str, target: str) -> str | None:
        # A task's directory may be a link to another disk, to which no file can be renamed.
        if self.staging is None or not attempt or os.stat(target).st_dev != os.stat(self.staging.path).st_dev:
            return None
        return self.staging.of(attempt)

    def _is_same_source(self, copy: _Copy) -> bool:
        return (copy.job_name, copy.path) == (self._job_name, self._path)

    def _is_unchanged_copy(self, index: int) -> bool:
        """Return whether a task's tree is as an earlier call left it, so that a rerun's tree can replace all of it."""
        target = f"{self._root}/{index}/{self._name}"
        if (copy := self._earlier.get(index)) is None or self._name == "." or not os.path.lexists(target):
            return False
        if copy.is_merged or copy.exclude != self._exclude or not self._is_same_source(copy):
            return False
        below = (f"{parent}/{name}" for parent, folders, files in os.walk(target) for name in (*folders, *files))
        return all(changed_at_utc(os.lstat(each)) <= copy.at_utc for each in chain([target], below))

    def _commit(self, tree: TreeReceiver) -> None:
        self.abandon()
        (index, job), partial = self._task, f"{self._root}/{_PARTIAL}"
        if self._is_new and os.path.lexists(target := f"{self._root}/{index}"):
            os.rename(f"{target}/{self._name}", f"{partial}/{_PARTIAL}")
            os.rename(f"{partial}/{self._name}", f"{target}/{self._name}")
        elif self._is_new:
            os.rename(partial, target)
        copy = _Copy(job, self._job_name, self._path, self._exclude, time.time(), self._is_merged)
        self._journal.write(b"\n" + json.dumps([index, self._name, *copy]).encode())
        self._copied, self._files, self._bytes = self._copied + 1, self._files + tree.files, self._bytes + tree.size
        self._copied_from[index] = job
        self._resumed_bytes = self._meter.resumed_bytes
        self._skipped += [posixpath.normpath(f"{index}/{each}") for each in tree.skipped]
        del self._skipped[SKIPPED_LISTED_MAX:]
        self._warnings += [each for each in tree.warnings if each not in self._warnings]
        del self._warnings[REASONS_MAX:]
        self._report(self._present + self._copied, self._total)

    def _discard(self) -> None:
        if self._tree is not None:
            self._tree.discard()

    def abandon(self) -> None:
        if self._tree is not None:
            self._tree.close()
            self._tree = None

    def close(self) -> None:
        self.abandon()
        shutil.rmtree(f"{self._root}/{_PARTIAL}", ignore_errors=True)
        self._journal.close()

    def _leftovers(self) -> list[int]:
        """Return the tasks that an earlier call has copied from another job, such as a larger sweep."""
        others = (index for index, copy in self._earlier.items() if copy.job not in self._jobs)
        not_replaced = (index for index in others if index not in self._copied_from)
        return [index for index in not_replaced if os.path.lexists(f"{self._root}/{index}/{self._name}")]

    @property
    def result(self) -> Collected:
        collected: Collected = {
            "tasks": self._total,
            "copied": self._copied,
            "present": self._present,
            "files": self._files,
            "bytes": self._bytes,
            "jobs": self._jobs,
            "skipped": self._skipped,
            "missing": [
                {"tasks": ranges.formatted(ranges.joined(parts)), "reason": reason}
                for reason, parts in self._missing.items()
            ],
        }
        warnings = list(self._warnings)
        if left := self._leftovers():
            warnings.append(f"{self._root!r} still has tasks of another job: {ranges.formatted(ranges.of(left))}")
        if warnings:
            collected["warnings"] = warnings
        return collected

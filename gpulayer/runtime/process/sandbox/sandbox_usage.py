"""Measure and remove the sandboxes of ended attempts, for the node's disk budget. Blocks."""

import os
import time
from collections.abc import Container, Iterable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import structlog

from gpulayer.core.disk.items import Size
from gpulayer.core.disk.results import EndedSandbox
from gpulayer.model.ids import AttemptId
from gpulayer.runtime.checkpoints.work_path import moved_work
from gpulayer.runtime.process.sandbox import saved_usage
from gpulayer.runtime.process.sandbox.inherited_directories import holder_of, is_handed_on, later_owner_of, owner_of
from gpulayer.runtime.process.sandbox.removed_packages import require_setup
from gpulayer.runtime.process.sandbox.sandboxes import Sandboxes
from gpulayer.runtime.storage.installed_packages import environments_with_packages, package_directories, remove_packages
from gpulayer.runtime.storage.removal import freed_by_removing, remove_tree, usage_below

log = structlog.get_logger()

# An ended sandbox rarely changes, so its saved size is checked only after this long, and only this many in one call.
MEASURE_AGAIN_SECONDS = 3600.0
MEASURED_AGAIN_MAX = 5000
_WORK = "work"
_REMOVED = "work.removed"
# What a job has written. Everything else in a sandbox is small, or has a limit of its own.
_OF_THE_JOB = (_WORK, _REMOVED, "tmp", "checkpoint.new", "checkpoint.old", "held-back")


class _Measured(NamedTuple):
    sandbox: EndedSandbox
    at: float
    has_link: bool


class SandboxUsage:
    """Only one thread at a time may call the methods."""

    def __init__(self, sandboxes: Sandboxes) -> None:
        self._sandboxes = sandboxes
        self._known: dict[str, _Measured] = {}
        self._irremovable: set[str] = set()
        """Left out of the surveys. The node would otherwise announce their removal again and again."""
        self._with_irremovable_packages: set[str] = set()

    def survey(self, in_use: Container[AttemptId]) -> tuple[list[EndedSandbox], list[AttemptId]]:
        """Return the ended sandboxes, and the attempts of the others."""
        known = self._known
        self._known = {}
        others = []
        stale_before = time.monotonic() - MEASURE_AGAIN_SECONDS
        budget = MEASURED_AGAIN_MAX
        listed = list(self._sandboxes.listed())
        # The size of a running attempt includes the directory that it has inherited.
        running = [self._sandboxes.root / name for name, attempt in listed if attempt in in_use]
        lent = {lender.name for each in running for lender in (holder_of(each), owner_of(each))}
        for name, attempt in listed:
            if attempt in in_use:
                others.append(attempt)
                continue
            if name in self._irremovable or name in lent:
                continue
            found = known.get(name)
            if found is None and moved_work(self._sandboxes.root / name) is not None:
                others.append(attempt)  # its files are about to move back
                continue
            if found is not None and found.at < stale_before and budget:
                found = None
                budget = budget - 1
            if found is not None and found.has_link and not (self._sandboxes.root / name / _WORK).is_symlink():
                found = None  # a later sandbox has taken its directory
            if found is not None and found.sandbox.is_being_read != (name in self._sandboxes.transfers):
                found = None
            if found is not None or later_owner_of(self._sandboxes.root / name) is None:
                self._known[name] = found or self._measure(attempt)
        return [each.sandbox for each in self._known.values()], others

    def size_of(self, attempt: AttemptId) -> Size:
        return Size(*usage_below(self._sandboxes.directories_in_use(attempt)))

    def total_size_of(self, attempts: Iterable[AttemptId]) -> Size:
        """Count a directory once, although later attempts have worked in the sandbox of an earlier one."""
        roots = {each.resolve() for attempt in attempts for each in self._sandboxes.directories_in_use(attempt)}
        return Size(*usage_below(root for root in roots if roots.isdisjoint(root.parents)))

    def is_as_surveyed(self, attempt: AttemptId) -> bool:
        """Measure a sandbox that is about to go. If it has changed, the next survey has the new figures."""
        before = self._known.pop(str(attempt), None)
        if later_owner_of(self._sandboxes.path(attempt)) is not None:
            return False
        now = self._measure(attempt, trusts_saved=False)
        self._known[str(attempt)] = now
        return before is not None and before.sandbox == now.sandbox

    def _usage_of_job(self, attempt: AttemptId, *, trusts_saved: bool) -> saved_usage.Usage:
        path, *outside = self._sandboxes.directories(attempt)
        roots = [path / each for each in _OF_THE_JOB if os.path.lexists(path / each)] + outside
        stamp = saved_usage.stamp_of(roots)
        saved = saved_usage.read(path)
        if trusts_saved and saved is not None and saved.stamp == stamp:
            return saved
        work = holder_of(path) / _WORK
        environments = () if is_handed_on(path) else package_directories(work)
        packages = freed_by_removing(work / each for each in environments)
        usage = saved_usage.Usage(stamp=stamp, files=Size(*freed_by_removing(roots)), packages=Size(*packages))
        if usage != saved:
            saved_usage.save(path, usage)
        return usage

    def _measure(self, attempt: AttemptId, *, trusts_saved: bool = True) -> _Measured:
        path = self._sandboxes.path(attempt)
        content = self._sandboxes.read_attempt(attempt) or {}
        usage = self._usage_of_job(attempt, trusts_saved=trusts_saved)
        logs = freed_by_removing([path], without=_OF_THE_JOB)
        sandbox = EndedSandbox(
            name=str(attempt),
            job=attempt.replica.job,
            replica=attempt.replica.index,
            attempt=attempt.attempt,
            revision=revision if isinstance(revision := content.get("revision"), int) else None,
            job_name=str(content.get("job_name") or attempt.replica.job),
            user=str(content.get("user") or content.get("owner") or ""),
            ended_at_utc=self._sandboxes.ended_at_utc(attempt),
            size=Size(usage.files.bytes + logs[0], usage.files.inodes + logs[1]),
            logs=Size(*logs),
            packages=Size() if str(attempt) in self._with_irremovable_packages else usage.packages,
            is_being_read=self._is_being_read(attempt),
        )
        return _Measured(sandbox, time.monotonic(), has_link=(path / _WORK).is_symlink())

    def _is_being_read(self, attempt: AttemptId) -> bool:
        return str(attempt) in self._sandboxes.transfers

    def remove(self, attempt: AttemptId, *, keeps_logs: bool) -> None:
        """Remove a sandbox, or only its job's files, unless a copy has just begun. Then call `remove_unowned`."""
        path = self._sandboxes.path(attempt)
        self._known.pop(str(attempt), None)
        if later_owner_of(path) is not None:
            return
        holder = self._sandboxes.resumed_holder(attempt)
        remove_tree(path / _REMOVED)  # what a crash has left
        try:
            with self._sandboxes.transfers.excluded_from(path.name):
                _detach_work(holder or path)
        except BlockingIOError:
            return
        except OSError:
            pass  # it has no working directory any more, or one that cannot be moved
        targets = [path / name for name in _OF_THE_JOB] if keeps_logs else [path]
        if holder is not None:
            targets.insert(0, holder)
        for target in targets:
            remove_tree(target)
        if not keeps_logs:
            self._sandboxes.states.pop(attempt, None)
        if any(os.path.lexists(each) for each in targets):
            log.warning("sandbox.not_removed", path=str(path), hint="remove what is left of it as root")
            self._irremovable.add(str(attempt))

    def remove_environments(self, attempt: AttemptId) -> None:
        """Remove the packages that the job has installed, unless a copy has just begun."""
        path = self._sandboxes.path(attempt)
        self._known.pop(str(attempt), None)
        saved_usage.discard(path)
        # A copy that begins meanwhile need not wait, because it skips environments.
        if self._is_being_read(attempt):
            return
        path = self._sandboxes.resumed_holder(attempt) or path
        emptied = environments_with_packages(path / _WORK)
        _note_emptied(path, emptied)
        with suppress(OSError), saved_usage.keeping_time(path):
            remove_packages(path / _WORK, path / _REMOVED)
        _note_emptied(path, emptied)  # the disk may have been too full for the first try
        if package_directories(path / _WORK):
            self._with_irremovable_packages.add(str(attempt))

    def remove_unowned(self) -> None:
        """Remove the reused directories of the sandboxes that are gone."""
        if self._sandboxes.reused.has_been_used():
            self._sandboxes.reused.remove_unowned()


def _note_emptied(sandbox: Path, environments: set[Path]) -> None:
    if environments:
        with suppress(OSError), saved_usage.keeping_time(sandbox):
            require_setup(sandbox, environments)


def _detach_work(sandbox: Path) -> None:
    """A later reader must find the whole working directory or none, also after a crash. Raises OSError."""
    if (sandbox / _WORK).is_symlink():
        (sandbox / _WORK).unlink()
        return
    with suppress(FileNotFoundError):
        (sandbox / _WORK).rename(sandbox / _REMOVED)

"""Measure and remove the sandboxes of ended attempts, for the node's disk budget. Blocks."""

from __future__ import annotations

import os
import time
from collections.abc import Container
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import structlog

from gpulayer.core.disk.items import Size
from gpulayer.core.disk.results import EndedSandbox
from gpulayer.model.ids import AttemptId
from gpulayer.runtime.checkpoints.work_path import moved_work
from gpulayer.runtime.process.reused_directories import link_in
from gpulayer.runtime.process.sandboxes import Sandboxes
from gpulayer.runtime.storage.removal import remove_tree, usage_below

log = structlog.get_logger()

# An ended sandbox rarely changes, so it is measured again only after this long, and only this many in one call.
MEASURE_AGAIN_SECONDS = 3600.0
MEASURED_AGAIN_MAX = 5000
# What a job can write to. Everything else in a sandbox is small, or has a limit of its own.
_OF_THE_JOB = ("work", "tmp")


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

    def survey(self, in_use: Container[AttemptId]) -> tuple[list[EndedSandbox], list[AttemptId]]:
        """Return the ended sandboxes, and the attempts of the others."""
        known, self._known, others = self._known, {}, []
        stale_before, budget = time.monotonic() - MEASURE_AGAIN_SECONDS, MEASURED_AGAIN_MAX
        for name, attempt in self._sandboxes.listed():
            if attempt in in_use:
                others.append(attempt)
                continue
            if name in self._irremovable:
                continue
            found = known.get(name)
            if found is None and moved_work(self._sandboxes.root / name) is not None:
                others.append(attempt)  # its files are about to move back
                continue
            if found is not None and found.at < stale_before and budget:
                found, budget = None, budget - 1
            if found is not None and found.has_link and not (self._sandboxes.root / name / "work").is_symlink():
                found = None  # a later sandbox has taken its directory
            self._known[name] = found or self._measure(name, attempt)
        return [each.sandbox for each in self._known.values()], others

    def size_of(self, attempt: AttemptId) -> Size:
        return Size(*usage_below(self._sandboxes.directories(attempt)))

    def _measure(self, name: str, attempt: AttemptId) -> _Measured:
        path, content = self._sandboxes.path(attempt), self._sandboxes.read_attempt(attempt) or {}
        _, *outside = self._sandboxes.directories(attempt)
        inside = [path / each for each in _OF_THE_JOB if os.path.lexists(path / each)]
        files, logs = usage_below([*inside, *outside]), usage_below([path], without=_OF_THE_JOB)
        sandbox = EndedSandbox(
            name=name,
            job=attempt.replica.job,
            job_name=str(content.get("job_name") or attempt.replica.job),
            user=str(content.get("user") or ""),
            ended_at_utc=self._sandboxes.ended_at_utc(attempt),
            size=Size(files[0] + logs[0], files[1] + logs[1]),
            logs=Size(*logs),
        )
        return _Measured(sandbox, time.monotonic(), has_link=(path / "work").is_symlink())

    def remove(self, attempt: AttemptId, *, keeps_logs: bool) -> None:
        """Remove a sandbox, or only its job's files. Call `remove_unowned` after the last one."""
        path = self._sandboxes.path(attempt)
        self._known.pop(str(attempt), None)
        if not keeps_logs:
            remove_tree(path)
            self._sandboxes.states.pop(attempt, None)
            if path.exists():
                log.warning("sandbox.not_removed", path=str(path), hint="remove what is left of it as root")
                self._irremovable.add(str(attempt))
            return
        for name in _OF_THE_JOB:
            _remove_at_once(path / name)

    def remove_unowned(self) -> None:
        """Remove the reused directories of the sandboxes that are gone."""
        if self._sandboxes.reused.has_been_used():
            self._sandboxes.reused.remove_unowned()


def _remove_at_once(path: Path) -> None:
    """A reader must find the whole directory or none, also after a crash."""
    with suppress(OSError):
        if link_in(path.parent) is not None and path.is_symlink():
            path.unlink()
        else:
            remove_tree(path.rename(path.with_name(f"{path.name}.removed")))

"""Create, read and prune the directories that replicas run in: `<data>/sandboxes/<job>.<replica>.<attempt>/`.

    attempt.json   the attempt's settings; written by the daemon before the shim starts
    bundle.done    the bundle that has been unpacked into work/; written by the daemon
    check.json     the stage of the newest run's health check; written by the daemon
    shim.json, shim.sock, runs/, logs/   written by the shim
    work/          the default working directory; with --reuse, a link (reused_directories.py)

All functions block, so the supervisor calls them in threads. Directories with other names are left alone.
"""

from __future__ import annotations

import json
import math
import os
import re
import shutil
import time
from collections.abc import Container, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, TypeAlias, cast, get_args

from gpulayer.model.check import CheckStage
from gpulayer.model.errors import InvalidRequest
from gpulayer.model.ids import AttemptId, JobId, ReplicaId
from gpulayer.model.replica import SandboxState
from gpulayer.runtime.process.reused_directories import ReusedDirectories, link_in
from gpulayer.runtime.storage.removal import remove_tree
from gpulayer.shim import linux, notes

Json: TypeAlias = dict[str, Any]

FORMAT = 1
# Sandboxes and logs are kept 7 days, or a tenth of the disk (docs/configuration.md).
KEPT_SECONDS = 7 * 86400.0
KEPT_FRACTION_OF_DISK = 0.1
# The files are under 2 KiB, so a larger one was not written by gpulayer.
JSON_BYTES_MAX = 1024 * 1024
CHECK_FILE_BYTES = 64

_NAME = re.compile(r"(j-[a-z0-9]{1,32})\.(0|[1-9][0-9]{0,8})\.([1-9][0-9]{0,8})")


def attempt_id(name: str) -> AttemptId | None:
    """Parse a sandbox name. Return None if it is not an attempt id."""
    match = _NAME.fullmatch(name)
    return AttemptId(ReplicaId(JobId(match[1]), int(match[2])), int(match[3])) if match else None


class Sandboxes:
    def __init__(self, data_dir: Path) -> None:
        self.root = data_dir / "sandboxes"
        self.reused = ReusedDirectories(self.root)
        self.states: dict[AttemptId, SandboxState] = {}
        """Whether each attempt with --reuse got a stopped sandbox's directory. Reading this does not block."""

    def path(self, attempt: AttemptId) -> Path:
        """Return the sandbox's path. Raises InvalidRequest for an id that could escape the root."""
        name = str(attempt)
        if attempt_id(name) != attempt:
            raise InvalidRequest(f"invalid attempt id {name!r}", hint="use an id such as j-abcdefghij.0.1")
        return self.root / name

    def logs(self, attempt: AttemptId) -> Path:
        return self.path(attempt) / "logs"

    def work(self, attempt: AttemptId) -> Path:
        return self.path(attempt) / "work"

    def make(
        self, attempt: AttemptId, content: Json, *, reuse: str | None = None, live: Container[AttemptId] = ()
    ) -> Path:
        """Durably create the sandbox and its attempt.json. Idempotent.

        With the key `reuse`, it takes over the working directory of a sandbox that is not in `live`, if there is one.
        """
        self.root.mkdir(mode=0o700, parents=True, exist_ok=True)
        path = self.path(attempt)
        try:
            path.mkdir(mode=0o700)
            _sync(self.root)
        except FileExistsError:
            pass
        if reuse is None:
            (path / "work").mkdir(mode=0o700, exist_ok=True)
        else:
            self.states[attempt] = self.reused.attach(path, reuse, partial(self._stopped_at_utc, live))
            content = {**content, "sandbox_state": self.states[attempt]}
        _write_durably(path, "attempt.json", json.dumps({"format": FORMAT, **content}).encode() + b"\n")
        return path

    def _stopped_at_utc(self, live: Container[AttemptId], sandbox: Path) -> float | None:
        """Return when a sandbox stopped; None if it is live or has expired."""
        attempt = attempt_id(sandbox.name)
        if attempt is None or attempt in live:
            return None
        ended_at_utc = self._ended_at_utc(attempt)
        return ended_at_utc if time.time() - ended_at_utc <= KEPT_SECONDS else None

    def restore_reuse(self, contents: Mapping[AttemptId, Json]) -> None:
        """Restore `states` from each attempt.json, and the keys from the links, when a daemon starts."""
        for attempt, content in contents.items():
            if content.get("sandbox_state") in get_args(SandboxState):
                self.states[attempt] = content["sandbox_state"]
        self.reused.refresh()

    def attempts(self) -> list[AttemptId]:
        try:
            names = [entry.name for entry in os.scandir(self.root) if entry.is_dir(follow_symlinks=False)]
        except OSError:
            return []
        return sorted(found for name in names if (found := attempt_id(name)) is not None)

    def read_attempt(self, attempt: AttemptId) -> Json | None:
        return _read_json(self.path(attempt) / "attempt.json")

    def read_shim(self, attempt: AttemptId) -> Json | None:
        return _read_json(self.path(attempt) / "shim.json")

    def save_check_stage(self, attempt: AttemptId, run: int, stage: CheckStage) -> None:
        """Overwrite the file in place, which also works on a full disk. No sync: a reboot ends the run anyway."""
        fd = os.open(self.path(attempt) / "check.json", os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW, 0o600)
        try:
            os.write(fd, json.dumps({"run": run, "stage": stage}).encode().ljust(CHECK_FILE_BYTES))
        finally:
            os.close(fd)

    def read_check_stage(self, attempt: AttemptId, run: int) -> CheckStage:
        """Return the saved stage of this run, or `starting` if there is none."""
        saved = _read_json(self.path(attempt) / "check.json") or {}
        is_valid = saved.get("run") == run and saved.get("stage") in get_args(CheckStage)
        return cast(CheckStage, saved["stage"]) if is_valid else "starting"

    def save_drain_start(self, attempt: AttemptId, run: int) -> None:
        """Record when the run's drain began, unless a previous daemon has. No sync: a reboot ends the run anyway."""
        if not self.draining_seconds(attempt, run):
            flags = os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC | os.O_NOFOLLOW
            with open(os.open(self.path(attempt) / "drain.json", flags, 0o600), "w") as file:
                json.dump({"run": run, "since_boottime": linux.boot_time()}, file)

    def draining_seconds(self, attempt: AttemptId, run: int) -> float:
        """Return the time since the live run's drain began, or 0 if none is recorded."""
        saved = _read_json(self.path(attempt) / "drain.json") or {}
        since, now = saved.get("since_boottime"), linux.boot_time()
        return now - since if saved.get("run") == run and isinstance(since, float) and -math.inf < since <= now else 0.0

    def runs(self, attempt: AttemptId) -> list[notes.RunRecord]:
        """Return the recorded runs, oldest first."""
        return notes.read_all(str(self.path(attempt) / "runs"))

    def prune(
        self,
        live: Container[AttemptId],
        *,
        now_utc: float | None = None,
        kept_seconds: float = KEPT_SECONDS,
        kept_bytes: int | None = None,
    ) -> list[AttemptId]:
        """Remove old sandboxes, except those in `live`, and return their attempts.

        First removes those that ended more than `kept_seconds` ago, then the oldest until the rest fit in `kept_bytes`
        (by default a tenth of the disk).
        """
        now_utc = time.time() if now_utc is None else now_utc
        ended = sorted((self._ended_at_utc(each), each) for each in self.attempts() if each not in live)
        sizes = {attempt: self._bytes_of(attempt) for _, attempt in ended}
        if kept_bytes is None:
            kept_bytes = int(shutil.disk_usage(self.root).total * KEPT_FRACTION_OF_DISK) if ended else 0
        total = sum(sizes.values())
        removed = []
        for ended_at_utc, attempt in ended:
            if now_utc - ended_at_utc <= kept_seconds and total <= kept_bytes:
                break  # the rest are newer
            remove_tree(self.path(attempt))
            if not self.path(attempt).exists():
                total -= sizes[attempt]
                removed.append(attempt)
                self.states.pop(attempt, None)
        self.reused.remove_unowned()
        return removed

    def _bytes_of(self, attempt: AttemptId) -> int:
        """Return the disk usage of a sandbox, including the reused directory that it owns."""
        total = _bytes_below(self.path(attempt))
        with suppress(OSError):
            if link := link_in(self.path(attempt)):
                total += _bytes_below(link.directory)
        return total

    def _ended_at_utc(self, attempt: AttemptId) -> float:
        runs = self.runs(attempt)
        noted = runs[-1].exit.get("ended_at_utc") if runs and runs[-1].exit else None
        if isinstance(noted, int | float):
            return float(noted)
        try:
            return self.path(attempt).stat().st_mtime
        except OSError:
            return 0.0


def revision_in(sandbox: Path) -> int | None:
    """Return the job revision that ran in the sandbox, or None if it is unknown."""
    revision = (_read_json(sandbox / "attempt.json") or {}).get("revision")
    return revision if isinstance(revision, int) else None


def _read_json(path: Path) -> Json | None:
    """Return the file's JSON object, or None if it is missing or invalid."""
    try:
        with open(path, "rb") as file:
            content = json.loads(file.read(JSON_BYTES_MAX))
    except (OSError, ValueError, RecursionError):
        return None
    return content if isinstance(content, dict) else None


def _write_durably(directory: Path, name: str, content: bytes) -> None:
    """Replace the file atomically and durably."""
    fresh = directory / f"{name}.new"
    fd = os.open(fresh, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC | os.O_NOFOLLOW, 0o600)
    try:
        written = 0
        while written < len(content):
            written += os.write(fd, content[written:])
        os.fsync(fd)
    finally:
        os.close(fd)
    os.rename(fresh, directory / name)
    _sync(directory)


def _sync(directory: Path) -> None:
    fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)


def _bytes_below(path: Path) -> int:
    """Return the disk usage of a directory tree, without following symlinks."""
    total = 0
    unvisited = [str(path)]
    while unvisited:
        try:
            with os.scandir(unvisited.pop()) as entries:
                for entry in entries:
                    try:
                        total += entry.stat(follow_symlinks=False).st_blocks * 512
                        if entry.is_dir(follow_symlinks=False):
                            unvisited.append(entry.path)
                    except OSError:
                        continue
        except OSError:
            continue
    return total

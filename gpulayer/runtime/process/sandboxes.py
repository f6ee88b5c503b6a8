"""Create, read and prune the directories that replicas run in: `<data>/sandboxes/<job>.<replica>.<attempt>/`.

    attempt.json   the attempt's settings; written by the daemon before the shim starts
    bundle.done    the bundle that has been unpacked into work/; written by the daemon
    check.json     the stage of the newest run's health check; written by the daemon
    shim.json, shim.sock, runs/, logs/   written by the shim
    work/          the default working directory; with --reuse, a link (reused_directories.py)
    tmp/           the temporary directory of a job with an account, which owns this and work/

All functions block, so the supervisor calls them in threads. Directories with other names are left alone.
"""

from __future__ import annotations

import json
import math
import os
import re
import sys
import time
from collections.abc import Callable, Container, Iterable, Iterator
from contextlib import suppress
from functools import partial
from itertools import islice
from operator import attrgetter
from pathlib import Path
from typing import Any, ClassVar, TypeAlias, cast, get_args

from msgspec import Struct

from gpulayer.files.atomic import atomic_write, sync_directory
from gpulayer.model.check import CheckStage
from gpulayer.model.errors import InvalidRequest
from gpulayer.model.fair_share import eviction_order
from gpulayer.model.ids import AttemptId, JobId, ReplicaId
from gpulayer.model.replica import SandboxState
from gpulayer.runtime.process.reused_directories import ReusedDirectories, link_in
from gpulayer.runtime.process.sandbox_account import account_in, hand_over
from gpulayer.runtime.storage.removal import remove_tree, usage_below
from gpulayer.runtime.storage.setup_cache import SetupCache
from gpulayer.shim import linux, notes
from gpulayer.shim.account import Account, parse_account

Json: TypeAlias = dict[str, Any]

FORMAT = 1
# Sandboxes and logs are kept 7 days, within a tenth of the disk's bytes and inodes (docs/configuration.md).
KEPT_SECONDS = 7 * 86400.0
KEPT_FRACTION_OF_DISK = 0.1
# The tasks of the largest array. This bounds the daemon's start time and memory on a large disk.
KEPT_COUNT = 100_000
# The cluster keeps as many ended jobs, so nothing could refer to the sandboxes of more.
KEPT_JOBS = 10_000
# The files are under 2 KiB, so a larger one was not written by gpulayer.
JSON_BYTES_MAX = 1024 * 1024
CHECK_FILE_BYTES = 64

_NAME = re.compile(r"(j-[a-z0-9]{1,32})\.(0|[1-9][0-9]{0,8})\.([1-9][0-9]{0,8})")


def attempt_id(name: str) -> AttemptId | None:
    """Parse a sandbox name. Return None if it is not an attempt id."""
    match = _NAME.fullmatch(name)
    return AttemptId(ReplicaId(JobId(match[1]), int(match[2])), int(match[3])) if match else None


class _Ended(Struct, frozen=True, gc=False):
    """When a sandbox ended, and what it occupies."""

    at_utc: float
    bytes: int
    files: int
    has_link: bool
    user: str
    """The owner, if the job had the role `user`."""
    count: ClassVar[int] = 1


class Sandboxes:
    def __init__(self, data_dir: Path) -> None:
        self.root = data_dir / "sandboxes"
        self.reused = ReusedDirectories(self.root)
        self.setups = SetupCache(self.root)
        self.states: dict[AttemptId, SandboxState] = {}
        """Whether each attempt with --reuse got a stopped sandbox's directory. Reading this does not block."""
        self._ended: dict[str, _Ended] = {}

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
        self,
        attempt: AttemptId,
        content: Json,
        *,
        reuse: str | None = None,
        live: Container[AttemptId] = (),
        bytes_max: int = 0,
    ) -> Path:
        """Durably create the sandbox and its attempt.json. Idempotent.

        With the key `reuse`, it takes over the working directory of a sandbox that is not in `live`, if there is one
        with the same account and within `bytes_max`.
        """
        path, account = self.path(attempt), parse_account(content.get("account"))
        with suppress(FileExistsError):
            try:
                path.mkdir(mode=0o700)
            except FileNotFoundError:
                self.root.mkdir(mode=0o700, parents=True, exist_ok=True)
                path.mkdir(mode=0o700)
            sync_directory(self.root)
        (path / "runs").mkdir(mode=0o700, exist_ok=True)  # here, so that it is durable before the first marker
        if reuse is None:
            (path / "work").mkdir(mode=0o700, exist_ok=True)
        else:
            stopped_at = partial(self._stopped_at_utc, live, account)
            self.states[attempt] = self.reused.attach(path, reuse, stopped_at, bytes_max)
            content = {**content, "sandbox_state": self.states[attempt]}
        if account is not None:
            hand_over(path, account)
        atomic_write(path / "attempt.json", json.dumps({"format": FORMAT, **content}).encode() + b"\n")
        return path

    def _stopped_at_utc(self, live: Container[AttemptId], account: Account | None, sandbox: Path) -> float | None:
        """Return when a sandbox stopped; None if it is live, has expired or ran under another account."""
        attempt = attempt_id(sandbox.name)
        if attempt is None or attempt in live:
            return None
        try:
            before = account_in(sandbox)
        except ValueError:
            return None
        if (before and before.uid) != (account and account.uid):
            return None
        ended_at_utc = self._ended_at_utc(attempt)
        return ended_at_utc if time.time() - ended_at_utc <= KEPT_SECONDS else None

    def restore_reuse(self) -> None:
        """Restore `states` from each attempt.json, and the keys from the links, when a daemon starts."""
        if not self.reused.has_been_used():
            return
        for attempt in self.attempts():
            content = self.read_attempt(attempt) or {}
            if content.get("sandbox_state") in get_args(SandboxState):
                self.states[attempt] = content["sandbox_state"]
        self.reused.refresh()

    def attempts(self) -> list[AttemptId]:
        return sorted(attempt for _, attempt in self._listed())

    def attempts_of(self, jobs: Container[str]) -> list[AttemptId]:
        return [attempt for _, attempt in self._listed(lambda name: name.partition(".")[0] in jobs)]

    def unfinished(self, replicas: Iterable[ReplicaId]) -> list[AttemptId]:
        """Return the attempts of `replicas`, and those whose shim is alive or died without cleaning up.

        A shim removes shim.json only when no process of its run is left.
        """
        root, prefixes = str(self.root), {f"{replica.job}.{replica.index}" for replica in replicas}

        def is_unfinished(name: str) -> bool:
            return name.rpartition(".")[0] in prefixes or os.access(f"{root}/{name}/shim.json", os.F_OK)

        return [attempt for _, attempt in self._listed(is_unfinished)]

    def _listed(self, is_wanted: Callable[[str], bool] = bool) -> Iterator[tuple[str, AttemptId]]:
        try:
            names = [entry.name for entry in os.scandir(self.root) if entry.is_dir(follow_symlinks=False)]
        except OSError:
            names = []
        return ((name, found) for name in filter(is_wanted, names) if (found := attempt_id(name)) is not None)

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
        measure_again: bool = True,
        now_utc: float | None = None,
        kept_seconds: float = KEPT_SECONDS,
        kept_count: int = KEPT_COUNT,
        kept_jobs: int = KEPT_JOBS,
        kept_bytes: int | None = None,
        kept_files: int | None = None,
    ) -> list[AttemptId]:
        """Remove old sandboxes, except those in `live`, and return their attempts.

        Until the rest are within all limits, removes the oldest of the user who has the most. Bytes and files default
        to a tenth of the disk's.
        Without `measure_again`, the sandboxes that an earlier call has measured are not read.
        """
        now_utc = time.time() if now_utc is None else now_utc
        known = {} if measure_again else self._ended
        ended = self._ended = {
            name: known.get(name) or self._measure(attempt) for name, attempt in self._listed() if attempt not in live
        }
        disk = os.statvfs(self.root if ended else "/")
        if kept_bytes is None:
            kept_bytes = int(disk.f_blocks * disk.f_frsize * KEPT_FRACTION_OF_DISK)
        if kept_files is None:
            kept_files = int(disk.f_files * KEPT_FRACTION_OF_DISK) or sys.maxsize  # btrfs has no inode limit
        removed = []

        def remove(name: str) -> bool:
            attempt = cast(AttemptId, attempt_id(name))
            if attempt in live:
                return False  # assigned again meanwhile
            remove_tree(self.path(attempt))
            if self.path(attempt).exists():
                return False
            removed.append(attempt)
            del ended[name]
            self.states.pop(attempt, None)
            return True

        oldest_first = sorted(ended, key=lambda name: (ended[name].at_utc, name))
        for name, each in [(name, ended[name]) for name in oldest_first]:
            # One that exceeds a limit by itself cannot stay, and must not take the older ones with it.
            if each.bytes > kept_bytes or each.files > kept_files or now_utc - each.at_utc > kept_seconds:
                remove(name)
        for measure, limit in (
            (attrgetter("bytes"), kept_bytes),
            (attrgetter("files"), kept_files),
            (attrgetter("count"), kept_count),
        ):
            sizes = {name: measure(ended[name]) for name in oldest_first if name in ended}
            excess = sum(sizes.values()) - limit
            for name in eviction_order([(name, ended[name].user, size) for name, size in sizes.items()]):
                if excess <= 0:
                    break
                excess -= sizes[name] if remove(name) else 0
        of_job: dict[str, list[str]] = {}
        for name in reversed(oldest_first) if len(ended) > kept_jobs else ():
            if name in ended and not ended[name].has_link:
                of_job.setdefault(name.partition(".")[0], []).append(name)
        jobs = [(job, ended[names[0]].user, 1) for job, names in reversed(of_job.items())]
        for job in islice(eviction_order(jobs), max(0, len(jobs) - kept_jobs)):
            for name in of_job[job]:
                remove(name)
        # A reused directory counts towards its owner, which may change.
        self._ended = {name: each for name, each in ended.items() if not each.has_link}
        self.reused.remove_unowned()
        return removed

    @property
    def ended_count(self) -> int:
        """About how many sandboxes the last `prune` has kept. Reading this does not block."""
        return len(self._ended)

    def sizes(self, attempts: Iterable[AttemptId]) -> dict[AttemptId, int]:
        """Return the bytes that each attempt has stored. Its logs have a limit of their own."""
        found = {}
        for attempt in attempts:
            with suppress(OSError):
                link = link_in(self.path(attempt))
                whole, _ = usage_below([self.path(attempt), *([] if link is None else [link.directory])])
                found[attempt] = whole - usage_below([self.logs(attempt)])[0]
        return found

    def _measure(self, attempt: AttemptId) -> _Ended:
        """Measure a sandbox, including the reused directory that it owns."""
        path, link = self.path(attempt), None
        with suppress(OSError):
            link = link_in(path)
        size, files = usage_below([path] if link is None else [path, link.directory])
        user = str((self.read_attempt(attempt) or {}).get("user") or "")
        return _Ended(self._ended_at_utc(attempt), size, files, has_link=link is not None, user=user)

    def _ended_at_utc(self, attempt: AttemptId) -> float:
        runs = self.runs(attempt)
        noted = runs[-1].exit.get("ended_at_utc") if runs and runs[-1].exit else None
        if isinstance(noted, int | float):
            return float(noted)
        try:
            return self.path(attempt).stat().st_mtime
        except OSError:
            return 0.0


def has_exited_well(run: notes.RunRecord) -> bool:
    """Return whether the run has exited with 0 without being stopped."""
    return run.exit is not None and (run.exit.get("code"), run.exit.get("ended_by")) == (0, "itself")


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

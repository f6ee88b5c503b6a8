"""Create and read the directories that replicas run in: `<data>/sandboxes/<job>.<replica>.<attempt>/`.

    attempt.json   the attempt's settings; written by the daemon before the shim starts
    bundle.done    the bundle that has been unpacked into work/; written by the daemon
    ready.done     its time is when a service was first ready; written by the daemon
    check.json     the stage of the newest run's health check; written by the daemon
    linked.json    the linked files of its snapshot at its start, until it has ended; written by the daemon
    files.z        the files in its --workdir at its end (files/records/); written by the daemon
    usage.json     the size of the job's files; written by the daemon after the attempt's end
    shim.json, shim.sock, runs/, logs/   written by the shim
    result/        the result that a batch job reports (result_file.py)
    sockets/       the sockets of a job that may use Slurm's commands (job_socket.py)
    work/          the default working directory; or a link (reused_directories.py, inherited_directories.py)
    tmp/           the temporary directory of a job with an account, which owns this and work/
    held-back/     a former owner's personal files (given_sandboxes.py)

All functions block, so the supervisor calls them in threads. Directories with other names are left alone.
"""

import json
import math
import os
import re
from collections.abc import Callable, Container, Iterable, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, cast, get_args

from gpulayer.files.atomic import atomic_write, sync_directory
from gpulayer.model.errors import InvalidRequest
from gpulayer.model.ids import AttemptId, JobId, ReplicaId
from gpulayer.model.jobs.replicas.replica import Exit, SandboxState
from gpulayer.model.jobs.services.check import CheckStage
from gpulayer.runtime.checkpoints.work_path import moved_work
from gpulayer.runtime.process.sandbox import saved_usage
from gpulayer.runtime.process.sandbox.inherited_directories import (
    heir_of,
    holder_of,
    is_handed_on,
    later_owner_of,
    owner_of,
    owning_job,
    take_over,
)
from gpulayer.runtime.process.sandbox.reused_directories import ReusedDirectories, link_in
from gpulayer.runtime.process.sandbox.sandbox_account import account_in, hand_over
from gpulayer.runtime.storage.job_caches import Fate, JobCaches
from gpulayer.runtime.storage.removal import usage_below
from gpulayer.runtime.storage.setup_cache import SetupCache
from gpulayer.runtime.storage.transfers import Transfers
from gpulayer.shim import linux, notes
from gpulayer.shim.account import Account, parse_account

type Json = dict[str, Any]

FORMAT = 1
# The files are under 2 KiB, so a larger one was not written by gpulayer.
JSON_BYTES_MAX = 1024 * 1024
CHECK_FILE_BYTES = 64
_STOPS_FOR_SIZE = ("stop:sandbox_full", "stop:filling_disk")

_NAME = re.compile(r"(j-[a-z0-9]{1,32})\.(0|[1-9][0-9]{0,8})\.([1-9][0-9]{0,8})")


def attempt_id(name: str) -> AttemptId | None:
    """Parse a sandbox name. Return None if it is not an attempt id."""
    match = _NAME.fullmatch(name)
    return AttemptId(ReplicaId(JobId(match[1]), int(match[2])), int(match[3])) if match else None


class Sandboxes:
    def __init__(self, data_dir: Path) -> None:
        self.root = data_dir / "sandboxes"
        self.transfers = Transfers(lambda name: owner_of(self.root / name).name)
        self.reused = ReusedDirectories(self.root, self.transfers)
        self.setups = SetupCache(self.root)
        self.caches = JobCaches(self.root)
        self.is_needed: Callable[[AttemptId], bool] = lambda attempt: False
        """Returns whether an ended sandbox must keep its files. The daemon sets it; it blocks."""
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
        self,
        attempt: AttemptId,
        content: Json,
        *,
        reuse: str | None = None,
        live: Container[AttemptId] = (),
        bytes_max: int = 0,
        holder: AttemptId | None = None,
    ) -> Path:
        """Durably create the sandbox and its attempt.json. Idempotent.

        With the key `reuse`, it takes over the working directory of a sandbox that is not in `live`, if there is one
        with the same account and within `bytes_max`. With a `holder`, it works in the directory of that attempt.
        """
        path = self.path(attempt)
        account = parse_account(content.get("account"))
        with suppress(FileExistsError):
            try:
                path.mkdir(mode=0o700)
            except FileNotFoundError:
                self.root.mkdir(mode=0o700, parents=True, exist_ok=True)
                path.mkdir(mode=0o700)
            sync_directory(self.root)
        (path / "runs").mkdir(mode=0o700, exist_ok=True)  # here, so that it is durable before the first marker
        if holder is not None:
            if not self.work(holder).is_dir():  # that attempt was stopped before it had a sandbox
                self.make(holder, {**content, "attempt": holder.attempt})
            saved_usage.discard(self.path(holder))
            take_over(path, holder_of(self.path(holder)))
        elif reuse is None:
            (path / "work").mkdir(mode=0o700, exist_ok=True)
        else:
            stopped_at = partial(self._stopped_at_utc, live, account)
            is_needed = partial(self._is_needed_by_others, attempt)
            self.states[attempt] = self.reused.attach(path, reuse, stopped_at, is_needed, bytes_max)
            content = {**content, "sandbox_state": self.states[attempt]}
        if account is not None:
            hand_over(path, account)
        atomic_write(path / "attempt.json", json.dumps({"format": FORMAT, **content}).encode() + b"\n")
        return path

    def _is_needed_by_others(self, taker: AttemptId, sandbox: Path) -> bool:
        """A job's own attempts and tasks pass their directories on in any case, as it has asked for."""
        owner = attempt_id(sandbox.name)
        return owner is not None and owner.replica.job != taker.replica.job and self.is_needed(owner)

    def _stopped_at_utc(self, live: Container[AttemptId], account: Account | None, sandbox: Path) -> float | None:
        """Return when a sandbox stopped; None if it is live, has an heir, or ran under another account."""
        attempt = attempt_id(sandbox.name)
        if attempt is None or attempt in live or heir_of(sandbox) is not None:
            return None
        try:
            before = account_in(sandbox)
        except ValueError:
            return None
        if (before and before.uid) != (account and account.uid):
            return None
        return self.ended_at_utc(attempt)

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
        return sorted(attempt for _, attempt in self.listed())

    def attempts_of(self, jobs: Container[str]) -> list[AttemptId]:
        """Leave out a sandbox that has become a part of another job's."""
        listed = self.listed(lambda name: name.partition(".")[0] in jobs)
        return [attempt for name, attempt in listed if later_owner_of(self.root / name) is None]

    def resumed_holder(self, attempt: AttemptId) -> Path | None:
        """Return the ended job's sandbox that has become a part of this one."""
        sandbox = self.path(attempt)
        holder = holder_of(sandbox)
        return holder if holder != sandbox and later_owner_of(holder) == sandbox else None

    def unfinished(self, replicas: Iterable[ReplicaId]) -> list[AttemptId]:
        """Return the attempts of `replicas`, and those whose shim is alive or died without cleaning up.

        A shim removes shim.json only when no process of its run is left.
        """
        root = str(self.root)
        prefixes = {f"{replica.job}.{replica.index}" for replica in replicas}

        def is_unfinished(name: str) -> bool:
            return name.rpartition(".")[0] in prefixes or os.access(f"{root}/{name}/shim.json", os.F_OK)

        return [attempt for _, attempt in self.listed(is_unfinished)]

    def listed(self, is_wanted: Callable[[str], bool] = bool) -> Iterator[tuple[str, AttemptId]]:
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
        since = saved.get("since_boottime")
        now = linux.boot_time()
        return now - since if saved.get("run") == run and isinstance(since, float) and -math.inf < since <= now else 0.0

    def runs(self, attempt: AttemptId) -> list[notes.RunRecord]:
        """Return the recorded runs, oldest first."""
        return notes.read_all(str(self.path(attempt) / "runs"))

    def directories(self, attempt: AttemptId) -> list[Path]:
        """Return the sandbox, followed by the directories outside it that it owns."""
        found = [self.path(attempt)]
        with suppress(OSError):
            if (link := link_in(found[0])) is not None:
                found.append(link.directory)
            elif (moved := moved_work(found[0])) is not None:
                found.append(moved)
            elif (holder := self.resumed_holder(attempt)) is not None:
                found.append(holder / "work")
        return found

    def directories_in_use(self, attempt: AttemptId) -> list[Path]:
        """Like `directories`, for a running attempt. It answers for the directory that it has inherited, too."""
        sandbox = self.path(attempt)
        is_inherited = is_handed_on(sandbox) and owning_job(sandbox) == attempt.replica.job
        inherited = [(sandbox / "work").resolve()] if is_inherited else []
        return self.directories(attempt) + inherited

    def sizes(self, attempts: Iterable[AttemptId]) -> dict[AttemptId, int]:
        """Return the bytes that each attempt has stored, also in its cache. Its logs have a limit of their own."""
        found = {}
        for attempt in attempts:
            cache = self.caches.files_of(self.path(attempt))
            found[attempt] = usage_below(self.directories_in_use(attempt), without=("logs",))[0]
            found[attempt] += 0 if cache is None else usage_below([cache])[0]
        return found

    def fate_of(self, is_assigned: Callable[[AttemptId], bool], name: str, run: int) -> Fate:
        """Return what has become of a run of the sandbox with this name."""
        if (attempt := attempt_id(name)) is None:
            return Fate.FAILED
        if is_assigned(attempt):
            return Fate.UNFINISHED
        record = next((each for each in self.runs(attempt) if each.run == run), None)
        if record is None or record.exit is None:
            return Fate.UNFINISHED if (self.path(attempt) / "shim.json").exists() else Fate.FAILED
        ended_by = str(record.exit.get("ended_by"))
        is_to_blame = Exit(run=run, ended_by=ended_by).is_own_fault or ended_by in _STOPS_FOR_SIZE
        if is_to_blame:
            return Fate.WENT_WELL if has_exited_well(record) else Fate.FAILED
        # Someone who restarts a run that is not ready has probably seen it hang.
        return Fate.WENT_WELL if ended_by == "stop:restart_requested" else Fate.DISPLACED

    def ended_at_utc(self, attempt: AttemptId) -> float:
        """Return when the sandbox's working directory was last in use."""
        return max(map(self._own_end_utc, self.users_of(attempt)))

    def users_of(self, attempt: AttemptId) -> list[AttemptId]:
        """Return the attempt, and the later one that has last worked in its directory."""
        heir = heir_of(self.resumed_holder(attempt) or self.path(attempt))
        later = None if heir is None else attempt_id(heir.name)
        return [attempt] if later is None else [attempt, later]

    def _own_end_utc(self, attempt: AttemptId) -> float:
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
    except OSError, ValueError, RecursionError:
        return None
    return content if isinstance(content, dict) else None

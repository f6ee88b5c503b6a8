"""Run a case in the shell and then under `gpulayer run`, in the same directory, and describe what differs."""

import difflib
import os
import shlex
import shutil
import stat
import subprocess
import sys
import time
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

from tests.against_shell.differences import File, Outcome, prefix_in_shell, without_intended
from tests.against_shell.scripts import Case, draw
from tests.compat.release import extract
from tests.integration.daemon import ENDED, SECONDS_MAX, Daemon, all_pids, end_process, environment, wait_for

# Most of a case's time is spent waiting for its background processes to be stopped.
CASES_AT_ONCE = 6
GPUS = "".join(
    f'[[accelerators]]\nkind = "cuda"\nmodel = "A10"\nmemory = "24GiB"\nuuid = "GPU-{number}"\n'
    for number in range(CASES_AT_ONCE)
)
# Longer than a job waits for processes that have never been busy.
QUIET_SECONDS_MIN = 10
LINES_SHOWN = 12


def compare(place: Path, seeds: Iterable[int], release: str | None = None) -> Iterator[str]:
    """Yield a report for each seed whose script has a difference that is not intended."""
    with _daemon(place, release) as daemon, ThreadPoolExecutor(CASES_AT_ONCE) as pool:
        yield from filter(None, pool.map(lambda seed: _report(draw(seed), place, daemon, release), seeds))


@contextmanager
def _daemon(place: Path, release: str | None) -> Iterator[Daemon]:
    daemon = Daemon(place / "daemon", config=GPUS)
    try:
        yield daemon.start() if release is None else extract(release).start(daemon)
    finally:
        daemon.end()


def _report(case: Case, place: Path, daemon: Daemon, release: str | None) -> str:
    trial = _Trial(case, place / str(case.seed), daemon)
    try:
        expected = trial.in_shell()
        if expected.has_succeeded:
            case.options += case.options_for_success
        lines = list(_differences(without_intended(expected), without_intended(trial.as_job())))
    except (AssertionError, subprocess.TimeoutExpired) as error:
        lines = [f"it has not ended: {error}"]
        daemon.request("POST", f"/v1/jobs/{trial.job}/cancel")
    finally:
        trial.end_processes()
    if not lines:
        shutil.rmtree(place / str(case.seed))
        return ""
    repeat = f"python -m tests.against_shell --seed {case.seed}" + (f" --release {release}" if release else "")
    return f"=== {repeat}\n{case}--- differences (- shell, + run)\n" + "\n".join(lines)


class _Trial:
    def __init__(self, case: Case, place: Path, daemon: Daemon) -> None:
        self._case = case
        self._place = place
        self._project = place / "my project"
        self._daemon = daemon
        self.job = f"seed{case.seed}"

    def in_shell(self) -> Outcome:
        code = self._type(run=prefix_in_shell(self._case))
        wait_for(self._is_work_done, what="the background work in the shell")
        self.end_processes()
        return self._outcome(code, has_succeeded=code == 0)

    def as_job(self) -> Outcome:
        began = time.monotonic()
        code = self._type(run=shlex.join([*self._daemon.command, "run", "--name", self.job, *self._case.options]))
        if self._daemon.request("GET", f"/v1/jobs/{self.job}")[0] == 404:  # the command was not found
            return self._outcome(code, has_succeeded=False)
        wait_for(lambda: self._has_ended() or self._is_work_done(), what="the background work in the job")
        self._skip_to_timeout(time.monotonic() - began)
        state = self._daemon.wait_ended(self.job)["state"]
        return self._outcome(code, has_succeeded=state == "succeeded")

    def _skip_to_timeout(self, worked_seconds: float) -> None:
        """Only helpers are left, which may keep the job for minutes. Let it time out after a shorter quiet time."""
        quiet_seconds = QUIET_SECONDS_MIN + 2 * worked_seconds
        until = time.monotonic() + quiet_seconds
        wait_for(lambda: self._has_ended() or time.monotonic() > until, quiet_seconds + SECONDS_MAX)
        if not self._has_ended():
            done = self._daemon.cli("job", "update", self.job, "--timeout", f"{QUIET_SECONDS_MIN}s", "--detach")
            assert done.returncode == 0 or self._has_ended(), done.stderr

    def _has_ended(self) -> bool:
        return self._daemon.job(self.job)["state"] in ENDED

    def _is_work_done(self) -> bool:
        return all(path.with_suffix(".done").exists() for path in self._project.glob("runs/*.started"))

    def _type(self, run: str) -> int:
        """Create the project again, type the case's line there, and return the command's exit code."""
        shutil.rmtree(self._place, ignore_errors=True)
        for directory in ("out", "runs", "synced"):
            (self._project / directory).mkdir(parents=True)
        for name, text in self._case.files.items():
            (self._project / name).write_text(text)
        # Another thread's child may still have a script open for writing, so that it could not be executed.
        subprocess.run("for f in *.sh; do cp $f new; chmod 755 new; mv new $f; done", shell=True, cwd=self._project)
        env = {
            **{name: value for name, value in self._daemon.env.items() if name.startswith(("GPULAYER_", "PYTHON"))},
            "PATH": f"{Path(sys.executable).parent}:{os.defpath}",
            "HOME": str(self._place),
            "USER": "ada",
            "LANG": "C.UTF-8",
            "CODE": str(self._place / "code"),
            "GPULAYER_DATA_DIR": str(self._daemon.data_dir),
        }
        if self._daemon.command[0] == "env":  # a release's PYTHONPATH, which would otherwise reach only the job
            env["PYTHONPATH"] = self._daemon.command[1].partition("=")[2]
        with open(self._place / "stdout", "ab") as stdout, open(self._place / "stderr", "ab") as stderr:
            subprocess.run(
                ["sh", "-c", self._case.line.replace("$RUN", run), "typed"],
                cwd=self._project,
                env=env,
                stdin=subprocess.DEVNULL,
                stdout=stdout,
                stderr=stderr,
                start_new_session=True,
                timeout=2 * SECONDS_MAX,
            )
        return int((self._place / "code").read_text())

    def end_processes(self) -> None:
        """Kill what the line has left running. Each such process has this trial's $CODE."""
        mark = f"CODE={self._place / 'code'}".encode()

        def kill_all() -> list[int]:
            found = [pid for pid in all_pids() if mark in environment(pid)]
            for pid in found:
                end_process(pid)
            return found

        wait_for(lambda: not kill_all())

    def _outcome(self, code: int, *, has_succeeded: bool) -> Outcome:
        files = {str(path.relative_to(self._project)): _read(path) for path in self._project.rglob("*")}
        stdout = (self._place / "stdout").read_bytes()
        stderr = (self._place / "stderr").read_bytes()
        return Outcome(code, has_succeeded, stdout, stderr, files)


def _read(path: Path) -> File:
    found = path.lstat()
    content = b""
    if stat.S_ISLNK(found.st_mode):
        content = os.readlink(bytes(path))
    elif stat.S_ISREG(found.st_mode):
        content = path.read_bytes()
    return File(stat.filemode(found.st_mode)[0], stat.S_IMODE(found.st_mode), found.st_nlink, content)


def _differences(shell: Outcome, job: Outcome) -> Iterator[str]:
    if shell.code != job.code:
        yield f"exit code: -{shell.code} +{job.code}"
    if shell.has_succeeded != job.has_succeeded:
        yield f"has succeeded: -{shell.has_succeeded} +{job.has_succeeded}"
    yield from _changed_lines("stdout", shell.stdout, job.stdout)
    yield from _changed_lines("stderr", shell.stderr, job.stderr)
    for name in sorted(shell.files.keys() | job.files.keys()):
        expected = shell.files.get(name)
        found = job.files.get(name)
        if expected and found and expected.content != found.content:
            yield from _changed_lines(name, expected.content, found.content)
        elif expected != found:
            yield f"{name}: -{expected!s:.100} +{found!s:.100}"


def _changed_lines(name: str, expected: bytes, found: bytes) -> Iterator[str]:
    if expected == found:
        return
    yield f"{name}:"
    both = ([repr(line) for line in text.splitlines(keepends=True)] for text in (expected, found))
    for line in list(difflib.unified_diff(*both, n=0, lineterm=""))[2:][:LINES_SHOWN]:
        yield f"  {line:.200}"

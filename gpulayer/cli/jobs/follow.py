"""Follow a job after a submit or a change: a service until it is ready, and a batch until it ends.

Both entry points read the job's stream of statuses, and progress.py reports the changes. For example, `gpulayer submit
-- python train.py` calls `until_ended`. A thread copies the job's log to this process's output, and the command exits
with the job's code.

Neither function stops the job, not even after Ctrl-C or a timeout. `in_foreground` says that the caller will stop it,
as a local run does, and only changes what is printed.
"""

import shlex
import signal
import sys
import threading
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress

from gpulayer.cli.errors import NO_JOB_EXIT_CODE, Interrupted
from gpulayer.cli.jobs.arrays import ArrayProgress
from gpulayer.cli.jobs.job_warnings import warning_lines
from gpulayer.cli.jobs.log_printer import LogPrinter
from gpulayer.cli.jobs.progress import BatchProgress, ServiceProgress
from gpulayer.cli.jobs.set_aside import set_aside_lines
from gpulayer.cli.render import exit_text, note, print_json, print_line, reason_code, reason_sentence
from gpulayer.client.internal import new_files
from gpulayer.client.methods.logs import LogLine
from gpulayer.client.methods.waits import ENDED_STATES, ended, is_all_ready, is_paused, waiting_for
from gpulayer.client.sync import Client, Job
from gpulayer.model.errors import GpulayerError, JobEnded, Unreachable, WaitTimeout
from gpulayer.model.reasons.exits import OUT_OF_MEMORY
from gpulayer.model.reasons.gpus import GPU_UUID_REJECTED
from gpulayer.model.reasons.health import CHECK_REJECTED
from gpulayer.model.units import format_duration
from gpulayer.system import console
lazy from gpulayer.wire.api.jobs import JobStatusJson, ReplicaJson, RolledBack

FollowStart = Callable[[Client, Job], None]
"""Takes the place of `until_ready` and of the log, for a command that reports a service's start in its own way."""

# The last lines may still be in transit when the job has ended. After this time the rest is fetched.
_LOG_END_SECONDS_MAX = 2.0
_LOCK_SECONDS_MAX = 0.1
# A daemon merges at most this many logs.
_MERGED_TASKS_MAX = 100


def until_ready(
    job: Job,
    wait_seconds: float | None,
    *,
    restarts_forever: bool,
    json: bool,
    in_foreground: bool = False,
    before: JobStatusJson | None = None,
    revision: int = 0,
    more: Mapping[str, object] | None = None,
) -> None:
    """Report a service's progress on stderr, and finally print its id and one host:port per replica on stdout.

    Raises JobEnded if it ends or is rolled back. Raises WaitTimeout or Interrupted while the service keeps running.
    `in_foreground` is for a local run, which shows the log anyway and stops on Ctrl-C. `before` is the status before a
    change, and only differences from it are reported. `revision` is the one that an update must reach. With `json`, the
    keys of `more` are added to the status.
    """
    status: JobStatusJson | None = None
    progress = ServiceProgress(job, restarts_forever=restarts_forever, in_foreground=in_foreground, revision=revision)
    if before is not None:
        progress.mark_reported(before)
    progress.begin()
    try:
        for status in job.watch(wait_seconds):
            progress.report(status)
            if status["state"] in ENDED_STATES:
                if not in_foreground:
                    _print_last_lines(status["replicas"])
                raise ended(status)
            if revision:
                _raise_if_rolled_back(job, status, revision, progress)
            if before is None:
                _raise_if_idle_before_ready(job, status)
            if _is_ready_and_settled(status):
                _print_ready(status, more or {}, json=json, has_gateway=not in_foreground)
                return
            _raise_if_replica_stays_ended(job, status)
    except WaitTimeout:
        what = f"revision {revision} of {job.name}" if revision else f"job {job.name}"
        why = waiting_for(status) or "its replicas are ready, but the change is not yet complete"
        raise WaitTimeout(
            f"{what} is not ready after {format_duration(wait_seconds or 0)}: {why}",
            hint=(
                f"{_hint_of(status)}the job continues: gpulayer job status "
                f"{job.name}{_how_to_end(job, before, revision)}"
            ),
        ) from None
    except KeyboardInterrupt:
        raise left_running(job, before, revision) from None
    finally:
        progress.end()


def _is_ready_and_settled(status: JobStatusJson) -> bool:
    if status["rollout"] is not None:
        return is_paused(status)
    return is_all_ready(status) and not any(replica["surplus"] for replica in status["replicas"])


def _raise_if_idle_before_ready(job: Job, status: JobStatusJson) -> None:
    scaling = status["autoscaling"]
    if status["state"] == "idle" and scaling and scaling["start_seconds"] is None:
        text = f"job {job.name} was stopped before it was ready: {reason_sentence(status['reason'])}"
        raise JobEnded(text, hint=f"a request starts it again; see gpulayer job logs {job.name}", state="idle")


def _raise_if_replica_stays_ended(job: Job, status: JobStatusJson) -> None:
    gone = [replica for replica in status["replicas"] if replica["state"] == "ended"]
    others_are_ready = all(replica["state"] in ("ready", "ended") for replica in status["replicas"])
    if gone and others_are_ready and status["on_replica_end"] == "keep":
        _print_last_lines(gone)
        raise JobEnded(
            f"job {job.name} is {status['state']}: replica {gone[0]['index']} has ended permanently "
            f"({reason_sentence(gone[0]['reason'])})",
            hint=f"the other replicas keep running; see gpulayer job status {job.name}",
        )


def _raise_if_rolled_back(job: Job, status: JobStatusJson, revision: int, progress: ServiceProgress) -> None:
    back = status["rolled_back"]
    # A later update that superseded this one is rolled back together with it.
    if back is not None and back["revision"] >= revision:
        if reason_code(back["reason"]) != CHECK_REJECTED.code:
            progress.show_successor_output()
        raise _rolled_back(job, status, back)


def _rolled_back(job: Job, status: JobStatusJson, back: RolledBack) -> JobEnded:
    revision = back["revision"]
    reason = back["reason"]
    if reason_code(reason) == CHECK_REJECTED.code:
        hint = (
            "correct the check, or wait if the server is still loading, and update again; check options that you do "
            "not name keep their values, and --unset OPTION resets one"
        )
    else:
        # It may be ready and yet have no URL, because a rollback never widens access.
        is_ready = all(replica["state"] == "ready" for replica in status["replicas"])
        hint = (
            f"{restored_name(back)} is {'still running' if is_ready else 'restored'}; "
            f"see gpulayer job history {job.name} and gpulayer job logs --previous {job.name}"
        )
    return JobEnded(
        f"revision {revision} of {job.name} failed and is rolled back: {reason_sentence(reason)}", hint=hint
    )


def restored_name(back: RolledBack | None) -> str:
    """Name the revision that runs after an automatic rollback, which may have undone more than one update."""
    if back is None or back["restored"] in (None, back["revision"] - 1):
        return "the previous revision"
    return f"revision {back['restored']}"


def _hint_of(status: JobStatusJson | None) -> str:
    """Return the first hint of a replica that is not ready, as a prefix for a longer hint."""
    replicas = status["replicas"] if status is not None else ()
    hints = [replica["reason"]["hint"] for replica in replicas if replica["state"] != "ready" and replica["reason"]]
    if any(map(_has_ready_successor, replicas)):
        hints.append("a new instance must first stay ready for up to a minute, unless you give --min-healthy 5s")
    return f"{hints[0]}; " if hints and hints[0] else ""


def _has_ready_successor(replica: ReplicaJson) -> bool:
    return replica["successor"] is not None and replica["successor"]["state"] == "ready"


def _how_to_end(job: Job, before: JobStatusJson | None, revision: int) -> str:
    """Return the command that undoes a submit or an update, as a suffix for a hint."""
    if revision:
        return f"; roll back with: gpulayer job rollback {job.name}"
    return f"; stop it with: gpulayer job cancel {job.name}" if before is None else ""


def left_running(job: Job, before: JobStatusJson | None = None, revision: int = 0) -> Interrupted:
    """Return the error for Ctrl-C while following a job. The arguments are those of `until_ready`."""
    return Interrupted(
        f"job {job.name} ({job.id}) keeps running",
        hint=f"see it with: gpulayer job status {job.name}{_how_to_end(job, before, revision)}",
    )


def _print_ready(status: JobStatusJson, more: Mapping[str, object], *, json: bool, has_gateway: bool) -> None:
    if json:
        print_json({**status, **more})
        return
    print_line(status["id"])
    for replica in status["replicas"]:
        if replica["endpoint"] and not (has_gateway and replica.get("closed")):
            print_line(replica["endpoint"])


def _print_last_lines(replicas: Iterable[ReplicaJson]) -> None:
    """Print the last exit and the last output of each replica."""
    for replica in replicas:
        if replica["last_exit"]:
            note(f"replica {replica['index']}: last exit: {exit_text(replica['last_exit'])}")
        for line in replica["last_lines"]:
            note(f"  {line}")


# How a node's notes in the log begin, when a run starts without some of its files.
_MISSING_FILES = (
    "checkpoint: left out",
    "checkpoint: warning",
    "checkpoint: the files that were not restored",
    "warning: left out",
)


class _Output(threading.Thread):
    """Copies a batch's stdout and stderr to ours, while the main thread waits for its end."""

    def __init__(self, job: Job, prefixed: bool) -> None:
        super().__init__(name="output", daemon=True)
        self._job = job
        self._printer = LogPrinter(prefixed=prefixed)
        self._lock = threading.Lock()
        self._is_over = False
        self._last: str | None = None
        self.failed: BaseException | None = None

    def run(self) -> None:
        try:
            for line in self._job.logs(follow=True, unfinished=True):
                with self._lock:
                    if self._is_over:
                        return
                    self._show(line)
        except OSError as error:
            # The output is closed or full, so the main thread must end the command. It is in a system call and needs a
            # signal.
            self.failed = error
            console.nudge_main_thread()
        except Unreachable as error:
            # The rest is fetched at the end.
            self.failed = error
        except GpulayerError as error:
            note(f"{BatchProgress.prefix}cannot show the job's output: {error.message}")
            if error.hint:
                note(f"hint: {error.hint}")

    def interrupt_if_failed(self, *_: object) -> None:
        """Handle the nudge in the main thread. An OSError would be mistaken for a failure of the connection."""
        if isinstance(self.failed, OSError):
            raise KeyboardInterrupt

    def finish(self) -> None:
        """Show the remaining output, and then nothing more. Daemon errors are not raised: the exit code is known."""
        if self.ident is None:
            return
        self.join(_LOG_END_SECONDS_MAX)
        with self._lock:
            self._is_over = True
        if isinstance(self.failed, OSError):
            raise self.failed
        if self.is_alive() or self.failed is not None:
            try:
                for line in self._job.logs(after=self._last):
                    self._show(line)
            except GpulayerError as error:
                note(f"{BatchProgress.prefix}cannot show the end of the job's output: {error.message}")

    def _show(self, line: LogLine) -> None:
        self._last = line.offset
        # Skip the shim's notes, except about what is missing. The exit code and this command's last line cover them.
        tells_of_missing_files = line.kind == "supervisor" and line.text.startswith(_MISSING_FILES)
        if tells_of_missing_files or line.kind in ("output", "gap", "rotated"):
            self._printer.show(line)

    def close(self, *, message_follows: bool) -> None:
        """Stop showing output, and leave the cursor at the start of a line."""
        self._is_over = True
        # Do not wait for a thread that is blocked on a full pipe.
        if self._lock.acquire(timeout=_LOCK_SECONDS_MAX):
            with suppress(OSError):  # a failed write is already being reported
                self._printer.close()
                if message_follows:
                    self._printer.end_line(sys.stderr)
            self._lock.release()


def until_ended(
    job: Job, wait_seconds: float | None, *, replicas: int, tasks: int | None = None, in_foreground: bool = False
) -> int:
    """Show a batch's output, or an array's progress, until it ends.

    Returns its exit code, 128+n for signal n, or 125 if it has none. Raises WaitTimeout or Interrupted while the batch
    keeps running. With `in_foreground`, the caller stops it on Ctrl-C.
    """
    output = _Output(job, prefixed=replicas > 1 or tasks is not None)
    # A local run keeps no logs, so it also shows the output of an array.
    shows_output = tasks is None or (in_foreground and tasks <= _MERGED_TASKS_MAX)
    progress = (
        BatchProgress(job, in_foreground=in_foreground) if tasks is None else ArrayProgress(has_bar=not shows_output)
    )
    if not shows_output:
        kept = f"a local run of over {_MERGED_TASKS_MAX} tasks does not show their output"
        note(f"gpulayer: {kept if in_foreground else f'see the output of a task with: gpulayer job logs {job.name}.N'}")
    progress.begin()
    status: JobStatusJson | None = None
    before = signal.signal(console.NUDGE, output.interrupt_if_failed)
    try:
        if shows_output:
            output.start()
        for status in job.watch(wait_seconds):
            progress.report(status)
            if status["state"] in ENDED_STATES:
                progress.end()
                output.finish()
                is_one_process = replicas == 1 and tasks is None
                _report_end(job, status, output, is_one_process=is_one_process, in_foreground=in_foreground)
                return exit_code_of(job, status)
    except WaitTimeout:
        raise _not_ended(job, status, wait_seconds or 0) from None
    except KeyboardInterrupt:
        if isinstance(output.failed, OSError):
            raise output.failed from None
        raise left_running(job) from None
    finally:
        signal.signal(console.NUDGE, before)
        output.close(message_follows=status is None or status["state"] != "succeeded")
        progress.end()
    raise AssertionError("a watch ends with an ended state")


def _report_end(job: Job, status: JobStatusJson, output: _Output, *, is_one_process: bool, in_foreground: bool) -> None:
    """Close the job's output, and then print its warnings and how to fetch its files."""
    has_succeeded = status["state"] == "succeeded"
    # A local run reports its files itself.
    names = new_files(job) if has_succeeded and not in_foreground else []
    warnings = [*warning_lines(status), *set_aside_lines(status)]
    output.close(message_follows=bool(names or warnings) or not has_succeeded)
    for line in warnings:
        note(f"gpulayer: {line}")
    if names:
        note(f"gpulayer: {_how_to_copy(job, names, is_one_process=is_one_process)}")


def _not_ended(job: Job, status: JobStatusJson | None, waited_seconds: float) -> WaitTimeout:
    message = f"job {job.name} has not ended after {format_duration(waited_seconds)}"
    hint = f"the job continues: gpulayer job logs -f {job.name}; stop it with: gpulayer job cancel {job.name}"
    if status is not None and status["state"] == "waiting":
        return WaitTimeout(f"{message}: {waiting_for(status)}", hint=_hint_of(status) + hint)
    return WaitTimeout(message, hint=hint)


def _how_to_copy(job: Job, names: list[str], *, is_one_process: bool) -> str:
    """Return the line for a job's new files. `names` are those of its first replica or task; others may differ."""
    if not is_one_process:
        arguments = [f"{job.name}.*:.", f"{job.name}-files"]
    elif len(names) == 1:
        arguments = [f"{job.name}:{names[0]}", "."]
    else:
        arguments = [f"{job.name}:.", f"{job.name}-files"]
    return f"the job has left files ({', '.join(names)}); copy them with: gpulayer job cp {shlex.join(arguments)}"


def exit_code_of(job: Job, status: JobStatusJson) -> int:
    """Return the exit code for an ended batch, and explain a failure."""
    if status["state"] == "succeeded":
        return 0
    error = ended(status)
    note(f"gpulayer: {error.message}")
    exits = [replica["last_exit"] for replica in status["replicas"] if replica["last_exit"]]
    failed = [found for found in exits if found["code"] or found["signal"]]
    # The replica that exited by itself is the cause. The others were stopped because of it.
    failed.sort(key=lambda found: found["ended_by"] != "itself")
    if not failed:
        if error.hint:
            note(f"hint: {error.hint}")
        return NO_JOB_EXIT_CODE
    is_out_of_memory = reason_code(status["reason"]) == OUT_OF_MEMORY.code
    if error.hint and (is_out_of_memory or status["tasks"] or (status["gpus"] and _has_rejected_gpu_uuid(job))):
        # A batch's own output usually explains its failure, but it cannot name these fixes.
        note(f"hint: {error.hint}")
    first = failed[0]
    return first["code"] or 128 + (first["signal"] or 0)


def _has_rejected_gpu_uuid(job: Job) -> bool:
    """Return whether a run could not parse its GPU's UUID. Once it has ended, only the events have that warning."""
    try:
        return any(event["data"].get("reason") == GPU_UUID_REJECTED.code for event in job.events())
    except GpulayerError:
        return False

"""Run a job on this machine in the foreground, without a daemon (`submit --target local`).

`submit` and `serve` also do this if they find no daemon. The command starts a *private node*: a child process that runs
the daemon's code as a one-node cluster, in a temporary directory (optional/local/node.py). The command uses it like any
daemon. The node and its replicas end with the command.

The main thread shows the job's output. On the first Ctrl-C, or when --wait expires, the `_Stopper` thread cancels the
job, which gets its grace period. A second Ctrl-C kills the node and the job at once (private_node.py).
"""

import select
import sys
import threading
import time
from collections.abc import Callable, Generator, Iterator
from contextlib import contextmanager, suppress
from queue import Empty, SimpleQueue
from typing import Literal

from gpulayer.cli.connection import Connection
from gpulayer.cli.jobs.follow import FollowStart, until_ended, until_ready
from gpulayer.cli.jobs.log_printer import LogPrinter
from gpulayer.cli.jobs.preflight import warn_before_submit
from gpulayer.cli.jobs.progress import ProgressLine, waiting_line
from gpulayer.cli.jobs.terminal_job import TerminalJob
from gpulayer.cli.render import note, print_line, reason_sentence
from gpulayer.cli.transfers.upload_progress import UploadPrinter
from gpulayer.client.methods.waits import ENDED_STATES, ended, waiting_for
from gpulayer.client.requests import JobRequest
from gpulayer.client.sync import Client, Job
from gpulayer.model.errors import GpulayerError, InvalidRequest, JobEnded, Refused, Unreachable, WaitTimeout
from gpulayer.model.jobs.files.save_time import save_seconds_max
from gpulayer.model.reasons.commands import CANCELLED
from gpulayer.model.reasons.queue import NEVER_FITS
from gpulayer.model.reasons.starts import BAD_COMMAND
from gpulayer.model.units import format_duration
from gpulayer.optional.local.private_node import Signals, private_node
lazy from gpulayer.wire.api.jobs import JobStatusJson, ReasonJson, ReplicaJson

# A cancel commits within milliseconds, and a hung node is killed anyway.
CANCEL_SECONDS_MAX = 5.0
# A GPU driver may take this long to wake up and list its devices.
DRIVER_SECONDS_MAX = 30.0
DRIVER_POLL_SECONDS = 0.5
# The last lines may still be in transit when the job has ended.
LOG_END_SECONDS_MAX = 2.0
# The node's own hint refers to the daemon's PATH.
_BAD_COMMAND_HINT = (
    "check the command after --; a name without / is looked up in your PATH unless you set --env PATH, and a relative "
    "path starts in the job's directory: --workdir, or the files of --bundle, which excludes virtual environments "
    "(use --setup)"
)


def run_locally(
    connection: Connection,
    request: JobRequest,
    wait_seconds: float | None,
    *,
    json: bool,
    follow_start: FollowStart | None = None,
) -> int:
    """Run the job to its end. Returns a batch's own exit code, or 128+n after signal n.

    Raises WaitTimeout if a batch has not ended or a service is not ready after `wait_seconds`, JobEnded if a service
    fails, and GpulayerError if the job cannot run here. No process is left in any case.
    """
    spec = request.spec
    if spec.kind == "service" and spec.replicas > 1 and spec.spread == "node":
        raise GpulayerError(
            f"{spec.replicas} replicas on separate nodes cannot run locally, because this is one node",
            hint="add --spread any",
            code="never_fits",
        )
    if spec.dependencies or (spec.nodes or 1) > 1:
        option = "--after" if spec.dependencies else f"--nodes {spec.nodes}"
        hint = "start a daemon with `gpulayer up`, or remove the option"
        raise InvalidRequest(f"{option} needs a cluster, but this job would run locally", hint=hint)
    with Signals() as signals:
        try:
            with private_node(
                connection, signals, spec.stop_grace_seconds, needs_engine=spec.image is not None
            ) as client:
                warn_before_submit(request, client)
                client.on_upload = UploadPrinter()
                response = client.submit_document(request)
                job = _LocalJob(client, response["id"], response["name"])
                _refuse_what_never_fits(
                    client, job, response.get("warning"), wants_gpus=spec.requirements.gpus_milli > 0
                )
                return _follow(client, job, request, wait_seconds, signals, follow_start, json=json)
        except KeyboardInterrupt:
            assert signals.first is not None
            if signals.is_urgent:
                note("gpulayer: killed immediately")
            return 128 + signals.first


@contextmanager
def local_client(connection: Connection, *, needs_engine: bool) -> Iterator[Client]:
    """Start a private node for queries such as a dry run."""
    with Signals() as signals, private_node(connection, signals, 0.0, needs_engine=needs_engine) as client:
        yield client


def _refuse_what_never_fits(client: Client, job: Job, warning: ReasonJson | None, *, wants_gpus: bool) -> None:
    """Fail if the job can never fit, because no other node will join. A slow GPU driver is waited for first."""
    deadline = time.monotonic() + DRIVER_SECONDS_MAX
    reason = warning
    is_reported = False
    while reason is not None and reason["code"] == NEVER_FITS.code:
        (node,) = client.nodes()
        may_come = node["gpu_detect"] == "error"
        if not may_come or time.monotonic() >= deadline:
            # The reason counts a broken GPU as absent, so show why it was not detected.
            for text in node["undetected"] if wants_gpus else ():
                if text not in reason["text"]:
                    note(f"gpulayer: not detected: {text}")
            raise GpulayerError(reason["text"], hint=_without_daemon_commands(reason["hint"]), code=reason["code"])
        if not is_reported:
            is_reported = True
            at_most = format_duration(DRIVER_SECONDS_MAX)
            note(f"gpulayer: waiting up to {at_most} for the GPU driver: {reason['text']}")
        time.sleep(DRIVER_POLL_SECONDS)
        waiting = [replica["reason"] for replica in job.status()["replicas"] if replica["state"] == "waiting"]
        reason = next((each for each in waiting if each), None)


def _follow(
    client: Client,
    job: _LocalJob,
    request: JobRequest,
    wait_seconds: float | None,
    signals: Signals,
    follow_start: FollowStart | None,
    *,
    json: bool,
) -> int:
    spec = request.spec
    stopper = _Stopper(job, request, wait_seconds, signals.kill)
    signals.on_first(stopper.stop)
    try:
        try:
            if spec.interactive:
                code = TerminalJob(client, job, is_local=True).follow()
            elif request.spec.kind == "batch":
                code = until_ended(job, None, replicas=spec.replicas, tasks=spec.completions, in_foreground=True)
            elif follow_start is not None:
                follow_start(client, job)
                code = _exit_code(_watched_to_its_end(job, stopper, shows_log=False))
            else:
                code = _follow_service(job, request, stopper, json=json)
        finally:
            signals.on_first(signals.hurry)
            stopper.close()
    except JobEnded:
        if not stopper.has_stopped_it:
            raise
        note(f"gpulayer: job {job.name} was stopped")
        code = 0
    except Unreachable:
        if not stopper.has_ended_its_node:
            raise
        code = 0
    if stopper.timeout_error is not None:
        raise stopper.timeout_error
    return code if signals.first is None else 128 + signals.first


def _follow_service(job: _LocalJob, request: JobRequest, stopper: _Stopper, *, json: bool) -> int:
    """Copy a service's log to stderr, and print its endpoints on stdout once it is ready."""
    spec = request.spec
    log = _Log(job, stopper, is_prefixed=spec.replicas > 1)
    log.start()
    try:
        try:
            restarts_forever = spec.max_restarts is None and spec.restart == "always"
            until_ready(job, None, restarts_forever=restarts_forever, json=json, in_foreground=True)
        except JobEnded as error:
            if error.state:
                raise
            # One replica has ended permanently, and the policy keeps the others.
            note(f"gpulayer: {error.message}")
            print_line(job.id)
            for endpoint in job.endpoints():
                print_line(endpoint)
        status = _watched_to_its_end(job, stopper, shows_log=True)
    finally:
        log.finish()
    return _exit_code(status)


def _exit_code(status: JobStatusJson) -> int:
    if status["state"] != "succeeded":
        raise ended(status)
    note(f"gpulayer: {ended(status).message}")
    return 0


def _watched_to_its_end(job: _LocalJob, stopper: _Stopper, *, shows_log: bool) -> JobStatusJson:
    """Report a ready service's new endpoints and waits until it ends, and its exits unless the log shows them."""
    sys.stdout.flush()
    stopper.mark_ready()
    assert job.seen is not None
    reported = {replica["index"]: _state_line(replica).identity for replica in job.seen["replicas"]}
    for status in job.watch():
        if status["state"] in ENDED_STATES:
            return status
        for replica in status["replicas"]:
            line = _state_line(replica)
            has_unseen_exit = replica["state"] == "backing_off" and not shows_log
            if has_unseen_exit:
                line = ProgressLine(f"{reason_sentence(replica['reason'])}; restarting", topic=f"run {replica['run']}")
            if line.text and reported.get(replica["index"]) != line.identity:
                reported[replica["index"]] = line.identity
                note(f"replica {replica['index']}: {line.text}")
                for text in replica["last_lines"] if has_unseen_exit else ():
                    note(f"  {text}")
    raise AssertionError("a watch ends with an ended state")


def _state_line(replica: ReplicaJson) -> ProgressLine:
    if replica["state"] == "ready" and replica["endpoint"]:
        return ProgressLine(f"ready at {replica['endpoint']}")
    return waiting_line(replica)


class _LocalJob(Job):
    """A job on the private node. Its hints omit commands that would need a daemon."""

    seen: JobStatusJson | None = None
    """The latest status from `watch`."""

    def watch(self, timeout: float | None = None) -> Generator[JobStatusJson]:
        for status in super().watch(timeout):
            status["reason"] = _reason_for_here(status["reason"])
            for replica in status["replicas"]:
                replica["reason"] = _reason_for_here(replica["reason"])
            self.seen = status
            yield status


def _reason_for_here(reason: ReasonJson | None) -> ReasonJson | None:
    # Only this command cancels the job, and it explains that itself.
    if reason is None or reason["code"] == CANCELLED.code:
        return None
    return {
        **reason,
        "hint": _BAD_COMMAND_HINT if reason["code"] == BAD_COMMAND.code else _without_daemon_commands(reason["hint"]),
    }


def _without_daemon_commands(hint: str) -> str:
    """Drop the clauses of a hint that name a command for a daemon. Hints are stored as clauses joined by `; `."""
    return "; ".join(
        part for part in hint.split("; ") if "gpulayer " not in part or "gpulayer resources detect" in part
    )


class _Log(threading.Thread):
    """Copies a service's log to stderr, formatted as by `gpulayer job logs`."""

    def __init__(self, job: Job, stopper: _Stopper, *, is_prefixed: bool) -> None:
        super().__init__(name="log", daemon=True)
        self._job = job
        self._stopper = stopper
        self._printer = LogPrinter(sys.stderr, prefixed=is_prefixed)

    def run(self) -> None:
        try:
            for line in self._job.logs(follow=True, unfinished=True):
                self._printer.show(line)
        except OSError:
            # stderr is closed.
            self._stopper.stop()
        except Unreachable:
            pass  # the node has ended, which the main thread notices too
        except GpulayerError as error:
            note(f"gpulayer: cannot show the job's log: {error.message}")

    def finish(self) -> None:
        self.join(LOG_END_SECONDS_MAX)


class _Stopper:
    """Stops the job on request or at the timeout, while the main thread keeps showing its output."""

    def __init__(self, job: Job, request: JobRequest, wait_seconds: float | None, end_node: Callable[[], None]) -> None:
        self.has_stopped_it = False
        self.has_ended_its_node = False
        self.timeout_error: WaitTimeout | None = None
        self._job = job
        self._spec = request.spec
        self._wait_seconds = wait_seconds
        self._end_node = end_node
        # SimpleQueue.put is the only way to wake a thread that is safe in a signal handler.
        self._requests: SimpleQueue[Literal["stop", "ready", "over"]] = SimpleQueue()
        self._thread = threading.Thread(target=self._run, name="stopper", daemon=True)
        self._thread.start()

    def stop(self) -> None:
        self._requests.put("stop")

    def mark_ready(self) -> None:
        """Cancel the timeout, because the service is ready."""
        self._requests.put("ready")

    def close(self) -> None:
        """Wait for the thread, after which the attributes are final."""
        self._requests.put("over")
        self._thread.join(CANCEL_SECONDS_MAX)

    def _run(self) -> None:
        request = self._next(self._wait_seconds)
        if request == "ready":
            request = self._next(None)
        if request == "over":
            return
        self.has_stopped_it = True
        if request is None:
            self.timeout_error = self._timeout()
        elif not _is_output_closed():
            grace = format_duration(self._spec.stop_grace_seconds)
            if save_seconds_max(self._spec, None):
                grace += " unless it is saving"
            first = "" if self._spec.pre_stop is None else "--pre-stop, then "
            with suppress(OSError):  # stderr may be closed
                note(
                    f"gpulayer: stopping job {self._job.name} ({first}{self._spec.stop_signal}, KILL after {grace}; a "
                    "second Ctrl-C kills it immediately)"
                )
        try:
            self._job.cancel()
        except Refused:
            self.has_stopped_it, self.timeout_error = False, None  # it has already ended
        except Unreachable:
            pass  # the node has ended, and the job with it
        except GpulayerError as error:
            # The disk is full, so the cancel cannot commit. The shims stop the job when their node is gone.
            with suppress(OSError):
                note(f"gpulayer: cannot cancel the job, so its node is stopped instead: {error.message}")
            self.has_ended_its_node = True
            self._end_node()

    def _next(self, seconds: float | None) -> Literal["stop", "ready", "over"] | None:
        try:
            return self._requests.get(timeout=seconds)
        except Empty:
            return None

    def _timeout(self) -> WaitTimeout:
        what = "is not ready" if self._spec.kind == "service" else "has not ended"
        text = f"job {self._job.name} {what} after {format_duration(self._wait_seconds or 0)}"
        with suppress(GpulayerError):
            status = self._job.status()
            if self._spec.kind == "service" or status["state"] == "waiting":
                text += f": {waiting_for(status)}"
        return WaitTimeout(text, hint="the job was stopped; allow more time with --wait")


def _is_output_closed() -> bool:
    """Return whether stdout is a pipe without a reader."""
    poll = select.poll()
    poll.register(sys.stdout.fileno(), 0)
    return any(events & select.POLLERR for _, events in poll.poll(0))

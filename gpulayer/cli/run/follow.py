"""Follow a job from `gpulayer run`: wait for each attempt, relay its streams, and exit as its command has.

An *attempt* is the job's stay on one node. For example, if the job is preempted, `_Attempts` relays the output of
attempt 1 to its end, waits in the queue, and then relays attempt 2. A lost connection is reopened. `attach` also serves
`gpulayer job attach`, without `is_new`. A sweep has no streams to relay, so its log or its progress is shown instead.

A *gap* is output that never reached this client. If the output goes to a file or a pipe (`is_exact`), a gap turns exit
code 0 into 125, because the reader has incomplete data. A connection is *cut* if it ends, or is refused, before the end
of the output.
"""

import math
import os
import signal
import time
from collections.abc import Callable, Mapping
from contextlib import closing, suppress
from typing import NoReturn

from gpulayer.cli.errors import NO_JOB_EXIT_CODE, Interrupted
from gpulayer.cli.jobs.job_warnings import warning_lines
from gpulayer.cli.jobs.progress import BatchProgress
from gpulayer.cli.render import note, note_hint, reason_code
from gpulayer.cli.run.onlooker import looking_on
from gpulayer.cli.run.relay import Ending, Relay, handling
from gpulayer.cli.run.streams import OutputWriter
from gpulayer.client.methods.waits import ENDED_STATES, forgotten
from gpulayer.client.run.origin import Run
from gpulayer.client.sync import Client, Job
from gpulayer.client.sync_base import open_session
from gpulayer.model import ranges
from gpulayer.model.errors import GpulayerError, NotFound, Refused, Unreachable, WaitTimeout
from gpulayer.model.reasons.exits import EXIT_NONZERO
from gpulayer.model.reasons.starts import BAD_COMMAND, BAD_WORKDIR, SETTING_UP
from gpulayer.shim.stream_messages import OUTAGE_SECONDS_MAX
from gpulayer.system.console import Wakeups
lazy from gpulayer.cli.jobs.follow import exit_code_of, until_ended
lazy from gpulayer.cli.jobs.terminal_job import TerminalJob
lazy from gpulayer.wire.api.jobs import JobStatusJson

NOT_EXECUTED_EXIT_CODE = 126
RETRY_SECONDS = 0.25
QUEUED_POLL_SECONDS = 15.0
# How long the output of an ended attempt is awaited from a node that does not respond.
ENDED_SECONDS_MAX = 30.0
# A daemon merges at most this many logs.
_MERGED_TASKS_MAX = 100


class _Terminated(BaseException):
    """This process has received SIGTERM."""


def follow(
    client: Client,
    job: Job,
    run: Run,
    wait_seconds: float | None,
    *,
    tasks: int | None = None,
    while_queued: Callable[[], None] = lambda: None,
) -> int:
    """Follow a job that this process has just submitted, and return its exit code. `tasks` is for a partial rerun."""
    spec = run.request.spec
    if spec.interactive:
        return TerminalJob(client, job, is_new=True).follow(wait_seconds)
    try:
        if run.streams is not None:
            return attach(client, job, run.streams, wait_seconds, is_new=True, while_queued=while_queued)
        tasks = tasks or ranges.count(spec.task_indices) or None
        shows_output = tasks is None or tasks <= _MERGED_TASKS_MAX
        with handling({} if os.isatty(1) else {signal.SIGHUP: OutputWriter(lambda: None).hang_up}):
            return until_ended(job, wait_seconds, replicas=spec.replicas, tasks=tasks, in_foreground=shows_output)
    except KeyboardInterrupt, Interrupted:
        _cancel(job)
        _die_of(signal.SIGINT)


def attach(
    client: Client,
    job: Job,
    streams: Mapping[str, object],
    wait_seconds: float | None = None,
    *,
    is_new: bool = False,
    while_queued: Callable[[], None] = lambda: None,
) -> int:
    """Raises KeyboardInterrupt for a Ctrl-C that no running command could get."""
    is_exact = is_new and "pipe" in (streams["stdout"], streams["stderr"])
    with Wakeups() as wakeups:
        relay = Relay(streams, wakeups, is_first_client=is_new)
        handlers: dict[signal.Signals, Callable[..., None]] = {signal.SIGTERM: _terminate}
        if is_exact or (is_new and streams["stdin"] == "pipe"):
            handlers[signal.SIGHUP] = relay.output.hang_up
        attempts = _Attempts(client, job, relay, wait_seconds, while_queued, is_new=is_new)
        try:
            with handling(handlers), relay.output.guarding_notes(), looking_on(job, attempts.progress):
                status = attempts.follow()
        except _Terminated:
            # A shutdown and a logout send it too, and the job must outlast both.
            lack = ", but gets no more input" if relay.owes_input else ""
            note(f"gpulayer: job {job.name} keeps running{lack}; {_next_steps(job)}")
            _die_of(signal.SIGTERM)
        except OSError as error:
            if error is not relay.output.failure:
                raise
            hint = f"its log still gets the output; {_next_steps(job)}"
            raise GpulayerError(f"cannot write the output of {job.name}: {error.strerror}", hint=hint) from None
    if relay.background_names is None:
        code = _exit_code(job, status, relay)
    else:
        code = 0
        relay.output.end_line()
        note(f"gpulayer: job {job.name} goes on while its background processes compute: {relay.background_names}")
        note_hint(f"further output goes only to its log; {_next_steps(job)}")
    for line in warning_lines(status):
        relay.output.end_line()
        note(f"gpulayer: {line}")
    if relay.has_gap or relay.output.has_dropped:
        relay.output.end_line()
        note(f"gpulayer: some output has not reached this client; see gpulayer job logs {job.name}")
    return NO_JOB_EXIT_CODE if relay.has_gap and is_exact and code == 0 else code


class _Attempts:
    def __init__(
        self,
        client: Client,
        job: Job,
        relay: Relay,
        wait_seconds: float | None,
        while_queued: Callable[[], None],
        *,
        is_new: bool,
    ) -> None:
        self._client = client
        self._job = job
        self._relay = relay
        self._deadline = math.inf if wait_seconds is None else time.monotonic() + wait_seconds
        self._while_queued = while_queued
        self.progress = BatchProgress(job, in_foreground=is_new)
        self._attempt = 1 if is_new else _current_attempt(job.status())
        """The attempt whose output is due."""
        self._relayed_attempt = 0
        self._given_up: set[int] = set()
        self._reported_outage_at = -1
        """The position in the output at which an outage was last reported."""
        self._is_setup_reported = False

    def follow(self) -> JobStatusJson:
        """Return the job's last status, once all of its command's output has been written."""
        self.progress.begin()
        try:
            status = self._wait()
            while status["replicas"][0]["attempt"] >= self._attempt:
                if not self._relay.begin_attempt():
                    _cancel(self._job)
                    message = f"job {self._job.name} has started again, but its first attempt has consumed the pipe"
                    raise GpulayerError(message, hint="give it the input as a file, with <")
                if self._relay.has_written_stdout:
                    note(f"gpulayer: warning: the output of attempt {self._attempt} follows that of an earlier one")
                status = self._relay_attempt(status)
                self._relay.output.flush()
                if self._relay.background_names is not None:
                    return status
                self._attempt += 1
                if status["state"] not in ENDED_STATES:
                    status = self._wait()
            # The attempt that has succeeded may also be an earlier one, whose node has returned.
            self._relay.has_gap |= status["state"] == "succeeded" and _current_attempt(status) in self._given_up
            return status
        finally:
            self.progress.end()

    def _relay_attempt(self, status: JobStatusJson) -> JobStatusJson:
        """Reconnect until the attempt's output is complete, or cannot be had. Return the latest status."""
        self._relayed_attempt = self._attempt
        give_up_at = math.inf
        while (ending := self._connect()) not in ("ended", "background"):
            if ending == "timeout":
                raise self._timeout()
            if ending == "replaced":
                self._relay.output.end_line()
                raise GpulayerError(f"another client has attached to {self._job.name}", hint=_next_steps(self._job))
            if self._is_attempt_over(status):
                give_up_at = min(give_up_at, time.monotonic() + ENDED_SECONDS_MAX)
                if ending == "cut" or time.monotonic() > give_up_at:
                    # An attempt that its node has refused, or whose setup has failed, had no streams.
                    self._relay.has_gap |= self._relay.received > 0
                    self._given_up.add(self._attempt)
                    break
            time.sleep(RETRY_SECONDS)
            status = self._wait()
        return status

    def _connect(self) -> Ending | None:
        """Return None if the attempt's node cannot be reached."""
        try:
            with closing(open_session(self._client, self._job.id, "streams", {"attempt": self._attempt})) as session:
                return self._relay.run(session, self._deadline)
        except NotFound, Refused:
            return "cut"
        except Unreachable as error:
            if error.code != "no_answer" and self._reported_outage_at != self._relay.received:
                self._reported_outage_at = self._relay.received
                self._relay.output.end_line()
                note(f"gpulayer: reconnecting: {error.message}")
            return None

    def _wait(self) -> JobStatusJson:
        """Wait until the attempt's command runs, or the attempt or the job is over."""
        status = None
        reached_at = time.monotonic()
        while (seconds := self._deadline - time.monotonic()) > 0:
            try:
                with closing(self._job.watch(min(seconds, QUEUED_POLL_SECONDS))) as statuses:
                    for status in statuses:
                        if self._ends_wait(status):
                            return status
                raise forgotten(self._job.name)
            except WaitTimeout:
                reached_at = time.monotonic()
                if status is not None and status["state"] == "waiting":
                    self._while_queued()
            except Unreachable as error:
                self._pause_in_outage(error, time.monotonic() - reached_at)
        raise self._timeout()

    def _pause_in_outage(self, error: Unreachable, seconds: float) -> None:
        if seconds > OUTAGE_SECONDS_MAX:
            error.hint = f"job {self._job.name} may still be running; {error.hint}"
            raise error
        if self._client.absence is not None:
            self._client.absence.lasts(seconds)
        time.sleep(RETRY_SECONDS)

    def _ends_wait(self, status: JobStatusJson) -> bool:
        """Report the progress, and return whether the attempt's command runs, or the attempt is over."""
        replica = status["replicas"][0]
        starts_again = _current_attempt(status) > self._relayed_attempt
        if self._relay.is_interrupted and starts_again and status["state"] not in ENDED_STATES:
            raise KeyboardInterrupt  # --retries must not undo Ctrl-C
        self.progress.report(status)
        if self._is_attempt_over(status):
            return True
        if reason_code(replica["reason"]) != SETTING_UP.code:
            return bool(replica["pid"]) and replica["attempt"] == self._attempt
        if not self._is_setup_reported:
            note(f"gpulayer: running the setup command; see gpulayer job logs -f {self._job.name}")
        self._is_setup_reported = True
        return False

    def _is_attempt_over(self, status: JobStatusJson) -> bool:
        return status["state"] in ENDED_STATES or _current_attempt(status) > self._attempt

    def _timeout(self) -> WaitTimeout:
        self._relay.output.end_line()
        return WaitTimeout(f"job {self._job.name} has not ended within --wait", hint=_next_steps(self._job))


def _current_attempt(status: JobStatusJson) -> int:
    """For a job in the queue, that is its next one."""
    replica = status["replicas"][0]
    return replica["attempt"] + 1 if replica["state"] == "waiting" else max(replica["attempt"], 1)


def _exit_code(job: Job, status: JobStatusJson, relay: Relay) -> int:
    """Explain only the endings on which a shell would comment too, and those that gpulayer has caused."""
    if status["state"] == "succeeded":
        return 0
    replica = status["replicas"][0]
    exit = replica["last_exit"]
    if exit and exit["ended_by"] == "itself" and relay.received:
        if exit["code"] and reason_code(replica["reason"]) == EXIT_NONZERO.code:
            return exit["code"]
        if exit["signal"] == signal.SIGPIPE and relay.output.closed:
            return 128 + signal.SIGPIPE
        if exit["signal"] == signal.SIGINT and relay.is_interrupted:
            _die_of(signal.SIGINT)
    reason = replica["reason"]
    if reason and reason["code"] in (BAD_COMMAND.code, BAD_WORKDIR.code):  # their hints are about sandboxes
        note(f"gpulayer: {reason['text']}")
        return NOT_EXECUTED_EXIT_CODE if reason["code"] == BAD_COMMAND.code else NO_JOB_EXIT_CODE
    relay.output.end_line()
    for line in () if relay.received else replica["last_lines"]:  # of a setup command
        note(f"  {line}")
    return exit_code_of(job, status)


def _cancel(job: Job) -> None:
    try:
        job.cancel()
        note(f"gpulayer: cancelled {job.name}")
    except Refused:
        pass  # it has ended
    except GpulayerError, KeyboardInterrupt:
        note(f"gpulayer: job {job.name} could not be cancelled; {_next_steps(job)}")


def _next_steps(job: Job) -> str:
    return f"follow it with `gpulayer job logs -f {job.name}`, or stop it with `gpulayer job cancel {job.name}`"


def _terminate(*_: object) -> None:
    raise _Terminated


def _die_of(number: signal.Signals) -> NoReturn:
    """A shell leaves its loop only if the command has died of SIGINT. An exit code of 130 is not enough."""
    with suppress(OSError):
        signal.signal(number, signal.SIG_DFL)
        signal.raise_signal(number)
    raise SystemExit(128 + number)  # the first process of a container cannot signal itself

"""Report a job's progress on stderr while a command follows it.

A command such as `submit` passes each new status to `report` (follow.py). A line is *news* if it differs from the last
one for that replica, and only news is printed. For example, "replica 0: waiting: ..." appears once. After 5 s without
news, a thread prints the *reminder* "still waiting: ...", and repeats an unchanged one every minute.

An *attempt* is a replica's stay on one node, and a *run* is one execution of its command there. During an update, a
replica's *successor* is the new instance that takes over once it is ready.
"""

import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Iterable
from typing import Any, NamedTuple

from gpulayer.cli.progress_bar import ProgressBar
from gpulayer.cli.render import note, reason_code, reason_sentence
from gpulayer.cli.scheduling.outlook import OutlookNews
from gpulayer.cli.transfers.transfer_news import TransferNews
from gpulayer.client.internal import fetched_fraction
from gpulayer.client.methods.logs import LogLine
from gpulayer.client.methods.waits import describe_replicas
from gpulayer.client.sync import Job
from gpulayer.model.errors import GpulayerError
from gpulayer.model.meter import without_transfer
from gpulayer.model.reasons.batches import DEPENDENCY, GANG_RESTART, RETRYING
from gpulayer.model.reasons.commands import RESTART_REQUESTED
from gpulayer.model.reasons.containers import PULLING
from gpulayer.model.reasons.exits import INTERRUPTED
from gpulayer.model.reasons.files import FETCHING
from gpulayer.model.reasons.gpus import GPU_NOT_HELD, GPU_SHARED, NO_GPU_INDEX
from gpulayer.model.reasons.health import NEVER_READY, NOT_LISTENING, hold_instead_of_update
from gpulayer.model.reasons.kind import codes_of
from gpulayer.model.reasons.queue import DEFERRED, NEVER_FITS, QUEUED
from gpulayer.model.reasons.service_files import FILES_KEPT, NEW_DIRECTORY
from gpulayer.model.reasons.starts import STARTING
lazy from gpulayer.wire.api.jobs import JobStatusJson, ReplicaJson, SuccessorInstance

# Reasons that every healthy start passes through. They are reported only if they persist.
_NORMAL_START_REASONS = codes_of(STARTING, NOT_LISTENING, QUEUED)
# Reasons for a restart that do not indicate a failure.
_NO_FAILURES = codes_of(RESTART_REQUESTED, INTERRUPTED)
# The events of a batch that is placed again after it had started.
_START_OVER_EVENTS = frozenset(("replica.drained", "replica.lost", "replica.preempted", "replica.requeued"))
# Most services are ready by then, and need no progress report.
_QUIET_SECONDS = 1.0
_REMIND_SECONDS = 5.0
# The interval for repeating an unchanged reminder.
_REPEAT_SECONDS = 60.0
_NAMED_MAX = 5
# Replica warnings that are printed while waiting, because the user can fix them at once.
_URGENT_WARNINGS = codes_of(FILES_KEPT, NEW_DIRECTORY, NO_GPU_INDEX, GPU_NOT_HELD, GPU_SHARED)
_LAST_LINES = 5
# A run's last lines are accompanied by the shim's notes about its start, its end and the consequence.
_LINES_ABOUT_A_RUN = 4


def _print_output(lines: Iterable[LogLine]) -> None:
    for line in [line for line in lines if line.kind == "output"][-_LAST_LINES:]:
        note(f"  {line.text}")


class ProgressLine(NamedTuple):
    """A progress line to follow `replica 0`. Nothing is printed if `text` is empty."""

    text: str = ""
    hint: str = ""
    is_warning: bool = False
    """The state will not change without a user's action."""
    then: str = ""
    """What happens next. It may be a countdown, so a change in it is not news."""
    topic: str = ""
    """If set, a change in `text` is not news while this stays the same."""

    @property
    def identity(self) -> str:
        return self.topic or self.text


def waiting_line(replica: ReplicaJson | SuccessorInstance) -> ProgressLine:
    """Describe why a replica is not placed, unless it is about to be, or that its image or weights are on their way."""
    reason = replica["reason"]
    if reason and reason["code"] in (PULLING.code, FETCHING.code):  # the reminders show its further progress
        return ProgressLine(without_transfer(reason_sentence(reason)), topic=reason["code"])
    if replica["state"] != "waiting" or not reason or reason["code"] in _NORMAL_START_REASONS:
        return ProgressLine()
    sentence = without_transfer(reason_sentence(reason))
    if reason["code"] == NEVER_FITS.code:
        return ProgressLine(sentence, reason["hint"], is_warning=True)
    if reason["code"] in (RETRYING.code, DEPENDENCY.code, DEFERRED.code):
        return ProgressLine(sentence)
    return ProgressLine(f"waiting: {sentence}", reason["hint"])


def _news_key(replica: ReplicaJson, line: ProgressLine) -> tuple[int, int, str]:
    return replica["attempt"], replica["run"], line.identity


class _Progress(ABC):
    """Reports each problem and hint once, and reminds the user what is pending when nothing happens."""

    prefix = ""

    def __init__(self, job: Job) -> None:
        self._job = job
        self._reported: dict[int, object] = {}
        self._hints: set[str] = set()
        self._warnings: set[str] = set()
        self._latest: JobStatusJson | None = None
        self._news_at = time.monotonic()
        self._is_past_quiet_start = False
        self._outlook = OutlookNews(self.prefix)
        self._transfers = TransferNews()
        self._bar = ProgressBar()
        self._lock = threading.Lock()
        self._has_ended = threading.Event()

    def begin(self) -> None:
        """Start printing reminders, until `end` is called."""
        threading.Thread(target=self._remind, name="remind", daemon=True).start()

    def end(self) -> None:
        self._has_ended.set()
        self._bar.clear()

    def report(self, status: JobStatusJson) -> None:
        with self._lock:
            self._latest = status
            self._bar.clear()
            self._report(status)
            if self._bar.is_terminal:
                self._show_download(status)

    def _show_download(self, status: JobStatusJson) -> None:
        reasons = (each["reason"] for each in status["replicas"])
        fetching = next((each for each in reasons if each and each["code"] == FETCHING.code), None)
        if fetching is not None and (fraction := fetched_fraction(self._job)) is not None:
            self._bar.show(fraction, fetching["text"])
            self._news_at = time.monotonic()  # no reminder is needed

    def mark_reported(self, status: JobStatusJson) -> None:
        """Treat this status as already reported."""
        for replica in status["replicas"]:
            self._reported[replica["index"]] = _news_key(replica, self._line_of(replica))

    def _report(self, status: JobStatusJson) -> None:
        # Replicas with the same news share one line.
        news: dict[ProgressLine, list[int]] = {}
        for replica in status["replicas"]:
            line = self._line_of(replica)
            if line.text and self._reported.get(replica["index"]) != _news_key(replica, line):
                news.setdefault(line, []).append(replica["index"])
            self._reported[replica["index"]] = _news_key(replica, line)
        for line, indexes in news.items():
            self._print_news(indexes, line)
        for text in self._outlook.lines(status):
            note(text)
        if transfer := self._transfers.of_job(status):
            self._news_at = time.monotonic()
            note(self.prefix + transfer)
        self._report_warnings(status)

    def report_warnings(self, status: JobStatusJson) -> None:
        """Report only the urgent warnings, such as beside a command's own output."""
        with self._lock:
            self._report_warnings(status)

    def _report_warnings(self, status: JobStatusJson) -> None:
        for replica in status["replicas"]:
            warning = replica["warning"]
            if warning and warning["code"] in _URGENT_WARNINGS and warning["text"] not in self._warnings:
                self._warnings.add(warning["text"])
                note(f"{self.prefix}warning: {warning['text']}")
                self._advise(warning["hint"])

    def _print_news(self, indexes: list[int], line: ProgressLine) -> None:
        self._news_at = time.monotonic()
        text = f"{'warning: ' if line.is_warning else ''}{_named(indexes)}: {line.text}"
        note(f"{self.prefix}{text}{line.then and f'; {line.then}'}")
        self._advise(line.hint)

    def _advise(self, hint: str) -> None:
        if hint and hint not in self._hints:
            self._hints.add(hint)
            note(f"hint: {hint}")

    @abstractmethod
    def _line_of(self, replica: ReplicaJson) -> ProgressLine:
        """Return the line that a replica's state deserves, if any."""

    @abstractmethod
    def _needs_reminder(self, replica: ReplicaJson) -> bool:
        """Return whether the replica belongs in a reminder."""

    def _hint_for_waiting(self, pending: list[ReplicaJson]) -> str:
        """Return the hint that follows a reminder, if any."""
        return ""

    def _remind(self) -> None:
        reminder = ""
        reminded_at = self._news_at
        while not self._has_ended.wait(_QUIET_SECONDS):
            with self._lock:
                if self._latest is None:
                    continue
                if not self._is_past_quiet_start:
                    self._is_past_quiet_start = True
                    self._report(self._latest)
                pending = [replica for replica in self._latest["replicas"] if self._needs_reminder(replica)]
                text = without_transfer(describe_replicas(pending))
                quiet_seconds = time.monotonic() - max(self._news_at, reminded_at)
                if pending and quiet_seconds >= (_REPEAT_SECONDS if text == reminder else _REMIND_SECONDS):
                    reminder, reminded_at = text, time.monotonic()
                    note(f"{self.prefix}still waiting: {text}")
                    self._advise(self._hint_for_waiting(pending))


def _named(indexes: Iterable[int]) -> str:
    listed = [str(index) for index in indexes]
    if len(listed) == 1:
        return f"replica {listed[0]}"
    if len(listed) > _NAMED_MAX:
        return f"replicas {', '.join(listed[:_NAMED_MAX])} and {len(listed) - _NAMED_MAX} more"
    return f"replicas {', '.join(listed[:-1])} and {listed[-1]}"


class ServiceProgress(_Progress):
    """Also reports slow placements, readiness and failed runs."""

    def __init__(self, job: Job, *, restarts_forever: bool, in_foreground: bool, revision: int = 0) -> None:
        super().__init__(job)
        self._revision = revision
        self._restarts_forever = restarts_forever
        self._in_foreground = in_foreground
        self._exits: dict[int, tuple[int, int]] = {}
        self._placed: dict[int, int] = {}
        """By replica: the attempt whose node needs no further mention."""
        self._has_shown_failure = False
        self._attempts: dict[int, int] = {}
        """By replica: the attempt from before the change."""

    def mark_reported(self, status: JobStatusJson) -> None:
        super().mark_reported(status)
        self._warnings.update(each["text"] for each in status["warnings"])
        self._attempts = {replica["index"]: replica["attempt"] for replica in status["replicas"]}
        for replica in status["replicas"]:
            if replica["last_exit"]:
                self._exits[replica["index"]] = (replica["attempt"], replica["last_exit"]["run"])

    def _report(self, status: JobStatusJson) -> None:
        super()._report(status)
        for warning in status.get("warnings", ()):
            if warning["text"] not in self._warnings:
                self._warnings.add(warning["text"])
                note(f"warning: {warning['text']}")
        for replica in status["replicas"]:
            failed_run = self._ended_run(replica)
            if failed_run and not self._has_shown_failure:
                self._has_shown_failure = True
                self._explain(replica, failed_run)

    def _ended_run(self, replica: ReplicaJson) -> int:
        """Return the number of a newly failed run that will be restarted, or 0. Reports an exit that the state
        hides."""
        last_exit = replica["last_exit"]
        state = replica["state"]
        if state == "backing_off":
            is_failure = not replica["reason"] or replica["reason"]["code"] not in _NO_FAILURES
            self._exits[replica["index"]] = (replica["attempt"], replica["run"])
            return replica["run"] if is_failure else 0
        if last_exit is None or state in ("stopping", "ended"):
            return 0
        which = (replica["attempt"], last_exit["run"])
        is_reported = self._exits.get(replica["index"]) == which
        self._exits[replica["index"]] = which
        if is_reported:
            return 0
        self._print_news([replica["index"]], ProgressLine(last_exit["text"]))
        return last_exit["run"] if last_exit["ended_by"] == "itself" else 0

    def _explain(self, replica: ReplicaJson, run: int) -> None:
        """Show the output of the first failed run, and what happens next."""
        if not self._in_foreground:
            self._show_last_output(replica, run)
        reason = replica["reason"]
        if reason and reason["hint"] and reason["code"] not in _NORMAL_START_REASONS:
            self._hints.add(reason["hint"])
            note(f"hint: {reason['hint']}")
        if self._restarts_forever:
            note(
                "it will be restarted until Ctrl-C stops it"
                if self._in_foreground
                else (
                    "it will be restarted until it is cancelled: Ctrl-C stops waiting, `gpulayer job cancel "
                    f"{self._job.name}` stops the job"
                )
            )

    def show_successor_output(self) -> None:
        """Show the last output of a failed new instance, unless a failure has been shown already."""
        if not self._has_shown_failure:
            lines = self._last_lines(previous=True)
            _print_output(line for line in lines if line.attempt > self._attempts.get(line.replica, 0))

    def _show_last_output(self, replica: ReplicaJson, run: int) -> None:
        lines = self._last_lines(replica=replica["index"], run=run)
        # Another attempt may have a run with the same number.
        _print_output(line for line in lines if line.attempt == replica["attempt"])

    def _last_lines(self, **which: Any) -> list[LogLine]:
        try:
            return list(self._job.logs(**which, tail=_LAST_LINES + _LINES_ABOUT_A_RUN))
        except GpulayerError:
            return []

    def _line_of(self, replica: ReplicaJson) -> ProgressLine:
        reason = replica["reason"]
        match replica["state"]:
            case "ready" if replica["successor"]:
                return self._successor_line(replica["successor"])
            case "ready" if self._revision and not self._is_new(replica):
                # The old instance being ready says nothing about the update.
                return ProgressLine()
            case "ready":
                is_usable = replica["endpoint"] and (self._in_foreground or not replica.get("closed"))
                return ProgressLine(f"ready at {replica['endpoint']}" if is_usable else "ready")
            case "waiting":
                return self._unless_it_is_routine(waiting_line(replica))
            case "assigned" | "starting" if not reason or reason["code"] in _NORMAL_START_REASONS:
                if not self._is_past_quiet_start or self._placed.get(replica["index"]) == replica["attempt"]:
                    return ProgressLine()
                self._placed[replica["index"]] = replica["attempt"]
                return ProgressLine(f"placed on {replica['node']}")
            case "starting" if reason_code(reason) == PULLING.code:
                return waiting_line(replica)
            case "assigned" | "starting" if reason:
                return ProgressLine(without_transfer(reason_sentence(reason)), reason["hint"])
            case "backing_off":
                self._placed[replica["index"]] = replica["attempt"]
                # Its hint follows its last output.
                return ProgressLine(reason_sentence(reason) or "ended", then=replica["next"] or "")
            case "stopping" if reason and reason["code"] == NEVER_READY.code:
                # The same reason is reported in a moment, when the run has ended.
                return ProgressLine()
            case state:
                name = state.replace("_", " ")
                hint = reason["hint"] if reason and state == "unready" else ""
                return ProgressLine(f"{name}: {reason_sentence(reason)}" if reason else name, hint)

    def _is_new(self, replica: ReplicaJson) -> bool:
        is_begun_since = replica["attempt"] > self._attempts.get(replica["index"], 0)
        return is_begun_since and replica["revision"] == self._revision

    def _unless_it_is_routine(self, line: ProgressLine) -> ProgressLine:
        """Hide the wait for capacity during an update, which is normal when all GPUs are in use."""
        return ProgressLine() if self._revision and not line.is_warning else line

    def _successor_line(self, successor: SuccessorInstance) -> ProgressLine:
        """Describe the new instance that will take over."""
        what = f"revision {successor['revision']}"
        reason = successor["reason"]
        if reason and reason["code"] == PULLING.code:
            line = waiting_line(successor)
            return line._replace(text=f"{what}: {line.text}")
        if not successor["node"]:
            if not reason or reason["code"] in _NORMAL_START_REASONS:
                return ProgressLine()
            line = waiting_line({**successor, "state": "waiting"})
            return self._unless_it_is_routine(line._replace(text=f"{what}: {line.text}"))
        return ProgressLine(f"{what} placed on {successor['node']}")

    def _needs_reminder(self, replica: ReplicaJson) -> bool:
        # A replica that keeps failing already gets a line for each failure.
        return bool(replica["successor"]) or replica["state"] not in ("ready", "backing_off", "ended")

    def _hint_for_waiting(self, pending: list[ReplicaJson]) -> str:
        if self._in_foreground:
            return ""
        if all((replica["successor"] or replica)["state"] != "starting" for replica in pending):
            return "Ctrl-C only stops waiting"
        hint = f"follow its output with: gpulayer job logs {self._job.name} -f; Ctrl-C only stops waiting"
        is_silent = any(reason_code((each["successor"] or each)["reason"]) == NOT_LISTENING.code for each in pending)
        return f"{hint}; {hold_instead_of_update(self._job.name)}" if self._revision and is_silent else hint


class BatchProgress(_Progress):
    """Reports only what keeps a batch from running. The lines are prefixed, because they mix with its output."""

    prefix = "gpulayer: "

    def __init__(self, job: Job, *, in_foreground: bool) -> None:
        super().__init__(job)
        self._in_foreground = in_foreground
        self._begun: dict[int, int] = {}
        """By replica: the attempt that was seen running."""

    def _report(self, status: JobStatusJson) -> None:
        for replica in status["replicas"]:
            index = replica["index"]
            attempt = replica["attempt"]
            begun = self._begun.get(index, attempt)
            if index in self._begun and (replica["state"] == "waiting" or attempt > begun):
                del self._begun[index]
                if reason_code(replica["reason"]) not in (RETRYING.code, GANG_RESTART.code):  # these name the cause
                    self._report_start_over(index, begun)
            if replica["pid"]:
                self._begun[index] = attempt
        super()._report(status)

    def _report_start_over(self, index: int, attempt: int) -> None:
        """Report that a replica starts over. Only the events still have the cause."""
        why = f"replica {index} was stopped and will start over; `gpulayer job events {self._job.name}` shows why"
        try:
            for event in self._job.events():
                is_of_it = event["replica"] == index and event["data"].get("attempt") == str(attempt)
                if is_of_it and event["kind"] in _START_OVER_EVENTS:
                    why = event["text"]
        except GpulayerError:
            pass  # use the generic text
        self._news_at = time.monotonic()
        note(f"{self.prefix}{why}")

    def _line_of(self, replica: ReplicaJson) -> ProgressLine:
        return waiting_line(replica)

    def _print_news(self, indexes: list[int], line: ProgressLine) -> None:
        super()._print_news(indexes, line)
        if line.is_warning and not self._in_foreground:
            self._advise(
                f"it stays in the queue; Ctrl-C leaves it there, `gpulayer job cancel {self._job.name}` removes it"
            )

    def _needs_reminder(self, replica: ReplicaJson) -> bool:
        return replica["state"] == "waiting" or reason_code(replica["reason"]) == PULLING.code

"""Describe the tasks of an array, and show their progress on stderr."""

import sys
import threading
import time
from typing import Final

from gpulayer.cli.render import note, reason_sentence, terminal_width
from gpulayer.cli.scheduling.outlook import OutlookNews
from gpulayer.cli.transfers.transfer_news import TransferNews
from gpulayer.model import ranges
from gpulayer.model.reasons.batches import RETRYING
from gpulayer.model.reasons.kind import codes_of
from gpulayer.model.reasons.queue import QUEUED
from gpulayer.model.reasons.starts import SETTING_UP, STARTING
from gpulayer.model.units import format_duration
lazy from gpulayer.wire.api.jobs import JobStatusJson, ReplicaJson, TasksJson

_BAR_WIDTH = 24
# Without a terminal, a changed progress line is printed at most this often.
_LINE_SECONDS = 5.0
_TICK_SECONDS = 1.0
_FAILURES_SHOWN_MAX = 10
_OTHER_STATES: Final = ("failed", "cancelled", "running")
# Every array passes through these between two tasks.
_ROUTINE_REASONS = codes_of(STARTING, QUEUED, RETRYING, SETTING_UP)


def progress_text(tasks: TasksJson) -> str:
    """Return a text such as `17/20 done, 1 failed, 2 running`, where done means succeeded."""
    others = (f", {tasks[state]} {state}" for state in _OTHER_STATES if tasks[state])
    return f"{tasks['succeeded']}/{tasks['total']} done{''.join(others)}"


class ArrayProgress:
    """Shows a progress bar, the first failures, and why no task runs. With `has_bar` false, it prints whole lines."""

    def __init__(self, *, has_bar: bool) -> None:
        self._has_bar = has_bar and sys.stderr.isatty()
        self._began_at = self._printed_at = time.monotonic()
        self._tasks: TasksJson | None = None
        self._printed = ""
        self._reason_code = ""
        self._outlook = OutlookNews("gpulayer: ")
        self._transfers = TransferNews()
        self._failed: set[int] = set()
        self._lock = threading.Lock()
        self._has_ended = threading.Event()

    def begin(self) -> None:
        threading.Thread(target=self._tick, name="progress", daemon=True).start()

    def end(self) -> None:
        """Print the final counts, once."""
        with self._lock:
            if not self._has_ended.is_set() and self._tasks is not None:
                self._note(f"gpulayer: {progress_text(self._tasks)} in {self._elapsed()}")
            self._has_ended.set()

    def report(self, status: JobStatusJson) -> None:
        with self._lock:
            self._tasks = status["tasks"]
            self._report_wait(status)
            failed = ranges.parsed(status["task_indices"]["failed"] if status["task_indices"] else "")
            for task in status["replicas"]:
                if ranges.contains(failed, task["index"]):  # a task that will be retried also ends for a moment
                    self._report_failure(task)
            self._draw()

    def _report_wait(self, status: JobStatusJson) -> None:
        reason = status["reason"]
        if status["state"] == "waiting" and reason and reason["code"] not in (*_ROUTINE_REASONS, self._reason_code):
            self._reason_code = reason["code"]
            self._note(f"gpulayer: waiting: {reason_sentence(reason)}")
            if reason["hint"]:
                self._note(f"hint: {reason['hint']}")
        for line in self._outlook.lines(status):
            self._note(line)
        if transfer := self._transfers.of_job(status):
            self._note(f"gpulayer: {transfer}")

    def _report_failure(self, task: ReplicaJson) -> None:
        if task["index"] not in self._failed and len(self._failed) < _FAILURES_SHOWN_MAX:
            self._note(f"gpulayer: task {task['index']} failed: {reason_sentence(task['reason'])}")
            for line in () if self._failed else task["last_lines"]:
                self._note(f"  {line}")
            self._failed.add(task["index"])

    def _tick(self) -> None:
        while not self._has_ended.wait(_TICK_SECONDS):
            with self._lock:
                self._draw()

    def _draw(self) -> None:
        if (tasks := self._tasks) is None or self._has_ended.is_set():
            return
        text = progress_text(tasks)
        if self._has_bar:
            filled = _BAR_WIDTH * (tasks["succeeded"] + tasks["failed"] + tasks["cancelled"]) // tasks["total"]
            line = f"[{'#' * filled:-<{_BAR_WIDTH}}] {text}, {self._elapsed()}"
            sys.stderr.write(f"\x1b[K{line[: terminal_width() - 1]}\r")
            sys.stderr.flush()
        elif text != self._printed and time.monotonic() - self._printed_at >= _LINE_SECONDS:
            self._printed, self._printed_at = text, time.monotonic()
            note(f"gpulayer: {text}")

    def _note(self, text: str) -> None:
        if self._has_bar:
            sys.stderr.write("\x1b[K")
        note(text)

    def _elapsed(self) -> str:
        return format_duration(round(time.monotonic() - self._began_at))

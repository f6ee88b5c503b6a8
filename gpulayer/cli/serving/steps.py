"""Show which step of a model's start is under way, on stderr."""

import threading
import time
from collections.abc import Callable
from typing import NamedTuple

from gpulayer.cli.progress_bar import ProgressBar
from gpulayer.cli.render import note
from gpulayer.model.units import format_duration

_TICK_SECONDS = 0.5
# A step that ends sooner leaves no line.
_BRIEF_SECONDS = 1.0
# Without a terminal, a long step gets another line this often.
_REPEAT_SECONDS = 20.0


class Step(NamedTuple):
    title: str
    """Identifies the step, such as `fetching Qwen/Qwen3-8B`."""
    detail: str = ""
    fraction: float | None = None


class Steps:
    """A terminal gets one line that is rewritten, and keeps a line for each step that has ended.

    A thread calls `current` twice a second, so the line also advances while the main thread waits for a response.
    """

    def __init__(self, current: Callable[[], Step | None]) -> None:
        self._current = current
        self._bar = ProgressBar()
        self._lock = threading.Lock()
        self._has_ended = threading.Event()
        self._step: Step | None = None
        self._began_at = 0.0
        self._noted_at: float | None = None

    def __enter__(self) -> Steps:
        threading.Thread(target=self._run, name="steps", daemon=True).start()
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        with self._lock:
            self._has_ended.set()
            self._bar.clear()
            if kind is None:
                self._finish()

    def note(self, *lines: str) -> None:
        with self._lock:
            self._bar.clear()
            for line in lines:
                note(line)

    def _run(self) -> None:
        while not self._has_ended.is_set():
            step = self._current()
            with self._lock:
                if not self._has_ended.is_set():
                    self._show(step)
            self._has_ended.wait(_TICK_SECONDS)

    def _show(self, step: Step | None) -> None:
        now = time.monotonic()
        if step is None or self._step is None or step.title != self._step.title:
            self._finish()
            self._began_at = now
            self._noted_at = None
        self._step = step
        if step is None:
            return
        seconds = now - self._began_at
        text = step.title
        if seconds >= 1:
            text += f" ({format_duration(round(seconds))})"
        if step.detail:
            text += f": {step.detail}"
        if self._bar.show(step.fraction, text):
            return
        is_due = seconds >= _BRIEF_SECONDS if self._noted_at is None else now - self._noted_at >= _REPEAT_SECONDS
        if is_due:
            self._noted_at = now
            note(text)

    def _finish(self) -> None:
        self._bar.clear()
        seconds = time.monotonic() - self._began_at
        if self._step is not None and self._bar.is_terminal and seconds >= _BRIEF_SECONDS:
            note(f"{self._step.title}: {format_duration(round(seconds))}")

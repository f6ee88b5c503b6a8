"""Show the progress of an upload on stderr."""

import time

from gpulayer.cli.progress_bar import ProgressBar
from gpulayer.cli.render import note
from gpulayer.client.transfers.bundle_source import UploadProgress
from gpulayer.model.units import counted, format_bytes, format_duration

_WITHOUT_BYTES = {"replicating": "copying to a second node", "verifying": "verifying"}


class UploadPrinter:
    """Draws a bar on a terminal, and otherwise prints a line every few seconds."""

    def __init__(self) -> None:
        self._bar = ProgressBar()
        self._interval_seconds = 0.2 if self._bar.is_terminal else 5.0
        self._shown_at = time.monotonic()
        self._stage = "", self._shown_at, 0

    def __call__(self, progress: UploadProgress) -> None:
        now = time.monotonic()
        done = format_bytes(progress.done_bytes)
        if progress.stage != self._stage[0]:
            self._stage = progress.stage, now, progress.done_bytes
        if progress.stage == "done":
            self._bar.clear()
            if progress.script:
                note(f"note: shipped only {progress.script}; --bundle . ships the whole directory")
            else:
                files = counted(progress.files, "file")
                size = format_bytes(progress.size_bytes)
                note(f"{progress.what}: {files}, {size}; uploaded {done}")
            if progress.ignored:
                note(f"note: {progress.ignored}")
            for text in progress.warnings:
                note(f"warning: {text}")
        elif now - self._shown_at >= self._interval_seconds:
            self._shown_at, (_, began, before) = now, self._stage
            text = f"{progress.stage} {done} of {format_bytes(progress.total_bytes)}"
            if rate := (progress.done_bytes - before) / max(now - began, 1e-3):
                left = max(1, round((progress.total_bytes - progress.done_bytes) / rate))
                text += f", {format_bytes(int(rate))}/s, {format_duration(left)} left"
            text = f"{progress.what}: {_WITHOUT_BYTES.get(progress.stage, text)}"
            if not self._bar.show(progress.done_bytes / max(1, progress.total_bytes), text):
                note(text)

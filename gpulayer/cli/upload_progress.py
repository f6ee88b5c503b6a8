"""Show the progress of a bundle's upload on stderr."""

from __future__ import annotations

import sys
import time

from gpulayer.cli.render import note
from gpulayer.client.bundle_source import UploadProgress
from gpulayer.model.units import counted, format_bytes


class UploadPrinter:
    """Rewrites one line on a terminal, and otherwise prints a line every few seconds."""

    def __init__(self) -> None:
        self._is_terminal = sys.stderr is not None and sys.stderr.isatty()
        self._interval_seconds = 0.2 if self._is_terminal else 5.0
        self._shown_at = time.monotonic()

    def __call__(self, progress: UploadProgress) -> None:
        done, total = format_bytes(progress.done_bytes), format_bytes(progress.total_bytes)
        if progress.stage == "done":
            self._rewrite("")
            if progress.script:
                note(f"note: shipped only {progress.script}; --bundle . ships the whole directory")
            else:
                note(f"bundle: {counted(progress.files, 'file')}, {format_bytes(progress.size_bytes)}; uploaded {done}")
        elif time.monotonic() - self._shown_at >= self._interval_seconds:
            self._shown_at = time.monotonic()
            text = (
                "copying to a second node" if progress.stage == "replicating" else f"{progress.stage} {done} of {total}"
            )
            (self._rewrite if self._is_terminal else note)(f"bundle: {text}")

    def _rewrite(self, text: str) -> None:
        if self._is_terminal:
            # The cursor returns to the start of the line, so that an error message overwrites the progress.
            print(f"\x1b[K{text}\r", end="", file=sys.stderr, flush=True)

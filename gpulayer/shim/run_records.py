"""Number an attempt's runs, and create the file of each in runs/. notes.py has the format.

A run's file has its *marker*, which is on disk before the command is executed, and later its *exit note*. A marker
without a note thus tells a later daemon that the command may have run.
"""

import os
from typing import Any

from gpulayer.shim import notes
from gpulayer.shim.sandbox import Sandbox

type Json = dict[str, Any]


class RunRecords:
    def __init__(self, sandbox: Sandbox) -> None:
        self._sandbox = sandbox
        self._runs_fd = sandbox.open_directory("runs")
        self._prepared: tuple[int, int] | None = None
        """The number and descriptor of the next run's preallocated file."""
        self.last_run = 0
        """The number of the current run, or else of the latest. 0 before the first."""
        self.last_exit: Json | None = None
        """The exit note of that run, once it has one."""

    def load(self, boot_id: str) -> float | None:
        """Continue an earlier shim's run numbers. Return when the attempt started, if that was in this boot."""
        if not notes.numbers(self._runs_fd):
            return None
        notes.drop_unmarked(self._runs_fd)
        numbers = notes.numbers(self._runs_fd)
        self.last_run = numbers[-1] if numbers else 0
        started_boottime: float | None = None
        for record in notes.read_all(f"/proc/self/fd/{self._runs_fd}"):
            self.last_exit = record.exit if record.run == self.last_run else None
            if record.marker.get("boot_id") == boot_id:
                started_boottime = record.marker.get("attempt_started_boottime")
        return started_boottime

    def recreate_directory(self) -> None:
        """Create runs/ again if it was deleted. Raises OSError if the sandbox itself is gone."""
        if not self._sandbox.is_in_place("runs", self._runs_fd):
            os.close(self._runs_fd)
            self._runs_fd = self._sandbox.open_directory("runs")

    def create(self, number: int, marker: Json) -> int:
        """Write a run's marker, and return the descriptor of its file. Raises OSError, or ValueError if too long."""
        prepared_fd = self._take_prepared(number)
        if prepared_fd is None and number >= notes.RUNS_KEPT:
            notes.prune(self._runs_fd, keep=notes.RUNS_KEPT - 1)
        return notes.create(self._runs_fd, number, marker, prepared_fd)

    def prepare_next(self) -> None:
        """Preallocate the next run's file now, so that a restart does not wait for it."""
        try:
            notes.prune(self._runs_fd)
            self._prepared = self.last_run + 1, notes.prepare(self._runs_fd, self.last_run + 1)
        except OSError:
            pass  # the next start creates it, or reports the error

    def discard_prepared(self) -> None:
        if self._prepared is not None:
            number, fd = self._prepared
            self._prepared = None
            notes.discard(self._runs_fd, number, fd)

    def _take_prepared(self, number: int) -> int | None:
        """Return the preallocated file's descriptor if it is for run `number`; otherwise discard the file."""
        if self._prepared is None or self._prepared[0] != number:
            self.discard_prepared()
            return None
        _, fd = self._prepared
        self._prepared = None
        return fd

"""Read a run's last output for `job status`. This reads files, so call it in a thread."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from gpulayer.model.ids import AttemptId
from gpulayer.runtime.process.replica_logs import last_lines

LAST_LINES = 20
LAST_LINE_CHARS_MAX = 2000


def last_outputs(runs: Mapping[AttemptId, tuple[Path, int]]) -> dict[AttemptId, list[str]]:
    return {attempt: _last_output(directory, run) for attempt, (directory, run) in runs.items()}


def _last_output(directory: Path, run: int) -> list[str]:
    """Return the last output lines of a run, or of the previous run if it has none. The shim's notes are omitted."""
    for number in (run, run - 1) if run > 1 else (run,):
        # Allow for the shim's notes about the run's start, its end and the consequence.
        lines = last_lines(directory, LAST_LINES + 4, number or None)
        texts = [line.text[:LAST_LINE_CHARS_MAX] for line in lines if line.kind in ("output", "gap")]
        if texts:
            return texts[-LAST_LINES:]
    return []

"""Read a run's last output for `job status`. This reads files, so call it in a thread."""

from collections.abc import Iterable, Mapping
from pathlib import Path

from gpulayer.core.replica.start_errors import SEARCHED_LINES, with_errors
from gpulayer.model.ids import AttemptId
from gpulayer.model.terminal_text import abridged, as_displayed
from gpulayer.runtime.process.sandbox.replica_logs import LogLine, last_lines

LAST_LINES = 20
LAST_LINE_CHARS_MAX = 2000
# Colours take characters, but no columns.
_KEPT_CHARS = 2 * LAST_LINE_CHARS_MAX


def last_outputs(runs: Mapping[AttemptId, tuple[Path, int]]) -> dict[AttemptId, list[str]]:
    return {attempt: _last_output(directory, run) for attempt, (directory, run) in runs.items()}


def _last_output(directory: Path, run: int) -> list[str]:
    """Return the last output lines of a run, or of the previous run if it has none. The shim's notes are omitted."""
    for number in (run, run - 1) if run > 1 else (run,):
        # Allow for the shim's notes about the run's start, its end and the consequence.
        lines = last_lines(directory, LAST_LINES + 4, number or None)
        has_ended = any(line.kind == "run_ended" for line in lines)
        if has_ended:
            lines = last_lines(directory, SEARCHED_LINES, number or None)
        if texts := _whole_lines(line for line in lines if line.kind in ("output", "gap")):
            shown = with_errors(texts, LAST_LINES) if has_ended else texts[-LAST_LINES:]
            return [as_displayed(text, LAST_LINE_CHARS_MAX) for text in shown]
    return []


def _whole_lines(lines: Iterable[LogLine]) -> list[str]:
    """Join the parts of overlong lines, which a progress bar produces. A line stands where its last part does."""
    texts: list[str] = []
    unfinished: dict[str, int] = {}
    for line in lines:
        text = line.text
        if (position := unfinished.pop(line.stream, None)) is not None:
            text = texts.pop(position) + text
            # The lines after the removed one have moved up.
            unfinished = {stream: each - 1 if each > position else each for stream, each in unfinished.items()}
        if line.partial:
            unfinished[line.stream] = len(texts)
        texts.append(abridged(text, _KEPT_CHARS))
    return texts

"""Print a detail of a snapshot only if it is new, so that a user still reads the note that matters. Blocks.

For example, the first submit says that data/ is shared with the project. Each snapshot keeps its details, so the second
submit finds that sentence in the first snapshot, and skips it. `job status` prints them all.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import suppress

from gpulayer.model.jobs.code import OWN_DIRECTORY
from gpulayer.model.jobs.snapshot_paths import run_directory

_DETAILS_PATH = f"{OWN_DIRECTORY}/details.json"
# More than one, because a project takes turns between a training and an evaluation.
_COMPARED_MAX = 20


class Detail(str):
    """A note that describes a snapshot, and is no warning. It may have several lines."""

    __slots__ = ()


def new_lines(notes: Sequence[str], snapshot: str) -> list[str]:
    """Keep the details in a new snapshot, and return the lines of the notes without the details that are known."""
    from gpulayer.files.records.linked_data import save  # a slow import, which a job without a snapshot would pay for

    known: set[str] = set()
    with suppress(OSError):  # then everything is printed
        inside = os.path.relpath(snapshot, run_directory(snapshot))
        for run in _latest_runs(os.path.dirname(run_directory(snapshot))):
            known.update(details_of(run), details_of(f"{run}/{inside}"))
        save(f"{snapshot}/{_DETAILS_PATH}", [str(text) for text in notes if isinstance(text, Detail)])
    return [line for text in notes if text not in known for line in text.split("\n")]


def details_of(snapshot: str) -> list[str]:
    """Return nothing on a machine that does not see the snapshot."""
    from gpulayer.files.records.linked_data import load

    path = f"{snapshot}/{_DETAILS_PATH}"
    return (load(path, list[str]) or []) if os.path.isfile(path) else []


def _latest_runs(directory: str) -> list[str]:
    """A run is named JOB-DATE-TIME-RANDOM."""
    names = sorted(os.listdir(directory), key=lambda name: name.split("-")[-3:])
    return [f"{directory}/{name}" for name in names if not name.startswith(".")][-_COMPARED_MAX:]

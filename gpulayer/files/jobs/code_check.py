"""Compare a job's code with its record, when its command is about to start. Blocks."""

from __future__ import annotations

import os
from collections.abc import Mapping

from msgspec import Struct

from gpulayer.files.jobs.code_record import Record, Unknown, changed_files
from gpulayer.files.snapshots.manifest import edited_files, outdated_data, read_manifest
from gpulayer.model.jobs.code import changed_text, is_source


class Verdict(Struct, frozen=True):
    changed: tuple[str, ...] = ()
    problem: str | None = None
    """Why the code could not be examined."""
    outdated: tuple[str, ...] = ()
    """The snapshot's copies of data, of which the project has newer ones."""


def check_code(recorded: Record, name: str, environ: Mapping[str, str]) -> Verdict:
    """`name` is the command's first word."""
    snapshot = recorded.code.snapshot
    doubt = None
    outdated = []
    try:
        changed = changed_files(recorded, environ)
        if snapshot is not None:
            changed += edited_files(snapshot.directory)
            doubt = _doubt_about(snapshot.directory, recorded.code.project)
            outdated = outdated_data(read_manifest(snapshot.directory), recorded.code.project)
    except Unknown as error:
        return Verdict(problem=str(error))
    except OSError as error:
        return Verdict(problem=f"its snapshot cannot be read: {error.strerror}")
    program = recorded.code.program
    if program is not None and (now := _found_on_path(name, environ)) not in (None, program):
        changed.append(f"{name} (now {now})")
    return Verdict(tuple(changed), doubt, tuple(outdated))


def _doubt_about(snapshot: str, project: str) -> str | None:
    """Return why edits in the project may have reached the job of a snapshot."""
    cause = read_manifest(snapshot).way_back
    if cause is None:
        return None
    edited = list(filter(is_source, edited_files(snapshot, within=project)))
    return f"{cause}, where these have changed: {changed_text(edited)}" if edited else None


def _found_on_path(name: str, environ: Mapping[str, str]) -> str | None:
    """Return None unless the answer is independent of the working directory."""
    entries = environ.get("PATH", os.defpath).split(os.pathsep)
    if "/" in name or not all(map(os.path.isabs, entries)):
        return None
    candidates = (os.path.abspath(os.path.join(entry, name)) for entry in entries)
    return next((each for each in candidates if os.path.isfile(each) and os.access(each, os.X_OK)), None)

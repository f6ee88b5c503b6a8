"""Compare a job's code with its record, when its command is about to start. Blocks."""

import os
from collections.abc import Mapping

from msgspec import Struct
from msgspec.structs import replace

from gpulayer.files.jobs.code_guard import Changes, has_changed_while_jobs_ran, judged_changes
from gpulayer.files.jobs.code_record import FOUND, Record, Unknown, changed_files
from gpulayer.files.snapshots.manifest import edited_files, outdated_data, read_manifest
from gpulayer.model.jobs.run.code import Snapshot, changed_text, is_source
from gpulayer.model.jobs.run.start_hold import is_program
from gpulayer.model.jobs.warnings import TEXT_LENGTH_MAX

_DATA_SUFFIXES = (".json", ".jsonl", ".csv", ".tsv", ".txt")


class Verdict(Struct, frozen=True):
    changed: tuple[str, ...] = ()
    problem: str | None = None
    """Why the code could not be examined."""
    data_warning: str = ""
    """Why a snapshot's copies of data, such as weights, may not be the ones that its owner means."""
    hold_text: str = ""
    """Why the job must not start."""


def check_code(recorded: Record, name: str, environ: Mapping[str, str]) -> Verdict:
    """`name` is the command's first word."""
    snapshot = recorded.code.snapshot
    try:
        changed = changed_files(recorded, environ)
        holding, doubtful = judged_changes(recorded, changed, environ) if recorded.code.guard else Changes([], [])
        verdict = Verdict() if snapshot is None else _check_snapshot(snapshot, recorded)
    except Unknown as error:
        return Verdict(problem=str(error))
    except OSError as error:
        return Verdict(problem=f"its snapshot cannot be read: {error.strerror}")
    if holding:
        return Verdict(hold_text=f"its code has changed since the submit: {changed_text(holding, 4)}"[:TEXT_LENGTH_MAX])
    # What only the search for code has found is probably another job's result.
    found = {path for path in changed if recorded.fingerprints.get(path, "").startswith(FOUND)}
    changed = [path for path in changed if is_program(path) or path in doubtful or path not in found]
    changed += verdict.changed
    program = recorded.code.program
    if program is not None and (now := _found_on_path(name, environ)) not in (None, program):
        changed.append(f"{name} (now {now})")
    return replace(verdict, changed=tuple(changed))


def _check_snapshot(described: Snapshot, recorded: Record) -> Verdict:
    snapshot = described.directory
    project = recorded.code.project
    manifest = read_manifest(snapshot)
    edited = set(edited_files(snapshot))
    untouched = manifest.files.keys() - edited
    warnings = []
    if rewritten := sorted(edited.intersection(manifest.data)):
        warnings.append(
            f"it starts with files that are not as they were at the first submit: {changed_text(rewritten)}"
        )
    newer = set(outdated_data(manifest, project))
    if described.project_outputs_since_utc is not None:  # it gets no tracked file that such a job has rewritten
        data = (path for path in edited_files(snapshot, within=project) if path.endswith(_DATA_SUFFIXES))
        newer.update(path for path in data if has_changed_while_jobs_ran(recorded, path))
    if outdated := sorted(newer & untouched):
        warnings.append(
            f"its snapshot has older copies of files that have changed in the project: {changed_text(outdated)}"
        )
    edited_code = tuple(sorted(edited.difference(manifest.data)))
    return Verdict(edited_code, _doubt_about(snapshot, project, manifest.way_back), "; ".join(warnings))


def _doubt_about(snapshot: str, project: str, cause: str | None) -> str | None:
    """Return why edits in the project may have reached the job of a snapshot."""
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

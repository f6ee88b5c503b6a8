"""Tell which copies of a snapshot are its code, identify that code, and compare it with other code. Blocks."""

import filecmp
import hashlib
from collections.abc import Container, Iterable, Sequence
from contextlib import suppress

from msgspec.structs import replace

from gpulayer.files.jobs.code_record import digest_of
from gpulayer.files.jobs.project import DATABASE_SUFFIXES, OUTPUTS, is_among_outputs
from gpulayer.files.snapshots.git_program import GitFailed, ignored_among
from gpulayer.files.snapshots.manifest import Manifest, has_stamp
from gpulayer.files.snapshots.plan import WEIGHTS_SUFFIXES
from gpulayer.files.transfers.git_tree import tracked_paths
from gpulayer.model.jobs.run.code import Code

# A submit must stay quick beside an untracked data set. Beyond these limits, a file is known by its size and time.
_READ_FILES_MAX = 1000
_READ_BYTES_MAX = 32 * 2**20


def is_result(path: str, manifest: Manifest) -> bool:
    """Return whether an untracked file is an output or weights. A script is code wherever it lies."""
    if path.endswith((".log", *DATABASE_SUFFIXES, *WEIGHTS_SUFFIXES)):
        return True
    return is_among_outputs(path, tuple(manifest.outputs) or OUTPUTS) and not path.endswith((".py", ".sh"))


def with_untracked_copies(code: Code, recorded: Container[str], snapshot: str, manifest: Manifest) -> Code:
    """Add the untracked copies that Git does not ignore to `code.changes`, which covers `recorded` already.

    In the project itself, a file such as hparams.json may be another job's result. In a snapshot, it is frozen code.
    """
    if code.basis == "unknown":
        return code
    tracked = tracked_paths(code.project) if code.basis == "git" else set()
    paths = {path for path in manifest.files.keys() - tracked if not is_result(path, manifest)} - set(manifest.data)
    if code.basis == "git":
        try:
            paths -= ignored_among(code.project, paths)
        except GitFailed:
            return replace(code, basis="unknown")
    return with_further_files(code, [path for path in paths if path not in recorded], snapshot, manifest)


def with_further_files(code: Code, paths: Sequence[str], snapshot: str, manifest: Manifest) -> Code:
    """Add these copies to `code.changes`."""
    if not paths:
        return code
    fingerprints = {path: manifest.files[path] for path in paths}
    for path in _worth_reading(paths, manifest):
        with suppress(OSError), open(f"{snapshot}/{path}", "rb") as file:
            fingerprints[path] = hashlib.file_digest(file, "sha256").hexdigest()
    return replace(code, changes=digest_of({"": code.changes or "", **fingerprints}))


def differing_code(snapshot: str, manifest: Manifest, project: str) -> list[str]:
    """Return the frozen files that the project lacks, or has with other content."""
    data = set(manifest.data)
    code = (path for path in manifest.files if path not in data and not is_result(path, manifest))
    touched = [path for path in code if not has_stamp(f"{project}/{path}", manifest.files[path])]
    # An edit that has been undone changes only the time.
    same = {path for path in _worth_reading(touched, manifest) if _is_frozen_as(project, path, snapshot, manifest)}
    return sorted(set(touched) - same)


def size_of(path: str, manifest: Manifest) -> int:
    return int(manifest.files[path].partition("-")[0])


def _is_frozen_as(project: str, path: str, snapshot: str, manifest: Manifest) -> bool:
    with suppress(OSError):
        is_intact = has_stamp(f"{snapshot}/{path}", manifest.files[path])
        return is_intact and filecmp.cmp(f"{project}/{path}", f"{snapshot}/{path}", shallow=False)
    return False


def _worth_reading(paths: Iterable[str], manifest: Manifest) -> list[str]:
    """Choose the files nearest to the root, where the settings are, and the smallest of those first."""
    chosen: list[str] = []
    left_bytes = _READ_BYTES_MAX
    for _, size, path in sorted((path.count("/"), size_of(path, manifest), path) for path in paths):
        if size <= left_bytes and len(chosen) < _READ_FILES_MAX:
            chosen.append(path)
            left_bytes -= size
    return chosen

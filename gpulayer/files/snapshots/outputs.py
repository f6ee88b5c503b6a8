"""Give a snapshot the outputs of the snapshots that its job runs after.

They are copied, because a job may overwrite what it reads: three fine-tunings that resume from out/ckpt.pt all save to
that name. Only what exceeds COPIED_BYTES_MAX is linked.
"""

from __future__ import annotations

import os
import stat
import sys
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import NamedTuple

from gpulayer.files.jobs.project import has_output_name
from gpulayer.files.snapshots.making import copy_file
from gpulayer.files.snapshots.manifest import Manifest, outdated_data, read_manifest, stamp_of, write_manifest
from gpulayer.files.snapshots.plan import WEIGHTS_SUFFIXES
from gpulayer.model.jobs.code import OWN_DIRECTORY, Snapshot, is_source

if sys.platform != "win32":
    import fcntl

COPIED_BYTES_MAX = 16 * 2**30
# A file server has a clock of its own.
_CLOCK_SLACK_SECONDS = 300.0
_NO_OUTPUTS = (".git", OWN_DIRECTORY, "__pycache__")


class _Output(NamedTuple):
    size: int
    path: str
    source: str
    replaced_stamp: str = ""
    """Of the copy that the earlier job has overwritten, if there was one."""
    written_at_utc: float = 0.0
    """Only for a file of the project, where others write too."""


class Taken(NamedTuple):
    linked: list[str]
    """They exceed the limit for copies."""
    skipped: list[str]
    """The job's own version of these sources is not the one that the earlier job has overwritten."""
    late: list[str]
    """Something else has written these to the project, after the earlier jobs had ended."""


def take_outputs(project: str, wanted: Snapshot, awaited_end_utc: float | None = None) -> Taken:
    """`awaited_end_utc` is when the last of the earlier jobs has ended. Raises OSError.

    The first task of a sweep does the work, and a retry keeps what its earlier attempt has written.
    """
    snapshot = wanted.directory
    own = f"{snapshot}/{OWN_DIRECTORY}"
    with open(f"{own}/outputs.lock", "wb") as lock:
        _wait_for_lock(lock.fileno())
        if os.path.exists(f"{own}/outputs.done"):
            return Taken([], [], [])
        manifest = read_manifest(snapshot)
        latest = {}
        if (since_utc := wanted.project_outputs_since_utc) is not None:
            latest = {output.path: output for output in _outputs_in_project(project, manifest, since_utc)}
        latest |= {output.path: output for directory in wanted.after for output in _outputs_of(directory)}
        own_sources = filter(is_source, latest.keys() & manifest.files.keys())
        own_code = {path for path in own_sources if manifest.files[path] != latest[path].replaced_stamp}
        linked = _place(snapshot, manifest, sorted(latest[path] for path in latest.keys() - own_code))
        write_manifest(snapshot, manifest)
        open(f"{own}/outputs.done", "wb").close()
    late = [path for path, output in latest.items() if awaited_end_utc and output.written_at_utc > awaited_end_utc]
    return Taken(linked, sorted(own_code), sorted(late))


def _wait_for_lock(fd: int) -> None:
    if sys.platform != "win32":
        fcntl.flock(fd, fcntl.LOCK_EX)


def _outputs_of(snapshot: str) -> Iterator[_Output]:
    manifest = read_manifest(snapshot)
    unvisited = [""]
    while unvisited:
        prefix = unvisited.pop()
        with os.scandir(f"{snapshot}/{prefix}") as listing:
            entries = [entry for entry in listing if entry.name not in _NO_OUTPUTS]
        for entry in entries:
            path = prefix + entry.name
            found = entry.stat(follow_symlinks=False)
            is_new_file = stat.S_ISREG(found.st_mode) and stamp_of(found) != manifest.files.get(path)
            is_new_link = stat.S_ISLNK(found.st_mode) and os.readlink(entry.path) != manifest.links.get(path)
            if stat.S_ISDIR(found.st_mode):
                unvisited.append(f"{path}/")
            elif is_new_file or is_new_link:
                yield _Output(found.st_size, path, entry.path, manifest.files.get(path, ""))


def _outputs_in_project(project: str, manifest: Manifest, since_utc: float) -> Iterator[_Output]:
    """Yield newer weights, and the recent files in directories of outputs. Any other change may be the user's edit."""
    for path in outdated_data(manifest, project):
        with suppress(FileNotFoundError):  # the check of the code names a removed one
            found = os.lstat(f"{project}/{path}")
            yield _Output(found.st_size, path, f"{project}/{path}", written_at_utc=found.st_mtime)
    directories = set(manifest.directories)
    unvisited = [("", False)]
    while unvisited:
        prefix, is_below_output = unvisited.pop()
        with os.scandir(f"{project}/{prefix}") as listing:
            entries = [entry for entry in listing if entry.name not in _NO_OUTPUTS]
        for entry in entries:
            path = prefix + entry.name
            is_new_weights = path.endswith(WEIGHTS_SUFFIXES) and not (path in manifest.files or path in manifest.links)
            if entry.is_dir(follow_symlinks=False):
                is_output = is_below_output or has_output_name(entry.name, tuple(manifest.outputs))
                if is_output or path in directories:
                    unvisited.append((f"{path}/", is_output))
            elif (is_below_output or is_new_weights) and (entry.is_file() or entry.is_symlink()):
                found = entry.stat(follow_symlinks=False)
                if found.st_mtime > since_utc - _CLOCK_SLACK_SECONDS:
                    yield _Output(found.st_size, path, entry.path, written_at_utc=found.st_mtime)


def _place(snapshot: str, manifest: Manifest, outputs: Sequence[_Output]) -> list[str]:
    """Place them, smallest first. What they replace leaves the manifest, because it is an output from now on."""
    linked = []
    copied_bytes = 0
    for size, path, source, *_ in outputs:
        _make_parents(snapshot, manifest, path)
        target = f"{snapshot}/{path}"
        if _is_real_directory(target):
            os.rmdir(target)  # such as an empty out/, which the earlier job has replaced by a link
        elif os.path.lexists(target):
            os.unlink(target)
        manifest.files.pop(path, None)
        copied_bytes += size
        if os.path.islink(source):
            os.symlink(_link_target(source, path), target)
        elif copied_bytes <= COPIED_BYTES_MAX:
            copy_file(source, target)
        else:
            os.symlink(source, target)
            linked.append(path)
    return linked


def _link_target(source: str, path: str) -> str:
    """An absolute link to another output, such as last.ckpt, must lead to the copy of that."""
    target = os.readlink(source)
    is_to_own_file = target.startswith(source.removesuffix(path))
    return os.path.relpath(target, os.path.dirname(source)) if is_to_own_file else target


def _make_parents(snapshot: str, manifest: Manifest, path: str) -> None:
    """Replace a link among the parents by a directory, so that nothing is written to the project."""
    parts = path.split("/")
    for count in range(1, len(parts)):
        parent = "/".join(parts[:count])
        if _is_real_directory(f"{snapshot}/{parent}"):
            continue
        with suppress(FileNotFoundError):
            os.unlink(f"{snapshot}/{parent}")
        manifest.files.pop(parent, None)
        os.mkdir(f"{snapshot}/{parent}")


def _is_real_directory(path: str) -> bool:
    return os.path.isdir(path) and not os.path.islink(path)

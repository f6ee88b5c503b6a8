"""Give a snapshot the outputs of the snapshots that its job runs after.

They are copied, because a job may overwrite what it reads: three fine-tunings that resume from out/ckpt.pt all save to
that name. Only what exceeds COPIED_BYTES_MAX is linked.

The tasks of a private sweep have written to separate directories. A path that has different contents in two of them is
left out, because any choice would pass off one task's file as the sweep's. A task that follows or continues one task
gets the outputs of only that task, when its own directory is made.
"""

from __future__ import annotations

import filecmp
import os
import stat
import sys
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import NamedTuple

from gpulayer.files.jobs.project import is_output, parents_of
from gpulayer.files.snapshots.git_directory import hide_links
from gpulayer.files.snapshots.lineage import continued_snapshot, lineage_of
from gpulayer.files.snapshots.making import copy_file, job_name_of
from gpulayer.files.snapshots.manifest import (
    MANIFEST_PATH,
    Manifest,
    outdated_data,
    read_manifest,
    stamp_of,
    write_manifest,
)
from gpulayer.files.snapshots.plan import LARGE_BYTES, WEIGHTS_SUFFIXES
from gpulayer.files.snapshots.received import is_continued_by, record_received
from gpulayer.model.jobs.code import OWN_DIRECTORY, Snapshot, is_source
from gpulayer.model.jobs.job_end import numbers_in
from gpulayer.model.jobs.snapshot_paths import PRUNED_PATH, TASK_PREFIX, frozen_directory, run_directory

if sys.platform != "win32":
    import fcntl

COPIED_BYTES_MAX = 16 * 2**30
OUTPUTS_DONE_PATH = f"{OWN_DIRECTORY}/outputs.done"
# A file server has a clock of its own.
_CLOCK_SLACK_SECONDS = 300.0
_NOTED_BYTES_MAX = 2**20
_NO_OUTPUTS = (".git", OWN_DIRECTORY, "__pycache__")


class Output(NamedTuple):
    size: int
    path: str
    source: str
    replaced_stamp: str = ""
    """Of the copy that the earlier job has overwritten, if there was one."""
    written_at_utc: float = 0.0
    """Only for a file of the project, where others write too."""

    @property
    def giver(self) -> str | None:
        """The snapshot or the task's directory that has it. None for the project."""
        return None if self.written_at_utc else self.source.removesuffix(f"/{self.path}")


class Taken(NamedTuple):
    linked: list[str]
    """They exceed the limit for copies."""
    skipped: list[str]
    """The job's own version of these sources is not the one that the earlier job has overwritten."""
    late: list[str]
    """Something else has written these to the project, after the earlier jobs had ended."""
    collided: list[str]
    """Several tasks of an earlier sweep have written these, so the job gets none of them."""
    sweep: str
    """The name of that sweep."""
    of_any_task: list[str]
    """The job follows single tasks, but any task of their sweep may have written these."""
    pruned: Sequence[str] = ()
    """The tasks of an earlier sweep whose outputs are deleted."""


NOTHING_TAKEN = Taken([], [], [], [], "", [])


def take_outputs(project: str, wanted: Snapshot, awaited_end_utc: float | None = None) -> Taken:
    """`awaited_end_utc` is when the last of the earlier jobs has ended. Raises OSError.

    The first task of a sweep does the work, and a retry keeps what its earlier attempt has written.
    """
    snapshot = frozen_directory(wanted.directory) if wanted.has_task_directories else wanted.directory
    with locked(f"{snapshot}/{OWN_DIRECTORY}/outputs.lock"):
        if os.path.exists(f"{snapshot}/{OUTPUTS_DONE_PATH}"):
            return NOTHING_TAKEN._replace(of_any_task=_noted_for_later_tasks(snapshot))
        manifest = read_manifest(snapshot)
        latest = {}
        if (since_utc := wanted.project_outputs_since_utc) is not None:
            latest = {output.path: output for output in _outputs_in_project(project, manifest, since_utc)}
        collided: set[str] = set()
        sweep = ""
        paired = paired_sweeps(snapshot, wanted.after_each) if wanted.has_task_directories else []
        for directory in wanted.after:
            if os.path.exists(f"{run_directory(directory)}/{PRUNED_PATH}"):
                raise OSError(0, "job prune --free has deleted the earlier job's outputs", directory)
            outputs, ambiguous = (_by_path(directory), set()) if directory in paired else _outputs_of(directory)
            latest = {path: output for path, output in (latest | outputs).items() if path not in ambiguous}
            collided |= ambiguous
            sweep = job_name_of(directory) if ambiguous else sweep
        taken = _place_beside_own_code(snapshot, manifest, latest, collided)
        # The project's older weights must not pass for those of the sweep.
        for path in collided.intersection(manifest.data, manifest.files):
            del manifest.files[path]
            with suppress(FileNotFoundError):
                os.unlink(f"{snapshot}/{path}")
        write_manifest(snapshot, manifest)
        of_any_task = sorted(path for path, output in latest.items() if _may_be_of_any_task(output, wanted))
        with open(f"{snapshot}/{OUTPUTS_DONE_PATH}", "wb") as done:
            done.writelines(os.fsencode(path) + b"\0" for path in of_any_task)
    late = [path for path, output in latest.items() if awaited_end_utc and output.written_at_utc > awaited_end_utc]
    marks = (f"{each}/{PRUNED_PATH}" for each in wanted.after if each not in paired)
    taken = taken._replace(pruned=sorted(name for each in filter(os.path.isdir, marks) for name in os.listdir(each)))
    return taken._replace(
        late=sorted(late), collided=sorted(collided - latest.keys()), sweep=sweep, of_any_task=of_any_task
    )


def _noted_for_later_tasks(snapshot: str) -> list[str]:
    """Return the first task's `of_any_task`. The other tasks read the same files, and need the same warning."""
    with open(f"{snapshot}/{OUTPUTS_DONE_PATH}", "rb") as done:
        *paths, _cut_off = done.read(_NOTED_BYTES_MAX).split(b"\0")
    return [os.fsdecode(path) for path in paths]


def _may_be_of_any_task(output: Output, wanted: Snapshot) -> bool:
    """A path such as out/3/model.pt says itself whose it is."""
    is_shared = output.source.startswith(tuple(f"{directory}/" for directory in wanted.shared_by_tasks))
    return is_shared and not numbers_in(output.path)


def paired_sweeps(frozen: str, after_each: Sequence[str]) -> list[str]:
    """Return the private sweeps in which each task of this sweep has a predecessor. Later ones take precedence."""
    earlier = continued_snapshot(frozen)
    continued = [earlier] if earlier is not None and read_manifest(earlier).role == "sweep" else []
    return [*after_each, *continued]


def take_predecessors_outputs(directory: str, manifest: Manifest, sweeps: Sequence[str]) -> Taken:
    """Give a task's new directory what the tasks with its index have written. Changes `manifest`. Raises OSError."""
    name = os.path.basename(directory)
    latest: dict[str, Output] = {}
    for sweep in sweeps:
        if os.path.exists(f"{sweep}/{PRUNED_PATH}/{name}"):
            raise OSError(0, "job prune --free has deleted the earlier task's outputs", os.path.dirname(sweep))
        candidates = (f"{os.path.dirname(each)}/{name}" for each in lineage_of(sweep))
        # A task that never started has no directory.
        if predecessor := next(filter(_has_manifest, candidates), None):
            latest |= _by_path(predecessor)
    return _place_beside_own_code(directory, manifest, latest)


def _place_beside_own_code(
    snapshot: str, manifest: Manifest, latest: dict[str, Output], collided: Collection[str] = ()
) -> Taken:
    # A rerun may still need the copies from which the job that it continues has resumed.
    continued = {each for each in {one.giver for one in latest.values()} if each and is_continued_by(snapshot, each)}
    # A job without a snapshot has no giver. The project's own directory is its result, whatever the times of the files.
    written = [path for path, output in latest.items() if output.giver and output.giver not in continued]
    _remove_projects_outputs(snapshot, manifest, [*written, *collided])
    own_sources = filter(is_source, latest.keys() & manifest.files.keys())
    own_code = {path for path in own_sources if manifest.files[path] != latest[path].replaced_stamp}
    outputs = sorted(latest[path] for path in latest.keys() - own_code)
    linked = _place(snapshot, manifest, outputs)
    if outputs:
        record_received(snapshot, {output.path: output.giver for output in outputs})
    return NOTHING_TAKEN._replace(linked=linked, skipped=sorted(own_code))


def _remove_projects_outputs(snapshot: str, manifest: Manifest, written: Sequence[str]) -> None:
    """If the command names a directory into which an earlier job has written, it means that job's files alone."""
    directories = {parent for path in written for parent in parents_of(path)}
    outdated = {path for path, named in manifest.copied_for.items() if named in directories}
    for path in outdated.intersection(manifest.files):
        del manifest.files[path]
        with suppress(FileNotFoundError):
            os.unlink(f"{snapshot}/{path}")
    for path in sorted(outdated.intersection(manifest.directories), reverse=True):
        with suppress(OSError):  # it has a tracked or a named file
            os.rmdir(f"{snapshot}/{path}")
            manifest.directories.remove(path)


@contextmanager
def locked(path: str) -> Iterator[None]:
    with open(path, "wb") as lock:
        if sys.platform != "win32":
            fcntl.flock(lock.fileno(), fcntl.LOCK_EX)
        yield


def _outputs_of(snapshot: str) -> tuple[dict[str, Output], set[str]]:
    """Return the outputs by their paths, and the paths in which the tasks of a private sweep disagree."""
    snapshot = next(filter(_has_own_outputs, lineage_of(snapshot)), snapshot)
    role = read_manifest(snapshot).role
    if role == "job":
        return _by_path(snapshot), set()
    of_tasks: dict[str, Output] = {}
    collided = set()
    for directory in [snapshot] if role == "task" else _task_directories(snapshot):
        for output in written_in(directory):
            first = of_tasks.setdefault(output.path, output)
            if output.path not in collided and not _has_same_content(first, output):
                collided.add(output.path)
    # The frozen snapshot has what the sweep itself has received.
    return _by_path(frozen_directory(snapshot)) | of_tasks, collided


def _has_own_outputs(snapshot: str) -> bool:
    """A rerun that was cancelled in the queue has never received the outputs of the job that it continues."""
    is_continuing_job = continued_snapshot(snapshot) is not None and read_manifest(snapshot).role == "job"
    return not is_continuing_job or os.path.exists(f"{snapshot}/{OUTPUTS_DONE_PATH}")


def _by_path(snapshot: str) -> dict[str, Output]:
    return {output.path: output for output in written_in(snapshot)}


def _task_directories(frozen: str) -> list[str]:
    """A rerun of the failed tasks with newer code has only those. The others are in the sweep that it continues."""
    newest: dict[str, str] = {}
    for sweep in lineage_of(frozen):
        if read_manifest(sweep).role != "sweep":
            break
        with os.scandir(os.path.dirname(sweep)) as listing:
            found = {each.name: each.path for each in listing if each.name.startswith(TASK_PREFIX)}
        newest = {name: path for name, path in found.items() if _has_manifest(path)} | newest
    return sorted(newest.values())


def _has_manifest(directory: str) -> bool:
    return os.path.exists(f"{directory}/{MANIFEST_PATH}")


def _has_same_content(first: Output, second: Output) -> bool:
    """Every task may save the same tokenizer, for example. Large files are not read, because they are weights."""
    if first is second:
        return True
    if os.path.islink(first.source) or os.path.islink(second.source):
        return _target_if_link(first) == _target_if_link(second)
    return first.size < LARGE_BYTES and filecmp.cmp(first.source, second.source, shallow=False)


def _target_if_link(output: Output) -> str | None:
    return _link_target(output.source, output.path) if os.path.islink(output.source) else None


def written_in(snapshot: str) -> Iterator[Output]:
    """Yield the files and links that are not as they were when the directory was made."""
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
            elif (is_new_file or is_new_link) and stamp_of(found) != manifest.inherited.get(path):
                yield Output(found.st_size, path, entry.path, manifest.files.get(path, ""))


def _outputs_in_project(project: str, manifest: Manifest, since_utc: float) -> Iterator[Output]:
    """Yield newer weights, and the recent files in directories of outputs. Any other change may be the user's edit."""
    for path in outdated_data(manifest, project):
        if path in manifest.copied_for and path not in manifest.files:
            continue  # the job that this one repeats has dropped it
        with suppress(FileNotFoundError):  # the check of the code names a removed one
            found = os.lstat(f"{project}/{path}")
            yield Output(found.st_size, path, f"{project}/{path}", written_at_utc=found.st_mtime)
    directories = set(manifest.directories)
    unvisited = [("", False)]
    while unvisited:
        prefix, is_below_output = unvisited.pop()
        with os.scandir(f"{project}/{prefix}") as listing:
            entries = [entry for entry in listing if entry.name not in _NO_OUTPUTS]
        for entry in entries:
            path = prefix + entry.name
            is_new_weights = path.endswith(WEIGHTS_SUFFIXES) and not (path in manifest.files or path in manifest.links)
            if manifest.links.get(path) == entry.path:
                continue  # the job sees the project's own
            if entry.is_dir(follow_symlinks=False):
                is_in_output = is_below_output or is_output(path, manifest.outputs)
                if is_in_output or path in directories:
                    unvisited.append((f"{path}/", is_in_output))
            elif (is_below_output or is_new_weights) and (entry.is_file() or entry.is_symlink()):
                found = entry.stat(follow_symlinks=False)
                if found.st_mtime > since_utc - _CLOCK_SLACK_SECONDS:
                    yield Output(found.st_size, path, entry.path, written_at_utc=found.st_mtime)


def _place(snapshot: str, manifest: Manifest, outputs: Sequence[Output]) -> list[str]:
    """Place them, smallest first. What they replace leaves the manifest, because it is an output from now on."""
    linked = []
    copied_bytes = 0
    for size, path, source, _, written_at_utc in outputs:
        _make_parents(snapshot, manifest, path)
        target = f"{snapshot}/{path}"
        if _is_real_directory(target):
            os.rmdir(target)  # such as an empty out/, which the earlier job has replaced by a link
        elif os.path.lexists(target):
            os.unlink(target)
        manifest.files.pop(path, None)
        copied_bytes += size
        # Through a link, the job could change the project's file.
        must_be_copied = manifest.is_private and written_at_utc != 0.0
        if os.path.islink(source):
            os.symlink(_link_target(source, path), target)
        elif copied_bytes <= COPIED_BYTES_MAX or must_be_copied:
            copy_file(source, target)
        else:
            os.symlink(source, target)
            linked.append(path)
    hide_links(snapshot, linked)
    return linked


def _link_target(source: str, path: str) -> str:
    """An absolute link to another output, such as last.ckpt, must lead to the copy of that."""
    target = os.readlink(source)
    is_to_own_file = target.startswith(source.removesuffix(path))
    return os.path.relpath(target, os.path.dirname(source)) if is_to_own_file else target


def _make_parents(snapshot: str, manifest: Manifest, path: str) -> None:
    """Replace a link among the parents by a directory, so that nothing is written to the project."""
    for parent in parents_of(path):
        if _is_real_directory(f"{snapshot}/{parent}"):
            continue
        with suppress(FileNotFoundError):
            os.unlink(f"{snapshot}/{parent}")
        manifest.files.pop(parent, None)
        os.mkdir(f"{snapshot}/{parent}")


def _is_real_directory(path: str) -> bool:
    return os.path.isdir(path) and not os.path.islink(path)

"""Give each task of a private sweep its own copy of the frozen snapshot, while the task needs one.

A sweep of 1,000 tasks must not leave 1,000 copies of its project. So when a task has ended, the copies that it has not
changed are removed, and listed. A retry gets them back, and so does a reader (task_frames.py).

Each function raises OSError.
"""

import json
import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from msgspec import Struct

from gpulayer.files.jobs.project import parents_of
from gpulayer.files.snapshots.git_directory import add_git_directory
from gpulayer.files.snapshots.making import add_structure, copy_file
from gpulayer.files.snapshots.manifest import (
    MANIFEST_PATH,
    REMOVED_PATH,
    Manifest,
    read_manifest,
    removed_files,
    stamp_of,
    write_manifest,
)
from gpulayer.files.snapshots.outputs import (
    NOTHING_TAKEN,
    OUTPUTS_DONE_PATH,
    Taken,
    locked,
    paired_sweeps,
    take_predecessors_outputs,
    written_in,
)
from gpulayer.model.jobs.run.code import OWN_DIRECTORY
from gpulayer.model.jobs.run.snapshot_paths import frozen_directory

_USER_PATH = f"{OWN_DIRECTORY}/attempt"


class TaskDirectory(Struct, frozen=True, kw_only=True):
    directory: str
    project: str
    commit: str | None
    attempt: str
    """The attempt that works in it."""
    after_each: tuple[str, ...] = ()
    """As in Snapshot."""


def fill(task: TaskDirectory) -> Taken:
    """Make the directory, or complete it for a retry, which keeps what the earlier attempt has written."""
    with _locked(task):
        if os.path.exists(f"{task.directory}/{MANIFEST_PATH}"):
            _restore(task)
            taken = NOTHING_TAKEN
        else:
            taken = _make(task)
        with open(f"{task.directory}/{_USER_PATH}", "w") as file:
            file.write(task.attempt)
    return taken


def remove_unchanged(task: TaskDirectory) -> None:
    """Do nothing if a later attempt has taken the directory over, as it does while this one's host is lost."""
    directory = task.directory
    with _locked(task):
        with open(f"{directory}/{_USER_PATH}") as file:
            if file.read() != task.attempt:
                return
            filled_at_ns = os.fstat(file.fileno()).st_ctime_ns
        manifest = read_manifest(directory)
        unchanged = list(_unchanged(directory, manifest, filled_at_ns))
        _list_as_removed(directory, [*removed_files(directory), *unchanged])
        # Git would take the missing files for deletions, and commit those.
        with suppress(FileNotFoundError):
            os.unlink(f"{directory}/.git")
        shutil.rmtree(f"{directory}/{OWN_DIRECTORY}/git", ignore_errors=True)
        for path in unchanged:
            os.unlink(f"{directory}/{path}")
        for path in sorted({parent for each in unchanged for parent in parents_of(each)}, reverse=True):
            with suppress(OSError):  # it has something else too
                os.rmdir(f"{directory}/{path}")


@contextmanager
def _locked(task: TaskDirectory) -> Iterator[None]:
    name = os.path.basename(task.directory)
    with locked(f"{frozen_directory(task.directory)}/{OWN_DIRECTORY}/{name}.lock"):
        yield


def _make(task: TaskDirectory) -> Taken:
    directory = task.directory
    # The manifest comes last, so no command has run in a directory that lacks it.
    if os.path.exists(f"{directory}/{_USER_PATH}"):
        raise OSError(0, "the file has been removed", f"{directory}/{MANIFEST_PATH}")
    shutil.rmtree(directory, ignore_errors=True)
    try:
        return _copy_frozen(task)
    except OSError:
        # A part would keep a full disk full, and a reader would get its truncated files.
        shutil.rmtree(directory, ignore_errors=True)
        raise


def _copy_frozen(task: TaskDirectory) -> Taken:
    frozen = frozen_directory(task.directory)
    directory = task.directory
    manifest = read_manifest(frozen)._replace(role="task", inherited={})
    os.mkdir(directory)
    inherited = list(written_in(frozen)) if os.path.exists(f"{frozen}/{OUTPUTS_DONE_PATH}") else []
    # The links beside the snapshot are beside this directory too, and an earlier job's output may have replaced one.
    links = {path: target for path, target in manifest.links.items() if _is_link_inside(frozen, path, target)}
    directories = [path for path in manifest.directories if not os.path.islink(f"{frozen}/{path}")]
    add_structure(task.project, directory, manifest._replace(directories=directories, links=links))
    for path in manifest.files:
        with suppress(FileNotFoundError):  # the check of the code names it
            copy_file(f"{frozen}/{path}", f"{directory}/{path}")
    # The daemon's umask has closed what was made, and a copy of the task's results would keep those modes.
    for path in (".", *directories, *manifest.files):
        with suppress(FileNotFoundError):
            shutil.copymode(f"{frozen}/{path}", f"{directory}/{path}")
    stamps = {}
    for output in inherited:
        if output.path not in manifest.files:
            stamps[output.path] = _inherit(output.source, f"{directory}/{output.path}")
    if task.commit is not None:
        add_git_directory(directory, task.project, task.commit, manifest, source=frozen)
    taken = take_predecessors_outputs(directory, manifest, paired_sweeps(frozen, task.after_each))
    write_manifest(directory, manifest._replace(inherited=stamps))
    return taken


def _is_link_inside(frozen: str, path: str, target: str) -> bool:
    is_link = not path.startswith("../") and os.path.islink(f"{frozen}/{path}")
    return is_link and os.readlink(f"{frozen}/{path}") == target


def _inherit(source: str, target: str) -> str:
    os.makedirs(os.path.dirname(target), exist_ok=True)
    if os.path.islink(source):
        os.symlink(os.readlink(source), target)
    else:
        copy_file(source, target)
    return stamp_of(os.lstat(target))


def _restore(task: TaskDirectory) -> None:
    frozen = frozen_directory(task.directory)
    directory = task.directory
    partial = f"{directory}/{OWN_DIRECTORY}/partial"
    for path in removed_files(directory):
        os.makedirs(os.path.dirname(f"{directory}/{path}"), exist_ok=True)
        with suppress(FileNotFoundError):
            os.unlink(partial)
        copy_file(f"{frozen}/{path}", partial)
        os.rename(partial, f"{directory}/{path}")
    if task.commit is not None and not os.path.lexists(f"{directory}/.git"):
        shutil.rmtree(f"{directory}/{OWN_DIRECTORY}/git", ignore_errors=True)
        add_git_directory(directory, task.project, task.commit, read_manifest(directory), source=frozen)
    with suppress(FileNotFoundError):
        os.unlink(f"{directory}/{REMOVED_PATH}")


def _unchanged(directory: str, manifest: Manifest, filled_at_ns: int) -> Iterator[str]:
    """Yield the copies of which the frozen snapshot still has the original."""
    frozen = frozen_directory(directory)
    real = os.path.realpath(directory)
    # A result such as out/best.pt may be a link to one of the copies.
    links = [each.source for each in written_in(directory) if os.path.islink(each.source)]
    needed = {os.path.relpath(os.path.realpath(link), real) for link in links}
    for path, stamp in {**manifest.files, **manifest.inherited}.items():
        whole_path = f"{real}/{path}"
        # The task may have replaced a directory by a link to the project's own.
        if os.path.realpath(whole_path) != whole_path or not needed.isdisjoint((*parents_of(path), path)):
            continue
        with suppress(FileNotFoundError, NotADirectoryError):
            found = os.lstat(whole_path)
            # Unlike the stamp, ctime also reveals `cp -p`.
            is_untouched = stamp_of(found) == stamp and found.st_ctime_ns <= filled_at_ns
            if is_untouched and stamp_of(os.lstat(f"{frozen}/{path}")) == stamp:
                yield path


def _list_as_removed(directory: str, paths: list[str]) -> None:
    with open(f"{directory}/{REMOVED_PATH}.new", "w") as file:
        json.dump(paths, file)
        file.flush()
        os.fsync(file.fileno())
    os.replace(f"{directory}/{REMOVED_PATH}.new", f"{directory}/{REMOVED_PATH}")

"""Find the files of a snapshot that are not its job's results, and delete the others. Blocks, and raises OSError.

For example, MLflow stores the first job's directory as the place for all artifacts, so later jobs write there. If they
do so through a declared link, that link must outlast the snapshot. Otherwise their files must.
"""

import filecmp
import os
import re
import sys
from collections.abc import Collection, Iterator
from contextlib import suppress
from glob import escape, glob
from operator import attrgetter
from pathlib import Path

from gpulayer.files.jobs.project import is_among_outputs
from gpulayer.files.snapshots.frozen_code import is_result
from gpulayer.files.snapshots.git_directory import remove_repository_links
from gpulayer.files.snapshots.making import is_snapshot, remove_snapshot
from gpulayer.files.snapshots.manifest import MANIFEST_PATH, Manifest, has_stamp, read_manifest, stamp_of
from gpulayer.files.snapshots.outputs import written_in
from gpulayer.files.snapshots.received import received_in
from gpulayer.files.transfers.environments import is_environment
from gpulayer.model.jobs.run.code import OWN_DIRECTORY, is_source
from gpulayer.model.jobs.run.snapshot_paths import PRUNED_PATH, TASK_PREFIX, project_around, run_directory

_NOT_WORK = (OWN_DIRECTORY, ".git", "__pycache__")
_CONFIGURATION_SUFFIXES = (".yaml", ".yml", ".toml", ".cfg", ".ini", ".gin")
_PACKAGES = re.compile(r"(^|/)(site-packages|node_modules)/")


def edited_sources(snapshot: str) -> list[str]:
    """Return the source files that were changed or added in a snapshot, unless the project has the same by now."""
    manifest = read_manifest(snapshot)
    edited = [path for path in _code_of(manifest) if not has_stamp(f"{snapshot}/{path}", manifest.files[path])]
    for path in _written_paths(snapshot):
        is_new = path not in manifest.files and not is_among_outputs(path, tuple(manifest.outputs))
        # Trainings save their configurations all over, and tools fill hidden directories.
        if is_new and not path.endswith(_CONFIGURATION_SUFFIXES) and "/." not in f"/{path}":
            edited.append(path)
    sources = (path for path in edited if is_source(path) or path.endswith(".ipynb"))
    return sorted(path for path in sources if _is_only_in(snapshot, path))


def own_files(snapshot: str) -> list[str]:
    """Return all files that were changed or added in a snapshot, unless the project has the same by now."""
    return sorted(path for path in _written_paths(snapshot) if _is_only_in(snapshot, path))


def _written_paths(snapshot: str) -> Iterator[str]:
    received = received_in(snapshot)
    for each in written_in(snapshot):
        is_received = received.writer_of(each.path, stamp_of(os.lstat(each.source))) is not None
        # uv, for example, installs an environment in the snapshot if the project has none.
        if not is_received and not _PACKAGES.search(each.path):
            yield each.path


def written_after(snapshot: str, end_utc: float) -> list[str]:
    """Return paths relative to the snapshot. Unlike mtime, ctime also reveals a file from `cp -p` or `mv`."""
    manifest = os.stat(f"{snapshot}/{MANIFEST_PATH}")
    has_all_ctimes_changed = manifest.st_mtime <= end_utc < manifest.st_ctime  # as by `chmod -R`
    time_of = attrgetter("st_mtime" if has_all_ctimes_changed else "st_ctime")
    files = _entries(run_directory(snapshot), skipped=_NOT_WORK)
    late = (each for each in files if each.is_file(follow_symlinks=False) and time_of(each.stat()) > end_utc)
    return sorted(os.path.relpath(each.path, snapshot) for each in late)


def remove_but_for_links(snapshot: str) -> None:
    if links := _declared_links(snapshot):
        _remove_others(snapshot, links, skipped=())
        remove_repository_links(snapshot)
    else:
        remove_snapshot(snapshot)


def files_to_leave(snapshot: str, spared: Collection[str]) -> set[str]:
    """Return whole paths. A job that stays listed keeps its code too, for `job diff` and for a rerun."""
    manifest = read_manifest(snapshot)
    own_links = (path for path in manifest.links if os.path.islink(f"{snapshot}/{path}"))
    paths = (*spared, *_code_of(manifest), *own_links, *manifest.directories)
    return _declared_links(snapshot) | {os.path.normpath(f"{snapshot}/{path}") for path in paths}


def remove_results(snapshot: str, left: Collection[str]) -> None:
    """`left` is from `files_to_leave`. The mark keeps a later job from taking the remains for the job's outputs."""
    mark = Path(run_directory(snapshot), PRUNED_PATH)
    mark.parent.mkdir(exist_ok=True)
    mark.touch()
    _remove_others(snapshot, left, skipped=(OWN_DIRECTORY, ".git"))


def remove_other_tasks(snapshot: str, kept: Collection[int], end_utc: float) -> None:
    """`snapshot` is the frozen one of a private sweep, which stays."""
    late = {os.path.normpath(f"{snapshot}/{path}") for path in written_after(snapshot, end_utc)}
    skipped = {os.path.basename(snapshot), *(f"{TASK_PREFIX}{task}" for task in kept)}
    marks = Path(snapshot, PRUNED_PATH)
    marks.mkdir(exist_ok=True)
    for name in set(glob(f"{TASK_PREFIX}*", root_dir=os.path.dirname(snapshot))) - skipped:
        (marks / name).touch()
    _remove_others(snapshot, _declared_links(snapshot) | late, skipped)


def has_only_links(snapshot: str) -> bool:
    """That is what a prune has left."""
    entries = _entries(run_directory(snapshot), skipped=())
    return all(each.is_symlink() or each.is_dir() for each in entries)


def _code_of(manifest: Manifest) -> list[str]:
    return [path for path in manifest.files.keys() - set(manifest.data) if not is_result(path, manifest)]


def _is_only_in(snapshot: str, path: str) -> bool:
    with suppress(OSError):
        return not filecmp.cmp(f"{snapshot}/{path}", f"{project_around(snapshot)}/{path}", shallow=False)
    return os.path.isfile(f"{snapshot}/{path}")


def _declared_links(snapshot: str) -> set[str]:
    manifest = read_manifest(snapshot)
    declared = [path for path, target in manifest.links.items() if os.path.isabs(target) and not is_environment(target)]
    tasks = glob(f"{escape(os.path.dirname(snapshot))}/{TASK_PREFIX}*") if manifest.role == "sweep" else []
    directories = (snapshot, *filter(is_snapshot, tasks))
    paths = (os.path.normpath(f"{directory}/{path}") for directory in directories for path in declared)
    return set(filter(os.path.islink, paths))


def _remove_others(snapshot: str, left: Collection[str], skipped: Collection[str]) -> None:
    """Each directory is opened without following a link, as in shutil.rmtree, because a job may have written here."""
    if sys.platform == "win32":  # it has no snapshots
        return
    run = run_directory(snapshot)
    for parent, directories, files, descriptor in os.fwalk(run, topdown=False):
        is_skipped = any(step in skipped for step in parent.removeprefix(run).split("/"))
        for name in () if is_skipped else (*files, *directories):
            path = f"{parent}/{name}"
            if name in skipped or path in left:
                continue
            if name in files or os.path.islink(path):
                os.unlink(name, dir_fd=descriptor)
            elif not os.listdir(path):
                os.rmdir(name, dir_fd=descriptor)


def _entries(directory: str, skipped: Collection[str]) -> Iterator[os.DirEntry[str]]:
    unvisited = [directory]
    while unvisited:
        with os.scandir(unvisited.pop()) as listing:
            entries = [entry for entry in listing if entry.name not in skipped]
        unvisited += [entry.path for entry in entries if entry.is_dir(follow_symlinks=False)]
        yield from entries

"""Send a path of an ended task as the task has left it, with the unchanged copies that have been removed since.

For example, task 2 has saved model/weights beside the tracked model/config.json. Whoever serves `grid.2:model` needs
both, and the second is now only in the frozen snapshot (task_directories.py).
"""

import os
import stat
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import closing

from gpulayer.files.jobs.project import parents_of
from gpulayer.files.snapshots.manifest import REMOVED_PATH, has_stamp, read_manifest, removed_files
from gpulayer.files.transfers.tree_copy import CopiedEntry, explained, is_excluded
from gpulayer.model.errors import Refused
from gpulayer.model.jobs.replicas.session import Frame, Kind
from gpulayer.model.jobs.run.code import RUNS_DIRECTORY
from gpulayer.model.jobs.run.snapshot_paths import frozen_directory, project_around

_FramesOf = Callable[[str, str], Generator[Frame]]


def whole_frames(frames_of: _FramesOf, source: str, name: str, exclude: Sequence[str]) -> Generator[Frame]:
    """`frames_of` takes a real path, and the name under which it arrives. Any other source is sent as it is."""
    if (directory := _thinned_directory_of(source)) is None:
        yield from frames_of(source, name)
        return
    with explained("read", source):
        removed = [f"{directory}/{path}" for path in removed_files(directory)]
        wanted = [path for path in removed if f"{path}/".startswith(f"{source}/")]
        original = _origin_of(directory, wanted, source, exclude) + source.removeprefix(directory)
    below = [path.removeprefix(f"{source}/") for path in removed if path.startswith(f"{source}/")]
    if not below or os.path.isfile(source):
        yield from frames_of(original if source in removed else source, name)
        return

    if os.path.exists(source):
        yield from _without_end(frames_of(source, name))
    else:
        yield _directory_frame(original, name)
    sent: set[str] = set()
    for path in sorted(below):
        parents = parents_of(path)
        if any(is_excluded(each, exclude) for each in (*parents, path)):
            continue
        for parent in parents:
            if parent not in sent and not os.path.exists(f"{source}/{parent}"):
                yield _directory_frame(f"{original}/{parent}", f"{name}/{parent}")
        sent.update(parents)
        yield from _without_end(frames_of(f"{original}/{path}", f"{name}/{path}"))
    yield Frame(Kind.EOF)


def _origin_of(directory: str, wanted: Sequence[str], source: str, exclude: Sequence[str]) -> str:
    """Return where the removed files are. For an agent's trial, that is the project (spare_weights.py)."""
    manifest = read_manifest(directory)
    if manifest.role == "task":
        return frozen_directory(directory)
    project = project_around(directory)
    for whole_path in wanted:
        path = os.path.relpath(whole_path, directory)
        below = os.path.relpath(whole_path, source)
        is_sent = not any(is_excluded(each, exclude) for each in (*parents_of(below), below))
        if is_sent and not has_stamp(f"{project}/{path}", manifest.files.get(path, "")):
            message = f"{path!r} was an unchanged copy of the project's file, which has changed since"
            raise Refused(message, hint="name only what the job has written, or leave that file out with --exclude")
    return project


def _thinned_directory_of(path: str) -> str | None:
    while f"/{RUNS_DIRECTORY}/" in path:
        if os.path.isfile(f"{path}/{REMOVED_PATH}"):
            return path
        path = os.path.dirname(path)
    return None


def _without_end(frames: Generator[Frame]) -> Iterator[Frame]:
    with closing(frames):
        yield from (frame for frame in frames if frame.kind != Kind.EOF)


def _directory_frame(original: str, sent_as: str) -> Frame:
    with explained("read", original):
        found = os.stat(original)
    return CopiedEntry(sent_as, "directory", 0, stat.S_IMODE(found.st_mode), found.st_mtime_ns, "").frame()

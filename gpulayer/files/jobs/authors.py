"""Tell the node that stores JOB:PATH as weights which of those files the job has written itself. Blocks.

A snapshot has records of its copies and of what it has received. Elsewhere only the times tell, and they name no job.
"""

import json
import os
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import islice

import msgspec

from gpulayer.files.jobs.result_paths import ResultPath
from gpulayer.files.snapshots.manifest import read_manifest, removed_files, stamp_of
from gpulayer.files.snapshots.plan import WEIGHTS_SUFFIXES
from gpulayer.files.snapshots.received import received_in
from gpulayer.model.jobs.files.weight_sources import UNKNOWN_WRITER, Authors, Writer, is_model_file
from gpulayer.model.jobs.replicas.session import Frame, Kind, warning_in
from gpulayer.model.jobs.run.job_end import FILE_CLOCK_SECONDS, JobEnd
from gpulayer.model.jobs.run.snapshot_paths import frozen_directory

_FILES_MAX = 100_000
# Two lists of this many paths fit into a frame.
_LISTED_MAX = 400
_PATH_BYTES_MAX = 250
# The size and the writer of each file, by its path below the source. The job's own files have no writer.
_Files = dict[str, tuple[int, Writer | None]]


def with_authors(frames: Iterable[Frame], end: JobEnd | None, source: ResultPath) -> Iterator[Frame]:
    """Add them to the tree's EOF frame, if the reader has asked."""
    for frame in frames:
        if frame.kind == Kind.EOF and end is not None and end.is_read_as_weights:
            authors = msgspec.to_builtins(_authors_of(end, source))
            yield Frame.of(Kind.EOF, {"warning": warning_in(frame), "authors": authors})
        else:
            yield frame


def _authors_of(end: JobEnd, source: ResultPath) -> Authors:
    files: _Files = {}
    with suppress(OSError):  # the job may have damaged its manifest
        if end.snapshot is not None and not source.is_linked:
            files = _by_records(os.path.realpath(end.snapshot), source.real_path)
        elif end.task is not None:
            files = _by_times(end.task.from_utc, source.real_path)
    if not files:
        return Authors()
    telling = max(files, key=lambda path: (_is_final_model(path), files[path][0]))
    listed = [path for path in files if len(json.dumps(path)) <= _PATH_BYTES_MAX]
    listed.sort(key=lambda path: (path.count("/"), path))
    weights = [path for path in listed if is_model_file(path) or path.endswith(WEIGHTS_SUFFIXES)]
    own = [path for path in weights if files[path][1] is None]
    received = [path for path in weights if files[path][1] is not None and is_model_file(path)]
    return Authors(tuple(own[:_LISTED_MAX]), tuple(received[:_LISTED_MAX]), files[telling][1])


def _by_records(snapshot: str, top: str) -> _Files:
    copies = read_manifest(snapshot).files
    received = received_in(snapshot)
    places = {path: path for path in _files_below(top)}
    places |= {f"{snapshot}/{path}": f"{frozen_directory(snapshot)}/{path}" for path in removed_files(snapshot)}
    files: _Files = {}
    for whole_path, place in places.items():
        if f"{whole_path}/".startswith(f"{top}/"):
            path = os.path.relpath(whole_path, snapshot)
            found = os.lstat(place)
            is_from_project = copies.get(path) == stamp_of(found)
            writer = UNKNOWN_WRITER if is_from_project else received.writer_of(path, stamp_of(found))
            files[_name_below(top, whole_path)] = found.st_size, writer
    return files


def _by_times(started_at_utc: float, top: str) -> _Files:
    files: _Files = {}
    for path in _files_below(top):
        found = os.lstat(path)
        # Unlike the time of modification, ctime also reveals `mv` and `cp -p`.
        is_older = found.st_ctime < started_at_utc - FILE_CLOCK_SECONDS
        files[_name_below(top, path)] = found.st_size, UNKNOWN_WRITER if is_older else None
    # Without an older final model, older checkpoints may be those from which this very training has resumed.
    has_older_model = any(_is_final_model(path) and writer is not None for path, (_, writer) in files.items())
    return files if has_older_model else {}


def _files_below(top: str) -> Iterator[str]:
    below = (f"{parent}/{name}" for parent, _, names in os.walk(top) for name in names)
    return islice([top] if os.path.isfile(top) else below, _FILES_MAX)


def _name_below(top: str, path: str) -> str:
    return os.path.basename(path) if path == top else path.removeprefix(f"{top}/")


def _is_final_model(path: str) -> bool:
    return "/" not in path and is_model_file(path)

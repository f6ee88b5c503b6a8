"""Notice the files of a copy that have changed since their job has ended. It reads only the frames of the copy.

The sender checks each file before its first byte. The warning is the payload of the tree's EOF frame, which releases
before 0.7.0 ignore.
"""

from __future__ import annotations

import posixpath
import shlex
from collections.abc import Iterable, Iterator

from gpulayer.files.transfers.tree_copy import CopiedEntry
from gpulayer.model.errors import Refused
from gpulayer.model.jobs.code import changed_text
from gpulayer.model.jobs.job_end import JobEnd
from gpulayer.model.jobs.session import Frame, Kind

_NAMES_SHOWN_MAX = 5


def checked(frames: Iterable[Frame], end: JobEnd | None, root: str, path: str) -> Iterator[Frame]:
    """Pass on the tree of `path` in the directory `root`. Raises Refused for a file of an unrelated job."""
    if end is None:
        yield from frames
        return
    changed = []
    count = 0
    for frame in frames:
        if frame.kind == Kind.ENTRY and _has_changed(entry := CopiedEntry.of(frame), end):
            name = posixpath.normpath(posixpath.join(path, entry.path.partition("/")[2]))
            _refuse_if_unrelated(entry, end, root, name)
            count += 1
            if count <= _NAMES_SHOWN_MAX:
                changed.append(name)
        if frame.kind == Kind.EOF and changed:
            more = f" and {count - len(changed)} more" if count > len(changed) else ""
            text = f"files have changed since the job {end.name} has ended: {changed_text(changed)}{more}"
            yield Frame.of(Kind.EOF, {"warning": text})
        else:
            yield frame


def _has_changed(entry: CopiedEntry, end: JobEnd) -> bool:
    # Unlike the time of modification, ctime also reveals `mv` and `cp -p`. Only a file's entry has it.
    at_utc = max(entry.ctime_ns, entry.mtime_ns if entry.type == "link" else 0) / 1e9
    return at_utc > end.at_utc and not any(rerun.covers(at_utc) for rerun in end.reruns)


def _refuse_if_unrelated(entry: CopiedEntry, end: JobEnd, root: str, name: str) -> None:
    # A chmod or a new hard link changes ctime too, so that alone is no reason to refuse.
    written_at_utc = entry.mtime_ns / 1e9
    visit = next((each for each in end.unrelated if each.covers(written_at_utc)), None)
    if visit is not None and written_at_utc > end.at_utc:
        message = (
            f"{changed_text([name])} was written after the job {end.name} had ended, "
            f"while the job {visit.name} ran in the same directory; "
            # A job that fails for its inputs shows no hint, and must not show the directory to other owners.
            "name only the files that you need, or read this one directly from that directory"
        )
        hint = (
            f"to take it anyway, use {posixpath.join(root, name)}; "
            f"to copy the rest, add --exclude {shlex.quote(posixpath.basename(name))}; "
            "`gpulayer run --snapshot` keeps the outputs of jobs apart"
        )
        raise Refused(message, hint=hint)

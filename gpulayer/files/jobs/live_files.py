"""Tell a user who copies from a running service that its files have changed meanwhile, and how to save them.

`job cp` reads one file after another. For example, it may get a database from before a commit, and the journal from
after it. Each file is as it was sent, and yet the copy is corrupt. So every file is checked again at the end.
"""

import os
from collections.abc import Iterable, Iterator

from gpulayer.files.transfers.tree_copy import ChangedMeanwhile, CopiedEntry
from gpulayer.model.errors import Refused
from gpulayer.model.jobs.replicas.session import Frame, Kind
from gpulayer.model.jobs.run.code import changed_text

FILES_CHECKED_MAX = 100_000
_NAMES_SHOWN_MAX = 5


def watched(frames: Iterable[Frame], real_path: str, replica: str) -> Iterator[Frame]:
    """Pass on the tree at `real_path`. `replica` is a name such as db.0."""
    advice = f"for a copy of one moment, run gpulayer job files {replica} --save FILE"
    sent: dict[str, tuple[int, int]] = {}
    try:
        for frame in frames:
            if frame.kind == Kind.ENTRY and len(sent) < FILES_CHECKED_MAX:
                entry = CopiedEntry.of(frame)
                if entry.type == "file":
                    sent[entry.path.partition("/")[2]] = (entry.size, entry.mtime_ns)
            if frame.kind == Kind.EOF and (names := _changed(real_path, sent)):
                more = f" and {len(names) - _NAMES_SHOWN_MAX} more" if names[_NAMES_SHOWN_MAX:] else ""
                shown = changed_text(names[:_NAMES_SHOWN_MAX]) + more
                text = f"the copy may be inconsistent, because files have changed meanwhile: {shown}"
                yield Frame.of(Kind.EOF, {"warning": f"{text}; {advice}"})
            else:
                yield frame
    except ChangedMeanwhile as error:
        raise Refused(error.message, hint=advice) from error


def _changed(top: str, sent: dict[str, tuple[int, int]]) -> list[str]:
    names = []
    for below, stamp in sent.items():
        try:
            found = os.lstat(f"{top}/{below}" if below else top)
            is_same = (found.st_size, found.st_mtime_ns) == stamp
        except OSError:
            is_same = False
        if not is_same:
            names.append(below or os.path.basename(top))
    return names

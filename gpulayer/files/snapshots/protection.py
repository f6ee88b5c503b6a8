"""Turn some of the links that plan.py has guessed into copies, so that a job cannot overwrite the originals."""

from __future__ import annotations

import os
import re
import stat
from contextlib import suppress

from gpulayer.files.jobs.project import DATABASE_SUFFIXES
from gpulayer.files.snapshots.plan import (
    COPIED_BYTES_MAX,
    ENTRIES_MAX,
    LARGE_BYTES,
    WEIGHTS_SUFFIXES,
    Plan,
    is_setting,
)
from gpulayer.files.snapshots.whole_copy import WholeCopy, whole_copy

_WEIGHTS_DIRECTORY = re.compile(r"(.*/)?([^/]*[-_])?(models?|weights|ckpts?|checkpoints?|saves?|lightning_logs)/")


def copy_likely_outputs(root: str, plan: Plan, *, is_for_agent: bool) -> None:
    """Copy the linked weights that a trial may overwrite, such as an ignored best.pt, smallest first.

    An agent does not know which of the person's files matter. It gets copies of all small files too, and of the
    directories of weights that fit into what is left.
    """
    sizes = _sizes_of_likely_files(root, plan, is_for_agent=is_for_agent)
    left_bytes = COPIED_BYTES_MAX
    for path in sorted(sizes, key=lambda path: sizes[path]):
        if sizes[path] > left_bytes:
            break
        left_bytes -= sizes[path]
        del plan.links[path]
        plan.copies.append(path)
        if not is_setting(path):
            plan.data.append(path)
    if is_for_agent:
        _copy_directories_of_weights(root, plan, left_bytes)
    plan.shared = [path for path in plan.shared if path.removesuffix("/") in plan.links]
    plan.guessed_links = [path for path in plan.guessed_links if path.removesuffix("/") in plan.links]


def shared_weights(plan: Plan) -> list[str]:
    """Return the links through which a training might save. Only the user knows whether they are inputs instead."""
    links = plan.guessed_links
    return sorted(path for path in links if path.endswith(WEIGHTS_SUFFIXES) or _WEIGHTS_DIRECTORY.fullmatch(path))


def _sizes_of_likely_files(root: str, plan: Plan, *, is_for_agent: bool) -> dict[str, int]:
    sizes = {}
    for path in plan.guessed_links:
        with suppress(OSError):
            found = os.lstat(f"{root}/{path}")
            is_likely = path.endswith(WEIGHTS_SUFFIXES) or (is_for_agent and found.st_size < LARGE_BYTES)
            # A database is shared together with its journal.
            is_database = path.endswith((*DATABASE_SUFFIXES, "-wal", "-shm", "-journal"))
            if stat.S_ISREG(found.st_mode) and is_likely and not is_database and os.access(f"{root}/{path}", os.R_OK):
                sizes[path] = found.st_size
    return sizes


def _copy_directories_of_weights(root: str, plan: Plan, left_bytes: int) -> None:
    copies: list[WholeCopy] = []
    for marked_path in filter(_WEIGHTS_DIRECTORY.fullmatch, plan.guessed_links):
        path = marked_path.removesuffix("/")
        has_declared_part = any(link.startswith(marked_path) for link in plan.declared_links)
        if not has_declared_part and (copy := whole_copy(root, path, left_bytes, ENTRIES_MAX)):
            copies.append(copy)
    left_entries = ENTRIES_MAX
    for copy in sorted(copies, key=lambda copy: copy.size_bytes):
        if copy.size_bytes <= left_bytes and copy.entry_count <= left_entries:
            left_bytes -= copy.size_bytes
            left_entries -= copy.entry_count
            del plan.links[copy.path]
            copy.add_to(plan, root)

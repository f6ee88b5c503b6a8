"""Remove what this machine has of pruned jobs from `gpulayer run`: their variables, and with --free their snapshots.

The client does this and not a node, because these files belong to the user. Blocks.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from typing import TYPE_CHECKING

from gpulayer.model.errors import escaped

if TYPE_CHECKING:
    from gpulayer.wire.api.responses.job_actions import PrunedJobJson


def snapshots_of(jobs: Sequence[PrunedJobJson]) -> list[str]:
    return sorted({snapshot for job in jobs if (snapshot := job.get("snapshot"))})  # absent before 0.7.0


def clean_up(jobs: Sequence[PrunedJobJson], *, free: bool) -> dict[str, str | None]:
    """Return, for each snapshot that should be deleted, why it stays, or None."""
    if sys.platform == "linux":
        from gpulayer.client import recorded_variables

        recorded_variables.forget(job["id"] for job in jobs)
    inner_first = reversed(snapshots_of(jobs) if free else [])
    ids = {job["id"] for job in jobs}
    return {snapshot: _remove(snapshot, ids) for snapshot in inner_first}


def _remove(snapshot: str, pruned_ids: set[str]) -> str | None:
    if sys.platform != "linux" or not os.path.isdir(os.path.dirname(snapshot)):
        return "it is not on this machine"
    from gpulayer.files.snapshots.making import is_snapshot, recorded_jobs, remove_snapshot

    if not os.path.lexists(snapshot):
        return None
    if not is_snapshot(snapshot):
        return "it is no longer a snapshot"
    try:
        # A job's owner has named this path, and may be somebody else.
        if os.lstat(snapshot).st_uid != os.geteuid():
            return "it belongs to another account"
        if pruned_ids.isdisjoint(recorded_jobs(snapshot)):
            return "it was made for another job"
        remove_snapshot(snapshot)
    except OSError as error:
        return escaped(f"{error.strerror}: {error.filename}")
    return None

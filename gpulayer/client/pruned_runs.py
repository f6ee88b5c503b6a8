"""Remove what this machine has of pruned jobs from `gpulayer run`: their variables, and with --free their snapshots.

The client does this and not a node, because these files belong to the user. Blocks.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from typing import TYPE_CHECKING, NamedTuple

from gpulayer.model.errors import escaped
from gpulayer.model.jobs.snapshot_paths import run_directory

if TYPE_CHECKING:
    from gpulayer.wire.api.responses.job_actions import PrunedJobJson


class Removal(NamedTuple):
    obstacle: str | None = None
    """Why the snapshot stays."""
    bytes: int = 0
    is_fully_measured: bool = True


def snapshots_of(jobs: Sequence[PrunedJobJson]) -> list[str]:
    return sorted({snapshot for job in jobs if (snapshot := job.get("snapshot"))})  # absent before 0.7.0


def clean_up(jobs: Sequence[PrunedJobJson], *, free: bool, dry_run: bool) -> dict[str, Removal]:
    """Return what has become of each snapshot that should be deleted, or what would. Add their sizes to `jobs`."""
    if sys.platform == "linux" and not dry_run:
        from gpulayer.client import recorded_variables

        recorded_variables.forget(job["id"] for job in jobs)
    inner_first = reversed(snapshots_of(jobs) if free else [])
    ids = {job["id"] for job in jobs}
    removals = {snapshot: _remove(snapshot, ids, dry_run=dry_run) for snapshot in inner_first}
    for job in jobs:
        removal = removals.get(job.get("snapshot") or "")
        if removal is not None and removal.obstacle is None:
            job["snapshot_bytes"] = removal.bytes
    return removals


def _remove(snapshot: str, pruned_ids: set[str], *, dry_run: bool) -> Removal:
    runs = os.path.dirname(run_directory(snapshot))
    if sys.platform != "linux" or not os.path.isdir(runs):
        return Removal("it is not on this machine")
    from gpulayer.files.snapshots.disk_use import disk_use
    from gpulayer.files.snapshots.making import remove_snapshot

    if not os.path.lexists(run_directory(snapshot)):
        return Removal()
    try:
        if (obstacle := _obstacle(snapshot, pruned_ids)) is not None:
            return Removal(escaped(obstacle))
        use = disk_use(snapshot)
        if not dry_run:
            remove_snapshot(snapshot)
    except OSError as error:
        return Removal(escaped(f"{error.strerror}: {error.filename}"))
    return Removal(bytes=use.bytes, is_fully_measured=use.is_complete)


def _obstacle(snapshot: str, pruned_ids: set[str]) -> str | None:
    """Return why a snapshot must stay. Raises OSError."""
    if sys.platform != "linux":
        return "it is not on this machine"
    from gpulayer.files.snapshots.environments import redirected_environments
    from gpulayer.files.snapshots.making import is_snapshot, recorded_jobs

    if not is_snapshot(snapshot):
        return "it is no longer a snapshot"
    # A job's owner has named this path, and may be somebody else.
    if os.lstat(snapshot).st_uid != os.geteuid():
        return "it belongs to another account"
    if pruned_ids.isdisjoint(recorded_jobs(snapshot)):
        return "it was made for another job"
    if redirected := redirected_environments(snapshot):
        return f"{redirected[0].text}; then delete the snapshot with rm -r"
    return None

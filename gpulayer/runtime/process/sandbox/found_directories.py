"""List the directories in which services have worked on this node, for a cluster that has been restored. Blocks."""

import os
from collections.abc import Container
from pathlib import Path

from gpulayer.model.ids import AttemptId, JobId, NodeId
from gpulayer.model.jobs.files.directories import Directory
from gpulayer.model.jobs.files.restores import FOUND_MAX, FoundDirectory
from gpulayer.runtime.process.sandbox.inherited_directories import holder_of, owner_of
from gpulayer.runtime.process.sandbox.placed_files import has_been_used, placed_bundle
from gpulayer.runtime.process.sandbox.sandboxes import Sandboxes, revision_in
from gpulayer.runtime.storage.own_files import has_been_ready

# Allows for a node whose clock is behind the cluster's.
CLOCK_SKEW_SECONDS = 300.0


def found_directories(
    sandboxes: Sandboxes, node: NodeId, jobs: Container[JobId], used_since_utc: float | None
) -> list[FoundDirectory]:
    """Return the directories of `jobs`, and then those in which any other service has had files since that time."""
    named = []
    others = []
    for _, attempt in sandboxes.listed():
        path = sandboxes.path(attempt)
        if attempt.replica.job in jobs:
            if _has_own_directory(path):
                named.append(attempt)
        elif used_since_utc is not None and has_been_ready(path) and _has_own_directory(path) and _has_files(path):
            is_running = any((sandboxes.path(each) / "shim.json").exists() for each in sandboxes.users_of(attempt))
            if is_running or sandboxes.ended_at_utc(attempt) >= used_since_utc - CLOCK_SKEW_SECONDS:
                others.append(attempt)
    named.sort(key=lambda each: -each.attempt)
    return [_described(sandboxes, node, each) for each in (*named, *sorted(others))[:FOUND_MAX]]


def _has_own_directory(sandbox: Path) -> bool:
    # The backup may be from before or after a resume.
    is_its_own = sandbox in (holder_of(sandbox), owner_of(sandbox))
    return is_its_own and os.path.isdir(sandbox / "work") and has_been_used(sandbox)


def _has_files(sandbox: Path) -> bool:
    """In any doubt, it has."""
    try:
        return bool(os.listdir(sandbox / "work"))
    except OSError:
        return True


def _described(sandboxes: Sandboxes, node: NodeId, attempt: AttemptId) -> FoundDirectory:
    path = sandboxes.path(attempt)
    bundle = placed_bundle(path)  # the backup may lack the revision that had it
    directory = Directory(node=node, attempt=attempt.attempt, revision=revision_in(path) or 1, bundle=bundle)
    users = [each for each in sandboxes.users_of(attempt) if each.replica == attempt.replica]
    return FoundDirectory(
        job=attempt.replica.job,
        job_name=str((sandboxes.read_attempt(attempt) or {}).get("job_name", attempt.replica.job)),
        replica=attempt.replica.index,
        directory=directory,
        last_attempt=users[-1].attempt,
    )

"""Find the ended jobs whose files `job prune --free` leaves, because they are another job's files too. Pure."""

from __future__ import annotations

import re
from collections.abc import Collection

from gpulayer.core.disk.pruning import EndedJob
from gpulayer.core.views.needed_files import SANDBOX_PATH, earlier_runs, paths_of
from gpulayer.core.views.snapshot_readers import snapshot_readers
from gpulayer.model.ids import JobId
from gpulayer.model.jobs.snapshot_names import tags_in
from gpulayer.model.state.cluster import ClusterState

_REUSED_PATH = re.compile(r"/sandboxes/reused/([a-z0-9-]+)")


def shared_files(state: ClusterState, candidates: Collection[EndedJob]) -> dict[JobId, str]:
    """Return the candidates whose files are also another job's, each with that job's name.

    Such files need not be needed (needed_files.py). But whoever deletes one job's files does not mean the other's.
    """
    by_id: dict[str, str] = {}
    by_reuse_key: dict[str, str] = {}
    pruned = {candidate.id for candidate in candidates}
    staying = {
        job.id for job in state.jobs.values() if job.results.is_kept or job.results.is_protected or job.id not in pruned
    }
    for job in state.jobs.values():
        paths = paths_of(job)
        ids = SANDBOX_PATH.findall(paths)
        keys = _REUSED_PATH.findall(paths)
        # An ended job whose --workdir is in a sandbox stays listed too, because nothing else records that directory.
        if job.is_live or ids or keys:
            ids.append(job.id)
        if job.id in staying and job.spec.reuse is not None:
            keys.append(job.spec.reuse)
        by_id.update(dict.fromkeys(ids, job.name))
        by_reuse_key.update(dict.fromkeys(keys, job.name))

    names = {candidate.name for candidate in candidates}
    namesakes = [job.id for job in state.jobs.values() if job.name in names and (job.id in by_id or job.id in staying)]
    for id, runs in earlier_runs(state, namesakes).items():
        for run in runs:
            by_id.setdefault(run, state.jobs[id].name)

    readers = snapshot_readers(state) if any(candidate.snapshot for candidate in candidates) else {}
    for candidate in candidates:
        tags = tags_in(candidate.snapshot or "")
        if tags and tags[-1] in readers:
            by_id.setdefault(candidate.id, readers[tags[-1]])

    found = {}
    for candidate in candidates:
        if other := by_id.get(candidate.id) or by_reuse_key.get(candidate.reuse or ""):
            found[candidate.id] = other
    return found

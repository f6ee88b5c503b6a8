"""Find the ended jobs whose files `job prune --free` leaves, because they are another job's files too. Pure.

A *candidate* is an ended job whose files the user wants to delete. Another job *shares* them in four ways:

    path       it names the candidate's sandbox, as in `--workdir .../j-a1b2.0`
    reuse      it has the same `--reuse` key, and so the same directory
    rerun      it has rerun a part of the candidate's tasks, so the candidate has the rest of its results
    snapshot   it reads the candidate's snapshot of the code

Such files need not be needed (needed_files.py). But a user who deletes one job's files does not mean the other's.
"""

import re
from collections.abc import Collection, Iterator

from gpulayer.core.disk.pruning import EndedJob
from gpulayer.core.views.needed_files import SANDBOX_PATH, earlier_runs, paths_of
from gpulayer.core.views.snapshot_readers import snapshot_readers
from gpulayer.model.ids import JobId
from gpulayer.model.jobs.run.snapshot_names import tags_in
from gpulayer.model.state.cluster import ClusterState, Job

_REUSED_PATH = re.compile(r"/sandboxes/reused/([a-z0-9-]+)")


def shared_files(state: ClusterState, candidates: Collection[EndedJob]) -> dict[JobId, str]:
    """Return the candidates whose files are also another job's, each with that job's name."""
    staying = _staying(state, candidates)
    by_id, by_reuse_key = _by_path_and_reuse(state, staying)
    for id, name in _by_rerun(state, candidates, staying | by_id.keys()):
        by_id.setdefault(id, name)
    for id, name in _by_snapshot(state, candidates):
        by_id.setdefault(id, name)

    found = {}
    for candidate in candidates:
        if other := by_id.get(candidate.id) or by_reuse_key.get(candidate.reuse or ""):
            found[candidate.id] = other
    return found


def tasks_to_leave(state: ClusterState, sweep: Job) -> tuple[int, ...]:
    """Return the kept tasks, and those that a listed job follows. Empty if the sweep's files stay as a whole."""
    tasks = set(sweep.retention.kept_tasks)
    for other in state.jobs.values() if tasks else ():
        followed = other.spec.awaited_tasks_of(sweep.id)
        is_same_work = other is not sweep and (other.first_run or other.id) == (sweep.first_run or sweep.id)
        if is_same_work or (sweep.id in other.spec.dependencies and not followed):
            return ()
        tasks.update(followed)
    return tuple(sorted(tasks))


def _staying(state: ClusterState, candidates: Collection[EndedJob]) -> set[str]:
    """Return the jobs that the cluster still lists after the prune."""
    pruned = {candidate.id for candidate in candidates}
    return {
        job.id for job in state.jobs.values() if job.results.is_kept or job.results.is_protected or job.id not in pruned
    }


def _by_path_and_reuse(state: ClusterState, staying: set[str]) -> tuple[dict[str, str], dict[str, str]]:
    """Return the name of a job that uses each sandbox: by the id of the sandbox's job, and by its reuse key."""
    by_id: dict[str, str] = {}
    by_reuse_key: dict[str, str] = {}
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
    return by_id, by_reuse_key


def _by_rerun(state: ClusterState, candidates: Collection[EndedJob], remaining: set[str]) -> Iterator[tuple[str, str]]:
    # A rerun keeps the name, so other jobs need no search.
    names = {candidate.name for candidate in candidates}
    namesakes = [job.id for job in state.jobs.values() if job.name in names and job.id in remaining]
    for id, runs in earlier_runs(state, namesakes).items():
        for run in runs:
            yield run, state.jobs[id].name


def _by_snapshot(state: ClusterState, candidates: Collection[EndedJob]) -> Iterator[tuple[str, str]]:
    readers = snapshot_readers(state) if any(candidate.snapshot for candidate in candidates) else {}
    for candidate in candidates:
        tags = tags_in(candidate.snapshot or "")
        if tags and tags[-1] in readers:
            yield candidate.id, readers[tags[-1]]

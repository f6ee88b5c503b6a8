"""Translate a job's directory and command between a project, its snapshots and the directories of tasks. Pure.

.gpulayer/runs/train-20270301-091500-7f3a/           a snapshot, which is its own run directory

.gpulayer/runs/train-20270301-091500-7f3a/gpt/       a snapshot with the link ../datasets
.gpulayer/runs/train-20270301-091500-7f3a/datasets

.gpulayer/runs/grid-20270301-091500-7f3a/frozen/     the snapshot of a private sweep, in which nothing runs
.gpulayer/runs/grid-20270301-091500-7f3a/task-2/     the copy in which its task 2 works
"""

import posixpath

from msgspec.structs import replace

from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.run.code import OWN_DIRECTORY, RUNS_DIRECTORY

FROZEN_NAME = "frozen"
TASK_PREFIX = "task-"
# It marks a run directory whose outputs are deleted, although its job is still listed.
# In the frozen snapshot of a sweep, it is a directory with a mark for each deleted task, such as task-2.
PRUNED_PATH = f"{OWN_DIRECTORY}/pruned"


def run_directory(path: str) -> str:
    """Return the innermost directory of .gpulayer/runs/ that has this path. It is kept and removed as a whole."""
    project, runs, inside = path.rpartition(f"/{RUNS_DIRECTORY}/")
    return project + runs + inside.partition("/")[0] if runs else path


def project_around(snapshot: str) -> str:
    return snapshot.rpartition(f"/{RUNS_DIRECTORY}/")[0]


def task_directory(snapshot: str, index: int) -> str:
    """`snapshot` belongs to a private sweep, or to one of its tasks."""
    return f"{posixpath.dirname(snapshot)}/{TASK_PREFIX}{index}"


def frozen_directory(snapshot: str) -> str:
    """`snapshot` belongs to a private sweep, or to one of its tasks."""
    return f"{posixpath.dirname(snapshot)}/{FROZEN_NAME}"


def has_independent_tasks(spec: JobSpec) -> bool:
    """The ranks of a gang work together, whereas the tasks of a sweep know nothing of each other."""
    return spec.completions is not None or (spec.replicas > 1 and spec.nodes is None)


def is_same_project(one: JobSpec, other: JobSpec) -> bool:
    """Return whether two jobs from `gpulayer run` have the same project and the same account."""
    if one.code is None or other.code is None:
        return False
    return (one.code.project, one.requirements.user) == (other.code.project, other.requirements.user)


def divided_snapshot(spec: JobSpec) -> str | None:
    """Return the job's snapshot, if each task works in a copy of it."""
    snapshot = spec.snapshot
    return snapshot.directory if snapshot is not None and snapshot.has_task_directories else None


def workdir_of_task(workdir: str | None, divided: str | None, index: int) -> str | None:
    """`divided` is the result of `divided_snapshot`."""
    if workdir is None or divided is None:
        return workdir
    return workdir.replace(divided, task_directory(divided, index))


def of_task(spec: JobSpec, index: int) -> JobSpec:
    """Return the specification as one task sees it. It differs only in a private sweep."""
    if (divided := divided_snapshot(spec)) is None:
        return spec
    assert spec.origin is not None
    assert spec.code is not None
    assert spec.snapshot is not None
    directory = task_directory(divided, index)
    code = replace(spec.code, snapshot=replace(spec.snapshot, directory=directory))
    return replace(moved(spec, divided, directory), origin=replace(spec.origin, code=code))


def moved(spec: JobSpec, old: str, new: str) -> JobSpec:
    """`old` is a snapshot, whose name is unique, so it can be replaced wherever it stands."""
    argv = tuple(word.replace(old, new) for word in spec.argv)
    env = tuple((name, value.replace(old, new)) for name, value in spec.env)
    return replace(spec, argv=argv, env=env, workdir=spec.workdir and spec.workdir.replace(old, new))


def as_in_project(spec: JobSpec) -> JobSpec:
    """Return the directory and the command as their user has typed them."""
    if spec.code is None or spec.code.snapshot is None:
        return spec
    return moved(spec, spec.code.snapshot.directory, spec.code.project)

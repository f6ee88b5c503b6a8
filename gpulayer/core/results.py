"""Decide which attempt holds the result of each task of a batch job, across its reruns. Pure.

The replicated state says in which run a task succeeded, but keeps the node of only a few tasks. The nodes therefore
list their sandboxes, and `choose` matches the two.

For example, task 3 of a sweep has failed, and a rerun has repaired it. The *plan* has two *runs*: the rerun provides
task 3, and the first job all others. Each task's *source* is an attempt on a node. A task without one is a *gap*.

The API uses this to copy a job's results (api/transfers/result_gathering.py): `plan_of`, then `choose`, then `gaps_in`.
A *sandbox* is an attempt's directory on its node, and a node is *silent* if it has not listed its sandboxes. An earlier
array counts as a run of the same work if it has the same name, owner and command, and either the same code or code that
a later run has fixed (`_runs_of`). A job that is not an array has only one run.
"""

from collections import defaultdict
from collections.abc import Container, Iterable, Mapping, Sequence, Set
from typing import Literal

from msgspec import Struct
from msgspec.structs import replace

from gpulayer.model import ranges
from gpulayer.model.errors import Refused
from gpulayer.model.ids import AttemptId, JobId, NodeId, ReplicaId
from gpulayer.model.jobs.run.job_end import JobEnd, Span, Sweep
from gpulayer.model.jobs.run.snapshot_paths import as_in_project, divided_snapshot, workdir_of_task
from gpulayer.model.state.cluster import ClusterState, Job

RUNS_MAX = 1000


class Run(Struct, frozen=True, kw_only=True):
    """One job, with the tasks whose result it provides."""

    job: JobId
    workdir: str | None
    succeeded: ranges.Ranges
    placed: dict[int, tuple[int, NodeId]]
    """The last attempt and its node, where the state has them."""
    end: JobEnd | None = None
    """Set by core/job_ends.py, for a job with a workdir."""
    divided: str | None = None
    """Its snapshot, if each task has worked in a copy of that."""


class CollectionPlan(Struct, frozen=True, kw_only=True):
    name: str
    is_single: bool
    """The job has one replica, and is not an array."""
    runs: tuple[Run, ...]
    """Newest first."""
    unsuccessful: ranges.Ranges
    """The tasks that have succeeded in no run."""
    user: str | None = None
    """Set if only the sandboxes of this user may be read."""


class Kept(Struct, frozen=True, array_like=True):
    """A sandbox on a node."""

    job: JobId
    index: int
    attempt: int
    has_succeeded: bool


class Source(Struct, frozen=True):
    attempt: AttemptId
    node: NodeId
    workdir: str | None


class Gap(Struct, frozen=True):
    """Tasks whose results cannot be copied, for one cause."""

    indices: list[int]
    problem: str
    code: Literal["unsuccessful", "unreachable", "expired"]


class Times(Struct, frozen=True):
    """What one node knows about the tasks of one job."""

    spans: tuple[Span, ...]
    last_files: bytes
    """The record of the task that has ended last there."""


def plan_of(state: ClusterState, job: Job) -> CollectionPlan:
    """Return the results of `job`, completed by earlier runs of the same work. Raises Refused."""
    if job.spec.kind != "batch":
        raise Refused(f"{job.name} is a service, so it has no results", hint=f"copy from one replica: {job.name}.0")
    jobs = _runs_of(state, job)
    left = set(range(job.spec.replicas) if job.tasks is None else ())
    for each in jobs:  # --indices adds to the array before it, whereas a whole array defines the tasks again
        left.update(ranges.members(each.spec.task_indices))
        if each.spec.indices is None:
            break
    runs = []
    for each in jobs:
        recorded = (*each.replicas, *(each.tasks.records if each.tasks else ()))
        succeeded = {one.index for one in recorded if one.outcome is not None and one.outcome.result == "succeeded"}
        succeeded = left & succeeded.union(ranges.members(each.tasks.succeeded if each.tasks else ()))
        left -= succeeded
        placed = {one.index: (one.shown_attempt, one.last_node) for one in recorded if one.last_node}
        workdir = each.spec.workdir if each.spec.image is None else None
        if succeeded or each is job:
            run = Run(job=each.id, workdir=workdir, succeeded=ranges.of(succeeded), placed=placed)
            runs.append(replace(run, divided=divided_snapshot(each.spec)))
    is_single = job.tasks is None and job.spec.replicas == 1
    return CollectionPlan(name=job.name, is_single=is_single, runs=tuple(runs), unsuccessful=ranges.of(left))


def _runs_of(state: ClusterState, job: Job) -> list[Job]:
    """Return the job and its earlier runs, newest first.

    Other code is other work, unless it is a fix: it has run none of the tasks that had succeeded with the earlier code.
    """
    earlier = [each for each in state.jobs.values() if _has_same_command(each, job)]
    earlier.sort(key=lambda each: -each.submitted_at_index)
    earlier = earlier[: RUNS_MAX - 1]
    runs = [job]
    for place, other in enumerate(earlier):
        latest = runs[-1]
        is_same_work = _has_same_code(other, latest)
        if is_same_work or (
            _is_fix_of(latest, other) and not any(_has_same_code(each, latest) for each in earlier[place:])
        ):
            runs.append(other)
    return runs


def _has_same_command(other: Job, job: Job) -> bool:
    """Return whether `other` is an earlier array with the same name, owner, account and command."""
    is_alike = other.name == job.name and None not in (other.tasks, job.tasks)
    if not is_alike or other.submitted_at_index >= job.submitted_at_index:
        return False
    # A person may complete their agent's sweep with `job rerun`. Any other sweep of an agent is its own work.
    is_rerun = job.first_run is not None and job.first_run == (other.first_run or other.id)
    completes_it = is_rerun and job.principal.owns(other.principal)
    if not (completes_it or job.principal.is_same(other.principal)):
        return False
    # A job that has recorded no variables may belong to any sweep.
    shells = {each.spec.code.variables for each in (other, job) if each.spec.code is not None} - {None}
    has_same_account = other.spec.requirements.user == job.spec.requirements.user
    return has_same_account and len(shells) < 2 and _command_of(other) == _command_of(job)


def _command_of(job: Job) -> tuple[object, ...]:
    in_project = as_in_project(job.spec)
    # sbatch keeps the tasks, the resources and the time limit in variables.
    env = [each for each in in_project.env if not each[0].startswith(("SLURM_", "GL_SBATCH_"))]
    return in_project.argv, env, in_project.workdir, job.spec.requirements.weights


def _has_same_code(other: Job, job: Job) -> bool:
    recorded = {each.spec.code.identity for each in (other, job) if each.spec.code is not None}
    return len(recorded) < 2 and _code_of(other) == _code_of(job)


def _code_of(job: Job) -> tuple[object, ...]:
    spec = job.spec
    return spec.bundle, spec.image, spec.setup, spec.inputs, dict(spec.env).get("GL_SBATCH_SCRIPT")


def _is_fix_of(job: Job, earlier: Job) -> bool:
    assert job.tasks is not None
    assert earlier.tasks is not None
    tasks = job.tasks
    running = ranges.of(each.index for each in job.replicas)
    own = ranges.joined((tasks.pending, tasks.succeeded, tasks.failed, tasks.cancelled, running))
    is_whole = job.spec.indices is None and own == job.spec.task_indices
    return not is_whole and ranges.without(own, earlier.tasks.succeeded) == own


def choose(plan: CollectionPlan, kept: Mapping[NodeId, Iterable[Kept]], *, any_outcome: bool) -> dict[int, Source]:
    """Return the source of each task that has one. With `any_outcome`, that may be the newest run's failed attempt."""
    runs = {run.job: run for run in plan.runs}
    chosen = dict[int, Source]()
    for node, sandboxes in kept.items():
        for each in sandboxes:
            run = runs[each.job]
            last = run.placed.get(each.index)
            if ranges.contains(run.succeeded, each.index):
                is_wanted = each.has_succeeded if last is None else last == (each.attempt, node)
            elif last is not None and each.attempt > last[0]:
                is_wanted = False  # it was stopped for the older run
            else:
                is_wanted = any_outcome and run is plan.runs[0] and ranges.contains(plan.unsuccessful, each.index)
            if is_wanted and (each.index not in chosen or chosen[each.index].attempt.attempt < each.attempt):
                workdir = workdir_of_task(run.workdir, run.divided, each.index)
                chosen[each.index] = Source(AttemptId(ReplicaId(each.job, each.index), each.attempt), node, workdir)
    return chosen


def gaps_in(plan: CollectionPlan, found: Set[int], silent: Mapping[NodeId, str], *, any_outcome: bool) -> list[Gap]:
    """Explain each task that is not `found`. `silent` has the problem of each node that has listed no sandboxes."""
    wanted = {index: run for run in plan.runs for index in ranges.members(run.succeeded)}
    if any_outcome:  # a failed task on a silent node is worth waiting for
        newest = plan.runs[0]
        wanted = {index: newest for index, (_, node) in newest.placed.items() if node in silent} | wanted
    unsuccessful = [index for index in ranges.members(plan.unsuccessful) if index not in found and index not in wanted]
    gaps = [Gap(unsuccessful, "no attempt has succeeded", "unsuccessful")] if unsuccessful else []

    by_causes = defaultdict(list)
    for index in sorted(wanted.keys() - found):
        last = wanted[index].placed.get(index)
        # If the state no longer has the task's node, any silent node may have its sandbox.
        causes = tuple(why for node, why in silent.items() if last is None or last[1] == node)
        by_causes[causes].append(index)
    for causes, indices in by_causes.items():
        problem = (
            f"no reachable node has the sandbox ({'; '.join(causes[:3]) or 'it has expired, or its host has left'})"
        )
        gaps.append(Gap(indices, problem, "unreachable" if causes else "expired"))
    return gaps


def with_tasks(runs: Sequence[Run], times: Mapping[NodeId, Mapping[JobId, Times]]) -> tuple[Run, ...]:
    """Add to each run's end when the tasks in its directory have run. `times` has the nodes that have responded."""
    ends = {}
    for workdir in {run.workdir for run in runs}:
        together = [run for run in runs if run.workdir == workdir]
        reports = [of_node[run.job] for run in together for of_node in times.values() if run.job in of_node]
        spans = sorted((span for each in reports for span in each.spans), key=lambda span: span.from_utc)
        sweep = Sweep(
            spans=tuple(spans),
            longest_seconds=max((span.until_utc - span.from_utc for span in spans), default=0.0),
            is_complete=all(_is_reported(run, spans, times) for run in together),
        )
        last = max(reports, key=lambda each: max((span.until_utc for span in each.spans), default=0.0), default=None)
        last_files = last.last_files if last is not None and sweep.is_complete else b""
        for run in together:
            if run.end is not None:
                of_tasks = sweep if run.end.has_independent_tasks else None
                ends[run.job] = replace(run.end, sweep=of_tasks, last_files=last_files)
    return tuple(replace(run, end=ends.get(run.job)) for run in runs)


def _is_reported(run: Run, spans: Sequence[Span], responded: Container[NodeId]) -> bool:
    """The state has every task that has succeeded, and the nodes of those that run or have ended lately."""
    has_succeeded_tasks = {span.task for span in spans}.issuperset(ranges.members(run.succeeded))
    return has_succeeded_tasks and all(node in responded for _, node in run.placed.values())

"""What the submitter of a new job should know, although nothing keeps the job from starting. Pure."""

from collections.abc import Callable, Iterator

from gpulayer.core.cluster.scheduling.gpu_budgets import describe, used_hours
from gpulayer.core.views.earlier_services import notes_on_earlier_files
from gpulayer.model.access.closed_services import can_filter
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.run.snapshot_paths import as_in_project
from gpulayer.model.scheduling.gpu_time import WARNING_SHARE
from gpulayer.model.state.cluster import ClusterState, Job

# A repeat is looked for among this many of the names NAME, NAME-2 and so on, so that a long queue costs nothing.
NAMES_SEARCHED = 8


def notes_on(state: ClusterState, job: Job, asked_name: str, cannot_start: Callable[[Job], bool]) -> Iterator[str]:
    if (twin := _earlier_twin(state, job, asked_name)) is not None:
        doing = "running" if twin.is_active else "queued"
        # The cluster does not know the variables of a shell, in which two such jobs may differ.
        condition = "if one is enough" if job.spec.origin is None else "unless their variables differ"
        # After a hint, such as to add --preemptible, the new job is the one that can start.
        now_borrows = job.spec.preemptible and not twin.spec.preemptible
        is_stuck = not twin.is_active and (now_borrows or cannot_start(twin)) and not cannot_start(job)
        undo = f"{condition}: gpulayer job cancel {twin.name if is_stuck else job.name}"
        yield f"the same command is still {doing} as {twin.name} ({twin.id}); {undo}"
    yield from notes_on_earlier_files(state, job)
    if job.spec.is_only_for_jobs:
        yield f"only your jobs with --uses {job.name} reach it"
        yield from _notes_on_other_accounts(state, job)
    for called in job.spec.used_models:
        model = state.jobs.get(called.job)
        if model is not None and model.agent is not None and not job.principal.is_same(model.principal):
            yield f"{called.name} is served by an agent, which may change or cancel it, and ends with the agent's token"
    if not job.spec.requirements.gpus_milli:
        return
    budget = state.low_budgets.get(job.owner)
    if budget is not None and not budget.is_spent:
        left = budget.hours - used_hours(state, job.owner, state.time_utc)
        yield f"{describe(job.owner, budget)}; {left:.4g} are left"
    agent = None if job.agent is None else state.agents.get(job.agent)
    if agent is not None and (most := agent.gpu_hours_max) is not None:
        used = agent.gpu_time.hours_at(state.time_utc)
        if used >= most * WARNING_SHARE:
            left = max(0.0, most - used)
            yield f"this token has {left:.4g} of {most:.10g} GPU-hours left; at 0, its jobs are stopped"


def _notes_on_other_accounts(state: ClusterState, job: Job) -> Iterator[str]:
    nodes = (node for node in state.nodes.values() if job.spec.may_run_on(node.name))
    if names := sorted(node.name for node in nodes if not can_filter(node)):
        yield f"give {job.name} a password: {names[0]} cannot filter ports, so any login or job there can also reach it"


def _earlier_twin(state: ClusterState, job: Job, asked_name: str) -> Job | None:
    """A caller whose first `submit` was ended by a time limit may not know that the job exists."""
    if job.spec.kind != "batch":
        return None
    own = 1 if job.name == asked_name else int(job.name.rpartition("-")[2])
    first = max(2, own - NAMES_SEARCHED // 2)
    for name in (asked_name, *(f"{asked_name}-{number}" for number in range(first, first + NAMES_SEARCHED))):
        for other in state.live_jobs_named(name):
            is_candidate = other.id != job.id and other.stopping is None and other.principal == job.principal
            if is_candidate and _work(other.spec) == _work(job.spec):
                return other
    return None


def _work(spec: JobSpec) -> tuple[object, ...]:
    typed = as_in_project(spec)
    code = None if spec.code is None else (spec.code.identity, spec.code.variables)
    inputs = (spec.bundle, spec.image, spec.requirements.weights, spec.dependencies, spec.uses)
    return typed.argv, typed.workdir, typed.env, spec.task_indices, code, inputs

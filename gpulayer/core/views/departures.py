"""List what the end of a person's access affects, and the GPUs that people without access still hold. Pure.

For example, alice has a notebook and the job `train`, each with a GPU. Before her end date, `departure_of` says that
the notebook will be parked and that `train` will go on. Afterwards, `train` is a problem until it ends.
"""

from collections.abc import Callable, Sequence

from gpulayer.core.cluster.access.person_access import serves_others, waits_for_owner
from gpulayer.core.views.problems import PROBLEMS_MAX
from gpulayer.model.access.logins import expiry_of, logins_by_name
from gpulayer.model.access.people import Departure
from gpulayer.model.access.standing import record_of, standing_of
from gpulayer.model.serving.notebooks import is_notebook, notebook_to_park, parking_hint, running_milli
from gpulayer.model.state.cluster import ClusterState, Job, Token
from gpulayer.model.state.problem import OWNER_LOCKED_OUT, Problem
from gpulayer.model.units import MILLI

_LOCKOUTS = {"removed": "was removed", "suspended": "is suspended", "ended": "is past their end date"}


def departure_of(state: ClusterState, name: str) -> Departure:
    """Sort a person's things by the rules that a removal and an end date apply."""
    notebook = notebook_to_park(state, name)
    parked = [] if notebook is None else [notebook.name]
    jobs = [job for job in _active_jobs(state) if job.owner == name and job.name not in parked]
    tokens = [each for each in state.tokens.values() if each.holder == name]
    return Departure(
        parked=parked,
        held=sorted(job.name for job in jobs if _is_held(job)),
        continuing=sorted(job.name for job in jobs if not _is_held(job)),
        tokens=sorted(each.id for each in tokens if each.role != "invoke"),
        keys=sorted(each.id for each in tokens if each.role == "invoke"),
        schedules=sorted(each.name for each in state.schedules.values() if each.owner == name),
    )


def _active_jobs(state: ClusterState) -> list[Job]:
    """Return the jobs that run or wait, without the stand-ins of models."""
    live = (job for job in state.live_jobs() if job.stopping is None and job.stands_in_for is None)
    return [job for job in live if not job.is_parked]


def _is_held(job: Job) -> bool:
    has_started = any(each.assignment for each in job.replicas)
    return waits_for_owner(job) and not has_started


def unattended_gpu_problems(
    state: ClusterState, now_utc: float, is_local_admin: Callable[[str], bool]
) -> list[Problem]:
    """List the jobs that hold GPUs, and whose owners can no longer sign in to stop them."""
    holders = [job for job in _active_jobs(state) if running_milli(job)]
    logins = logins_by_name(state) if holders else {}
    owners = {job.owner for job in holders}
    lockouts = {name: _lockout(state, name, logins.get(name, []), now_utc) for name in owners}
    found = [_problem(job, why) for job in holders if (why := lockouts[job.owner]) and not is_local_admin(job.owner)]
    return sorted(found, key=lambda problem: problem.text)[:PROBLEMS_MAX]


def _lockout(state: ClusterState, name: str, logins: Sequence[Token], now_utc: float) -> str | None:
    """Return why a person cannot sign in. Only the nodes know `user_group`, so having no login proves nothing."""
    if why := _LOCKOUTS.get(standing_of(state, name).state_at(now_utc)):
        return why
    # An admin usually has a daemon's socket too.
    if not logins or record_of(state, name).role is not None or any(each.role == "admin" for each in logins):
        return None
    expired_at_utc = expiry_of(logins[-1])
    has_got_in_since = state.last_changes.get(name, 0.0) > expired_at_utc
    return "has only an expired login" if expired_at_utc <= now_utc and not has_got_in_since else None


def _problem(job: Job, why: str) -> Problem:
    hint = f"to free its GPUs: gpulayer job cancel {job.id}"
    if is_notebook(job):
        hint = parking_hint(job)
    elif serves_others(job) and job.spec.models:
        hint = f"others may use it; to give it a new owner: gpulayer job give {job.id} OWNER"
    gpus = running_milli(job) / MILLI
    text = f"{job.name} holds {gpus:g} {'GPU' if gpus == 1 else 'GPUs'}, but {job.owner} {why}"
    return Problem(code=OWNER_LOCKED_OUT, text=text, hint=hint, job=job)

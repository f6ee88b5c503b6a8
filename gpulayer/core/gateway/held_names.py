"""Keep the clients of an ended service from reaching another owner's. Pure, and applied before the log.

For example, alice cancels her model `chat`. For 30 days, the ended job *holds* its model name, its URL and its relayed
port. Bob can use those names only for a private service, which no key of hers or of her colleagues opens.

The ended job is the only record, so pruning it or giving it away ends the hold. An admin's service is exempt.
"""

import math

from msgspec.structs import replace

from gpulayer.core.cluster.applied import error_of, free_name
from gpulayer.core.cluster.commands import SubmitJob
from gpulayer.core.cluster.gateway.exposure import exposure_conflict
from gpulayer.model.errors import Refused
from gpulayer.model.ids import JobId
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.state.cluster import ClusterState, Job

HELD_DAYS = 30


def holds_names(job: Job, now_utc: float) -> bool:
    """A live service counts too, because it may end between a check and its commit."""
    return job.spec.is_exposed and now_utc < _end_of(job) + HELD_DAYS * 86400


def clear_of_held_names(state: ClusterState, command: SubmitJob, now_utc: float) -> SubmitJob:
    """Return a submit that no other owner's client reaches. Raises Refused if it asks for such clients."""
    spec = command.spec
    if not _open_names(spec):
        return command
    holders = _holders(state, command.owner, spec, now_utc)
    if command.name_is_derived:
        taken = {*state.job_table.live_names, *(job.name for job in holders.values())}
        spec = spec.named(free_name(taken, spec.name))
    asks_for_others = spec.shared or spec.public or spec.expose_port is not None
    if not asks_for_others and holders.keys() & _open_names(spec):
        spec = replace(spec, private=True)
    check_names_are_free(state, command.job, command.owner, spec, now_utc)
    return replace(command, spec=spec)


def check_names_are_free(state: ClusterState, id: JobId, owner: str, spec: JobSpec, now_utc: float) -> None:
    """Raise Refused if `spec` would open a held name that the job `id` lacks so far. It need not exist yet."""
    had = _open_names(state.jobs[id].spec) if id in state.jobs else []
    wanted = [name for name in _open_names(spec) if name not in had]
    holders = _holders(state, owner, spec, now_utc) if wanted else {}
    for name in wanted:
        if (job := holders.get(name)) is None:
            continue
        if job.is_live and (conflict := exposure_conflict(state, id, spec)) is not None:
            raise error_of(conflict)
        message = f"{name} is held for {HELD_DAYS} days after the end of {job.owner}'s service {job.name}"
        hint = "choose another, or use --private, which an admin can undo"
        if not (job.spec.stateful or job.results.is_kept):  # a prune would leave it, or delete its files
            hint += f"; {job.owner} or an admin can free it with: gpulayer job prune {job.name} --owner {job.owner}"
        raise Refused(message, hint=hint, code="name_in_use")


def _holders(state: ClusterState, owner: str, spec: JobSpec, now_utc: float) -> dict[str, Job]:
    """Return the jobs of other owners that hold names against a service with this `spec`, by those names."""
    is_operator = spec.requirements.user is None
    if is_operator and not spec.requirements.avoids_root:  # an admin
        return {}
    holders: dict[str, Job] = {}
    for job in sorted((job for job in state.jobs.values() if holds_names(job, now_utc)), key=_strength_of_hold):
        holders |= dict.fromkeys(_names(job.spec), job)
    # The roles admin and submit count as one owner.
    return {
        name: job
        for name, job in holders.items()
        if job.owner != owner and not (is_operator and job.spec.requirements.user is None)
    }


def _strength_of_hold(job: Job) -> tuple[bool, float]:
    """The latest service wins. But anybody can have a private one, so that takes no name from an earlier service."""
    return (False, -_end_of(job)) if job.spec.private else (True, _end_of(job))


def _end_of(job: Job) -> float:
    return math.inf if job.ended_at_utc is None else job.ended_at_utc


def _open_names(spec: JobSpec) -> list[str]:
    return _names(spec) if spec.is_exposed and not spec.private else []


def _names(spec: JobSpec) -> list[str]:
    """Return what clients use to reach an exposed service, in the words of a message."""
    port = [] if spec.expose_port is None else [f"port {spec.expose_port}"]
    return [*(f"the model name {model}" for model in spec.models), f"the URL /s/{spec.name}/", *port]

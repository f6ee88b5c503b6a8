"""Define the result of applying a log entry, and the helpers that all commands share."""

from collections.abc import Collection, Iterator
from typing import TypeAlias

from msgspec import Struct

from gpulayer.core.cluster.commands import Placement
from gpulayer.model import history
from gpulayer.model.access.owners import share_names
from gpulayer.model.access.principal import submitter_of
from gpulayer.model.errors import BY_CODE, GpulayerError, InvalidRequest, NotFound, Refused
from gpulayer.model.ids import NAME_LENGTH_MAX, JobId, TokenId
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.state.event import Event


class Accepted(Struct, frozen=True, kw_only=True):
    """The command succeeded, or had no effect because it was applied before (`replayed`) or changes nothing."""

    job: JobId | None = None
    name: str = ""
    replayed: bool = False
    dropped: tuple[Placement, ...] = ()
    """For a plan: the placements that were no longer valid, and were requeued."""
    skipped: tuple[str, ...] = ()
    """For a partial restart: why each of the other replicas could not be restarted."""
    replicas: tuple[int, ...] = ()
    """For scaling: the replicas that were added or stopped."""


class Rejected(Struct, frozen=True, kw_only=True):
    """The command changed nothing. The fields are those of the user-facing error (model/errors.py)."""

    code: str
    message: str
    hint: str = ""
    field: str | None = None


Result: TypeAlias = Accepted | Rejected


class Applied(Struct, frozen=True, kw_only=True):
    """The state after an entry, with the entry's result and events."""

    state: ClusterState
    result: Result
    events: tuple[Event, ...] = ()


class NeedsUpgrade(Exception):
    """A rule has found that a voter of the previous release could not apply the command. `apply` then rejects it."""


def rejected(state: ClusterState, code: str, message: str, hint: str = "", *, field: str | None = None) -> Applied:
    return Applied(state=state, result=Rejected(code=code, message=message, hint=hint, field=field))


def error_of(rejected: Rejected) -> GpulayerError:
    kinds = {"not_found": NotFound, "invalid_request": InvalidRequest}
    kind = kinds.get(rejected.code, BY_CODE.get(rejected.code, Refused))
    return kind(rejected.message, hint=rejected.hint, code=rejected.code, field=rejected.field)


def event_of(
    state: ClusterState,
    kind: str,
    text: str,
    *,
    job: str = "",
    replica: int | None = None,
    node: str = "",
    data: tuple[tuple[str, str], ...] = (),
) -> Event:
    """Return a log event at the current cluster time. apply() assigns its sequence number."""
    return Event(
        source="log",
        # Recovery may reuse log indexes, so each generation has its own epoch.
        epoch=state.generation - 1,
        seq=0,
        at_utc=state.time_utc,
        kind=kind,
        job=job,
        replica=replica,
        node=node,
        text=text,
        data=data,
    )


def namesake_of(state: ClusterState, name: str, owner: str) -> Job | None:
    """Return the live job that keeps an owner from using a name for a service."""
    return next(_namesakes(state, name, owner), None)


def _namesakes(state: ClusterState, name: str, owner: str) -> Iterator[Job]:
    is_global = not history.gives_each_owner_its_names(state)
    for job in state.live_jobs_named(name):
        # A model that is being given away may yet return.
        if is_global or share_names(owner, job.owner) or share_names(owner, job.revisions.owner_after_rollback):
            yield job


def may_share_name(spec: JobSpec, agent: TokenId | None, other: Job) -> bool:
    """A person and each of their agents name their batch jobs independently. Keys and routes name a service."""
    return spec.kind == other.spec.kind == "batch" and agent != other.agent


def has_rights_over(wanted: JobSpec, other: JobSpec) -> bool:
    """Return whether a caller who asks for `wanted` may change `other`, and so can follow a hint to do that."""
    return submitter_of(wanted, owner="").may_change(submitter_of(other, owner=""))


def name_in_use(state: ClusterState, spec: JobSpec, owner: str, agent: TokenId | None = None) -> Rejected | None:
    """Return a rejection if the owner cannot have a job with this name."""
    namesake = next((job for job in _namesakes(state, spec.name, owner) if not may_share_name(spec, agent, job)), None)
    if namesake is None:
        return None
    user = namesake.spec.requirements.user
    if user is not None or not submitter_of(spec, owner, agent).may_change(namesake.principal):
        message = f"name {namesake.name} is already used by job {namesake.id} of {user or namesake.owner or 'nobody'}"
        hint = "choose another --name, or wait until that job has ended"
        return Rejected(code="refused", message=message, hint=hint, field="name")
    return Rejected(
        code="refused",
        field="name",
        message=f"name {namesake.name} is already used by job {namesake.id}",
        hint=f"choose another --name, or cancel that job first: gpulayer job cancel --wait 1m {namesake.id}"
        if namesake.stopping is None
        else f"that job is stopping: run gpulayer job wait {namesake.id} and resubmit, or choose another --name",
    )


def free_name(taken: Collection[str], wanted: str, *, first: int = 2) -> str:
    """Return `wanted`, with the lowest suffix (-2, -3, ...) from `first` on that makes it unique if it is taken."""
    name = wanted
    number = first - 1
    while name in taken:
        number += 1
        suffix = f"-{number}"
        name = wanted[: NAME_LENGTH_MAX - len(suffix)] + suffix
    return name

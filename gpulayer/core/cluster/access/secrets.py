"""Apply changes to secrets, and pin their versions in a job's revisions. Values are opaque here (decision 0046).

Invariant: every version that a revision of a live job pins is retained, until the secret is removed. A secret cannot be
removed while a revision that may still start a run refers to it.
"""

from collections.abc import Iterator, Mapping

from msgspec.structs import replace

from gpulayer.core.cluster.applied import Accepted, Applied, Rejected, event_of, rejected
from gpulayer.core.cluster.commands import RemoveSecret, SetSecret
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.secret import (
    CLUSTER_BYTES_MAX,
    OWNER_BYTES_MAX,
    PER_OWNER_MAX,
    AssignedSecret,
    Secret,
    SecretVersion,
    name_of,
)
from gpulayer.model.state.cluster import ClusterState, Job

_JOBS_NAMED_MAX = 5


def set_secret(state: ClusterState, command: SetSecret) -> Applied:
    """Add a version, and drop those of the owner's earlier versions that no live job pins."""
    owner = command.owner
    name = command.name
    own = dict(state.secrets.get(owner, {}))
    if (old := own.get(name)) is None and len(own) >= PER_OWNER_MAX:
        message = f"{owner} already has {PER_OWNER_MAX} secrets, which is the limit"
        return rejected(state, "refused", message, "remove one with gpulayer secret remove NAME")
    number = old.versions[-1].number + 1 if old is not None else 1
    new = SecretVersion(number=number, index=state.index, set_at_utc=state.time_utc, value=command.value)
    old = old or Secret(created_at_utc=state.time_utc, versions=())
    own[name] = replace(old, versions=(*old.versions, new))
    specs = (spec for job in _live_jobs(state, owner) for spec in (job.spec, *(past.spec for past in job.past)))
    pins = {index for spec in specs for _, index in spec.secret_pins}
    for key, secret in own.items():
        kept = (each for each in secret.versions[:-1] if each.index in pins)
        own[key] = replace(secret, versions=(*kept, secret.versions[-1]))
    secrets = {**state.secrets, owner: own}
    for whose, size, limit in (
        (owner, _size(own), OWNER_BYTES_MAX),
        ("the cluster", sum(map(_size, secrets.values())), CLUSTER_BYTES_MAX),
    ):
        if size > limit:
            message = f"the secrets of {whose} would exceed {limit // 2**20} MiB, including versions that jobs use"
            return rejected(state, "refused", message, "remove unused secrets; gpulayer secret list shows them")
    data = (("owner", owner), ("name", name), ("version", str(number)))
    event = event_of(state, "secret.set", f"secret {name} of {owner} set to version {number}", data=data)
    return Applied(state=replace(state, secrets=secrets), result=Accepted(name=name), events=(event,))


def remove_secret(state: ClusterState, command: RemoveSecret) -> Applied:
    owner = command.owner
    name = command.name
    own = dict(state.secrets.get(owner, {}))
    if own.pop(name, None) is None:
        return rejected(state, "not_found", f"{owner} has no secret {name}", "gpulayer secret list shows the names")
    if names := sorted(job.name for job, _ in uses(state, owner).get(name, ())):
        more = f" and {len(names) - _JOBS_NAMED_MAX} more" if len(names) > _JOBS_NAMED_MAX else ""
        return rejected(
            state,
            "refused",
            f"secret {name} is in use by {', '.join(names[:_JOBS_NAMED_MAX])}{more}",
            f"cancel each job, or update a service with gpulayer job update JOB --unset secret.{name}",
        )
    scheduled = (each for each in state.schedules.values() if name in map(name_of, each.spec.secrets))
    users = [f"schedule {each.name}" for each in scheduled if each.owner == owner]
    users += [
        f"notification {key}"
        for key, each in state.destinations.items()
        if each.owner == owner and name in each.secrets
    ]
    users += [
        f"route {route.name}"
        for route in state.routes.values()
        if any((each.secret_owner, each.secret) == (owner, name) for each in route.urls)
    ]
    if users:
        return rejected(state, "refused", f"secret {name} is in use by {min(users)}", "change or remove that first")
    secrets = {each: kept for each, kept in {**state.secrets, owner: own}.items() if kept}
    data = (("owner", owner), ("name", name))
    event = event_of(state, "secret.removed", f"secret {name} of {owner} removed", data=data)
    return Applied(state=replace(state, secrets=secrets), result=Accepted(name=name), events=(event,))


def uses(state: ClusterState, owner: str) -> dict[str, list[tuple[Job, int]]]:
    """Return, by secret, the live jobs that need it, each with the index of the oldest version that it needs."""
    found: dict[str, list[tuple[Job, int]]] = {}
    for job in _live_jobs(state, owner):
        revisions = {
            job.revision,
            *(instance.revision for each in job.replicas for instance in (*each.instances, *each.lost)),
        }
        if job.revisions.open_rollout is not None:
            revisions.update(job.revisions.open_rollout.other_revisions)
        revisions = {each for each in revisions if job.revisions.owner_of(each) == owner}
        pins = sorted({pin for revision in revisions for pin in job.spec_of(revision).secret_pins}, reverse=True)
        for name, index in dict(pins).items():
            found.setdefault(name, []).append((job, index))
    return found


def obstacle_to_secrets(state: ClusterState, owner: str, spec: JobSpec) -> Rejected | None:
    """Return why a job of this owner cannot have the secrets that `spec` names."""
    if spec.secrets and not owner:
        message = f"secret: {spec.name} was submitted before jobs had owners, so it cannot use secrets"
        return Rejected(code="refused", message=message, hint="cancel it and submit it again")
    for name in map(name_of, spec.secrets):
        if name not in state.secrets.get(owner, {}):
            hint = f"as {owner}, run gpulayer secret set {name}"
            return Rejected(
                code="not_found", message=f"secret: {owner} has no secret {name}", hint=hint, field="secrets"
            )
    return None


def pinned(state: ClusterState, owner: str, spec: JobSpec, kept: tuple[tuple[str, int], ...] = ()) -> JobSpec:
    """Pin each of the spec's secrets, which must exist: to its version in `kept`, or else to the current one."""
    pins = []
    for name in sorted(set(map(name_of, spec.secrets))):
        secret = state.secrets[owner][name]
        pins.append((name, (secret.version_at(dict(kept).get(name)) or secret.versions[-1]).index))
    return spec if tuple(pins) == spec.secret_pins else replace(spec, secret_pins=tuple(pins))


def assigned_secrets(state: ClusterState, job: Job, revision: int) -> tuple[AssignedSecret, ...]:
    """Return the values for the instances of one of the job's revisions."""
    found = []
    for name, index in job.spec_of(revision).secret_pins:
        secret = state.secrets.get(job.revisions.owner_of(revision), {}).get(name)
        if secret is not None and (version := secret.version_at(index)) is not None:
            found.append(AssignedSecret(name=name, value=version.value))
    return tuple(found)


def _live_jobs(state: ClusterState, owner: str) -> Iterator[Job]:
    """Return the live jobs of which any revision is the owner's."""
    return (job for job in state.live_jobs() if job.owner == owner or any(past.owner == owner for past in job.past))


def _size(secrets: Mapping[str, Secret]) -> int:
    return sum(version.size for secret in secrets.values() for version in secret.versions)

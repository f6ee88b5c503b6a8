"""Say what a host is to a job: its team's own, common, or another team's, where the job is a *guest*.

For example, the team vision owns gpu1, and bob is not a member. His job may start there only with --preemptible. Its
instance is then marked with `guest_of`, and any job of a member stops it. What he ran there before vision got the host
keeps what it held, and never gets more (core/cluster/scheduling/earlier_work.py).

The planner and apply() share these rules. core/placement/cluster/lending.py says when guests get their turn.
"""

from collections.abc import Collection
from enum import IntEnum

from msgspec.structs import replace

from gpulayer.model import history
from gpulayer.model.jobs.files.save_time import extra_seconds
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.replicas.replica import Assignment
from gpulayer.model.scheduling.kept_size import NOTHING, KeptSize
from gpulayer.model.scheduling.pool import may_preempt
from gpulayer.model.state.cluster import ClusterState, Job

GUEST_STOP_SECONDS_MAX = 900.0


class Tenure(IntEnum):
    """In the order in which work takes hosts."""

    OWN = 0
    COMMON = 1
    BORROWED = 2


def teams_of(state: ClusterState, owner: str) -> list[str]:
    return sorted(name for name, team in state.teams.items() if owner in team.members)


def hosts_of(state: ClusterState, team: str) -> list[str]:
    return sorted(name for name, host in state.team_hosts.items() if host.team == team)


def team_of_host(state: ClusterState, host: str) -> str:
    """Return the team that owns a host, or an empty string if the host is common."""
    owned = state.team_hosts.get(host)
    return "" if owned is None else owned.team


def own_hosts(state: ClusterState, owner: str) -> frozenset[str]:
    """Return the names of the hosts that an owner's teams own."""
    return frozenset(name for name, host in state.team_hosts.items() if owner in state.teams[host.team].members)


def tenure_of_owner(state: ClusterState, owner: str, host: str) -> Tenure:
    owned = state.team_hosts.get(host)
    if owned is None:
        return Tenure.COMMON
    return Tenure.OWN if owner in state.teams[owned.team].members else Tenure.BORROWED


def is_closed(state: ClusterState, owner: str, host: str) -> bool:
    """Return whether a host is that of a team without this owner."""
    return tenure_of_owner(state, owner, host) is Tenure.BORROWED


def tenure_of(state: ClusterState, job: Job, host: str) -> Tenure:
    """Return what a host is to the job's next instance. Within what a service keeps there, it is like a common one."""
    tenure = tenure_of_owner(state, job.owner, host)
    is_kept = tenure is Tenure.BORROWED and host in job.kept_hosts and _is_next_one_kept(state, job, host)
    return Tenure.COMMON if is_kept else tenure


def _is_next_one_kept(state: ClusterState, job: Job, host: str) -> bool:
    if not history.has_kept_sizes(state):
        return True
    total = KeptSize.needed_by(job.spec.requirements)
    for instance in (each for replica in job.replicas for each in replica.instances):
        node = state.nodes.get(instance.node)
        if node is not None and node.name == host and not (instance.withdrawn or instance.guest_of):
            total += KeptSize.held_by(instance)
    return not job.spec.preemptible and total.is_within(job.kept_sizes.get(host, NOTHING))


def other_teams_hosts(state: ClusterState, owner: str, kept: Collection[str] = ()) -> list[str]:
    """Return the names of the cluster's nodes on which an owner would be a guest, except the `kept` ones."""
    names = (node.name for node in state.nodes.values())
    return sorted(name for name in names if is_closed(state, owner, name) and name not in kept)


def may_sleep(spec: JobSpec) -> bool:
    return spec.min_replicas == 0 and not spec.stateful


def kept_hosts_for(state: ClusterState, job: Job, spec: JobSpec) -> tuple[str, ...]:
    """Return the other teams' hosts on which a service needs no --preemptible, if it has this specification.

    A model that has slept keeps nothing. It may still wake there as a guest, or it would never answer again.
    """
    if not job.kept_hosts or not history.has_kept_sizes(state) or may_sleep(spec):
        return job.kept_hosts
    needed = KeptSize.needed_by(spec.requirements)
    return tuple(host for host, size in job.kept_sizes.items() if needed.is_within(size))


def kept_hosts_of(state: ClusterState, spec: JobSpec, owner: str) -> tuple[str, ...]:
    """Return `kept_hosts_for` of the service that a specification updates, if any."""
    services = state.live_jobs_named(spec.name) if spec.kind == "service" else ()
    return next((kept_hosts_for(state, each, spec) for each in services if each.owner == owner), ())


def may_borrow(job: Job) -> bool:
    """Return whether a job can be a guest on some host. A stateful replica could not go elsewhere when stopped."""
    return job.spec.preemptible or (bool(job.kept_hosts) and not job.spec.stateful)


def is_barred(state: ClusterState, job: Job, host: str) -> bool:
    """Return whether the job's next instance would be a guest on a host, and may not be one there."""
    if job.spec.preemptible or tenure_of(state, job, host) is not Tenure.BORROWED:
        return False
    return not (may_borrow(job) and host in kept_hosts_for(state, job, job.spec))


def guest_of(state: ClusterState, job: Job, instance: Assignment) -> str:
    """Return the team whose guest an instance is. That ends when its owner joins, or the team gives the host up."""
    if not instance.guest_of:
        return ""
    host = state.nodes[instance.node].name
    is_still_guest = team_of_host(state, host) == instance.guest_of and is_closed(state, job.owner, host)
    is_kept = host in job.kept_hosts and not history.has_kept_sizes(state)
    return instance.guest_of if is_still_guest and not is_kept else ""


def reclaims(state: ClusterState, job: Job, other: Job, instance: Assignment) -> bool:
    """Return whether `job` is a member's, and may stop this instance of `other` because that is a guest."""
    team = guest_of(state, other, instance)
    return bool(team) and job.owner in state.teams[team].members


def is_shielded(state: ClusterState, job: Job, other: Job, instance: Assignment) -> bool:
    """Return whether `job` would be a guest beside this instance of a member's job, and so has to leave it alone."""
    if not state.team_hosts:
        return False
    host = state.nodes[instance.node].name
    return tenure_of(state, job, host) is Tenure.BORROWED and tenure_of(state, other, host) is Tenure.OWN


def may_stop(state: ClusterState, job: Job, other: Job, instance: Assignment, *, has_requests: bool = False) -> bool:
    """Return `may_preempt`, with the two exceptions on a team's host."""
    if reclaims(state, job, other, instance):
        return True
    return may_preempt(job, other, instance, has_requests=has_requests) and not is_shielded(state, job, other, instance)


def as_placed(state: ClusterState, job: Job, instance: Assignment) -> Assignment:
    """Mark a new instance if it is a guest."""
    host = state.nodes[instance.node].name
    if tenure_of(state, job, host) is not Tenure.BORROWED:
        return instance
    return as_guest_of(team_of_host(state, host), job, instance)


def as_guest_of(team: str, job: Job, instance: Assignment) -> Assignment:
    """Mark an instance, and shorten its stop if that could take too long. An empty `team` undoes both."""
    spec = job.spec
    drain_seconds = spec.drain_seconds if spec.is_relayed else 0.0
    is_slow = drain_seconds + spec.stop_seconds + extra_seconds(spec, job.save_seconds_max) > GUEST_STOP_SECONDS_MAX
    limit = instance.grace_seconds_max
    if limit in (None, GUEST_STOP_SECONDS_MAX):  # any other has another cause
        limit = GUEST_STOP_SECONDS_MAX if team and is_slow else None
    return replace(instance, guest_of=team, grace_seconds_max=limit)


def hosting_teams(state: ClusterState, job: Job, kept: Collection[str] = ()) -> list[str]:
    """Return the teams on whose hosts a job runs as a guest, apart from the `kept` hosts."""
    running = (each for replica in job.replicas for each in replica.instances if not each.withdrawn)
    marked = (each for each in running if each.guest_of and state.nodes[each.node].name not in kept)
    return sorted({guest_of(state, job, each) for each in marked} - {""})

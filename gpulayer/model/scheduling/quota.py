"""An owner's limits on GPUs, CPUs and memory, and what counts against them. The planner and apply() share these rules.

An instance counts from its placement until its release, also while it stops. An instance on a lost node does not count.
A limit only admits placements: it never stops an instance.

All limits are stored in `state.policy.limits`, with one exception that the released format dictates: an owner's own
number of GPUs is in `state.quotas`. An owner has either that number or an exemption in the policy, never both. Read
limits through this module, which hides the difference.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Literal, TypeAlias

from gpulayer.model.jobs.replicas.replica import Assignment
from gpulayer.model.scheduling.owner_limits import GPUS, LIMITS, command_to_set
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.state.replicas import Replica
from gpulayer.model.units import MILLI

Limited: TypeAlias = Literal["gpus_milli", "cpus_milli", "memory_mib"]
LIMITED: tuple[Limited, ...] = ("gpus_milli", "cpus_milli", "memory_mib")
"""The resources of which an owner's instances may hold only so much together, by their names in `Requirements`."""


def limits_of(state: ClusterState, owner: str) -> dict[Limited, int]:
    """Return the limits that apply to an owner. A resource without a limit is left out."""
    found: dict[Limited, int | None] = {
        "gpus_milli": _gpu_limit(state, owner),
        "cpus_milli": state.policy.quota(owner, "cpus_milli"),
        "memory_mib": state.policy.quota(owner, "memory_mib"),
    }
    return {resource: most for resource, most in found.items() if most is not None}


def _gpu_limit(state: ClusterState, owner: str) -> int | None:
    if owner in state.quotas:
        return state.quotas[owner]
    default = state.policy.limit(owner, GPUS)
    return None if default is None else round(default * MILLI)


def limits_set_for(state: ClusterState, owner: str) -> Mapping[str, float]:
    """Return the limits that were set for one owner or for EVERYONE, by their keys in LIMITS and in that order."""
    found = dict(state.policy.limits.get(owner, {}))
    if owner in state.quotas:
        found[GPUS] = state.quotas[owner] / MILLI
    return {key: found[key] for key in LIMITS if key in found}


def has_limits(state: ClusterState) -> bool:
    """Return whether any limit is set at all, so that a caller can skip counting what the owners hold."""
    return bool(state.policy.limits or state.quotas)


def owners_with_limits(state: ClusterState) -> set[str]:
    """Return the owners for whom any limit was set, which may include EVERYONE."""
    return {*state.policy.limits, *state.quotas}


def command_to_allow(owner: str, resource: Limited, amount: int) -> str:
    """Return the command that lets an owner hold this much, in the unit of `Requirements`."""
    if resource == "memory_mib":
        return command_to_set(owner, "max_memory_mib", amount)
    return command_to_set(owner, GPUS if resource == "gpus_milli" else "max_cpus", amount / MILLI)


def amount_of(instance: Assignment, resource: Limited) -> int:
    return milli_of(instance) if resource == "gpus_milli" else int(getattr(instance, resource))


def milli_of(instance: Assignment) -> int:
    return sum(share.milli for share in instance.devices)


def held_by_job(job: Job) -> int:
    return sum(milli_of(instance) for replica in job.replicas for instance in replica.instances)


def held_by_owner(state: ClusterState) -> Counter[str]:
    """Return the GPUs, in thousandths, that each owner's instances hold."""
    held = Counter[str]()
    for job in state.job_table.active.values():
        held[job.owner] += held_by_job(job)
    return held


def stopping_by_owner(state: ClusterState, owner: str) -> int:
    """Return the GPUs, in thousandths, that the owner's instances are about to release."""
    replicas = (each for job in state.job_table.active.values() if job.owner == owner for each in job.replicas)
    return sum(
        milli_of(instance) for each in replicas for instance in each.instances if instance.withdrawn or each.outcome
    )


def is_exempt(state: ClusterState, job: Job, replica: Replica) -> bool:
    """Return whether a waiting replica may be placed above the quota, because the cluster is moving it.

    Otherwise an owner at the quota would block a drain, or stay on a failed GPU. The old instance stops when the new
    one is ready, so the owner gains nothing. A group that restarts is also exempt, because an ordinary replica restarts
    without a placement.
    """
    if (own := replica.assignment) is None:
        return job.spec.has_groups and _is_restarting(state, job, job.gang_of(replica.index))
    if any(other.withdrawn for other in replica.others):
        return False
    has_new_owner = job.revisions.owner_of(own.revision) != job.owner
    is_forced = has_new_owner or any(
        each.device_fault or each.start_failed or each.makes_room_for or "draining" in state.nodes[each.node].marks
        for each in job.peers(own)
    )
    return is_forced and job.spec.requirements.gpus_milli <= milli_of(own)


def _is_restarting(state: ClusterState, job: Job, ranks: Sequence[Replica]) -> bool:
    """Return whether every rank claims the room that it left for a restart, and no other job has got that room."""
    milli = job.spec.requirements.gpus_milli
    claims = {each.node: each for each in job.claims if each.is_restart and each.node in state.nodes}
    for rank in ranks:
        claim = None if rank.last_node is None else claims.get(rank.last_node)
        if claim is None or sum(share.milli for share in claim.devices) < milli:
            return False
        uuids = {share.uuid for share in claim.devices}
        later = (each for each in state.assignments(claim.node) if each.placed_at_utc >= claim.since_utc)
        if any(share.uuid in uuids for each in later for share in each.devices):
            return False
    return True

"""The policy `limit-memory`, which keeps one job from taking a host's memory.

For example, alice submits a job with 2 of a host's 8 GPUs while the policy is on. The job records that, and so does
each assignment. The node then limits it to a quarter of 90 % of its memory (runtime/process/memory_limit.py). Placement
sets that quarter aside, so the limits of jobs with whole GPUs fit into the host. No quota counts it.
"""

from collections.abc import Container

from msgspec.structs import replace

from gpulayer.model import history
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.nodes.node import Capabilities
from gpulayer.model.serving.plan_record import engine_of
from gpulayer.model.state.cluster import ClusterState, Job

# The rest is for the system and the daemon.
PART_FOR_JOBS = 0.9
# The least that --memory-limit accepts. A container engine refuses much less.
LIMIT_MIB_MIN = 8


def is_limited_by_policy(state: ClusterState, job: Job) -> bool:
    """Return whether the node is to compute a limit for the job's next instance."""
    if not (state.policy.limits_memory and job.is_under_memory_policy):
        return False
    has_own_limit = job.spec.requirements.memory_limit_mib is not None
    # An engine maps weights that may be far larger than its part, and does not leak as a script does.
    is_served_model = engine_of(job.spec) is not None or job.stands_in_for is not None
    return not has_own_limit and not is_served_model


def with_counted_limit(state: ClusterState, spec: JobSpec, before: JobSpec | None) -> JobSpec:
    """Record in a new job whether placement counts its limit. An update keeps that."""
    needs = spec.requirements
    if before is not None:
        is_counted = before.requirements.counts_memory_limit
    else:
        has_limit = needs.memory_limit_mib is not None or engine_of(spec) is None
        is_counted = state.policy.limits_memory and has_limit and history.counts_memory_limits(state)
    if is_counted == needs.counts_memory_limit:
        return spec
    return replace(spec, requirements=replace(needs, counts_memory_limit=is_counted))


def gpu_part_mib(host: Capabilities) -> int:
    """Return the memory that placement sets aside for one device, or for a job on a host without GPUs."""
    if not host.accelerators:
        return host.memory_mib // 2
    return int(PART_FOR_JOBS * host.memory_mib / len(host.accelerators))


def set_aside_mib(reserved_mib: int, own_limit_mib: int, whole_gpus: int, part_mib: int) -> int:
    """Return the memory that an instance takes in placement if its limit counts. `part_mib` is `gpu_part_mib`.

    Jobs without a whole GPU would hardly run side by side if each took a GPU's part.
    """
    if own_limit_mib > part_mib or (own_limit_mib and whole_gpus):
        return own_limit_mib
    return reserved_mib or whole_gpus * part_mib


def limit_mib(host: Capabilities, reserved_mib: int, held_uuids: Container[str]) -> int:
    """Return the limit of an instance that reserves this much memory, and holds these devices or shares of them."""
    if reserved_mib:
        return max(reserved_mib, LIMIT_MIB_MIN)
    # A MIG instance is a share of its GPU.
    gpus = {device.parent or device.uuid for device in host.accelerators}
    held = {device.parent or device.uuid for device in host.accelerators if device.uuid in held_uuids}
    part = PART_FOR_JOBS * max(len(held), 1) / len(gpus) if gpus else 0.5
    return max(round(part * host.memory_mib), LIMIT_MIB_MIN)


def unenforcing_nodes(state: ClusterState) -> list[str]:
    """Return a sentence for each node whose jobs run without a limit although the policy is on."""
    sentences = []
    for node in state.nodes.values() if state.policy.limits_memory else ():
        unenforced = node.capabilities.unenforced
        why = "it has not reported its cgroups yet" if unenforced is None else dict(unenforced).get("memory")
        if why is not None:
            sentences.append(f"{node.name} cannot limit memory: {why}")
    return sorted(sentences)

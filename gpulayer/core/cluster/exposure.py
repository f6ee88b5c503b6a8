"""Keep model names and relayed ports unique among live services, and bound the number of exposed services."""

from __future__ import annotations

from gpulayer.core.cluster.applied import Rejected
from gpulayer.model.cluster import ClusterState, Job
from gpulayer.model.gateway import EXPOSED_MAX
from gpulayer.model.ids import JobId
from gpulayer.model.job import JobSpec


def exposure_conflict(state: ClusterState, job: JobId, spec: JobSpec) -> Rejected | None:
    """Return a rejection if the job cannot be exposed as `spec` asks."""
    if not spec.is_exposed:
        return None
    exposed = 0
    for other in state.job_table.active.values():
        if other.id == job:
            continue
        claims = _claims(other)
        exposed += any(claim.is_exposed for claim in claims)
        for claim in claims:
            for model in spec.models:
                if model in claim.models:
                    return _taken(f"model {model} is already served by", "--model", other, claim)
            if spec.expose_port is not None and spec.expose_port == claim.expose_port:
                return _taken(f"port {spec.expose_port} is already relayed to", "--expose-port", other, claim)
    if exposed >= EXPOSED_MAX:
        return Rejected(
            code="refused",
            message=f"cannot expose {spec.name}: {exposed} services are exposed, and the limit is {EXPOSED_MAX}",
            hint="cancel an exposed service first",
        )
    return None


def _claims(job: Job) -> list[JobSpec]:
    """Return the current specification and, during an update, those that still serve or may be rolled back to."""
    if job.rollout is None:
        return [job.spec]
    revisions = {copy.revision for replica in job.replicas for copy in replica.copies if copy.withdrawn is None}
    if job.rollout.back_to is not None:
        revisions.add(job.rollout.back_to)
    return [job.spec, *map(job.spec_of, sorted(revisions))]


def _taken(problem: str, option: str, owner: Job, claim: JobSpec) -> Rejected:
    if owner.stopping is not None:
        remedy = f"wait until it has stopped: gpulayer job wait {owner.id}"
    elif claim is not owner.spec:
        remedy = f"wait until the update of {owner.name} has finished"
    else:
        remedy = f"remove it there with gpulayer job update {owner.name} --unset {option.removeprefix('--')}"
    return Rejected(
        code="refused", message=f"{problem} service {owner.name}", hint=f"choose another {option}, or {remedy}"
    )

"""Keep model names and relayed ports unique among live services, and bound the number of exposed services."""

from __future__ import annotations

from gpulayer.core.cluster.applied import Rejected
from gpulayer.model.cluster import ClusterState, Job
from gpulayer.model.errors import InvalidRequest
from gpulayer.model.gateway import EXPOSED_MAX
from gpulayer.model.ids import JobId
from gpulayer.model.job import JobSpec

# Below this feature level, a node cannot decode a specification that relays a port in the default range of $PORT.
CONFIGURED_PORTS_LEVEL = 2
DEFAULT_SERVICE_PORTS = range(20000, 30000)


def check_relayed_port(port: int | None, service_ports: range, feature_level: int) -> None:
    """Raise InvalidRequest if a replica could be given `port`. Routes call it, because `apply` has no settings."""
    if port is None:
        return
    if port in service_ports:
        ports, why = service_ports, "for replicas (supervision.service_ports)"
    elif port in DEFAULT_SERVICE_PORTS and feature_level < CONFIGURED_PORTS_LEVEL:
        ports, why = DEFAULT_SERVICE_PORTS, "until every node runs 0.3.0 or later"
    else:
        return
    message = f"expose_port: {port} is in the range {ports[0]}-{ports[-1]}, which is reserved {why}"
    raise InvalidRequest(message, hint="use a port outside that range", field="expose_port")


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

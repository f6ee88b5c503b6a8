"""Keep model names and relayed ports unique among live services, and bound the size of the gateways' catalog."""

from collections.abc import Iterable

from gpulayer.core.cluster.applied import Rejected, has_rights_over
from gpulayer.model import history
from gpulayer.model.errors import InvalidRequest
from gpulayer.model.ids import JobId
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.serving.gateway import CATALOG_BYTES_MAX, EXPOSED_MAX
from gpulayer.model.state.cluster import ClusterState, Job, Token

# The most that each takes in the catalog, without the names of models.
_SERVICE_BYTES, _KEY_BYTES, _RULES_BYTES, _ROUTE_BYTES = 1300, 180, 330, 110
_BACKLOG_BYTES = 320
_BINDING_BYTES = 60


def check_relayed_port(port: int | None, service_ports: range) -> None:
    """Raise InvalidRequest if a replica could be given `port`. Routes call it, because `apply` has no settings."""
    if port is not None and port in service_ports:
        ports = f"{service_ports[0]}-{service_ports[-1]}"
        message = f"expose_port: {port} is in the range {ports}, which is reserved for replicas"
        message += " (supervision.service_ports)"
        raise InvalidRequest(message, hint="use a port outside that range", field="expose_port")


def exposure_conflict(state: ClusterState, job: JobId, spec: JobSpec) -> Rejected | None:
    """Return a rejection if the job cannot be exposed as `spec` asks."""
    if not spec.is_listed:
        return None
    exposed = 0
    models = set(spec.models)
    for other in state.job_table.active.values():
        if other.id == job or other.is_replaced:
            continue
        claims = _claims(other)
        if any(claim.is_listed for claim in claims):
            exposed += 1
        if spec.is_exposed and other.name == spec.name and any(claim.is_exposed for claim in claims):
            message = f"the URL /s/{spec.name}/ is already used by job {other.id} of {other.owner}"
            return Rejected(code="refused", message=message, hint="choose another --name")
        for claim in claims:
            for model in claim.models:
                if model in models:
                    return _taken(f"model {model} is already served by", "--model", other, claim, spec)
            if spec.expose_port is not None and spec.expose_port == claim.expose_port:
                return _taken(f"port {spec.expose_port} is already relayed to", "--expose-port", other, claim, spec)
    if exposed >= EXPOSED_MAX:
        return Rejected(
            code="refused",
            message=f"cannot expose {spec.name}: {exposed} services are exposed, and the limit is {EXPOSED_MAX}",
            hint="cancel an exposed service first",
        )
    return catalog_overflow(state, job, spec)


def catalog_overflow(state: ClusterState, job: JobId | None = None, spec: JobSpec | None = None) -> Rejected | None:
    """Return a rejection if the catalog could outgrow a frame, once `job` has `spec`."""
    if _catalog_bytes(state, job, spec) <= CATALOG_BYTES_MAX:
        return None
    message = f"the gateways' list of models, keys and routes would exceed {CATALOG_BYTES_MAX} bytes"
    return Rejected(code="refused", message=message, hint="remove some of them, or use shorter model names")


def room_for_plain_services(state: ClusterState) -> int:
    """Return how many services the catalog can list only because jobs use them."""
    return max(0, CATALOG_BYTES_MAX - _catalog_bytes(state, None, None)) // _SERVICE_BYTES


def _catalog_bytes(state: ClusterState, job: JobId | None, spec: JobSpec | None) -> int:
    specs = {each.id: _claims(each) for each in state.job_table.active.values()}
    if job is not None and spec is not None:
        specs[job] = [*specs.get(job, ()), spec]
    exposed = [claims for claims in specs.values() if any(claim.is_listed for claim in claims)]
    # An update lists the models of two revisions.
    size = sum(_SERVICE_BYTES + 2 * max(_bytes_of(claim.models) for claim in claims) for claims in exposed)
    size += _BACKLOG_BYTES * sum(any(claim.backlog for claim in claims) for claims in exposed)
    if not history.shards_keys(state):
        size += sum(key_bytes(key) for key in state.tokens.values() if key.role == "invoke")
    for route in state.routes.values():
        size += _ROUTE_BYTES + _bytes_of(
            (route.name, *route.fallbacks, *(route.owners or ()), *(name for name, _ in route.targets))
        )
        size += sum(_BINDING_BYTES + _bytes_of((each.target, each.name, each.owner)) for each in route.bindings)
        size += sum(each.catalog_bytes for each in route.urls)
    return size


def key_bytes(key: Token) -> int:
    """Return the most that a key takes in the catalog, without its owner's limits."""
    if key.rules is None:
        return _KEY_BYTES
    job_owner = () if key.rules.job_owner is None else ("job_owner", key.rules.job_owner)
    given_away = ("given_away", *key.rules.given_away) if key.rules.given_away else ()
    return _KEY_BYTES + _RULES_BYTES + _bytes_of((*key.rules.limits.models, *job_owner, *given_away))


def _bytes_of(names: Iterable[str]) -> int:
    return sum(len(name.encode()) + 2 for name in names)


def _claims(job: Job) -> list[JobSpec]:
    """Return the current specification and, during an update, those that still serve or may be rolled back to."""
    if job.rollout is None:
        return [job.spec]
    revisions = {
        instance.revision for replica in job.replicas for instance in replica.instances if instance.withdrawn is None
    }
    if job.rollout.back_to is not None:
        revisions.add(job.rollout.back_to)
    return [job.spec, *map(job.spec_of, sorted(revisions))]


def _taken(problem: str, option: str, owner: Job, claim: JobSpec, wanted: JobSpec) -> Rejected:
    if owner.stopping is not None:
        remedy = f"wait until it has stopped: gpulayer job wait {owner.id}"
    elif claim is not owner.spec:
        remedy = f"wait until the update of {owner.name} has finished"
    elif not has_rights_over(wanted, owner.spec):
        remedy = f"ask {owner.owner or 'its owner'} or an admin to give it up"
    else:
        remedy = f"remove it there with gpulayer job update {owner.name} --unset {option.removeprefix('--')}"
    message = f"{problem} service {owner.name}"
    hint = f"choose another {option}, or {remedy}"
    return Rejected(code="refused", message=message, hint=hint, field=option.removeprefix("--").replace("-", "_"))

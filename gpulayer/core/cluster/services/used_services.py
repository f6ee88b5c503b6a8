"""Find what the names in a job's `--uses` mean. Pure.

A service's names are looked up before the log, so that `apply` can include the services that it is about to create.
Those of a batch job are looked up again as it is committed, because a schedule's run has no request.
"""

import re
from collections.abc import Iterable, Mapping
from types import MappingProxyType

from msgspec.structs import replace

from gpulayer.core.cluster.applied import Rejected
from gpulayer.core.cluster.serving.model_access import may_call, newest_names, with_used_models
from gpulayer.model import history
from gpulayer.model.access.standing import may_be_admin
from gpulayer.model.ids import JobId
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.services.used_services import UsedService
from gpulayer.model.jobs.variables import RESERVED_PREFIX
from gpulayer.model.state.cluster import ClusterState, Job

_PREFIX_PATTERN = r"[A-Z_][A-Z0-9_]{0,62}"
_NOTHING: Mapping[JobId, Job | None] = MappingProxyType({})


def with_used(
    state: ClusterState,
    owner: str,
    spec: JobSpec,
    agent: str | None = None,
    *,
    before: JobSpec | None = None,
    coming: Mapping[JobId, Job | None] = _NOTHING,
) -> JobSpec | Rejected:
    """Return the specification with what its names mean now.

    A name of the revision `before` keeps its meaning, so a service can be updated while one that it uses is missing.
    `coming` has the services that the same request creates, changes or, with None, removes.
    """
    if not spec.uses and spec.backlog is None:
        return spec
    has_same_rights = before is not None and (spec.may_use_unshared or not before.may_use_unshared)
    known = dict(zip(before.uses, before.used_services, strict=False)) if before and has_same_rights else {}
    touched = [*filter(None, coming.values()), *(state.jobs[id] for id in coming if id in state.jobs)]
    services = []
    models = []
    for text in spec.uses:
        used: UsedService | Rejected | None = known.get(text)
        if not isinstance(used, UsedService) or any(means(used, job) for job in touched):
            used = _looked_up(state, owner, spec, text, coming)
        if isinstance(used, Rejected):
            return used
        if spec.kind == "batch" and (used is None or not used.has_port):
            models.append(text)
        elif used is None:
            return _not_found(owner, text, touched)
        else:
            services.append(used)
    if (refusal := _refuse_prefixes(services)) is not None:
        return refusal
    source = _source_for(state, owner, spec, before if has_same_rights else None, coming)
    if isinstance(source, Rejected):
        return source
    spec = replace(spec, used_services=tuple(services), backlog_source=source)
    # An admin's rights are recorded only where they are needed, because losing them restarts the service.
    needs_rights = spec.kind == "batch" or any(used.owner != owner for used in spec.named_services)
    spec = replace(spec, may_use_unshared=spec.may_use_unshared and needs_rights)
    found = with_used_models(state, owner, spec, models, agent)
    if isinstance(found, JobSpec) and found.calls_models and (variable := found.own_model_variable):
        message = f"uses: a model sets {variable}, which the job also sets"
        return _invalid(message, "remove that variable, or give it another name")
    return found


def _source_for(
    state: ClusterState, owner: str, spec: JobSpec, before: JobSpec | None, coming: Mapping[JobId, Job | None]
) -> UsedService | Rejected | None:
    if spec.backlog is None:
        return None
    name = spec.backlog.partition(":")[0]
    is_touched = any(job.id in coming for job in state.live_jobs_named(name))
    if before is not None and before.backlog == spec.backlog and not is_touched:
        return before.backlog_source
    found = _looked_up(state, owner, spec, name, coming)
    if isinstance(found, UsedService) and found.kind == "http":
        return found
    message = f"backlog: there is no service {name} with a URL that {owner} may call"
    hint = f"submit {name} first, with --expose and without --model, or ask its owner to share it"
    return Rejected(code="not_found", message=message, hint=hint, field="backlog")


def _looked_up(
    state: ClusterState, owner: str, spec: JobSpec, text: str, coming: Mapping[JobId, Job | None]
) -> UsedService | Rejected | None:
    """The owner's own service comes first, so that nobody can attract a job's traffic by the choice of a name."""
    if spec.kind == "batch" and not history.lets_batch_jobs_use_services(state):
        return None
    name, has_prefix, prefix = text.partition("=")
    live = [*state.job_table.active.values(), *state.live_jobs_named(name)]
    if name in state.jobs:
        live.append(state.jobs[JobId(name)])
    services = [*(job for job in live if job.id not in coming), *filter(None, coming.values())]
    matches = [
        job
        for job in services
        if (name in (job.name, job.id) or text in newest_names(job)) and _is_usable(job)
        if may_call(state, owner, spec, job)
    ]
    found = max(matches, key=lambda job: (job.owner == owner, bool(newest_names(job))), default=None)
    if spec.kind == "service" and _may_use_route(state, owner, spec, text) and (not found or found.owner != owner):
        return UsedService(name=text, owner="", kind="route")
    if found is None:
        return None
    if text in newest_names(found):
        return UsedService(name=text, owner=found.owner, kind="model")
    if newest_names(found) and has_prefix:
        return _invalid(f"uses: {name} is a model, which sets OpenAI's variables", f"remove ={prefix}")
    if newest_names(found):
        return UsedService(name=found.name, owner=found.owner, kind="model")
    if not has_prefix:
        prefix = re.sub(r"\W", "_", found.name).upper()
    return UsedService(name=found.name, owner=found.owner, kind="http" if found.spec.expose else "tcp", prefix=prefix)


def _is_usable(job: Job) -> bool:
    return job.spec.kind == "service" and job.spec.port and job.is_live and job.stopping is None


def _may_use_route(state: ClusterState, owner: str, spec: JobSpec, name: str) -> bool:
    route = state.routes.get(name)
    if route is None:
        return False
    is_admin = spec.may_use_unshared and may_be_admin(state, owner)
    return route.is_shared or is_admin or any(each.owner == owner for each in route.bindings)


def _not_found(owner: str, text: str, touched: Iterable[Job]) -> Rejected:
    """The response is the same for a service that is closed to the owner."""
    name = text.partition("=")[0]
    if any(name in (job.name, *job.spec.models) for job in touched):
        message = f"uses: after this change, {owner} would have no service {name} with a port"
        return Rejected(code="refused", message=message, hint=f"keep {name}, or remove it from uses", field="uses")
    message = f"uses: there is no service with a port, model or route named {name} that {owner} may call"
    hint = "submit it first, or ask its owner to share it; gpulayer job list shows the services"
    return Rejected(code="not_found", message=message, hint=hint, field="uses")


def _refuse_prefixes(services: Iterable[UsedService]) -> Rejected | None:
    taken = set()
    for used in (each for each in services if each.has_port):
        hint = f"choose a prefix of capital letters, digits and _, as in --uses {used.name}=DB"
        if not re.fullmatch(_PREFIX_PATTERN, used.prefix) or f"{used.prefix}_".startswith(RESERVED_PREFIX):
            return _invalid(f"uses: {used.prefix!r} cannot begin the variables of {used.name}", hint)
        if used.prefix in taken:
            return _invalid(f"uses: two services would set {used.prefix}_PORT", hint)
        taken.add(used.prefix)
    return None


def _invalid(message: str, hint: str) -> Rejected:
    return Rejected(code="invalid_request", message=message, hint=hint, field="uses")


def means(used: UsedService, job: Job) -> bool:
    return used.is_meant(job.owner, job.name, newest_names(job))


def source_of_backlog(state: ClusterState, job: Job) -> Job | None:
    """Return the service that may be polled now. A poll of a model could reach its management paths."""
    source = None if job.spec.backlog_source is None else service_for(state, job.spec.backlog_source)
    if source is None or not source.spec.expose or source.spec.models:
        return None
    return source if may_call(state, job.owner, job.spec, source) else None


def service_for(state: ClusterState, used: UsedService) -> Job | None:
    """Return the live service that a name means now. A route is no service."""
    jobs = state.job_table.active.values() if used.kind == "model" else state.live_jobs_named(used.name)
    return next((job for job in jobs if means(used, job) and _is_usable(job)), None)

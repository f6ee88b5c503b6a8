"""Say why a job cannot reach a service that it uses, and which jobs use a service. Pure."""

from itertools import islice

from gpulayer.core.cluster.services.used_services import means, service_for
from gpulayer.core.cluster.serving.model_access import may_call
from gpulayer.core.gateway.catalog import listed_jobs
from gpulayer.model.jobs.services.used_services import UsedService
from gpulayer.model.reasons.batches import DEPENDENCY
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.state.cluster import ClusterState, Job

USERS_NAMED_MAX = 20


def problem_of_use(state: ClusterState, job: Job, used: UsedService) -> Reason | None:
    """Return why connections are refused. They are only held while the service starts or moves."""
    name = used.name
    if used.kind == "route":
        is_gone = name not in state.routes
        return DEPENDENCY.reason(f"the route {name} has been removed", hint="set it again") if is_gone else None
    service = service_for(state, used)
    if service is None:
        hint = (
            f"it works again, without a restart, once {used.owner} has started {name} again; "
            f"a stateful service gets its files back only with gpulayer job rerun {name} --resume"
        )
        return DEPENDENCY.reason(f"{used.owner} has no live service {name}", hint=hint)
    if not may_call(state, job.owner, job.spec, service):
        return DEPENDENCY.reason(f"{name} is no longer open to {job.owner}", hint=f"ask {used.owner} to share it")
    if service.is_parked:
        hint = f"resume it with gpulayer job scale {service.name} {service.spec.replicas_at_start}"
        return DEPENDENCY.reason(f"{name} is parked", hint=hint)
    if used.has_port and service.spec.models:
        hint = f"remove {name} from the job's --uses, and add it again, to get OpenAI's variables"
        return DEPENDENCY.reason(f"{name} has become a model", hint=hint)
    if job.is_active and not service.spec.is_relayed and all(each.id != service.id for each in listed_jobs(state)):
        return DEPENDENCY.reason(f"the gateways' list has no room for {name}", hint="remove some models or routes")
    return None


def users_of_service(state: ClusterState, service: Job) -> list[Job]:
    if service.spec.kind != "service" or not service.is_live:
        return []
    active = (job for job in state.job_table.active.values() if job.stopping is None and job.id != service.id)
    users = (job for job in active if any(means(used, service) for used in job.spec.named_services))
    return list(islice(users, USERS_NAMED_MAX))

"""Tell the callers of a service what has the GPUs for which it waits. Pure."""

from gpulayer.model.scheduling.pool import is_personal_model, jobs_in_the_way, lacks_room
from gpulayer.model.state.cluster import ClusterState, Job


def describe_holders(state: ClusterState, service: Job) -> str:
    """Return a clause such as `batch work holds its GPUs (train)`, or nothing if the service has room."""
    if not service.spec.requirements.gpus_milli or service.claims or not lacks_room(service):
        return ""
    holders = jobs_in_the_way(state, service)
    if not holders:
        return ""
    batches = [job for job in holders if job.spec.kind == "batch"]
    text = "batch work holds its GPUs" if batches else "another service holds its GPUs"
    # A key shows no jobs, so only the owner's own model names them, and only the owner's.
    own = [job.name for job in batches or holders if job.owner == service.owner]
    if own and is_personal_model(service):
        text += f" ({own[0]})" if len(holders) == 1 else f" ({own[0]} and {len(holders) - 1} more)"
    if service.stand_in is not None and service.stand_in.problem:
        text += f", and it cannot use a CPU: {service.stand_in.problem}"
    return text

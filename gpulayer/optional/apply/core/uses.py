"""Look up what a description's services use, in the cluster as it will be once the description is applied. Pure."""

from collections.abc import Sequence

from msgspec.structs import replace

from gpulayer.core.cluster.applied import Rejected, error_of
from gpulayer.core.cluster.services.used_services import with_used
from gpulayer.model.ids import JobId
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.serving.model_route import ModelRoute
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.optional.apply.core.description import Wanted


def with_used_services(state: ClusterState, wanted: Sequence[Wanted]) -> list[Wanted]:
    """Raises GpulayerError for a name that would mean nothing, such as that of a service that is pruned."""
    coming = {JobId(each.id): _as_job(each) for each in wanted if each.kind == "services"}
    routes = {each.id: each.value for each in wanted if isinstance(each.value, ModelRoute)}
    state = replace(state, routes={**state.routes, **routes})
    found = []
    for each in wanted:
        if isinstance(each.value, JobSpec):
            old = state.jobs.get(JobId(each.id))
            spec = with_used(state, each.owner, each.value, before=None if old is None else old.spec, coming=coming)
            if isinstance(spec, Rejected):
                raise error_of(replace(spec, field=f"{each.path}.{spec.field}"))
            found.append(each._replace(value=spec))
        else:
            found.append(each)
    return found


def _as_job(wanted: Wanted) -> Job | None:
    if not isinstance(spec := wanted.value, JobSpec):
        return None
    return Job(
        id=JobId(wanted.id),
        name=spec.name,
        revision=1,
        spec=spec,
        owner=wanted.owner,
        submitted_at_utc=0.0,
        submitted_at_index=0,
        replicas=(),
    )

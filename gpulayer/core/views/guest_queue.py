"""Leave out the queued jobs that can only borrow. They wait as long as a team is busy, which is no fault. Pure."""

from collections.abc import Iterable, Iterator

from gpulayer.core.placement.fitting.fit import suits, without_weights
from gpulayer.model.ids import JobId
from gpulayer.model.scheduling.guests import Tenure, tenure_of
from gpulayer.model.state.cluster import ClusterState


def without_guests(state: ClusterState, queued: Iterable[JobId]) -> Iterator[JobId]:
    known: dict[object, bool] = {}
    for id in queued:
        job = state.jobs.get(id)
        if job is None or not (job.spec.preemptible and state.team_hosts):
            yield id
            continue
        key = job.owner, job.spec.requirements, job.spec.node_names, job.kept_hosts
        if key not in known:
            needs = without_weights(job.spec).requirements
            able = (node.name for node in state.nodes.values() if job.spec.may_run_on(node.name) and suits(needs, node))
            known[key] = {tenure_of(state, job, name) for name in able} == {Tenure.BORROWED}
        if not known[key]:
            yield id

"""Find the uploaded weights of a revision that no node has any more. Weights from the hub can be downloaded again."""

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.components.weights import holds
from gpulayer.api.weights.weight_sets import holders_of
from gpulayer.model.errors import Refused
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.state.cluster import Job


def gone_uploads(node: NodeFacade, job: Job, spec: JobSpec) -> set[str]:
    """Return the uploads that a job would get with `spec`, and that are gone. A node that is down may still return."""
    state = node.cluster.state
    # A reachable node's record is ahead of the log, also after a removal.
    reachable = {each.id for each in node.peers.table().nodes.values() if each.state == "alive" and each.facts}
    away = state.nodes.keys() - reachable

    def is_stored(upload: str) -> bool:
        return bool(holders_of(node, upload)) or any(holds(state, id, upload) for id in away)

    added = set(spec.requirements.weights).difference(job.spec.requirements.weights)
    return {each for each in added if each.startswith("upload://") and not is_stored(each)}


def refuse_if_gone(node: NodeFacade, job: Job, revision: int) -> None:
    """Refuse a rollback that would stop working replicas for a revision that can never start."""
    if gone_uploads(node, job, job.spec_of(revision)):
        message = f"the weights of revision {revision} of {job.name} are gone: no node has them any more"
        hint = f"choose another revision in gpulayer job history {job.name}, or serve the same files again"
        raise Refused(message, hint=hint, code="weights_unavailable")

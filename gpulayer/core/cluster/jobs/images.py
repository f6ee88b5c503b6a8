"""Pin each revision to one image, and handle the replicas whose node cannot provide their image.

The first node that has a revision's image reports its content, and no replica starts before that is committed. A node
that cannot get the image refuses the replica, which therefore holds no resources while it waits for the next try.
"""

from msgspec.structs import replace

from gpulayer.core.cluster.applied import Accepted, Applied, event_of, rejected
from gpulayer.core.cluster.commands import ImagePulled
from gpulayer.core.cluster.instances import MOVES_MAX, failed_on, with_replica, withdraw_all
from gpulayer.core.cluster.jobs.termination import finish
from gpulayer.core.cluster.services.updates import failure_of_update, rolled_back
from gpulayer.model import history
from gpulayer.model.ids import NodeId
from gpulayer.model.jobs.replicas.replica import Assignment, Outcome
from gpulayer.model.reasons.containers import IMAGE_FAILURES, IMAGE_UNAVAILABLE
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.state.event import Event

# By the number of recent failures. The first is short, because another node may not have the problem.
RETRY_SECONDS = (1.0, 10.0, 30.0)
# The feature level from which a pin keeps its `content`. Nodes report it at any level.


def image_pulled(state: ClusterState, command: ImagePulled) -> Applied:
    job = state.jobs.get(command.job)
    if job is None or not job.is_live or job.stopping is not None:
        return rejected(state, "refused", f"job {command.job} is not running")
    spec = job.spec_of(command.revision)
    is_current = command.revision == job.revision
    replica = job.find_replica(command.replica)
    instance = None if replica is None else replica.instance(command.attempt)
    if (
        command.failure is not None
        and is_current
        and instance is not None
        and job.revisions.next_image(instance) is not None
    ):
        return finish(state, *_pull_failed(state, job, instance.node, command.failure))
    is_retained = is_current or any(past.number == command.revision for past in job.past)
    if command.pin is None or not is_retained or spec.image is None or spec.image_pin is not None:
        return Applied(state=state, result=Accepted(job=job.id, name=job.name))
    pin = command.pin if history.records_image_content(state) else replace(command.pin, content="")
    pinned = replace(spec, image_pin=pin)
    past = tuple(replace(each, spec=pinned) if each.number == command.revision else each for each in job.past)
    event = event_of(
        state,
        "job.image_pinned",
        f"revision {command.revision} of {job.name} runs {command.pin}",
        job=job.id,
        data=(("revision", str(command.revision)), ("digest", str(command.pin))),
    )
    return finish(state, replace(job, spec=pinned) if is_current else replace(job, past=past), (event,))


def _pull_failed(state: ClusterState, job: Job, node: NodeId, failure: Reason) -> tuple[Job, tuple[Event, ...]]:
    """Roll back, unless another node has the image. Then the leader does so if the replica cannot move (rollout.py)."""
    assert job.rollout is not None
    if job.spec.image_pin is None and not _holders(state, job) - {node}:
        return rolled_back(state, job, failure)
    failed = dict(job.rollout.failed_pulls) | {node: failure}
    return replace(job, rollout=replace(job.rollout, failed_pulls=tuple(sorted(failed.items())))), ()


def after_refusal(state: ClusterState, job: Job, instance: Assignment, reason: Reason) -> tuple[Job, tuple[Event, ...]]:
    """Roll back, fail the job or delay the replica, if `copy` was refused for its image. `job` no longer has `copy`."""
    replica = job.find_replica(instance.replica.index)
    is_wanted = job.stopping is None and instance.withdrawn is None and replica is not None and replica.outcome is None
    has_image = job.spec_of(instance.revision).image is not None
    if reason.code not in IMAGE_FAILURES or not has_image or replica is None or not is_wanted:
        return job, ()
    if instance.revision != job.revisions.revision_for(replica.index):
        return job, ()  # the next attempt has another specification
    if failure_of_update(job, instance):
        return rolled_back(state, job, reason)
    # An image that has run before exists, so the node or the registry is at fault, and the job must survive that.
    is_new = job.revision == 1 and job.spec.image_pin is None
    tried = replica.failed_nodes(state.time_utc)
    if (
        reason.code == IMAGE_UNAVAILABLE.code
        and is_new
        and not _may_be_elsewhere(_holders(state, job), instance.node, tried)
    ):
        return withdraw_all(state, job, Outcome(result="failed", reason=reason), reason)
    delay = RETRY_SECONDS[min(len(tried), len(RETRY_SECONDS) - 1)]
    waiting = replace(replica, retry_at_utc=state.time_utc + delay, last_failure=reason)
    return with_replica(job, failed_on(waiting, instance.node, state.time_utc)), ()


def _holders(state: ClusterState, job: Job) -> set[NodeId]:
    """Return the nodes that seem able to start the current revision without a registry."""
    image = job.spec.wanted_image(job.revision)
    if image is None or image.pull == "always":
        return set()
    key = image.key
    return {id for id, node in state.nodes.items() if (has := node.capabilities.containers) and key in has.images}


def _may_be_elsewhere(holders: set[NodeId], refusing: NodeId, tried: list[NodeId]) -> bool:
    """Keys ignore the registry, so a holder that refuses has another image of that name, and the rest may too."""
    if refusing not in holders:
        return bool(holders)
    return len(tried) < MOVES_MAX and bool(holders - {refusing, *tried})

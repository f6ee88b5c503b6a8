"""Describe a need: the next replica, task, gang or group of a waiting job, whatever made it wait."""

from collections.abc import Collection
from enum import Enum
from typing import NamedTuple

from gpulayer.core.placement.cluster.view import View
from gpulayer.model.ids import NodeId
from gpulayer.model.scheduling.guests import Tenure
from gpulayer.model.scheduling.pool import backoff_ends_utc, max_wait_seconds
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.units import MILLI

# After this wait a need is overdue, and may take the room of a replica of its own priority.
PATIENCE_SECONDS = 300.0
# The exchange rate: one second of a request's waiting costs as much as this many seconds of one GPU.
GPU_SECONDS_PER_WAIT = 2.0
# A wait that has begun counts this many times as much as one that a yield is only expected to cause.
HELD_WEIGHT = 4.0


class Urgency(Enum):
    REQUESTS = "requests"
    """A woken service whose requests are held."""
    FIRST_START = "first_start"
    """A service with a minimum of zero that is new, or that a user has started."""
    REPLACEMENT = "replacement"
    """It takes over from an instance that is updated or drained."""
    ORDINARY = "ordinary"
    DORMANT = "dormant"
    """Nobody waits for it just now, so it stops nothing."""


class Need(NamedTuple):
    job: Job
    ranks: int
    """How many replicas must start together."""
    own_nodes: Collection[NodeId]
    """The nodes that already have an instance of the job."""
    urgency: Urgency
    since_utc: float
    has_started: bool = False
    """The plan has just placed another replica of its job, which `job` does not show yet."""
    only_on: Tenure | None = None
    """Narrows a search to its own teams' hosts, or to those of other teams."""

    @property
    def patient_until_utc(self) -> float:
        """Until when it leaves a busy replica alone, and may wait for a cheaper place instead of taking room."""
        has_requests = self.urgency is Urgency.REQUESTS or self.job.scaling.is_waking
        return self.since_utc + (max_wait_seconds(self.job) if has_requests else PATIENCE_SECONDS)

    @property
    def wait_cost(self) -> float:
        """What one second of its waiting costs, in seconds of one GPU."""
        if self.job.scaling.is_waking:
            return GPU_SECONDS_PER_WAIT * HELD_WEIGHT
        return max(1.0, self.job.spec.requirements.gpus_milli * self.ranks / MILLI)


def need_of(state: ClusterState, view: View, job: Job, ranks: int, own_nodes: Collection[NodeId]) -> Need:
    if (demand := view.demands.get(job.id)) is not None:
        return Need(job, ranks, own_nodes, Urgency(demand.cause), demand.since_utc)
    return Need(job, ranks, own_nodes, _urgency(state, view, job), waiting_since_utc(job))


def _urgency(state: ClusterState, view: View, job: Job) -> Urgency:
    has_lost_its_clients = job.scaling.is_waking
    keeps_failing = job.spec.min_replicas == 0 and view.at_utc < backoff_ends_utc(job)
    if has_lost_its_clients or keeps_failing or job.scaling.spare:
        return Urgency.DORMANT
    if not replacements(job):
        return Urgency.ORDINARY
    # A model that nobody is using can reuse its own room, and harms no one by stopping first.
    instances = [each.assignment for each in job.wanted if each.assignment is not None]
    is_unused = job.spec.min_replicas == 0 and all(view.offer(job, each).usage == "unused" for each in instances)
    return Urgency.ORDINARY if is_unused else Urgency.REPLACEMENT


def waiting_since_utc(job: Job) -> float:
    """Return when a job's wait began. That of an array or a service begins again whenever a replica is placed."""
    scaled_at_utc = 0.0 if job.autoscaling is None else job.autoscaling.decided_at_utc
    return max(job.submitted_at_utc, job.turn_at_utc, scaled_at_utc, job.revised_at_utc or 0.0)


def replacements(job: Job) -> int:
    """Return how many waiting replicas replace an instance that is running, or that has just been stopped."""
    if job.spec.kind != "service" or not (job.is_active or job.claims):
        return 0
    waiting = job.queueing.waiting_replicas()
    # A group that has lost one node would otherwise lose the others too.
    if job.spec.has_groups and job.claims and job.scaling.failed_start is None:
        return min(len(waiting), job.spec.ranks)
    moving = () if job.rollout is None else frozenset(job.rollout.moving)
    return sum(index in moving or job.replicas[index].assignment is not None for index in waiting)


def must_answer(job: Job) -> bool:
    """Return whether a service waits for the replica with which it answers, or keeps answering."""
    return job.scaling.is_waking or replacements(job) > 0


def is_preemptible_batch(job: Job) -> bool:
    """A woken service of the same priority may preempt such a job, and so counts as more important."""
    return job.spec.kind == "batch" and job.spec.preemptible


def starting_together(job: Job) -> frozenset[int]:
    """Return the unplaced replicas of a job whose replicas start together."""
    if not job.starts_together:
        return frozenset()
    return frozenset(index for index in job.queueing.waiting_replicas() if job.replicas[index].assignment is None)


def ranks_needed(job: Job) -> int:
    """Return how many replicas need room before any of them can start."""
    return job.spec.nodes or len(starting_together(job)) or 1

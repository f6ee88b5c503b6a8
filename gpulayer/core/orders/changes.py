"""Derive each node's assignments (orders) from a state, and diff them between two states.

Jobs are immutable and shared between states, so the diff skips unchanged jobs by identity.
"""

from dataclasses import dataclass, field

from msgspec.structs import replace

from gpulayer.core.cluster.access.secrets import assigned_secrets
from gpulayer.core.cluster.jobs.start_holds import writing_utc
from gpulayer.core.replica.messages import Order
from gpulayer.model.ids import AttemptId, JobId, NodeId
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.replicas.replica import Assignment
from gpulayer.model.jobs.run.snapshot_paths import of_task
from gpulayer.model.shared_map import differences
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.state.replicas import Replica

# An allowance for field names, ids and devices. A plain order encodes to about 400 bytes.
ORDER_BYTES = 600
# A reference and its pin, at their longest.
IMAGE_BYTES = 1200
# A secret's reference, pin, name and nonce.
SECRET_BYTES = 400
# A model's name twice, its job and its revision.
USED_MODEL_BYTES = 320


@dataclass(slots=True)
class OrderChanges:
    """One node's new or changed orders, and the attempts whose order was removed."""

    changed: dict[AttemptId, Order] = field(default_factory=dict)
    gone: list[AttemptId] = field(default_factory=list)


def all_orders(state: ClusterState) -> dict[NodeId, dict[AttemptId, Order]]:
    """Return the orders by node, omitting nodes that have none."""
    found: dict[NodeId, dict[AttemptId, Order]] = {}
    for job in state.job_table.active.values():
        for replica in job.replicas:
            for order in _orders(state, job, replica):
                found.setdefault(order.assignment.node, {})[order.assignment.id] = order
    return found


def _orders(state: ClusterState, job: Job, replica: Replica) -> list[Order]:
    """Return one order for each of the replica's instances."""
    if not job.is_live:
        return []
    return [
        Order(
            assignment=replace(instance, withdrawn=None) if _serves_its_head(job, instance) else instance,
            spec=_spec_of(job, instance),
            job_name=job.name,
            outcome_known=replica.outcome is not None and not _serves_its_head(job, instance),
            next_image=job.revisions.next_image(instance),
            secrets=assigned_secrets(state, job, instance.revision),
            owner=job.revisions.owner_of(instance.revision),
            job_number=job.number,
            is_of_agent=job.agent is not None,
            awaited_end_utc=_awaited_end_utc(state, job.spec),
            writing_utc=None if job.spec.code is None else writing_utc(state, job, starting=1),
            save_seconds_max=job.save_seconds_max,
            is_first_rank_gone=_saves_as_gang(job) and not job.replicas[0].instances,
        )
        for instance in replica.instances
    ]


def _awaited_end_utc(state: ClusterState, spec: JobSpec) -> float | None:
    """A node reads it only at the first start, so it is not sent again when one of those jobs is pruned."""
    if spec.code is None:
        return None
    awaited = (state.jobs[JobId(id)] for id in spec.dependencies if id in state.jobs)
    return max((job.ended_at_utc for job in awaited if job.ended_at_utc is not None), default=None)


def _saves_as_gang(job: Job) -> bool:
    return bool(job.save_seconds_max) and job.spec.nodes is not None


def _serves_its_head(job: Job, instance: Assignment) -> bool:
    """Return whether a withdrawn rank keeps running, because the head of its group is finishing requests."""
    index = instance.replica.index
    if index == job.head_of(index) or not instance.may_drain:
        return False
    head = job.replicas[job.head_of(index)].instance(instance.attempt)
    return head is not None and job.revisions.is_draining(head)


def _spec_of(job: Job, instance: Assignment) -> JobSpec:
    """Return the specification of the instance's revision, with the drain timeout that applies to it."""
    spec = of_task(job.spec_of(instance.revision), instance.replica.index)
    if instance.replica.index % spec.ranks:  # only the head of a group gets requests
        return replace(spec, check=None, drain_timeout_seconds=0.0 if spec.port else None)
    if instance.may_drain and (seconds := job.revisions.drain_seconds_for(instance)) != spec.drain_seconds:
        return replace(spec, drain_timeout_seconds=seconds)
    return spec


def bytes_of(order: Order) -> int:
    """Estimate an order's encoded size. The spec's other fields are bounded and small."""
    spec = order.spec
    words = sum(len(word.encode()) for word in spec.argv)
    variables = sum(len(key.encode()) + len(value.encode()) for key, value in spec.env)
    gang = order.assignment.gang
    peers = sum(len(each) + 2 for each in (*gang.peers, *gang.nodes)) if gang is not None else 0
    images = sum(IMAGE_BYTES for image in (spec.image, order.next_image) if image is not None)
    variables += sum(SECRET_BYTES + len(each.value.ciphertext) for each in order.secrets)
    words += USED_MODEL_BYTES * len(spec.uses)
    return ORDER_BYTES + images + words + variables + peers + (0 if spec.check is None else spec.check.size)


def order_changes(before: ClusterState, after: ClusterState) -> dict[NodeId, OrderChanges]:
    """Return the changes by node, omitting unchanged nodes. The states need not be consecutive."""
    found: dict[NodeId, OrderChanges] = {}
    for old, new in differences(before.job_table.active, after.job_table.active):
        _compare(old, new, (before, after), found)
    return found


def _orders_by_attempt(state: ClusterState, job: Job | None, replica: Replica | None) -> dict[AttemptId, Order]:
    if job is None or replica is None:
        return {}
    return {order.assignment.id: order for order in _orders(state, job, replica)}


def _compare(
    old: Job | None, new: Job | None, states: tuple[ClusterState, ClusterState], found: dict[NodeId, OrderChanges]
) -> None:
    is_same_job = (
        old is not None
        and new is not None
        and old.spec is new.spec
        and old.past is new.past
        and (old.rollout is None) == (new.rollout is None)
        and old.name == new.name
        and old.is_live == new.is_live
        and not new.spec.has_groups  # a rank's order also depends on its head
        and not _saves_as_gang(new)
    )
    old_replicas = {each.index: each for each in old.replicas} if old is not None else {}
    new_replicas = {each.index: each for each in new.replicas} if new is not None else {}
    for index in old_replicas | new_replicas:
        was = old_replicas.get(index)
        now = new_replicas.get(index)
        if was is now and is_same_job:
            continue
        before = _orders_by_attempt(states[0], old, was)
        after = _orders_by_attempt(states[1], new, now)
        for attempt, order in before.items():
            if attempt not in after:
                found.setdefault(order.assignment.node, OrderChanges()).gone.append(attempt)
        for attempt, order in after.items():
            if before.get(attempt) != order:
                found.setdefault(order.assignment.node, OrderChanges()).changed[attempt] = order

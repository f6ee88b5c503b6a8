"""The terms on which services share GPUs: what a yield costs, how long a request waits, and who may be stopped.

The leader's cores, apply() and the gateways' catalog share these rules. docs/reference/pool.md explains them.

*Room* means free GPUs, CPUs and memory. A replica *yields* when it finishes its requests and stops, so that another job
fits. Only *surplus* replicas, those above --min-replicas, yield. *Preemption* instead stops a --preemptible job. For
example, `chat` and `coder` share one GPU. A request *wakes* `coder` from zero replicas, and the gateway *holds* that
request. After `max_wait_seconds`, `chat` yields even if it is busy. `yield_cost` ranks the models that could yield.

A model's *pin* keeps one of its replicas for the batch jobs that call it with --uses. A *claim* is room that is being
freed for a job, and a *reservation* is the place that is kept for a waiting job. A *session* is a burst of requests.
"""

import math
import re

from msgspec.structs import replace

from gpulayer.model import history
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.replicas.replica import Assignment
from gpulayer.model.nodes.node import Node
from gpulayer.model.scheduling.autoscaling import START_SECONDS, Use, replica_range
from gpulayer.model.scheduling.outlook import Outlook
from gpulayer.model.scheduling.policy import ClusterPolicy
from gpulayer.model.serving.stand_in import cpu_sizes_of
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.state.replicas import Replica
from gpulayer.model.trees.weights import key_of

# A request after this much silence begins a session.
SESSION_GAP_SECONDS = 120.0
# Sessions fade with this time constant.
SESSIONS_SECONDS = 4 * 3600.0
# The typical pause between two requests of a session.
THINK_SECONDS = 30.0
# The weight of a session that may continue. That chance falls only slowly, because real pauses have a long tail.
SESSION_WEIGHT = 0.25
# Further requests arrive during a start. For a start of this length, they double the waiting.
DOUBLING_SECONDS = 120.0
# A cost is the waiting that a yield is expected to cause within this time, which makes it comparable to lost work.
HORIZON_SECONDS = 300.0
# A client that was refused at its hold timeout is expected to try again within this time.
REFUSED_SECONDS = 30.0
# A start is stuck after three measured ones and this margin, or after the second limit if none was measured.
STUCK_MARGIN_SECONDS, STUCK_FIRST_SECONDS = 180.0, 1800.0
BACKOFF_SECONDS = 60.0
BACKOFF_SECONDS_MAX = 3600.0
MAX_WAIT_STARTS = 3.0
MAX_WAIT_SECONDS_MIN = 10.0
# Room is kept for a model for this long after its last use, which covers a weekend.
IN_USE_SECONDS = 3 * 86400.0
# A personal model that can answer on a CPU gets room only from this many recent sessions on.
BUSY_SESSIONS = 3.0
# Earlier releases refuse to move these programs, and every voter must reach the same result.
_NOTEBOOK = re.compile(r"\b(jupyter|jupyterlab|code-server|marimo|rserver|rstudio)\b")


def measured_start(job: Job) -> float | None:
    """Return the measured seconds from a replica's placement to its readiness; None before the first measurement."""
    return None if job.autoscaling is None else job.autoscaling.measured.start_seconds


def keeps_proven_revision(state: ClusterState, job: Job) -> bool:
    """Return whether a service can return to its old revision when an update finds it without a replica."""
    if job.revisions.is_changing_owner:  # that revision has another account
        return False
    return measured_start(job) is not None and history.pauses_updates_at_zero(state)


def has_weights(node: Node, spec: JobSpec) -> bool:
    return all(key_of(each) in node.capabilities.weights for each in spec.requirements.weights)


def may_postpone(state: ClusterState, job: Job) -> bool:
    """Return whether an update leaves a service without an instance, although its old revision might find room."""
    if job.rollout is None or job.rollout.back_to is None or not keeps_proven_revision(state, job):
        return False
    # Beside a canary, the planner places the old revision anyway.
    if job.claims or job.rollout.canary_replicas or any(replica.instances for replica in job.replicas):
        return False
    old = job.spec_of(job.rollout.back_to)
    new = job.spec
    if old.backlog and new.port and not old.port:  # it could not answer the new revision's callers
        return False
    if new.balance == "gpu" and not old.requirements.gpus_milli:  # its requests could not be balanced
        return False
    if new.requirements.gpus_milli < old.requirements.gpus_milli:
        return False
    if any(has_weights(node, old) and not has_weights(node, new) for node in state.nodes.values()):
        return True
    if replace(old.requirements, weights=new.requirements.weights) != new.requirements:
        return True
    return any(getattr(old, name) != getattr(new, name) for name in ("node", "on_nodes", "exclude_node"))


def start_seconds(job: Job) -> float:
    return measured_start(job) or START_SECONDS


def sessions_at(use: Use, at_utc: float) -> float:
    return use.sessions * math.exp(-max(0.0, at_utc - use.at_utc) / SESSIONS_SECONDS)


def with_request(use: Use, at_utc: float) -> Use:
    """Return the use after a moment at which a request was in flight."""
    sessions = sessions_at(use, at_utc)
    begins_a_session = at_utc - use.at_utc > SESSION_GAP_SECONDS
    if begins_a_session:
        sessions += 1
    return Use(sessions=sessions, at_utc=max(at_utc, use.at_utc))


def wakes_on_gpus(job: Job) -> bool:
    """Return whether a service can lose all its GPUs, and a request would then need them back."""
    has_never_started = job.scaling.failed_start is not None and measured_start(job) is None
    is_off = job.is_parked or job.stopping is not None or has_never_started or job.awaited or job.begin_utc
    return job.spec.min_replicas == 0 and job.spec.requirements.gpus_milli > 0 and not is_off and job.pin is None


def can_be_pinned(job: Job) -> bool:
    """Return whether only a pin would keep a replica of this service."""
    return job.spec.min_replicas == 0 and job.stopping is None and not job.is_parked


def first_instance(job: Job) -> Assignment | None:
    """Return the head of the replica that a pin keeps."""
    return next((own for each in job.wanted if (own := each.assignment) and not own.withdrawn), None)


def is_pinned_against(job: Job, model: Job, instance: Assignment) -> bool:
    """Return whether jobs use a model's instance, and `job` does not outrank them."""
    if model.pin is None or job.spec.priority > model.pin.priority:
        return False
    uses_the_model = any(each.job == model.id for each in job.spec.used_models)
    if instance.borrowed_from == job.id and job.reservation is not None and not uses_the_model:
        return False
    head = first_instance(model)
    return head is None or head.replica.index == model.head_of(instance.replica.index)


def lacks_room(job: Job) -> bool:
    """Return whether a service waits for its only replica."""
    is_unplaced = all(replica.assignment is None for replica in job.replicas)
    return is_unplaced and not job.starts_together and bool(job.queueing.waiting_replicas())


def jobs_in_the_way(state: ClusterState, job: Job) -> list[Job]:
    """Return the jobs on the GPUs that a job has reserved. If it has none, return the services that keep any GPU."""
    if job.reservation is not None:
        reserved = {(room.node, share.uuid) for room in job.reservation.rooms for share in room.devices}
        instances = (
            each for each in state.instances() for share in each.devices if (each.node, share.uuid) in reserved
        )
        holders = [state.jobs[id] for id in {instance.replica.job for instance in instances}]
    else:
        services = (other for other in state.job_table.active.values() if other.spec.kind == "service")
        staying = (other for other in services if other.spec.requirements.gpus_milli and not surplus(other))
        holders = [other for other in staying if any(replica.instances for replica in other.replicas)]
    return sorted((other for other in holders if other.id != job.id), key=lambda other: other.name)


def is_personal_model(job: Job) -> bool:
    """Return whether a job is a model that may stop, and that its owner has not opened to others."""
    spec = job.spec
    return bool(spec.models) and spec.min_replicas == 0 and not (spec.shared or spec.public)


def yields_to_run(model: Job, job: Job) -> bool:
    """Return whether the model's owner waits for `job` in `gpulayer run`, which shows what they want the GPU for."""
    is_owners_run = job.spec.origin is not None and job.owner == model.owner
    # The model's next request would stop a preemptible job again.
    keeps_the_gpu = job.spec.priority >= model.spec.priority and not job.spec.preemptible
    return is_owners_run and keeps_the_gpu and is_personal_model(model)


def last_use_utc(job: Job) -> float:
    """A new model counts as used, so that its first request finds room."""
    return max(job.submitted_at_utc, 0.0 if job.autoscaling is None else job.autoscaling.use.at_utc)


def has_had_requests(job: Job) -> bool:
    """Those of jobs with `--uses` do not count."""
    return job.autoscaling is not None and job.autoscaling.use.sessions > 0


def in_use_until_utc(job: Job) -> float:
    """Return until when room is kept for a model."""
    if job.has_served_jobs and not has_had_requests(job):
        return 0.0
    is_little_used = job.autoscaling is None or job.autoscaling.use.sessions < BUSY_SESSIONS
    if is_little_used and is_personal_model(job) and cpu_sizes_of(job.spec):
        return 0.0
    return last_use_utc(job) + IN_USE_SECONDS


def is_used_since_displaced(job: Job) -> bool:
    return last_use_utc(job) > job.displaced_at_utc


def leaves_room_for_models(job: Job) -> bool:
    """Return whether a job's next replica must stay out of the room that is kept for models (model_rooms.py).

    That applies to new work that no model could stop. A service that has run is exempt, because it must answer too.
    """
    if job.spec.kind == "batch":
        return not job.spec.preemptible
    return not job.attempts and job.spec.min_replicas != 0


def yield_cost(job: Job, used_at_utc: float, now_utc: float) -> float:
    """Return the seconds of waiting that stopping the service's last replica is expected to cause."""
    use = Use() if job.autoscaling is None else job.autoscaling.use
    same_session = SESSION_WEIGHT / (max(0.0, now_utc - max(used_at_utc, use.at_utc)) + THINK_SECONDS)
    waiting_seconds = start_seconds(job) * (1 + start_seconds(job) / DOUBLING_SECONDS)
    return waiting_seconds * HORIZON_SECONDS * (sessions_at(use, now_utc) / SESSIONS_SECONDS + same_session)


def max_wait_seconds(job: Job) -> float:
    """Return how long a held request waits before a busy replica yields. The default leaves time for the start."""
    if job.spec.max_wait_seconds is not None:
        return job.spec.max_wait_seconds
    start = start_seconds(job)
    return max(MAX_WAIT_SECONDS_MIN, min(MAX_WAIT_STARTS * start, (job.spec.hold_timeout_seconds - start) / 2))


def stuck_seconds(job: Job) -> float:
    """Return how long a start may take before it counts as stuck."""
    measured = measured_start(job)
    return STUCK_FIRST_SECONDS if measured is None else 3 * measured + STUCK_MARGIN_SECONDS


def backoff_ends_utc(job: Job) -> float:
    """Return from when a service whose start has failed may evict again; 0 if it has not failed."""
    if (failed := job.scaling.failed_start) is None:
        return 0.0
    return failed.at_utc + min(BACKOFF_SECONDS * math.exp2(min(failed.count - 1, 16)), BACKOFF_SECONDS_MAX)


def _placed_at_utc(job: Job) -> float | None:
    """Return when a service's first replica was placed, or will be at the latest; None if that is unknown."""
    own = (each.assignment for each in job.wanted if each.assignment is not None)
    if placed := [each.placed_at_utc for each in own if each.withdrawn is None]:
        return min(placed)
    # A claim replaces the reservation, and does not say how long the instances in its way take to stop.
    return None if job.claims or job.reservation is None else job.reservation.start_by_utc


def ready_at_utc(job: Job) -> float | None:
    """Return when a service that has no ready replica should have one; None if that is unknown."""
    start = measured_start(job)
    placed_at_utc = _placed_at_utc(job)
    if start is None or placed_at_utc is None or not job.size or job.scaling.failed_start is not None:
        return None
    return placed_at_utc + start


def expected_wait_seconds(job: Job, now_utc: float, outlook: Outlook | None = None) -> float | None:
    """Return how long a request waits at a service that has no ready replica; None if that is unknown.

    The outlook is used if the job has no estimate of its own: at zero, or while its room is being freed.
    """
    if (start := measured_start(job)) is None or job.is_parked or job.scaling.failed_start is not None:
        return None
    if (at_utc := ready_at_utc(job)) is not None:
        return at_utc - now_utc if at_utc > now_utc else None
    if outlook is not None and outlook.start == "now":
        return start
    if outlook is not None and outlook.start_by_utc is not None:
        return max(0.0, outlook.start_by_utc - now_utc) + start
    return None


def surplus(job: Job, *, during_updates: bool = False) -> int:
    """Return how many replicas a service can give up. In old logs, one that is being updated gives none."""
    if not job.spec.is_autoscaled or (job.rollout is not None and not during_updates) or job.stopping is not None:
        return 0
    return max(0, sum(each.assignment is not None for each in job.wanted) - replica_range(job.spec)[0])


def would_be_surplus(job: Job) -> bool:
    """Return whether the service's next replica would be above its minimum."""
    if not job.spec.is_autoscaled or job.starts_together or (job.pin and first_instance(job) is None):
        return False
    return sum(each.assignment is not None for each in job.wanted) >= replica_range(job.spec)[0]


def may_yield(job: Job, replica: Replica, *, during_updates: bool) -> bool:
    """Return whether a replica can be removed for another job, with its replacement if it has one."""
    if not surplus(job, during_updates=during_updates):
        return False
    if not during_updates:
        return is_settled(replica)
    own = replica.assignment
    return own is not None and replica.outcome is None and not (own.withdrawn or own.held or own.makes_room_for)


def yields_between_runs(job: Job) -> bool:
    """Return whether a service is waiting to restart a group, and has its minimum of replicas without that one."""
    if not (job.spec.has_groups and job.spec.is_autoscaled) or job.rollout is not None:
        return False
    waiting = [each for each in job.wanted if each.assignment is None and each.outcome is None]
    is_backing_off = bool(waiting) and all(each.retry_at_utc for each in waiting)
    return is_backing_off and job.size - len(waiting) >= replica_range(job.spec)[0]


def is_settled(replica: Replica) -> bool:
    """Return whether a replica has one instance, which is not stopping, moving or held."""
    own = replica.assignment
    if own is None or replica.outcome is not None or own.withdrawn or own.leaving or own.held:
        return False
    return all(other.withdrawn for other in replica.others)


def may_preempt(job: Job, victim: Job, instance: Assignment, *, has_requests: bool = False) -> bool:
    """Return whether `job` may preempt an instance. Waiting requests go before batch work of the same priority."""
    if instance.awaits_files and not victim.spec.preemptible and victim.spec.priority < job.spec.priority:
        # Unlike the tasks of an array, a replica that has started may wait for the others.
        peers = () if victim.tasks is not None else (each for replica in victim.replicas for each in replica.instances)
        return all(each.awaits_files or each.gate != "open" for each in peers)
    if not victim.spec.preemptible or victim.id == job.id or is_pinned_against(job, victim, instance):
        return False
    if victim.spec.priority == job.spec.priority and has_requests and victim.spec.kind == "batch":
        return True
    return victim.spec.priority < job.spec.priority or instance.borrowed_from == job.id


def patience_with_saves(job: Job) -> float:
    """Return how long `job` can wait for a preempted job's checkpoint. A woken model must start within its hold."""
    if not job.scaling.is_waking:
        return math.inf
    hold_seconds = job.spec.hold_timeout_seconds
    return max(0.0, min(hold_seconds / 2, hold_seconds - 2 * start_seconds(job)))


def preempted_together(job: Job, instance: Assignment) -> tuple[Assignment, ...]:
    """Return the instances that stop if this one is preempted, including itself."""
    if job.spec.has_groups:
        return tuple(job.peers(instance)) or (instance,)
    if not job.starts_together:
        return (instance,)
    running = (each for replica in job.replicas if replica.outcome is None for each in replica.instances)
    return tuple(each for each in running if not each.withdrawn) or (instance,)


def may_move_for_room(job: Job, mover: Job, replica: Replica) -> bool:
    """Return whether a plan may move a replica so that `job` fits."""
    return mover.spec.is_disposable and is_valid_move(job, mover, replica)


def is_valid_move(job: Job, mover: Job, replica: Replica) -> bool:
    """Return whether a committed move applies. The plans of earlier releases also moved work that is not disposable.

    A service must be able to run twice for a while.
    """
    spec = mover.spec
    if mover.id == job.id or not spec.move or spec.node or spec.reuse or spec.nodes or mover.starts_together:
        return False
    is_notebook = not spec.movable and any(map(_NOTEBOOK.search, spec.argv))
    if is_notebook or not is_settled(replica):
        return False
    if spec.kind == "batch":
        return spec.preemptible and spec.priority <= job.spec.priority
    return not spec.is_at_most_once and mover.rollout is None and not replica.others


def idle_timeout_seconds(job: Job, policy: ClusterPolicy) -> float:
    """Return how long a job's GPUs may be unused; 0 for no limit. The cluster's default spares model servers."""
    if job.spec.idle_timeout_seconds is not None:
        return job.spec.idle_timeout_seconds
    return 0.0 if job.spec.is_autoscaled or job.spec.models else policy.idle_timeout_seconds

"""Keep the waiting jobs sorted by priority, then by submission. turns.py interleaves their owners.

Jobs that differ only in how much CPU, memory or disk they ask for, or in their time limits, share a family. Once the
smallest job that a family could have does not fit, a plan skips the rest of it, so a long queue costs no more than a
short one. Every update is independent of the queue's length.

For example, alice submits 1,000 jobs that each need one GPU, on a full cluster. They are one `Family`, so a plan tries
only the first few of them. A job with a history that affects its placement, such as instances or claims, is a family of
its own (`family_of`).

index.py calls `update` for every job that changes. Besides the waiting jobs, `Queue` tracks the running jobs that a
plan may stop (its *victims*), and the models that a request can wake. Equal digests show that two plans have seen the
same queue.
"""

from bisect import bisect_left, insort
from collections import Counter
from collections.abc import Hashable, Iterable
from hashlib import blake2b
from operator import attrgetter
from typing import TypeAlias

from gpulayer.core.placement.fitting.fit import generalized, gpu_memory_needed, is_confined
from gpulayer.model.ids import JobId
from gpulayer.model.jobs.requirements import Requirements
from gpulayer.model.scheduling.canaries import as_queued
from gpulayer.model.scheduling.pool import leaves_room_for_models, surplus, wakes_on_gpus, would_be_surplus
from gpulayer.model.state.cluster import Job

Position: TypeAlias = tuple[int, int, JobId]
type Size = tuple[int, ...]

SIZES = ("cpus_milli", "memory_mib", "disk_mib", "gpu_memory_mib")
# No verdict depends on the values of these, only on whether they are set.
_ONLY_SET = ("image", "memory_limit_mib", "cpu_limit_milli", "pids_limit")
_other_requirements = attrgetter(*(each for each in Requirements.__struct_fields__ if each not in SIZES + _ONLY_SET))


def size_of(job: Job) -> Size:
    """Return the amounts of SIZES. A job never fits where a smaller one of its family does not."""
    needs = job.spec.requirements
    return needs.cpus_milli, needs.memory_mib, needs.disk_mib, gpu_memory_needed(needs)


def position_of(job: Job) -> Position:
    return -job.spec.priority, job.submitted_at_index, job.id


def family_of(job: Job) -> Hashable:
    spec = job.spec
    needs = job.spec.requirements
    has_instances = any(replica.instances for replica in job.replicas)
    has_started_tasks = job.tasks is not None and job.attempts > 0
    if spec.stateful or job.kept_hosts:
        return job.id  # it may be bound to a node, or have one that is closed to its owner
    if job.rollout or has_instances or has_started_tasks or job.claims or spec.is_autoscaled:
        return job.id  # its own replicas exclude nodes or restart its wait, or traffic decides what it may do
    shape: tuple[object, ...] = _other_requirements(needs), tuple(needs.limits), needs.image is None
    if needs.counts_memory_limit:  # without --memory it may need more memory than with it
        shape += needs.memory_limit_mib, not needs.memory_mib
    together = spec.nodes, spec.same, job.starts_together and job.size
    names = spec.node_names
    whose = job.owner, job.agent  # an agent's jobs may use the room that it has reserved
    return spec.priority, whose, shape, names, together, spec.kind, spec.preemptible, leaves_room_for_models(job)


def class_of(job: Job) -> Hashable:
    """Return a key that is equal for waiting jobs which every node refuses for the same reason."""
    needs = job.spec.requirements
    return family_of(job), generalized(needs, keeps_user=True) if is_confined(needs) else needs


def run_seconds_max(job: Job) -> float | None:
    """Return for how long a replica can hold its room, or None if that has no limit."""
    spec = job.spec
    return None if spec.kind != "batch" or spec.timeout_seconds is None else spec.timeout_seconds + spec.stop_seconds


class Family:
    """Waiting jobs of one priority and one owner."""

    def __init__(self) -> None:
        self.positions: list[Position] = []
        self.by_run_seconds: list[tuple[float, Position]] = []
        """Those with a time limit, shortest first."""
        self._sizes: tuple[list[int], ...] = tuple([] for _ in SIZES)

    @property
    def least(self) -> Size:
        return tuple(amounts[0] for amounts in self._sizes)

    def change(self, job: Job, *, is_added: bool) -> None:
        _change(self.positions, position_of(job), is_added=is_added)
        for amounts, amount in zip(self._sizes, size_of(job), strict=True):
            _change(amounts, amount, is_added=is_added)
        if (seconds := run_seconds_max(job)) is not None:
            _change(self.by_run_seconds, (seconds, position_of(job)), is_added=is_added)


class Queue:
    def __init__(self) -> None:
        self.jobs: dict[JobId, Job] = {}
        """The live jobs that have a waiting replica."""
        self.services: dict[JobId, Job] = {}
        """The services among them that are exposed, or have instances or claims."""
        self.claimants: dict[JobId, Job] = {}
        self.reserving: dict[JobId, Job] = {}
        self.models: dict[JobId, Job] = {}
        """The services that a request can wake on GPUs."""
        self.warm: set[JobId] = set()
        """The services that keep spare replicas."""
        self.charged: dict[JobId, Job] = {}
        """The models that count against the limits of other owners too."""
        self.preemptible_priorities = Counter[int]()
        """How many preemptible jobs of each priority hold resources."""
        self.surplus_priorities = Counter[int]()
        """The same for services that have replicas above their minimum."""
        self._families: dict[Hashable, Family] = {}
        self._starts: dict[tuple[str, int], list[tuple[float, JobId]]] = {}
        """By owner and priority: when each batch job that holds GPUs last had an instance placed, sorted."""
        self._digested: dict[JobId, Job] = {}
        self._digests: dict[JobId, int] = {}
        self._digest = 0

    def update(self, old: Job | None, new: Job | None) -> None:
        if old is not None and old.is_live:
            self._remove(as_queued(old))
        if new is not None and new.is_live:
            self._add(as_queued(new))

    def _add(self, job: Job) -> None:
        self._count_running(job, 1)
        if wakes_on_gpus(job):
            self.models[job.id] = job
        if job.scaling.spare:
            self.warm.add(job.id)
        if job.claims and job.stopping is None:
            self.claimants[job.id] = job
        if job.reservation is not None:
            self.reserving[job.id] = job
        if job.charged_to:
            self.charged[job.id] = job
        if job.queueing.waiting_replicas():
            self.jobs[job.id] = job
            self._families.setdefault(family_of(job), Family()).change(job, is_added=True)
            if job.spec.kind == "service" and (job.is_active or job.claims or would_be_surplus(job)):
                self.services[job.id] = job
        may_be_stopped = job.scaling.spare or (_has_victims(job) and job.is_active)
        if may_be_stopped or job.id in self.jobs or job.id in self.claimants:
            self._digested[job.id] = job

    def _remove(self, job: Job) -> None:
        self._count_running(job, -1)
        self.warm.discard(job.id)
        for each in (self.claimants, self.reserving, self.services, self.models, self.charged, self._digested):
            each.pop(job.id, None)
        self._digest ^= self._digests.pop(job.id, 0)
        if self.jobs.pop(job.id, None) is not None:
            family = self._families[key := family_of(job)]
            family.change(job, is_added=False)
            if not family.positions:
                del self._families[key]

    def _count_running(self, job: Job, sign: int) -> None:
        placed = [instance.placed_at_utc for replica in job.replicas for instance in replica.instances]
        if not placed:
            return
        priority = job.spec.priority
        kinds = (self.preemptible_priorities, _has_victims(job)), (self.surplus_priorities, _has_surplus(job))
        for counts, is_of_kind in kinds:
            if not is_of_kind:
                continue
            counts[priority] += sign
            if not counts[priority]:
                del counts[priority]
        if job.spec.kind == "batch" and job.spec.requirements.gpus_milli:
            starts = self._starts.setdefault((job.owner, priority), [])
            _change(starts, (max(placed), job.id), is_added=sign > 0)
            if not starts:
                del self._starts[job.owner, priority]

    def families(self) -> Iterable[Family]:
        return self._families.values()

    def latest_start_utc(self, owner: str, priority: int) -> float:
        """Return when the newest batch work that an owner still runs on GPUs was placed, or 0."""
        starts = self._starts.get((owner, priority))
        return starts[-1][0] if starts else 0.0

    def digest(self) -> int:
        """Return a digest of what plans read from the waiting jobs, the claims and the possible victims."""
        for id, job in self._digested.items():
            history = [
                (each.index, each.retries, each.preemptions, [(f.node, f.at_utc) for f in each.failed_placements])
                for each in job.replicas
                if each.retries or each.preemptions or each.failed_placements
            ]
            victims = [
                (each.index, instance.attempt, instance.withdrawn is None and each.outcome is None)
                for each in (job.replicas if _has_victims(job) else ())
                for instance in each.instances
            ]
            waiting = (
                job.queueing.waiting_replicas(),
                job.queueing.refusing_nodes,
                job.scaling.spare,
                [(c.node, c.devices) for c in job.claims],
            )
            bound = (each for each in job.replicas if each.directory or each.next_start)
            homes = [(each.index, each.directory, each.next_start) for each in bound]
            # A batch job's update has no new revision.
            options = job.revision, job.spec.priority, job.spec.preemptible, job.spec.timeout_seconds
            self._digests[id] = digest_of(id, options, waiting, history, victims, homes)
            self._digest ^= self._digests[id]
        self._digested = {}
        return self._digest


def _has_victims(job: Job) -> bool:
    has_files = bool(job.spec.inputs) or job.spec.checkpoint is not None
    instances = (instance for replica in job.replicas for instance in replica.instances)
    # A guest can be stopped even if a rollback has taken --preemptible from its job.
    return job.spec.preemptible or any(each.guest_of or (has_files and each.awaits_files) for each in instances)


def _has_surplus(job: Job) -> bool:
    return surplus(job, during_updates=True) > 0


def _change[T: (int, tuple[float, Position], tuple[float, JobId], Position)](
    ordered: list[T], item: T, *, is_added: bool
) -> None:
    if is_added:
        insort(ordered, item)
    else:
        del ordered[bisect_left(ordered, item)]


def digest_of(*values: object) -> int:
    """Hash values that have a canonical repr."""
    return int.from_bytes(blake2b(repr(values).encode(), digest_size=8).digest(), "big")

"""Keep the waiting jobs sorted by priority, then by submission. turns.py interleaves their owners.

Jobs that no plan can tell apart share a class. Once one of them gets nothing, a plan skips the rest of its class, so a
long queue of jobs that do not fit costs no more than a short one. Every update is independent of the queue's length.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections import Counter
from collections.abc import Hashable, Iterable, Sequence
from hashlib import blake2b
from typing import TypeAlias

from gpulayer.core.placement.fit import generalized, is_confined
from gpulayer.model.cluster import Job
from gpulayer.model.ids import JobId, NodeId
from gpulayer.model.quota import milli_of

# How many replicas of later jobs with the same priority may overtake a waiting job. Enough to backfill short work, and
# few enough that a whole-node job does not starve.
PASSED_OVER_MAX = 20

Position: TypeAlias = tuple[int, int, JobId]


def class_of(job: Job) -> Hashable:
    """Return a key that is equal for waiting jobs of which either none fits, or the first does."""
    spec = job.spec
    has_instances = job.tasks is None and any(replica.copies for replica in job.replicas)
    if job.rollout or job.refusing_nodes or has_instances or job.claims or job.is_waking:
        return job.id  # its own replicas exclude nodes, or have a turn ahead of the others
    needs = generalized(spec.requirements, keeps_user=True) if is_confined(spec.requirements) else spec.requirements
    return spec.priority, job.owner, needs, spec.node, spec.nodes, spec.same, job.starts_together and job.size


def gpus_at_once(job: Job) -> int:
    """Return the GPUs, in thousandths, that the job needs in order to start."""
    return job.spec.requirements.gpus_milli * job.at_once


def backfill_seconds(job: Job) -> float | None:
    """Return for how long a replica could keep reserved room from its owner; None if that has no limit."""
    spec = job.spec
    if job.starts_together or spec.nodes or not (spec.preemptible or spec.timeout_seconds):
        return None
    return 0.0 if spec.preemptible else (spec.timeout_seconds or 0.0) + spec.stop_seconds


def _position(job: Job) -> Position:
    return -job.spec.priority, job.submitted_at_index, job.id


class Queue:
    def __init__(self) -> None:
        self.jobs: dict[JobId, Job] = {}
        """The live jobs that have a waiting replica."""
        self.preemptible: dict[JobId, Job] = {}
        """The preemptible jobs that hold resources."""
        self.warm: dict[JobId, Job] = {}
        """The services that keep spare replicas."""
        self.warm_milli = Counter[NodeId]()
        """The GPUs of those services, in thousandths, on each node where they run."""
        self.claimants: dict[JobId, Job] = {}
        self.waking: set[JobId] = set()
        self.backfillers: dict[Hashable, list[tuple[float, Position]]] = {}
        """By class: the jobs that could use reserved room, sorted by `backfill_seconds`."""
        self._classes: dict[Hashable, list[Position]] = {}
        self._started: dict[int, list[tuple[int, JobId, int]]] = {}
        """By priority: the submit index, id and attempts of each job that has been placed, sorted."""
        self._ended: dict[str, dict[int, list[tuple[float, JobId]]]] = {}
        """By owner and `gpus_at_once`: the end time and id of each job that has run, sorted."""
        self._digests: dict[JobId, int] = {}
        self._digest = 0
        self._changed: set[JobId] = set()

    def update(self, old: Job | None, new: Job | None) -> None:
        if old is not None:
            self._remove(old)
        if new is not None:
            self._add(new)

    def _add(self, job: Job) -> None:
        if attempts := job.attempts:
            insort(self._started.setdefault(job.spec.priority, []), (job.submitted_at_index, job.id, attempts))
            if job.ended_at_utc is not None:
                ended = self._ended.setdefault(job.owner, {}).setdefault(gpus_at_once(job), [])
                insort(ended, (job.ended_at_utc, job.id))
        if job.spec.preemptible and any(replica.copies for replica in job.replicas):
            self.preemptible[job.id] = job
            self._changed.add(job.id)
        if job.spare:
            self.warm[job.id] = job
            self._changed.add(job.id)
            self._count_warm(job, 1)
        if job.claims and job.stopping is None:
            self.claimants[job.id] = job
            self._changed.add(job.id)
        if job.is_live and job.waiting_replicas():
            self.jobs[job.id] = job
            self._changed.add(job.id)
            insort(self._classes.setdefault(key := class_of(job), []), _position(job))
            if (seconds := backfill_seconds(job)) is not None:
                insort(self.backfillers.setdefault(key, []), (seconds, _position(job)))
            if job.is_waking:
                self.waking.add(job.id)

    def _count_warm(self, job: Job, sign: int) -> None:
        for copy in (each.assignment for each in job.replicas if each.assignment is not None):
            # The extra thousandth keeps a node listed whose replicas have no GPU.
            self.warm_milli[copy.node] += sign * (milli_of(copy) + 1)
            if not self.warm_milli[copy.node]:
                del self.warm_milli[copy.node]

    def _remove(self, job: Job) -> None:
        if job.attempts:
            started = self._started[job.spec.priority]
            del started[bisect_left(started, (job.submitted_at_index, job.id))]
            if job.ended_at_utc is not None:
                ended = self._ended[job.owner][milli := gpus_at_once(job)]
                del ended[bisect_left(ended, (job.ended_at_utc, job.id))]
                if not ended:
                    del self._ended[job.owner][milli]
        self.preemptible.pop(job.id, None)
        self.claimants.pop(job.id, None)
        self.waking.discard(job.id)
        if self.warm.pop(job.id, None) is not None:
            self._count_warm(job, -1)
        self._changed.discard(job.id)
        self._digest ^= self._digests.pop(job.id, 0)
        if self.jobs.pop(job.id, None) is not None:
            positions = self._classes[key := class_of(job)]
            del positions[bisect_left(positions, _position(job))]
            if not positions:
                del self._classes[key]
            if (seconds := backfill_seconds(job)) is not None:
                limited = self.backfillers[key]
                del limited[bisect_left(limited, (seconds, _position(job)))]
                if not limited:
                    del self.backfillers[key]

    def classes(self) -> Iterable[Sequence[Position]]:
        """Return the sorted positions of each class. A class has one priority and one owner."""
        return self._classes.values()

    def position(self, id: JobId) -> Position:
        return _position(self.jobs[id])

    def has_ended_since(self, owner: str, since_utc: float, *, gpus_milli: int) -> bool:
        """Return whether a job of the owner has run and recently ended that needed at least this many GPUs at once."""
        return any(
            ended[-1][0] > since_utc for milli, ended in self._ended.get(owner, {}).items() if milli >= gpus_milli
        )

    def is_overtaken_too_often(self, job: Job) -> bool:
        """Return whether later jobs of the same or a lower priority have had PASSED_OVER_MAX attempts.

        This needs no history, because every attempt of a later job started later. Removed jobs do not count.
        """
        passed = 0
        for priority, started in self._started.items():
            for submitted, _, attempts in reversed(started) if priority <= job.spec.priority else ():
                if submitted <= job.submitted_at_index or passed >= PASSED_OVER_MAX:
                    break
                passed += attempts
        return passed >= PASSED_OVER_MAX

    def digest(self) -> int:
        """Return a digest of what plans read from the waiting jobs, the claims and the possible victims."""
        for id in self._changed:
            job = self.jobs.get(id) or self.preemptible.get(id) or self.warm.get(id) or self.claimants[id]
            history = [
                (each.index, each.retries, each.preemptions, [(f.node, f.at_utc) for f in each.failed_placements])
                for each in job.replicas
                if each.retries or each.preemptions or each.failed_placements
            ]
            victims = [
                (each.index, copy.attempt, copy.withdrawn is None and each.outcome is None)
                for each in (job.replicas if id in self.preemptible else ())
                for copy in each.copies
            ]
            waiting = job.waiting_replicas(), job.refusing_nodes, job.spare, [(c.node, c.devices) for c in job.claims]
            self._digests[id] = digest_of(id, job.revision, job.spec.priority, waiting, history, victims)
            self._digest ^= self._digests[id]
        self._changed = set()
        return self._digest


def digest_of(*values: object) -> int:
    """Hash values that have a canonical repr."""
    return int.from_bytes(blake2b(repr(values).encode(), digest_size=8).digest(), "big")

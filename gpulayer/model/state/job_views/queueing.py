"""What a job waits for, and which of its replicas the planner may place.

A job passes two stages. First it may be *kept out* of the queue: by the jobs of `--after`, by `--begin`, by a hold or
by its owner's budget. Then it is in the queue, where it may collect room: a `reservation` keeps free GPUs for it, and a
*claim* keeps the GPUs of the replicas that are being stopped for it.
"""

from itertools import islice
from typing import Literal

from msgspec import Struct

from gpulayer.model import ranges
from gpulayer.model.ids import NodeId
from gpulayer.model.jobs.batch import PARALLELISM_MAX
from gpulayer.model.jobs.limits import TOGETHER_MAX
from gpulayer.model.jobs.replicas.replica import Assignment
from gpulayer.model.reasons.containers import IMAGE_FAILURES
from gpulayer.model.state.replicas import Replica
from gpulayer.model.state.stored_job import StoredJob

FIELDS = (
    "awaited",
    "awaited_tasks",
    "dependents",
    "begin_utc",
    "is_on_hold",
    "is_held_for_owner",
    "start_hold",
    "kept_hosts",
    "kept_sizes",
    "spent_budget",
    "claims",
    "reservation",
    "turn_at_utc",
    "preempted",
    "displaced",
    "moved_at_utc",
    "displaced_at_utc",
)
type Hold = Literal["none", "by_user", "for_owner"]
"""`by_user` lasts until `job release`. `for_owner` lasts until a suspended or removed owner has access again."""


class Queueing(Struct, frozen=True):
    job: StoredJob

    @property
    def hold(self) -> Hold:
        if not self.job.is_on_hold:
            return "none"
        return "for_owner" if self.job.is_held_for_owner else "by_user"

    @property
    def is_kept_out(self) -> bool:
        """Whether other jobs, a start time, a hold or its owner's budget keep all of it out of the queue."""
        job = self.job
        awaits_budget = job.spent_budget is not None and (job.tasks is None or not job.replicas)
        return bool(job.awaited or job.begin_utc or job.is_on_hold or job.start_hold or awaits_budget)

    def waiting_replicas(self) -> list[int]:
        """Return the indexes of the replicas that need a placement and are not blocked."""
        job = self.job
        if job.stopping is not None or self.is_kept_out or job.models_wait:
            return []
        if job.spec.has_groups:
            return self._waiting_ranks()
        waiting = self._waiting_ungrouped()
        if job.tasks is not None:
            return self._waiting_tasks(waiting)
        return waiting

    def _waiting_ranks(self) -> list[int]:
        """Return every rank of the groups whose head needs a placement."""
        waiting: list[int] = []
        for head in self.job.wanted:
            if head.outcome is not None or head.retry_at_utc:
                continue
            if head.is_to_move or (head.assignment is None and self.blocking_instance(head) is None):
                waiting += [rank.index for rank in self.job.gang_of(head.index)]
        return waiting

    def _waiting_ungrouped(self) -> list[int]:
        job = self.job
        # `blocking_instance` is not used here, because it may scan all replicas for each of them.
        are_all_blocked = job.starts_together and any(each.others or each.retry_at_utc for each in job.replicas)
        waiting = []
        for replica in job.replicas:
            if replica.outcome is not None or replica.retry_at_utc:
                continue
            if replica.is_to_move:
                waiting.append(replica.index)
            elif replica.assignment is None and not are_all_blocked:
                awaits_previous_attempt = replica.others and job.spec.is_at_most_once
                if not awaits_previous_attempt:
                    waiting.append(replica.index)
        return waiting

    def _waiting_tasks(self, waiting: list[int]) -> list[int]:
        """Return as many tasks as the array may start: those of its `waiting` replicas, and then new ones."""
        job = self.job
        placed = sum(1 for replica in job.replicas if replica.instances)
        # One plan could not place more than TOGETHER_MAX tasks.
        room = min(TOGETHER_MAX, job.spec.tasks_at_once - placed)
        if room <= 0:
            return []
        if job.spent_budget is not None:
            return waiting[:room]
        room_for_new = min(room - len(waiting), PARALLELISM_MAX - len(job.replicas))
        new = islice(ranges.members(self.startable_tasks), max(0, room_for_new))
        return [*waiting[:room], *new]

    @property
    def startable_tasks(self) -> ranges.Ranges:
        """The pending tasks that wait for no task of another array."""
        startable = () if self.job.tasks is None else self.job.tasks.pending
        for each in self.job.awaited_tasks:
            startable = ranges.without(startable, each.indices)
        return startable

    def blocking_instance(self, replica: Replica) -> Assignment | None:
        """Return an instance that must be released before this unplaced replica is placed.

        An at-most-once replica waits for its previous attempt. Replicas that start together wait for all old
        instances.
        """
        job = self.job
        if job.starts_together or job.spec.has_groups:
            together = job.replicas if job.starts_together else job.gang_of(replica.index)
            return next((other for each in (replica, *together) for other in each.others), None)
        return replica.others[0] if replica.others and job.spec.is_at_most_once else None

    @property
    def unplaced(self) -> int:
        """How many replicas need a placement, including those that are blocked for now."""
        if self.job.stopping is not None:
            return 0
        live = (each for each in self.job.replicas if each.outcome is None and each.outage is None)
        count = sum(each.assignment is None or each.is_to_move for each in live)
        return count + (0 if self.job.tasks is None else ranges.count(self.startable_tasks))

    @property
    def claims_max(self) -> int:
        """How many claims it can use: one for each placement that it needs, or will need if a move fails."""
        moving = sum(each.is_moving for each in self.job.replicas) if self.job.spec.stateful else 0
        return self.unplaced + moving

    def waits_for_image(self, replica: Replica) -> bool:
        """Return whether a replica is in a backoff because a node could not provide its image."""
        failure = replica.last_failure if replica.retry_at_utc and self.job.spec.image is not None else None
        return failure is not None and failure.code in IMAGE_FAILURES

    @property
    def refusing_nodes(self) -> list[NodeId]:
        """The nodes that an array avoids during a task's backoff, because they would refuse one task after another."""
        replicas = self.job.replicas if self.job.tasks is not None and self.job.spec.image is not None else ()
        return sorted({each.last_node for each in replicas if each.last_node and self.waits_for_image(each)})

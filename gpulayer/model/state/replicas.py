"""A job's replicas as the log stores them, and the tasks of an array.

A *replica* is one numbered place of a job, such as `web.2`. Each placement of it is an *attempt*, whose `Assignment` is
also called an *instance*. For example, during an update `web.2` has its old instance as `assignment`, and the new one
in `others` until that takes over.
"""

from bisect import bisect_left
from operator import attrgetter

from msgspec import Struct

from gpulayer.model import ranges
from gpulayer.model.ids import NodeId
from gpulayer.model.jobs.files.directories import Directory, DirectoryTrial, NextStart
from gpulayer.model.jobs.files.left_files import LeftFiles
from gpulayer.model.jobs.files.restores import RestoredReplica
from gpulayer.model.jobs.replicas.replica import Assignment, Outcome, Saved
from gpulayer.model.reasons.batches import TASKS_FAILED
from gpulayer.model.reasons.commands import CANCELLED
from gpulayer.model.reasons.exits import EXIT_ZERO
from gpulayer.model.reasons.reason import Reason

# A service's count of lost nodes is reset after this long without a loss.
LOSSES_COUNT_SECONDS = 24 * 3600.0
# For this long the planner avoids a node on which a replica kept failing.
FAILED_PLACEMENTS_SECONDS = 24 * 3600.0


class FailedPlacement(Struct, frozen=True, kw_only=True):
    """A node that a replica left because it kept failing there."""

    node: NodeId
    at_utc: float


class Replica(Struct, frozen=True, kw_only=True):
    """One replica of a job: waiting (no assignment and no outcome), assigned, or ended."""

    index: int
    attempts: int = 0
    """The number of attempts so far."""
    assignment: Assignment | None = None
    outcome: Outcome | None = None
    """Set when it has ended permanently. Its capacity stays reserved while it has an assignment."""
    restart_serial: int = 0
    last_node: NodeId | None = None
    """The node of its latest own assignment. Kept after the release, because the logs are there."""
    others: tuple[Assignment, ...] = ()
    """Other instances that hold capacity until released: those that are stopping, and those that may take over."""
    lost: tuple[Assignment, ...] = ()
    """Instances on lost nodes, oldest first. They hold no capacity until the node returns and reports them."""
    losses: int = 0
    """How often it was placed again because a node was lost."""
    lost_at_utc: float = 0.0
    """The time of a service's latest loss."""
    retired: bool = False
    """Removed by scaling. A later replica reuses the index and the attempt count, to keep attempt ids unique."""
    weighed: str = ""
    """The scores of its latest placement, as encoded by core/placement/fitting/score.py."""
    failed_placements: tuple[FailedPlacement, ...] = ()
    carried_restarts: int = 0
    """Restarts so far of a replica that is being moved for failing; its next assignment takes them over."""
    last_attempt: int = 0
    """Its attempt on `last_node`, which is not the newest after a failed update. 0 until it has had a successor."""
    retries: int = 0
    """How many of the batch job's `retries` it has used."""
    retry_at_utc: float = 0.0
    """The end of its backoff, or of its wait during an `outage`, until EndBackoff commits."""
    last_failure: Reason | None = None
    """The cause of its latest retry."""
    preemptions: int = 0
    preempted_by: str = ""
    """The name of the job that preempted it last."""
    checkpoints: tuple[Saved, ...] = ()
    """The sandbox that has its checkpoint, followed by the latest copy if there is one."""
    requeues: int = 0
    requeued_from: Saved | None = None
    """The sandbox of its latest requeued attempt, with whose files its later attempts start."""
    outage: Reason | None = None
    """Why the last of `lost` is unreachable, if the replica waits for that instance (core/cluster/nodes/outages.py)."""
    directory: Directory | None = None
    """A service's latest working directory that may have files of its own (core/cluster/services/directories.py)."""
    next_start: NextStart | None = None
    left: tuple[LeftFiles, ...] = ()
    """The earlier directories of a service's replica, oldest first (core/cluster/services/left_files.py)."""
    unlisted_attempts: ranges.Ranges = ()
    """The attempts whose directories were released, and dropped from `left` to bound its size."""
    unstarted_attempts: tuple[int, ...] = ()
    """The latest attempts that are known to have executed nothing (core/cluster/jobs/shared_directory.py)."""
    directory_trial: DirectoryTrial | None = None
    restored: RestoredReplica | None = None
    failed_move: Reason | None = None
    """Why its latest move was called off (core/cluster/services/failed_moves.py)."""

    @property
    def awaited_instance(self) -> Assignment | None:
        return self.lost[-1] if self.outage is not None and self.outcome is None else None

    def left_files(self, attempt: int) -> LeftFiles | None:
        return next((each for each in self.left if each.attempt == attempt), None)

    def failed_nodes(self, time_utc: float) -> list[NodeId]:
        """Return the nodes that it recently left for failing, one entry per move."""
        return [each.node for each in self.failed_placements if each.at_utc + FAILED_PLACEMENTS_SECONDS > time_utc]

    def losses_at(self, time_utc: float) -> int:
        """Return the losses that count against its retries.

        The limit is meant for a job that loses one host after another, not for a service that runs for years.
        """
        return 0 if 0.0 < self.lost_at_utc <= time_utc - LOSSES_COUNT_SECONDS else self.losses

    @property
    def instances(self) -> tuple[Assignment, ...]:
        """All instances that hold capacity, its own assignment first."""
        return self.others if self.assignment is None else (self.assignment, *self.others)

    @property
    def is_to_move(self) -> bool:
        """Whether it must move and has no replacement yet.

        A replacement that must itself move does not count: a second node may be drained before the first is empty.
        """
        own = self.assignment
        return own is not None and own.leaving and all(other.withdrawn or other.leaving for other in self.others)

    @property
    def is_moving(self) -> bool:
        """Whether its directory is being copied to its new node, and it goes back to the old one if that fails."""
        own = self.assignment
        return own is not None and own.may_return and own.awaits_copy and own.withdrawn is None

    @property
    def is_held(self) -> bool:
        own = self.assignment
        return own is not None and own.held and own.withdrawn is None and self.outcome is None

    @property
    def current_attempt(self) -> int:
        """The attempt that reports in the Raft log must name."""
        return self.attempts if self.assignment is None else self.assignment.attempt

    @property
    def shown_attempt(self) -> int:
        """The attempt whose status, logs and files users see by default."""
        return (self.assignment is None and self.last_attempt) or self.current_attempt

    def instance(self, attempt: int) -> Assignment | None:
        return next((instance for instance in self.instances if instance.attempt == attempt), None)


INDEX_OF = attrgetter("index")
# Bounds the size of an array in the replicated state.
TASK_CHECKPOINTS_MAX = 10_000


class Tasks(Struct, frozen=True, kw_only=True):
    """The tasks of an array that have not started or have ended. The others are in `Job.replicas`."""

    pending: ranges.Ranges = ()
    succeeded: ranges.Ranges = ()
    failed: ranges.Ranges = ()
    cancelled: ranges.Ranges = ()
    records: tuple[Replica, ...] = ()
    """The tasks that ended last, oldest first (core/cluster/jobs/arrays.py)."""
    attempts: int = 0
    """The attempts of all ended tasks."""
    most_attempts: int = 0
    """The highest attempt number of any ended task."""
    retries: int = 0
    """The retries of all ended tasks."""
    checkpoints: tuple[tuple[int, tuple[Saved, ...]], ...] = ()
    """The checkpoints of the tasks that have ended without success or are to resume, sorted by index."""
    earlier_nodes: frozenset[NodeId] = frozenset()
    """Where the tasks have run that are no longer in `records`. Their files are still there."""

    def checkpoints_of(self, index: int) -> tuple[Saved, ...]:
        at = bisect_left(self.checkpoints, (index,))
        return self.checkpoints[at][1] if at < len(self.checkpoints) and self.checkpoints[at][0] == index else ()

    def find(self, index: int) -> Replica | None:
        """Return a task as a replica. One whose record was dropped has no node, and `attempts` is an upper bound."""
        if ranges.contains(self.pending, index):
            return Replica(index=index, checkpoints=self.checkpoints_of(index))
        if record := next((each for each in self.records if each.index == index), None):
            return record
        for indices, outcome in zip((self.succeeded, self.failed, self.cancelled), _WITHOUT_RECORD, strict=True):
            if ranges.contains(indices, index):
                saved = self.checkpoints_of(index)
                return Replica(index=index, attempts=self.most_attempts, outcome=outcome, checkpoints=saved)
        return None


_WITHOUT_RECORD = (
    Outcome(result="succeeded", reason=EXIT_ZERO.reason("exit code 0")),
    Outcome(result="failed", reason=TASKS_FAILED.reason("failed; the details are no longer kept")),
    Outcome(result="cancelled", reason=CANCELLED.reason("cancelled")),
)

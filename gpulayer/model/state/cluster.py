"""The replicated state: one frozen value with its log index. Only `apply` in core/cluster changes it."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Mapping
from operator import attrgetter
from typing import ClassVar, Literal

import msgspec
from msgspec import Struct
from msgspec.structs import force_setattr

from gpulayer.model import ranges
from gpulayer.model.access.agents import Agent
from gpulayer.model.access.created_accounts import Uids
from gpulayer.model.access.keys import KeyRules, Suspender
from gpulayer.model.access.owners import token_owner
from gpulayer.model.access.people import Person, SignInSettings
from gpulayer.model.access.principal import Principal
from gpulayer.model.access.token_counts import TokenLedger
from gpulayer.model.access.trust import Authority, CaRotation, JoinToken, KeyRing
from gpulayer.model.ids import JobId, NodeId, ReplicaId, TokenId
from gpulayer.model.jobs.directories import Directory, DirectoryTrial, NextStart
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.left_files import LeftFiles
from gpulayer.model.jobs.pending_weights import MissingUpdate, PendingWeights
from gpulayer.model.jobs.replica import Assignment, DeviceShare, Outcome, Saved, SetAside
from gpulayer.model.jobs.reported import StoredResults
from gpulayer.model.jobs.resource_use import ResourceUse
from gpulayer.model.jobs.restores import Restore, RestoredReplica
from gpulayer.model.jobs.retention import Retention
from gpulayer.model.jobs.schedule import Schedule
from gpulayer.model.jobs.secret import Secret
from gpulayer.model.jobs.used_models import ModelPin, UseStage
from gpulayer.model.jobs.warnings import JobWarning
from gpulayer.model.jobs.weight_sources import GotRevision, WeightSource
from gpulayer.model.nodes.node import Node
from gpulayer.model.reasons.batches import TASKS_FAILED
from gpulayer.model.reasons.commands import CANCELLED
from gpulayer.model.reasons.exits import EXIT_ZERO
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.scheduling.autoscaling import Autoscaling
from gpulayer.model.scheduling.gpu_time import GpuTime, LowBudget
from gpulayer.model.scheduling.policy import ClusterPolicy, PastUse
from gpulayer.model.serving.model_route import ModelRoute
from gpulayer.model.serving.stand_in import StandIn
from gpulayer.model.state.applied_set import SetMember
from gpulayer.model.state.job_table import JobTable
from gpulayer.model.state.job_views.queueing import Queueing
from gpulayer.model.state.job_views.results import Results
from gpulayer.model.state.job_views.revisions import Revisions
from gpulayer.model.state.job_views.scaling import Scaling
from gpulayer.model.state.job_views.serving import Serving
from gpulayer.model.state.notification import Destination, Outbox

Role = Literal["admin", "submit", "read", "user", "invoke", "consumer", "agent"]
ROLES: tuple[str, ...] = ("admin", "submit", "read", "user", "invoke", "consumer", "agent")
"""Each of the first three includes the next, and `invoke` is only for gateways.

Each operation declares whether `user`, `consumer` and `agent` may call it. A consumer only uses models.
"""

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
    """The scores of its latest placement, as encoded by core/placement/score.py."""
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


_INDEX = attrgetter("index")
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


class PastRevision(Struct, frozen=True, kw_only=True):
    """An earlier revision of a service."""

    number: int
    spec: JobSpec
    since_utc: float
    failed: Reason | None = None
    """Why it was rolled back automatically; None if a user replaced it."""
    was_complete: bool = True
    """Whether all replicas ran it. Otherwise it was replaced in mid-update, and may never have worked."""
    owner: str | None = None
    """Set once the job has changed its owner. Use `Revisions.owner_of`."""


class Rollout(Struct, frozen=True, kw_only=True):
    """A rolling update in progress. Replicas of older revisions keep running until their turn."""

    since_utc: float
    max_unavailable: int = 1
    """How many replicas are replaced at a time, and may be unavailable."""
    min_healthy_seconds: float = 5.0
    """How long a new replica must stay ready before the next one is replaced."""
    back_to: int | None = None
    """The revision to roll back to if the new one fails; None if this update is itself a rollback."""
    moving: tuple[int, ...] = ()
    """The sorted indexes of the replicas that are being replaced."""
    failed_pulls: tuple[tuple[NodeId, Reason], ...] = ()
    """The nodes that could not pull the new image ahead, although another node has it."""
    postponed: int | None = None
    """The revision that found no room. The update to it resumes once the current one is placed."""

    @property
    def other_revisions(self) -> list[int]:
        """The past revisions that the job may return to."""
        return [number for number in (self.back_to, self.postponed) if number is not None]


class Claim(Struct, frozen=True, kw_only=True):
    """Room that is being freed for one replica of a job. No other job gets it (core/placement/claims.py)."""

    node: NodeId
    devices: tuple[DeviceShare, ...] = ()
    since_utc: float = 0.0
    is_restart: bool = False
    """Whether a rank left this room only because its group restarts."""
    borrowed_from: JobId | None = None
    """The job for which this room is reserved, and which may take it back."""


class Reservation(Struct, frozen=True, kw_only=True):
    """The place that is kept for a waiting job until it starts (core/placement/reservations.py)."""

    rooms: tuple[Claim, ...]
    """One for each rank. Empty while the job waits for room in its owner's limits, which is then all that is kept."""
    since_utc: float
    start_by_utc: float | None = None
    """The latest time at which the job is placed. None if work without a time limit is in the way."""
    is_announced: bool = False
    """Whether the jobs concerned have been told that it leaves GPUs idle."""
    disturbed_at_utc: float | None = None
    """Since when a fault of one of its nodes or GPUs has made the place unusable."""
    outlasts_hold: bool = False
    """For a woken service: batch work is expected to keep the place for longer than a request is held."""


def without_claims(claims: Iterable[Claim], nodes: Iterable[NodeId]) -> tuple[Claim, ...]:
    """Return the claims that remain after one replica was placed on each of these nodes."""
    left = list(claims)
    for node in nodes if left else ():
        if (used := next((each for each in left if each.node == node), None)) is not None:
            left.remove(used)
    return tuple(left)


class AwaitedTasks(Struct, frozen=True, kw_only=True):
    """The tasks of an array that still wait for a job in `spec.after_each` (core/cluster/jobs/dependencies.py)."""

    job: JobId
    name: str
    indices: ranges.Ranges


class Interruption(Struct, frozen=True, kw_only=True):
    """The cluster has stopped, moved or given up an attempt (core/cluster/jobs/interruptions.py)."""

    at_utc: float
    replica: int
    attempt: int
    text: str


class Overlap(Struct, frozen=True, kw_only=True):
    """An attempt was given up while it may still have written to the directory that its retry uses."""

    replica: int
    attempt: int
    node: str

    @property
    def text(self) -> str:
        return (
            f"two attempts of replica {self.replica} have written to its directory: attempt {self.attempt} "
            f"may still have been running on {self.node} when a retry started; check the files"
        )


class Job(Struct, frozen=True, kw_only=True):
    """A job as the log stores it.

    Its fields are flat and in the order in which they were released, because that is its format. To read it by
    subject, begin with job_views/, whose views are the properties `revisions`, `queueing`, `scaling`, `serving` and
    `results`.
    """

    id: JobId
    name: str
    revision: int
    spec: JobSpec
    submitted_at_utc: float
    submitted_at_index: int
    replicas: tuple[Replica, ...]
    """Sorted by index. An array has only the tasks that have started and are not released, so use `replica`.

    A service with `spec.nodes` has one for each rank of each group. Rank 0, the head, stands for its group.
    """
    stopping: Outcome | None = None
    """Set while the job is stopping: the outcome that it gets when every replica is released."""
    outcome: Outcome | None = None
    ended_at_utc: float | None = None
    revised_at_utc: float | None = None
    """When the current revision was created; None for the first."""
    past: tuple[PastRevision, ...] = ()
    """Retained revisions, oldest first. They include every revision that may still be running."""
    rollout: Rollout | None = None
    recovering: int | None = None
    """The replica that a health check restarted last. Checks restart no other replica until it is back."""
    is_parked: bool = False
    """A user or an idle timeout scaled it to zero. Neither requests nor the autoscaler start a replica."""
    is_idle: bool = False
    """The autoscaler scaled it to zero. A request starts a replica."""
    autoscaling: Autoscaling | None = None
    tasks: Tasks | None = None
    """Set for an array."""
    awaited: tuple[tuple[JobId, str], ...] = ()
    """The id and name of each job in `spec.after` that has not succeeded, and in `spec.after_any` that is live.

    A singleton also awaits its latest live predecessor, and a placeholder the sources of its weights.
    """
    dependents: tuple[JobId, ...] = ()
    """The jobs that were submitted to start after this one."""
    preempted: tuple[str, ...] = ()
    """The latest replicas that were preempted for this job, as NAME.N."""
    owner: str = ""
    """Who submitted it, or was given it. Empty for a job from before feature level 1."""
    claims: tuple[Claim, ...] = ()
    """Oldest first, and at most one for each replica that needs a placement."""
    displaced: tuple[str, ...] = ()
    """The latest replicas that yielded or moved for this job, as NAME.N."""
    moved_at_utc: float = 0.0
    """When one of its replicas last began to move for another job."""
    begin_utc: float = 0.0
    """If set, it stays out of the queue until the leader has seen this time."""
    resumes: JobId | None = None
    """The ended job whose checkpoints it started with (core/cluster/checkpoints/resumption.py)."""
    retention: Retention = Retention()
    has_loaded_files: bool = False
    """A load has been requested for one of its replicas, so a notebook no longer offers the earlier files."""
    reservation: Reservation | None = None
    """It counts only while the job has waiting replicas."""
    turn_at_utc: float = 0.0
    """When one of its replicas was last placed or preempted. The wait of the others begins again then."""
    awaited_tasks: tuple[AwaitedTasks, ...] = ()
    number: int = 0
    """Task I of an array has this number plus I (job_numbers.py). 0 for a job from before feature level 3."""
    is_replaced: bool = False
    """It was stopped in favour of another service, which may have its model names and its port while it drains."""
    declared_access: tuple[str, ...] = ()
    """The options of access that a complete specification has turned on (model/jobs/access_options.py)."""
    closes_by_access: bool = False
    """It is a service that was submitted or updated at level 6 or later (model/access/closed_services.py)."""
    outlasts_outages: bool = False
    """It is a batch from feature level 4 or later, and so has the times of core/cluster/nodes/outages.py."""
    save_seconds_max: float = 0.0
    """How long after the stop signal it may still write a save (model/jobs/save_time.py)."""
    interruptions: tuple[Interruption, ...] = ()
    """The latest ones, oldest first."""
    overlaps: tuple[Overlap, ...] = ()
    """The latest ones, oldest first (core/cluster/jobs/shared_directory.py)."""
    warnings: tuple[JobWarning, ...] = ()
    use: ResourceUse | None = None
    """Of the attempts that have ended one of its replicas."""
    displaced_at_utc: float = 0.0
    """When its owner was last told that other work had taken a model's last room."""
    stand_in: StandIn | None = None
    stands_in_for: JobId | None = None
    """The model for which it answers on a CPU."""
    keeps_engine: bool = False
    """It is a model that has been ready."""
    paused_rollout: Rollout | None = None
    """The update of a service without replicas. It goes on with the next replica."""
    set_aside: tuple[SetAside, ...] = ()
    use_stage: UseStage = ""
    models_wait: Reason | None = None
    """While it is set, the job stays out of the queue because of the models that it uses."""
    pin: ModelPin | None = None
    has_served_jobs: bool = False
    """It has had a pin."""
    charged_to: tuple[str, ...] = ()
    """The other owners against whose limits one of this model's replicas counts, because their jobs use it."""
    pending: PendingWeights | None = None
    dropped_update: Reason | None = None
    """Why its last pending revision was given up. The next revision clears it."""
    is_on_hold: bool = False
    """Nothing more of it is placed until its release."""
    is_held_for_owner: bool = False
    """No user has asked for the hold. It lasts until the job's owner has access again."""
    missing_update: MissingUpdate | None = None
    weight_sources: tuple[WeightSource, ...] = ()
    """Those of its retained revisions, oldest first."""
    got_revisions: tuple[GotRevision, ...] = ()
    """Of the models that it uses (core/cluster/serving/got_revisions.py)."""
    first_run: JobId | None = None
    """For a rerun: the job that was submitted first, also after several reruns."""
    agent: TokenId | None = None
    """The agent's token that has submitted it for its owner."""
    gpu_time: GpuTime = GpuTime()
    spent_budget: LowBudget | None = None
    """While it is set, only replicas that have run before are placed (core/cluster/scheduling/gpu_budgets.py)."""
    reported: StoredResults | None = None
    skipped_attempts: int = 0
    """Its replicas may have used the attempt numbers up to this one between a backup and its restore."""
    gets_created_account: bool = False
    """It was first placed while the cluster created accounts, so it never runs under `fallback_account`."""

    @property
    def revisions(self) -> Revisions:
        return Revisions(self)

    @property
    def queueing(self) -> Queueing:
        return Queueing(self)

    @property
    def scaling(self) -> Scaling:
        return Scaling(self)

    @property
    def serving(self) -> Serving:
        return Serving(self)

    @property
    def results(self) -> Results:
        return Results(self)

    @property
    def principal(self) -> Principal:
        """Who has submitted it, or has been given it since."""
        return Principal(owner=self.owner, user=self.spec.requirements.user, agent=self.agent)

    def position(self, index: int) -> int:
        """Return where the replica with this index is, or belongs, in `replicas`."""
        return index if self.tasks is None else bisect_left(self.replicas, index, key=_INDEX)

    def find_replica(self, index: int) -> Replica | None:
        at = self.position(index)
        if 0 <= at < len(self.replicas) and self.replicas[at].index == index:
            return self.replicas[at]
        return None if self.tasks is None else self.tasks.find(index)

    def replica(self, index: int) -> Replica:
        found = self.find_replica(index)
        assert found is not None, f"{self.id} has no replica {index}"
        return found

    def next_attempt(self, replica: Replica) -> int:
        """Return the number of the replica's next attempt. It names a directory, so it is never used twice."""
        return max(replica.attempts, self.skipped_attempts) + 1

    @property
    def attempts(self) -> int:
        """The number of placements so far."""
        return sum(replica.attempts for replica in self.replicas) + (self.tasks.attempts if self.tasks else 0)

    @property
    def size(self) -> int:
        """The count of replicas or groups. At zero, `spec.replicas` keeps an earlier count, which is valid."""
        if (tasks := self.tasks) is not None:
            sets = (tasks.pending, tasks.succeeded, tasks.failed, tasks.cancelled)
            return len(self.replicas) + sum(map(ranges.count, sets))
        return 0 if self.is_parked or self.is_idle else self.spec.replicas

    @property
    def is_live(self) -> bool:
        return self.outcome is None

    @property
    def is_active(self) -> bool:
        """Whether it holds resources, or is exposed or being updated. Any other live job only waits."""
        holds = any(replica.assignment is not None or replica.others for replica in self.replicas)
        return holds or self.spec.is_exposed or self.rollout is not None

    def assignment_on(self, node: NodeId, devices: tuple[DeviceShare, ...]) -> Assignment:
        """Return a stand-in for an instance that is not placed yet, for calculations of capacity."""
        needs = self.spec.requirements
        return Assignment(
            replica=ReplicaId(self.id, -1),
            attempt=0,
            node=node,
            revision=self.revision,
            devices=devices,
            cpus_milli=needs.cpus_milli,
            memory_mib=needs.memory_mib,
            disk_mib=needs.disk_mib,
            is_exclusive=needs.exclusive,
        )

    def spec_of(self, revision: int) -> JobSpec:
        """Return the specification of a revision, or the current one if that revision is not retained."""
        if revision == self.revision:
            return self.spec
        return next((past.spec for past in self.past if past.number == revision), self.spec)

    @property
    def wanted(self) -> tuple[Replica, ...]:
        """The replicas, or the heads of the groups, that have not been removed by scaling."""
        if self.tasks is not None or (len(self.replicas) == self.size and self.spec.ranks == 1):
            return self.replicas
        return tuple(replica for replica in self.replicas[:: self.spec.ranks] if not replica.retired)

    @property
    def wanted_ranks(self) -> tuple[Replica, ...]:
        """Like `wanted`, with every rank of each group."""
        return tuple(each for each in self.replicas if not each.retired) if self.spec.has_groups else self.wanted

    def head_of(self, index: int) -> int:
        """Return the index of the replica that stands for this one: its group's head, or itself."""
        return index - index % self.spec.ranks

    def gang_of(self, index: int) -> tuple[Replica, ...]:
        """Return the ranks of a replica's gang or group, or only the replica."""
        if (size := self.spec.nodes) is None:
            return (self.replica(index),)
        first = index - index % size
        return self.replicas[first : first + size]

    def peers(self, instance: Assignment) -> list[Assignment]:
        """Return the instances that were placed with this one, by rank. They all have the same attempt number."""
        return [
            own for each in self.gang_of(instance.replica.index) if (own := each.instance(instance.attempt)) is not None
        ]

    @property
    def starts_together(self) -> bool:
        """Whether the waiting replicas are placed all at once or not at all."""
        return self.spec.on_worker_loss == "service" or (self.spec.nodes is not None and not self.spec.has_groups)

    @property
    def at_once(self) -> int:
        """How many replicas are placed together, at most."""
        return self.spec.nodes or (self.size if self.starts_together else 1)


class Token(Struct, frozen=True, kw_only=True):
    """An API token. Its secret is not stored."""

    id: TokenId
    role: Role
    digest: str
    """The SHA-256 of the secret in hex. The secret has 256 random bits, so a slow hash would add nothing."""
    label: str = ""
    created_at_utc: float
    job: str = ""
    """For the invoke role: the name of the only service that it may call. Empty for all services."""
    user: str = ""
    """The person who holds it. Required for the role user."""
    expires_at_utc: float | None = None
    rules: KeyRules | None = None
    """For the invoke role, from 0.3.0 on."""
    is_from_sign_in: bool = False
    asked_until_utc: float | None = None
    """For a key that its login's expiry has cut short: the end that its creator asked for, if they named one."""
    suspended_by: Suspender | None = None
    agent: TokenId | None = None
    """For a key: the agent's token that has created it, and with which it ends."""

    @property
    def owner(self) -> str:
        """The owner of the jobs and secrets that are created with it."""
        return self.user or token_owner(self.id)

    @property
    def holder(self) -> str:
        """The person to whom the token or key belongs. Empty if it names nobody."""
        return self.user if self.rules is None else self.rules.owner


class IdempotentResult(Struct, frozen=True, kw_only=True):
    """The result that is stored for an Idempotency-Key, with the digest of its request."""

    WIRE_NAME: ClassVar[str] = "KeyedAnswer"

    at_utc: float
    request_digest: str
    job: JobId


class ClusterState(Struct, frozen=True, kw_only=True):
    """Everything that Raft replicates."""

    cluster_id: str = ""
    index: int = 0
    term: int = 0
    time_utc: float = 0.0
    """Cluster time: the highest committed timestamp."""
    nodes: Mapping[NodeId, Node] = {}
    jobs: Mapping[JobId, Job] = {}
    tokens: Mapping[TokenId, Token] = {}
    answers: Mapping[str, IdempotentResult] = {}
    authority: Authority | None = None
    """None in a log that predates joining. The next daemon start creates one."""
    key_ring: KeyRing = msgspec.field(default_factory=KeyRing)
    join_tokens: Mapping[TokenId, JoinToken] = {}
    generation: int = 1
    """Increases only when the cluster is recovered or restored."""
    voters: frozenset[NodeId] = frozenset()
    """The Raft voters. Initially the founding node, from the entry that admits it."""
    outgoing: frozenset[NodeId] = frozenset()
    """The previous voters, during a joint configuration."""
    standbys: frozenset[NodeId] = frozenset()
    """Non-voters that replicate the log."""
    planned_at: int = 0
    """`based_on` of the latest applied plan, from which the leader learns that its plan has committed."""
    feature_level: int = 0
    """Every member supports this level (model/state/features.py). It never decreases."""
    quotas: Mapping[str, int] = {}
    """By owner: the most GPUs, in thousandths, that the owner's jobs may hold together."""
    secrets: Mapping[str, Mapping[str, Secret]] = {}
    """By owner, then by name."""
    claimed_at: int = 0
    """The index of the latest entry that claimed free room outside a plan. A plan from before it is dropped."""
    policy: ClusterPolicy = msgspec.field(default_factory=ClusterPolicy)
    past_use: Mapping[str, PastUse] = {}
    """By owner: the GPU time of the instances that have ended."""
    routes: Mapping[str, ModelRoute] = {}
    token_ledger: TokenLedger = msgspec.field(default_factory=TokenLedger)
    schedules: Mapping[str, Schedule] = {}
    """By `Schedule.key`."""
    destinations: Mapping[str, Destination] = {}
    outboxes: Mapping[str, Outbox] = {}
    """By destination."""
    sets: Mapping[str, Mapping[str, SetMember]] = {}
    """By the name of the set, then by the object's place in its files, such as `services.web`."""
    ca_rotation: CaRotation | None = None
    people: Mapping[str, Person] = {}
    """By owner name. A record does not mean that the person signs in (model/access/standing.py)."""
    removed_people: Mapping[str, Person] = {}
    """Those who may not sign in any more. Their names are never given to a new person.

    A name that had only tokens, or that a link has vacated, has a Person without a subject.
    """
    sign_in: SignInSettings | None = None
    next_job_number: int = 0
    free_job_numbers_end: int = 0
    """Once the numbers have wrapped around: the end of the unused ones that begin at `next_job_number`."""
    longest_jump_seconds: float = 0.0
    """The longest time between two entries, if over a day. The cluster was idle or off, or a clock was wrong."""
    last_changes: Mapping[str, float] = {}
    """When each person last changed something. It is not in `people`, from which the gateways' keys are derived."""
    agents: Mapping[TokenId, Agent] = {}
    gpu_time: Mapping[str, GpuTime] = {}
    """By owner: what counts against a monthly budget, whether or not they have one."""
    low_budgets: Mapping[str, LowBudget] = {}
    """By owner."""
    restore: Restore | None = None
    uids: Uids = msgspec.field(default_factory=Uids)

    def __post_init__(self) -> None:
        if type(self.jobs) is not JobTable:
            force_setattr(self, "jobs", JobTable(self.jobs))

    @property
    def job_table(self) -> JobTable[Job]:
        """`jobs`, with its indexes. Older versions of msgspec skip `__post_init__` in `replace`."""
        return self.jobs if type(self.jobs) is JobTable else JobTable(self.jobs)

    @property
    def certain_time_utc(self) -> float:
        """Cluster time without its longest jump. Records and nodes expire by it, so that a wrong date deletes none."""
        return self.time_utc - self.longest_jump_seconds

    @property
    def trusted_pems(self) -> tuple[str, ...]:
        """The certificates of the CAs that nodes trust. The first one issues."""
        return tuple(
            each.certificate_pem for each in (self.authority, self.ca_rotation and self.ca_rotation.other) if each
        )

    def live_jobs(self) -> Iterator[Job]:
        return (self.jobs[id] for ids in self.job_table.live_names.values() for id in ids)

    def live_jobs_named(self, name: str) -> list[Job]:
        return [self.jobs[id] for id in self.job_table.live_names.get(name, ())]

    def live_job_named(self, name: str) -> Job | None:
        """Return the job that everybody knows by this name: the only one, or the exposed one."""
        named = self.live_jobs_named(name)
        return named[0] if len(named) == 1 else next((job for job in named if job.spec.is_exposed), None)

    def instances(self) -> list[Assignment]:
        """Return every instance that holds resources."""
        return [
            instance
            for job in self.job_table.active.values()
            for replica in job.replicas
            for instance in replica.instances
        ]

    def assignments(self, node: NodeId) -> list[Assignment]:
        return [instance for instance in self.instances() if instance.node == node]

    def holding_nodes(self) -> frozenset[NodeId]:
        """Return the nodes that have any assignment."""
        return frozenset(instance.node for instance in self.instances())

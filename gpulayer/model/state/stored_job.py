"""A job as the log stores it: its fields, and the records that they hold.

The rules use `Job` from cluster.py, which adds a view for each subject. To learn what a field means beside its
neighbours, begin with job_views/.

A job is a *service* or a *batch*. A *revision* is one version of its specification, and an *instance* (or *attempt*) is
one placement of a replica. An *array* is a batch whose replicas are numbered *tasks*. With `spec.nodes`, replicas on
several nodes start together as *ranks*: a *gang* for a batch, and a *group* for a service. *Room* means free GPUs, CPUs
and memory. A model's *stand-in* is a job that serves it on a CPU while it waits for a GPU.
"""

from bisect import bisect_left
from collections.abc import Iterable, Mapping

from msgspec import Struct

from gpulayer.model import ranges
from gpulayer.model.access.principal import Principal
from gpulayer.model.ids import JobId, NodeId, ReplicaId, TokenId
from gpulayer.model.jobs.files.pending_weights import MissingUpdate, PendingWeights
from gpulayer.model.jobs.files.retention import Retention
from gpulayer.model.jobs.files.weight_sources import GotRevision, WeightSource
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.replicas.replica import Assignment, DeviceShare, Outcome, SetAside
from gpulayer.model.jobs.replicas.reported import StoredResults
from gpulayer.model.jobs.replicas.resource_use import ResourceUse
from gpulayer.model.jobs.run.start_hold import StartHold
from gpulayer.model.jobs.services.safeguards import Probation, Safeguards
from gpulayer.model.jobs.services.used_models import ModelPin, UseStage
from gpulayer.model.jobs.spec_bytes import bytes_of
from gpulayer.model.jobs.warnings import JobWarning
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.scheduling.autoscaling import Autoscaling
from gpulayer.model.scheduling.gpu_time import GpuTime, LowBudget
from gpulayer.model.scheduling.kept_size import KeptSize
from gpulayer.model.serving.stand_in import StandIn
from gpulayer.model.state.replicas import INDEX_OF, Replica, Tasks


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
    rebinds: bool = False
    """As in `UpdateJob`. If it closes the service, `back_to` may be unable to run on loopback."""
    safeguards: Safeguards | None = None
    """None for a change of owner, a notebook, and an update in an old log."""

    @property
    def healthy_seconds(self) -> float:
        """How long a new replica must stay ready now. That is longer for the first one."""
        if self.safeguards is None or self.back_to is None:
            return self.min_healthy_seconds
        return max(self.min_healthy_seconds, self.safeguards.first_healthy_seconds)

    @property
    def canary(self) -> int:
        """After how many replicas it pauses, or 0. A rollback never does."""
        return 0 if self.safeguards is None or not self.other_revisions else self.safeguards.canary

    @property
    def canary_replicas(self) -> tuple[int, ...]:
        """The only replicas that may get the new revision. Empty if all may."""
        return self.safeguards.canary_replicas if self.safeguards is not None and self.canary else ()

    @property
    def is_paused(self) -> bool:
        """Whether its canary is ready, and awaits a promotion."""
        has_paused = self.safeguards is not None and self.safeguards.paused_at_utc is not None
        return has_paused and self.back_to is not None

    @property
    def other_revisions(self) -> list[int]:
        """The past revisions that the job may return to."""
        return [number for number in (self.back_to, self.postponed) if number is not None]


class Claim(Struct, frozen=True, kw_only=True):
    """Room that is being freed for one replica of a job. No other job gets it (core/placement/room/claims.py)."""

    node: NodeId
    devices: tuple[DeviceShare, ...] = ()
    since_utc: float = 0.0
    is_restart: bool = False
    """Whether a rank left this room only because its group restarts."""
    borrowed_from: JobId | None = None
    """The job for which this room is reserved, and which may take it back."""


class Reservation(Struct, frozen=True, kw_only=True):
    """The place that is kept for a waiting job until it starts (core/placement/room/reservations.py)."""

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


class StoredJob(Struct, frozen=True, kw_only=True):
    """The fields of a `Job`, flat and in the order in which they were released, because that is its format."""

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
    """Who submitted it, or was given it. Empty in the oldest records."""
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
    """Task I of an array has this number plus I (job_numbers.py). 0 in an old record."""
    is_replaced: bool = False
    """It was stopped in favour of another service, which may have its model names and its port while it drains."""
    declared_access: tuple[str, ...] = ()
    """The options of access that a complete specification has turned on (model/jobs/services/access_options.py)."""
    closes_by_access: bool = False
    """Its access decides whether a switch closes its port (model/access/port_switches.py)."""
    open_revisions: tuple[int, ...] = ()
    """The revisions that keep their $HOST although they need a key (model/access/closed_services.py)."""
    revision_needing_filter: int = 0
    """This revision has listened beyond loopback, so it runs only on nodes that filter its port."""
    outlasts_outages: bool = False
    """It is a batch that has the times of core/cluster/nodes/outages.py."""
    save_seconds_max: float = 0.0
    """How long after the stop signal it may still write a save (model/jobs/files/save_time.py)."""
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
    """For a job with --uses: its models first count against its owner's limits, and are then pinned."""
    models_wait: Reason | None = None
    """While it is set, the job stays out of the queue because of the models that it uses."""
    pin: ModelPin | None = None
    """Keeps one of this model's replicas for the batch jobs that call it with --uses."""
    has_served_jobs: bool = False
    """It has had a pin."""
    charged_to: tuple[str, ...] = ()
    """The other owners against whose limits one of this model's replicas counts, because their jobs use it."""
    pending: PendingWeights | None = None
    """A specification that waits for another job's files as its weights (node/leader/job_weights.py)."""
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
    kept_hosts: tuple[str, ...] = ()
    """For a service: the other teams' hosts that it has used before they were closed to its owner (guests.py)."""
    kept_sizes: Mapping[str, KeptSize] = {}
    """What it held on those hosts at that time, and still keeps."""
    is_under_memory_policy: bool = False
    """It was submitted while the cluster limited memory (model/scheduling/memory_policy.py)."""
    start_hold: StartHold | None = None
    """While it is set, nothing more of it is placed (core/cluster/jobs/start_holds.py)."""
    probation: Probation | None = None
    """Use `Revisions.probation`, because this may be that of an earlier revision."""
    restorations: tuple[tuple[int, int], ...] = ()
    """The latest rollbacks: each one's revision, and the revision that it has restored."""
    is_shortened: bool = False
    """It has ended, and only a part of its specification is left (model/jobs/spec_bytes.py)."""

    @property
    def spec_bytes(self) -> int:
        return bytes_of(self.spec) + sum(bytes_of(each.spec) for each in self.past)

    @property
    def principal(self) -> Principal:
        """Who has submitted it, or has been given it since."""
        return Principal(owner=self.owner, user=self.spec.requirements.user, agent=self.agent)

    def position(self, index: int) -> int:
        """Return where the replica with this index is, or belongs, in `replicas`."""
        return index if self.tasks is None else bisect_left(self.replicas, index, key=INDEX_OF)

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
        return holds or self.spec.is_listed or self.rollout is not None

    def assignment_on(self, node: NodeId, devices: tuple[DeviceShare, ...]) -> Assignment:
        """Return a hypothetical instance that is not placed yet, for calculations of capacity."""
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
            counted_limit_mib=needs.counted_limit_mib,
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

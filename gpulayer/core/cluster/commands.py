"""Define the commands of the replicated log.

A command is one change to the cluster's state. The leader commits it in a `LogEntry`, and apply() (apply.py) computes
the next state from it. The proposer validates a command, and apply() validates it again, because the state may have
changed in between.

Commands are a wire format, so old entries must keep their meaning. New behaviour needs a new command, or a new field
with a default. The cluster's *feature level* says which of these all members know (model/state/features.py).

A job has *replicas*. Each placement of a replica on a node is a numbered *attempt*, also called an *instance*. A
*revision* is one numbered specification of a job. *Room* means resources on a node. A *claim* is room that is being
freed for a job, and a *reservation* is room that a job waits for (core/placement/__init__.py). For example, a simple
batch job goes through SubmitJob, CommitPlan, ReplicaEnded and, much later, ForgetJobs.
"""

from collections.abc import Mapping
from typing import ClassVar, Literal, TypeAlias

from msgspec import Struct

from gpulayer.model.access.agents import Agent, EndCause
from gpulayer.model.access.created_accounts import UidRange
from gpulayer.model.access.keys import Batch, KeyRules, Limits, Suspender
from gpulayer.model.access.people import PersonRole, SignInSettings
from gpulayer.model.access.trust import Authority, CaStep, GossipKey
from gpulayer.model.ids import AttemptId, JobId, NodeId, TokenId
from gpulayer.model.jobs.files.directories import Directory
from gpulayer.model.jobs.files.left_files import LeftFiles
from gpulayer.model.jobs.files.restores import FoundDirectory
from gpulayer.model.jobs.files.retention import Removal
from gpulayer.model.jobs.files.weight_sources import WeightSource
from gpulayer.model.jobs.image import ImagePin
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.replicas.replica import Closing, DeviceShare, Outcome, OwnFiles, Saved, SetAside
from gpulayer.model.jobs.replicas.reported import ResultFile
from gpulayer.model.jobs.replicas.resource_use import ResourceUse
from gpulayer.model.jobs.run.start_hold import StartHold
from gpulayer.model.jobs.schedule import Schedule, Span
from gpulayer.model.jobs.secret import Sealed
from gpulayer.model.jobs.services.safeguards import Safeguards
from gpulayer.model.jobs.services.used_models import ModelPin, UseStage
from gpulayer.model.jobs.warnings import KeptCode
from gpulayer.model.nodes.node import Accelerator, Capabilities, Downtime, Shutdown
from gpulayer.model.ranges import Ranges
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.scheduling.autoscaling import Decision, Measurements, StartFailure, Surplus, Use
from gpulayer.model.scheduling.queue_view import RecordedView
from gpulayer.model.serving.model_route import ModelRoute
from gpulayer.model.state.applied_set import SetMember
from gpulayer.model.state.cluster import Role
from gpulayer.model.state.notification import Destination
from gpulayer.model.state.stored_job import Claim, Reservation


class CreateCluster(Struct, frozen=True, kw_only=True):
    """The first entry of every log."""

    cluster_id: str
    feature_level: int = 0


class RaiseFeatureLevel(Struct, frozen=True, kw_only=True):
    """Raise the cluster's feature level. Rejected unless every member is among `nodes`, which have pinned the level."""

    level: int
    nodes: frozenset[NodeId]


class AdmitNode(Struct, frozen=True, kw_only=True):
    """Register a node or update its details. With `only_if_known`, a removed node is rejected."""

    node: NodeId
    name: str
    advertise: str
    capabilities: Capabilities
    only_if_known: bool = False


class FoundTrust(Struct, frozen=True, kw_only=True):
    """Store the cluster's CA and first gossip key. Proposed once, by the first voter."""

    authority: Authority
    key: GossipKey


class JoinNode(Struct, frozen=True, kw_only=True):
    """Admit a host that presents a join token, and spend one use of the token. Answered with the node's name.

    A known node joins again if its certificate was lost or has expired.

    - `keeps_known_ids`: a known node needs a token created for it, or a use that it has already spent. Always set,
      except in old logs, where any token with uses left was accepted.
    - `name_is_derived`: add a suffix to a name that is in use, instead of rejecting it.
    - `key_digest`: the digest of the public key to certify. A retry with the same node and key spends no further use,
      so a lost response does not cost a token.
    """

    node: NodeId
    name: str
    name_is_derived: bool
    advertise: str
    capabilities: Capabilities
    token_digest: str
    key_digest: str = ""
    keeps_known_ids: bool = False
    supported_level: int = 0


class RemoveNode(Struct, frozen=True, kw_only=True):
    """Remove a node from the registry and revoke the tokens created for it. Rejected while it has assignments."""

    node: NodeId


class CreateJoinToken(Struct, frozen=True, kw_only=True):
    """Create a join token: for new hosts, or, if `node` is set, for a single rejoin of that member."""

    token: TokenId
    digest: str
    uses: int
    expires_at_utc: float
    node: NodeId | None = None


class InstallKey(Struct, frozen=True, kw_only=True):
    """Key rotation, step 1: distribute the new key. Nodes accept it, but do not encrypt with it yet."""

    key: GossipKey


class UseKey(Struct, frozen=True, kw_only=True):
    """Key rotation, step 2: encrypt with the new key, once every live member has it."""

    key_id: int


class RetireKey(Struct, frozen=True, kw_only=True):
    """Key rotation, step 3: stop accepting the old key."""

    key_id: int


class SubmitJob(Struct, frozen=True, kw_only=True):
    """Create a job. With `name_is_derived`, a name that is in use gets a suffix instead of being rejected."""

    job: JobId
    spec: JobSpec
    name_is_derived: bool = False
    idempotency_key: str = ""
    request_digest: str = ""
    indices: Ranges = ()
    """For an array: run only these tasks."""
    owner: str = ""
    begin_utc: float = 0.0
    resumes: JobId | None = None
    """An ended job of the same owner, whose checkpoints the new job starts with."""
    without_copies: Ranges = ()
    """The replicas of that job whose checkpoint no longer has a copy."""
    rerun_of: JobId | None = None
    agent: TokenId | None = None
    variant_of: JobId | None = None
    """A job that it repeats with a change. It has that job's weights, but is not a further run of it."""


class UpdateBatch(Struct, frozen=True, kw_only=True):
    """Change how a batch job is queued. Nothing that runs is stopped, and there is no new revision."""

    job: JobId
    parallelism: int | None
    priority: int
    preemptible: bool
    timeout_seconds: float | None = None
    """None keeps the timeout, and 0 removes it."""


class EndBackoff(Struct, frozen=True, kw_only=True):
    """Requeue the replicas of a batch job whose backoff ends by `until_utc`."""

    job: JobId
    until_utc: float


class StopJob(Struct, frozen=True, kw_only=True):
    """Cancel a job: stop every replica, and end it as `cancelled`. `force` kills them, also if it is stopping."""

    job: JobId
    reason: Reason
    force: bool = False


class StopJobs(Struct, frozen=True, kw_only=True):
    """Apply StopJob to each job in turn, and skip those for which it is rejected, because they have stopped already."""

    jobs: tuple[JobId, ...]
    reason: Reason
    force: bool = False


class RestartReplicas(Struct, frozen=True, kw_only=True):
    """Restart these replicas in place. This does not count towards the restart limit."""

    job: JobId
    replicas: tuple[int, ...]


class HoldReplica(Struct, frozen=True, kw_only=True):
    """Hold a service's replica, or release it if `held` is false."""

    job: JobId
    replica: int
    held: bool


class HoldJob(Struct, frozen=True, kw_only=True):
    """Keep a batch job that has nothing placed out of the queue, or return it there if `held` is false."""

    job: JobId
    held: bool


class ReportCode(Struct, frozen=True, kw_only=True):
    """Hold a waiting job whose code has changed, or lift that hold because the edit has been undone."""

    job: JobId
    hold: StartHold | None


class ReleaseStart(Struct, frozen=True, kw_only=True):
    """Let a job start in spite of its `start_hold`, from now on."""

    job: JobId
    spec: JobSpec | None = None
    """Moves the job to a snapshot."""


class ScaleJob(Struct, frozen=True, kw_only=True):
    """Set a service's replica count. A scale-down removes replicas that are not serving first, then the highest
    indexes.

    `not_ready` lists the placed replicas that the proposer saw as not serving.
    """

    job: JobId
    replicas: int
    not_ready: tuple[int, ...] = ()
    keeps_ranks: bool = False
    """Always remove the highest indexes, for replicas that use their index as their rank."""


class ParkJob(Struct, frozen=True, kw_only=True):
    """Stop all replicas of a service and keep it live. Only ScaleJob resumes it."""

    job: JobId


class Autoscale(Struct, frozen=True, kw_only=True):
    """Store the autoscaler's state for a service, and change the replica count if there is a `decision`."""

    job: JobId
    measured: Measurements
    surplus: Surplus | None = None
    decision: Decision | None = None
    not_ready: tuple[int, ...] = ()
    """As in ScaleJob."""
    use: Use = Use()
    spare: int = 0
    failed_start: StartFailure | None = None


class StopReplica(Struct, frozen=True, kw_only=True):
    """Stop one replica. It is replaced, unless `shrinks` reduces the replica count. An array's task is cancelled."""

    job: JobId
    replica: int
    shrinks: bool = False


class RequeueAttempts(Struct, frozen=True, kw_only=True):
    """Stop attempts of a batch job, each with its gang, and start them again with the files that they leave."""

    job: JobId
    attempts: tuple[tuple[int, int], ...]
    """Each is a replica's index and its attempt."""


class UpdateJob(Struct, frozen=True, kw_only=True):
    """Give a service a new revision, which ReplaceReplicas then rolls out.

    `revision` is the one that the requester saw. The command is rejected if there is a newer one.
    """

    job: JobId
    spec: JobSpec
    revision: int
    max_unavailable: int = 1
    min_healthy_seconds: float = 5.0
    back_to: int = 0
    """The earlier revision that this one restores, or 0."""
    renews: bool = False
    """Also replace instances whose spec is unchanged, for example because a file that they read has changed."""
    scales: bool = False
    """Also apply the spec's replica count, which is otherwise ignored."""
    is_patch: bool = False
    """The requester has changed single options, and has not given a complete specification."""
    rebinds: bool = False
    """Also replace instances that would run alike, because their $HOST changes."""
    safeguards: Safeguards | None = None


class GiveJob(Struct, frozen=True, kw_only=True):
    """Like UpdateJob, with a revision that belongs to another owner. `spec` has that owner's account."""

    job: JobId
    owner: str
    spec: JobSpec
    revision: int
    max_unavailable: int = 1
    min_healthy_seconds: float = 5.0


class GiveResults(Struct, frozen=True, kw_only=True):
    """Make an ended job a kept job of another owner."""

    job: JobId
    owner: str
    user: str | None
    """The `Requirements.user` that a job of that owner would have."""


class ReplaceReplicas(Struct, frozen=True, kw_only=True):
    """Place instances of the latest revision for these replicas. Each takes over once it is ready.

    With `stops_first`, there is no room for both, so the old instances stop first.
    """

    job: JobId
    revision: int
    replicas: tuple[int, ...]
    stops_first: bool = False


class EndRollout(Struct, frozen=True, kw_only=True):
    """Complete the rollout of a revision, or roll it back if `failed` is set."""

    job: JobId
    revision: int
    failed: Reason | None = None


class PassStage(Struct, frozen=True, kw_only=True):
    """Record that a revision has passed one of the stages of model/jobs/services/safeguards.py."""

    job: JobId
    revision: int
    stage: Literal["first_replica", "canary", "probation"]


class PromoteCanary(Struct, frozen=True, kw_only=True):
    """Let an update with a canary replace the other replicas too."""

    job: JobId
    revision: int


class CountCrash(Struct, frozen=True, kw_only=True):
    """Count a crash of a revision that is on probation. `run` identifies it."""

    job: JobId
    revision: int
    run: str
    reason: Reason


class PostponeRollout(Struct, frozen=True, kw_only=True):
    """Start the old revision of a service that has no instance, because the new one finds no room."""

    job: JobId
    revision: int


class ReplaceEngine(Struct, frozen=True, kw_only=True):
    """Give a model whose engine cannot start another revision, or end it as failed if there is no `spec`."""

    job: JobId
    revision: int
    reason: Reason
    spec: JobSpec | None = None


class SettleWeights(Struct, frozen=True, kw_only=True):
    """Replace a job's pending specification with `spec`, or else record why not. dependency_failed gives it up."""

    job: JobId
    asked_at_index: int
    revision: int
    reason: Reason
    spec: JobSpec | None = None
    sources: tuple[WeightSource, ...] = ()
    """Of the uploads in `spec`."""


class AcceptWeights(Struct, frozen=True, kw_only=True):
    """Let a model keep its old weights, although an update is missing."""

    job: JobId


class KeepEngine(Struct, frozen=True, kw_only=True):
    """Record that a model has been ready, so that no later failure replaces its engine."""

    job: JobId


class StartStandIn(Struct, frozen=True, kw_only=True):
    """Submit the job that answers for a model on a CPU, or record the `problem` if there is no `spec`."""

    model: JobId
    revision: int
    job: JobId
    spec: JobSpec | None = None
    problem: str = ""


class EndStandIn(Struct, frozen=True, kw_only=True):
    """Stop a model's stand-in, or forget the recorded problem if there is no `job`."""

    model: JobId
    job: JobId | None
    text: str = ""
    is_problem: bool = False
    """The model gets no other one for a while."""


class Placement(Struct, frozen=True, kw_only=True):
    """One placement in a plan."""

    job: JobId
    revision: int
    replica: int
    attempt: int
    node: NodeId
    devices: tuple[DeviceShare, ...] = ()
    weighed: str = ""
    """The score and runner-up nodes, encoded by placement/score.py."""
    borrowed_from: JobId | None = None
    planned_save_seconds: float = 0.0
    displaces: tuple[JobId, ...] = ()
    """The models in use whose last room it takes."""
    closing: Closing = ""


class Closed(Struct, frozen=True, kw_only=True):
    """Nodes that the leader considered unschedulable for the same reason."""

    why: str
    nodes: tuple[NodeId, ...]


class Preemption(Struct, frozen=True, kw_only=True):
    """An instance that a plan stops to make room for `job`."""

    victim: AttemptId
    job: JobId


class Claimed(Struct, frozen=True, kw_only=True):
    """Room that is being freed for one replica of `job`."""

    job: JobId
    claim: Claim


class Move(Struct, frozen=True, kw_only=True):
    """An instance that must leave its node, and the room that its replica gets instead."""

    attempt: AttemptId
    to: Claim


Cause: TypeAlias = Literal["requests", "max_wait", "first_start", "priority", "waited", "replacement", "lender"]


class Clear(Struct, frozen=True, kw_only=True):
    """Stop or move all of these instances or none, and claim their room for `job`.

    A replica above its service's minimum yields, and any other victim is preempted. `known` are the job's claims that
    the planner saw. There are no `claims` if the job must also wait for other instances.
    """

    job: JobId
    cause: Cause
    victims: tuple[AttemptId, ...] = ()
    moves: tuple[Move, ...] = ()
    claims: tuple[Claim, ...] = ()
    known: tuple[Claim, ...] = ()
    waited_seconds: float = 0.0


class Reserve(Struct, frozen=True, kw_only=True):
    """Set or drop a job's reservation. `in_the_way` are the jobs to tell if it is announced now."""

    job: JobId
    reservation: Reservation | None
    in_the_way: tuple[JobId, ...] = ()


class CommitPlan(Struct, frozen=True, kw_only=True):
    """Commit a plan made from the state at `based_on`. apply() drops the placements that are no longer valid.

    A job in `together` loses all its placements if it loses one. The remaining fields let other nodes reproduce the
    plan (core/leader/scheduling/plan_check.py).
    """

    based_on: int
    placements: tuple[Placement, ...]
    together: tuple[JobId, ...] = ()
    closed: tuple[Closed, ...] = ()
    inputs: str = ""
    """A digest of the free capacity and the queue. If empty, the plan is not checked."""
    rules: int = 0
    """The planner version. Plans of other versions may differ."""
    preemptions: tuple[Preemption, ...] = ()
    claims: tuple[Claimed, ...] = ()
    clearings: tuple[Clear, ...] = ()
    """The stops that depend on traffic, and the moves."""
    reservations: tuple[Reserve, ...] = ()
    lapsed: tuple[Claimed, ...] = ()
    """The claims whose room has gone to other work."""
    view: RecordedView | None = None
    """The time and the traffic that the plan has used. apply() ignores it."""


class MakeRoom(Struct, frozen=True, kw_only=True):
    """Stop all of these instances or none, and claim their room for a job that has no replica.

    A replica above its service's minimum yields, and any other victim is preempted. `known` are the job's claims that
    the proposer saw, so that a repeated decision stops nothing more. Only old logs have it; see Clear.
    """

    job: JobId
    claim: Claim
    victims: tuple[AttemptId, ...]
    cause: Literal["requests", "max_wait", "first_start", "priority"]
    waited_seconds: float = 0.0
    known: tuple[Claim, ...] = ()
    more: tuple[Claim, ...] = ()
    """The room for the other ranks of a group."""


class Defragment(Struct, frozen=True, kw_only=True):
    """Move all of these instances or none, and claim their room for `job`. Only old logs have it; see Clear."""

    job: JobId
    claim: Claim
    moves: tuple[Move, ...]


class EndMoves(Struct, frozen=True, kw_only=True):
    """Let the instances stay that have not yet moved for `job`, and drop its claims."""

    job: JobId


class ReportIdleGpus(Struct, frozen=True, kw_only=True):
    """Warn that a job's GPUs are unused or, if `stops_in_seconds` is 0, end it. For an array this concerns one task."""

    attempt: AttemptId
    """One of the idle instances, which must still be running."""
    idle_seconds: float
    stops_in_seconds: float


class ReplicaEnded(Struct, frozen=True, kw_only=True):
    """Report an attempt's final outcome. `released` means that no process is left and its devices are clear."""

    job: JobId
    replica: int
    attempt: int
    outcome: Outcome
    released: bool
    start_failed: bool = False
    """A host fault prevented the start, which counts against the node."""
    filled_disk: bool = False
    """The node killed it because the host's disk was about to run full, and not for its owner's limit."""
    use: ResourceUse | None = None
    reported: ResultFile | None = None


class ReplicaReleased(Struct, frozen=True, kw_only=True):
    """Report the release of an attempt whose ReplicaEnded had `released` false."""

    job: JobId
    replica: int
    attempt: int
    is_syncing: bool = False
    """It has no process left, and ends once its results are on disk. Only its GPUs are released."""


class ReplicaRefused(Struct, frozen=True, kw_only=True):
    """Report that a node cannot run an assignment and has not executed its latest run. The replica is requeued.

    `observed` is the node's view of the unusable devices. It is in the same entry, so that no plan can choose them
    again.
    """

    job: JobId
    replica: int
    attempt: int
    reason: Reason
    observed: tuple[Accelerator, ...] = ()


class WithdrawUnaccepted(Struct, frozen=True, kw_only=True):
    """Recall an assignment that its node has not acknowledged in time. Only old logs have it.

    The node answers with ReplicaRefused if it has not started the attempt, and with ReplicaAccepted if it has.
    """

    job: JobId
    replica: int
    attempt: int
    reason: Reason


class ReplicaAccepted(Struct, frozen=True, kw_only=True):
    """Report that the node had started the attempt, which cancels a WithdrawUnaccepted."""

    job: JobId
    replica: int
    attempt: int
    has_no_work: bool = False
    """Its command has not begun, or it has lost a GPU."""


class ImagePulled(Struct, frozen=True, kw_only=True):
    """Report what a revision's image resolved to on the node of an attempt, or why the node cannot pull it ahead."""

    job: JobId
    replica: int
    attempt: int
    revision: int
    pin: ImagePin | None = None
    failure: Reason | None = None


class ReplicaPrepared(Struct, frozen=True, kw_only=True):
    """Report that an attempt has its bundle, image, setup and checkpoint, and waits at its gate."""

    job: JobId
    replica: int
    attempt: int
    set_aside: SetAside | None = None
    kept_files: tuple[str, ...] = ()
    uncopied_files: tuple[str, ...] = ()


class FilesArrived(Struct, frozen=True, kw_only=True):
    """Report that an attempt has fetched what it could of its inputs and its checkpoint, and asks for its GPUs."""

    job: JobId
    replica: int
    attempt: int


class ModelUser(Struct, frozen=True, kw_only=True):
    """A job with `--uses`: how far its models are secured (`stage`), and why it stays out of the queue (`waits`)."""

    job: JobId
    stage: UseStage = ""
    waits: Reason | None = None
    """With the code `dependency_failed`, it ends the job."""


class ModelKept(Struct, frozen=True, kw_only=True):
    """A model that jobs use: `pin` keeps one replica loaded, which also counts in the limits of `charged_to`."""

    job: JobId
    pin: ModelPin | None = None
    charged_to: tuple[str, ...] = ()
    starts_again: bool = False
    drops_spare: bool = False
    """Stop one replica that is only kept warm, because its owner's limits are needed for other models."""


class KeepModels(Struct, frozen=True, kw_only=True):
    """Change which models stay loaded for jobs, and which of those jobs may start."""

    users: tuple[ModelUser, ...] = ()
    models: tuple[ModelKept, ...] = ()


class CheckpointCopied(Struct, frozen=True, kw_only=True):
    """Report that another node has stored a whole copy of a replica's checkpoint."""

    job: JobId
    replica: int
    copy: Saved


class MarkLost(Struct, frozen=True, kw_only=True):
    """Declare these attempts lost with their node, and reschedule the replicas that have retries left.

    `generation` is the node's generation after this entry. Only the first loss since the last Reconcile increases it.
    It fences decisions that were made before the node returned.
    """

    node: NodeId
    generation: int
    attempts: tuple[AttemptId, ...]
    reason: Reason
    is_final: bool = False
    """The node is being removed, so no replica waits for it."""


class Reconcile(Struct, frozen=True, kw_only=True):
    """Readmit a lost node, which has reported the attempts that are running or have an outcome."""

    node: NodeId
    generation: int
    found: tuple[AttemptId, ...]


class NoteShutdown(Struct, frozen=True, kw_only=True):
    """Record that a node's host is shutting down, or with None that its daemon is back."""

    node: NodeId
    shutdown: Shutdown | None


class RefundDowntime(Struct, frozen=True, kw_only=True):
    """Take back the GPU time that a node's instances were charged while its host was off."""

    node: NodeId
    downtime: Downtime


class FilesFound(Struct, frozen=True, kw_only=True):
    """Report what an instance that competes with another one has written."""

    job: JobId
    replica: int
    attempt: int
    files: OwnFiles


class WarnJob(Struct, frozen=True, kw_only=True):
    """Report that an attempt is about to start with something other than what its owner has submitted."""

    job: JobId
    replica: int
    attempt: int
    code: KeptCode
    text: str
    holds: bool = False
    """Two tasks have written the same weights, so the remaining ones must not start."""


class KeepInstance(Struct, frozen=True, kw_only=True):
    """Make this ready instance the replica's primary one, and stop the others."""

    WIRE_NAME: ClassVar[str] = "KeepCopy"

    job: JobId
    replica: int
    attempt: int


class CordonNode(Struct, frozen=True, kw_only=True):
    """Stop placing replicas on a node. Running replicas stay."""

    node: NodeId


class DrainNode(Struct, frozen=True, kw_only=True):
    """Cordon a node, and start its services elsewhere before stopping them there.

    Whatever remains at `by_utc` is stopped (StopDrained). None keeps an earlier drain's deadline, if there is one.
    """

    node: NodeId
    by_utc: float | None = None


class StopDrained(Struct, frozen=True, kw_only=True):
    """Stop and requeue what remains at a drain's deadline, if that is still `by_utc` (unset in old logs)."""

    node: NodeId
    by_utc: float | None = None
    grace_seconds_max: float | None = None
    """Limits the stop of every instance on the node, including those that are already stopping."""
    ends_unrepeatable: bool = False
    """A batch job fails instead if it would run again over its own files, and has not asked for that."""


class UncordonNode(Struct, frozen=True, kw_only=True):
    """End a cordon or drain. Replicas that have not moved yet stay."""

    node: NodeId


class BlockNode(Struct, frozen=True, kw_only=True):
    """Block a node or one GPU from new placements until `until_utc`. Replaces an earlier block of the same target."""

    node: NodeId
    gpu: str = ""
    until_utc: float
    reason: str = ""


class UnblockNode(Struct, frozen=True, kw_only=True):
    """Lift the block of one GPU or, without `gpu`, of the node and all its GPUs."""

    node: NodeId
    gpu: str = ""


class DeviceFailed(Struct, frozen=True, kw_only=True):
    """Report that one of an attempt's GPUs has failed: a service moves, and a batch is lost.

    If `reason` is None, the GPU has recovered, and an instance that has not moved yet stays.
    """

    job: JobId
    replica: int
    attempt: int
    reason: Reason | None


class EndBlocks(Struct, frozen=True, kw_only=True):
    """End the blocks that have expired when this entry commits."""


class CountFailedStart(Struct, frozen=True, kw_only=True):
    """Count a service's failed start against its node, once per attempt.

    Either the host was at fault (HOST_FAULT_REASONS), or the same revision is ready on the node `ready_on`.
    """

    job: JobId
    replica: int
    attempt: int
    reason: str
    """The reason code."""
    ready_on: NodeId | None = None


class PermitRestart(Struct, frozen=True, kw_only=True):
    """Allow a node to restart this run, whose health check keeps failing. Revokes the job's other permits."""

    attempt: AttemptId
    run: int


class StopGroup(Struct, frozen=True, kw_only=True):
    """Stop a group that must move, so that its replacement can use the room on its other nodes."""

    head: AttemptId


class MoveReplica(Struct, frozen=True, kw_only=True):
    """Stop a service's instance that keeps failing, and place the replica on another node."""

    attempt: AttemptId
    reason: Reason
    restarts: int
    """The replica's restarts, including this move."""
    keeps_files: bool = False
    """It moves to another GPU of its node, and starts there with a copy of its working directory."""


class RestartWithFiles(Struct, frozen=True, kw_only=True):
    """Stop a service's replica on a user's request, and start it on another node or with another directory."""

    job: JobId
    replica: int
    current: Directory | None
    """The directory that the replica had when the user asked. The command is rejected if that has changed."""
    source: Directory | None
    """None for an empty directory, and for a load."""
    node: NodeId | None = None
    load: str | None = None
    """Names the files of an archive that are staged on `node`."""


class TryOtherDirectory(Struct, frozen=True, kw_only=True):
    """Replace a service's instance that cannot start by one in a new directory, or in the one that it had before."""

    attempt: AttemptId
    is_requested: bool = False
    """A user has stopped the replica."""


class ForgetJobs(Struct, frozen=True, kw_only=True):
    """Garbage-collect ended jobs, idempotency results, join tokens and lost nodes past their retention."""

    jobs: tuple[JobId, ...] = ()
    answers: tuple[str, ...] = ()
    join_tokens: tuple[TokenId, ...] = ()
    nodes: tuple[NodeId, ...] = ()
    shortened: tuple[JobId, ...] = ()
    """Ended jobs that stay, but lose the large parts of their specifications."""


class KeepResults(Struct, frozen=True, kw_only=True):
    """Keep a job and its results until they are released, or release them if `kept` is false."""

    job: JobId
    kept: bool
    over_limit: str = ""
    """For a release that a node asks for: by how much the results exceed their owner's limit there."""
    agent: str | None = None
    """The id of the agent's token that asks to keep them. None for a person."""
    task: int | None = None


class EndProtection(Struct, frozen=True, kw_only=True):
    """Let the files of these ended stateful services become ordinary results."""

    jobs: tuple[JobId, ...]
    why: str
    is_over_limit: bool = False
    """A limit ends the protection early, so the owner is notified."""


class RemoveResults(Struct, frozen=True, kw_only=True):
    """Allow a node to remove results, and record that. Rejected as a whole if any of them is kept."""

    node: NodeId
    removals: tuple[Removal, ...]


class NoteLeftFiles(Struct, frozen=True, kw_only=True):
    """A node has found a service's own files in a directory that its replica no longer uses."""

    job: JobId
    replica: int
    files: LeftFiles


class ReleaseLeftFiles(Struct, frozen=True, kw_only=True):
    """An earlier directory of a service's replica is no longer needed."""

    job: JobId
    replica: int
    attempt: int
    cause: Literal["over_limit", "discarded", "gone"]
    """`gone` also if the directory has no files of the service's own."""
    figures: str = ""
    """For `over_limit`: the sizes and the limit."""


class NoteDirectories(Struct, frozen=True, kw_only=True):
    """A member of a restored cluster reports the directories in which services have worked."""

    node: NodeId
    path: str
    """The node's directory of sandboxes."""
    found: tuple[FoundDirectory, ...]


class EndRestoreWait(Struct, frozen=True, kw_only=True):
    """Let stateful replicas start, although some members of the restored backup have not reported."""


class NoteEmptyJobs(Struct, frozen=True, kw_only=True):
    """Record that the only attempt of each of these ended jobs has left no files."""

    jobs: tuple[JobId, ...]


class CreateToken(Struct, frozen=True, kw_only=True):
    """Create an API token. Only its digest is stored."""

    token: TokenId
    role: Role
    digest: str
    label: str = ""
    job: str = ""
    user: str = ""
    expires_at_utc: float | None = None
    max_gpus_milli: int | None = None
    """Also set the quota of the token's owner."""
    rules: KeyRules | None = None
    asked_until_utc: float | None = None
    agent: TokenId | None = None
    """The agent's token that creates this key."""


class CreateAgent(Struct, frozen=True, kw_only=True):
    """Create a token with which an agent acts for `owner`."""

    token: TokenId
    digest: str
    owner: str
    label: str = ""
    expires_at_utc: float
    agent: Agent


class EndAgent(Struct, frozen=True, kw_only=True):
    """Remove an agent's keys, and cancel its jobs. If it has many jobs, this takes several entries."""

    token: TokenId
    cause: EndCause


class ExtendAgent(Struct, frozen=True, kw_only=True):
    """Give an agent's token a later end or a higher budget. If it had reached that limit, it can work again."""

    token: TokenId
    expires_at_utc: float | None = None
    gpu_hours_max: float | None = None


class ForgetAgent(Struct, frozen=True, kw_only=True):
    """Remove an agent's token that has ended. Its jobs keep their mark."""

    token: TokenId


class CheckBudgets(Struct, frozen=True, kw_only=True):
    """Compare the owners' GPU-hours with their budgets, at the time of this entry."""


class SuspendKey(Struct, frozen=True, kw_only=True):
    """Suspend or restore a gateway key. Its owner cannot undo an admin's suspension."""

    token: TokenId
    is_suspended: bool
    by: Suspender


class SetLimits(Struct, frozen=True, kw_only=True):
    """Replace the limits of a gateway key, and its label if one is given."""

    token: TokenId
    limits: Limits
    label: str | None = None


class SetRoute(Struct, frozen=True, kw_only=True):
    """Create or replace a route."""

    route: ModelRoute


class RemoveRoute(Struct, frozen=True, kw_only=True):
    name: str


class CountTokens(Struct, frozen=True, kw_only=True):
    """Add the gateways' counts to the token ledger. A batch that it already has is skipped."""

    batches: tuple[Batch, ...]


class SetQuota(Struct, frozen=True, kw_only=True):
    """Limit the GPUs that an owner's jobs hold together. None removes the limit. Nothing that runs is stopped."""

    owner: str
    gpus_milli: int | None


class SetPolicy(Struct, frozen=True, kw_only=True):
    """Change the cluster's policy. None keeps a setting."""

    half_life_seconds: float | None = None
    idle_timeout_seconds: float | None = None


class SetCreateAccounts(Struct, frozen=True, kw_only=True):
    """Let the nodes create a Unix account for each person who has none, or stop that."""

    is_on: bool
    range: UidRange | None = None
    """None keeps the range."""
    refused: tuple[int, ...] = ()
    """With a range: the uids that nodes are refusing."""


class SetTeam(Struct, frozen=True, kw_only=True):
    """Create or change a team. None keeps a list. A host of another team passes to this one."""

    name: str
    members: tuple[str, ...] | None = None
    nodes: tuple[str, ...] | None = None
    """The names of its hosts, which need not have joined."""


class RemoveTeam(Struct, frozen=True, kw_only=True):
    """Remove a team. Its hosts become common."""

    name: str


class SetCloseExposed(Struct, frozen=True, kw_only=True):
    """Close the exposed services that need a key to direct connections, or open them."""

    is_on: bool


class SetLimitMemory(Struct, frozen=True, kw_only=True):
    """Give new jobs a memory limit, or stop that."""

    is_on: bool


class SetRetention(Struct, frozen=True, kw_only=True):
    """Have the nodes delete results and uploads that have been unused for this long. 0 means never."""

    seconds: float


class SetGatewayOnly(Struct, frozen=True, kw_only=True):
    """Close models and private services to direct connections, or open them."""

    is_on: bool


class SetOwnerLimits(Struct, frozen=True, kw_only=True):
    """Change some limits of an owner, or of everyone. None removes one."""

    owner: str
    changes: Mapping[str, float | None]


class BeginJob(Struct, frozen=True, kw_only=True):
    """Queue a job whose `begin_utc` has come."""

    job: JobId


class SetSchedule(Struct, frozen=True, kw_only=True):
    """Create a schedule, or replace the job and the times of one."""

    schedule: Schedule
    replaces: bool = False


class RemoveSchedule(Struct, frozen=True, kw_only=True):
    key: str


class TimeSchedule(Struct, frozen=True, kw_only=True):
    """Pause or resume a schedule, or correct its next time. Refused unless that is still `was_utc`, if given."""

    key: str
    next_utc: float
    is_paused: bool | None = None
    was_utc: float | None = None


class RunSchedule(Struct, frozen=True, kw_only=True):
    """Submit a schedule's job for `due_utc`, which must be its next time. Without one, its times are unaffected."""

    key: str
    job: JobId
    due_utc: float | None = None
    next_utc: float = 0.0
    served: tuple[Span, ...] = ()


class SetDestination(Struct, frozen=True, kw_only=True):
    destination: Destination


class RemoveDestination(Struct, frozen=True, kw_only=True):
    name: str


class Announce(Struct, frozen=True, kw_only=True):
    """Record an event that no other entry implies, so that its notification survives a change of leader."""

    kind: str
    text: str
    job: str = ""
    destination: str = ""
    """For a test: the only destination to notify."""


class AnnounceDisk(Struct, frozen=True, kw_only=True):
    """Record an event about a node's disk. Unlike Announce, it commits also if the leader's own disk is nearly full."""

    node: NodeId
    kind: Literal["node.disk_low", "node.disk_recovered", "node.cannot_free_space"]
    text: str


class NoticesDelivered(Struct, frozen=True, kw_only=True):
    """Remove the first `count` notices and the `omitted` counts from an outbox that has had `deliveries` so far."""

    destination: str
    deliveries: int
    count: int
    omitted: Mapping[str, int] = {}


class RotateAuthority(Struct, frozen=True, kw_only=True):
    """Begin to replace the CA with `authority`, unless a rotation is in progress. Either one then `finishes`."""

    authority: Authority
    finishes: bool


class AdvanceAuthority(Struct, frozen=True, kw_only=True):
    """End the CA rotation's `step`, which all of `nodes` have completed."""

    step: CaStep
    trusted_pems: tuple[str, ...]
    nodes: frozenset[NodeId]


class SkipTime(Struct, frozen=True, kw_only=True):
    """The leader's clock has jumped from `since_utc` to this entry's time. No GPU time is charged in between."""

    since_utc: float


class RewindTime(Struct, frozen=True, kw_only=True):
    """Set cluster time back, after a wrong clock has put it ahead."""

    to_utc: float


class RecordSet(Struct, frozen=True, kw_only=True):
    """Store which objects belong to a set of files that `gpulayer apply` has applied."""

    name: str
    members: Mapping[str, SetMember]


class ChangeServices(Struct, frozen=True, kw_only=True):
    """Make several changes, or none, so that no gateway and no plan sees a state between them."""

    replaced: tuple[JobId, ...] = ()
    """The services to stop first. Their model names and ports are free at once."""
    commands: tuple[SubmitJob | UpdateJob | ScaleJob | ParkJob | SetRoute | RemoveRoute, ...] = ()
    claims: tuple[tuple[JobId, Claim], ...] = ()
    """The room of the replaced services that is kept for their successors."""


class RevokeToken(Struct, frozen=True, kw_only=True):
    """Revoke an API token or a join token."""

    token: TokenId


class SetSecret(Struct, frozen=True, kw_only=True):
    """Create a secret, or add a version to it. The value is encrypted before it is proposed."""

    owner: str
    name: str
    value: Sealed


class RemoveSecret(Struct, frozen=True, kw_only=True):
    """Remove a secret with all its versions. Rejected while a live job needs it."""

    owner: str
    name: str


class SetSignIn(Struct, frozen=True, kw_only=True):
    """Replace the settings of single sign-on. None turns it off."""

    settings: SignInSettings | None = None
    client_secret: Sealed | None = None
    keeps_secret: bool = False


class SignIn(Struct, frozen=True, kw_only=True):
    """Record that the provider has identified a person, and create their token. A new name starts with `stem`."""

    issuer: str
    subject: str
    stem: str
    email: str = ""
    role: PersonRole
    token: TokenId
    digest: str


class WithdrawRole(Struct, frozen=True, kw_only=True):
    """Record that no rule has matched at a person's sign-in."""

    issuer: str
    subject: str


class RemovePerson(Struct, frozen=True, kw_only=True):
    name: str
    is_complete: bool = False
    """Also close the local socket. The name then needs no token, because it may be that of a Unix account."""


class RestorePerson(Struct, frozen=True, kw_only=True):
    """Undo a suspension or a removal."""

    name: str


class SuspendPerson(Struct, frozen=True, kw_only=True):
    name: str


class SetEndDate(Struct, frozen=True, kw_only=True):
    name: str
    end_date_utc: float | None


class ExtendPerson(Struct, frozen=True, kw_only=True):
    name: str
    until_utc: float
    logins: tuple[TokenId, ...] = ()


class NoteEndDate(Struct, frozen=True, kw_only=True):
    """Record whether a person's end date has passed, by the leader's clock."""

    name: str
    end_date_utc: float
    has_passed: bool


class AnnounceEnd(Struct, frozen=True, kw_only=True):
    """Tell the admins that a person's end date or the expiry of their login is near."""

    name: str
    ends_at_utc: float


class LinkPerson(Struct, frozen=True, kw_only=True):
    """Rename a person to `owner`."""

    name: str
    owner: str


Command: TypeAlias = (
    CreateCluster
    | RaiseFeatureLevel
    | AdmitNode
    | FoundTrust
    | JoinNode
    | RemoveNode
    | CreateJoinToken
    | InstallKey
    | UseKey
    | RetireKey
    | SubmitJob
    | UpdateBatch
    | EndBackoff
    | StopJob
    | StopJobs
    | RestartReplicas
    | HoldReplica
    | HoldJob
    | ReportCode
    | ReleaseStart
    | AcceptWeights
    | ScaleJob
    | ParkJob
    | Autoscale
    | StopReplica
    | RequeueAttempts
    | UpdateJob
    | GiveJob
    | GiveResults
    | ReplaceReplicas
    | EndRollout
    | PassStage
    | PromoteCanary
    | CountCrash
    | PostponeRollout
    | CommitPlan
    | ReplicaEnded
    | ReplicaReleased
    | ReplicaRefused
    | WithdrawUnaccepted
    | ReplicaAccepted
    | ImagePulled
    | ReplicaPrepared
    | FilesFound
    | WarnJob
    | FilesArrived
    | KeepModels
    | NoteShutdown
    | RefundDowntime
    | CheckpointCopied
    | MarkLost
    | Reconcile
    | KeepInstance
    | CordonNode
    | DrainNode
    | StopDrained
    | UncordonNode
    | BlockNode
    | UnblockNode
    | EndBlocks
    | DeviceFailed
    | CountFailedStart
    | PermitRestart
    | MoveReplica
    | StopGroup
    | ForgetJobs
    | KeepResults
    | RemoveResults
    | NoteEmptyJobs
    | EndProtection
    | NoteLeftFiles
    | ReleaseLeftFiles
    | NoteDirectories
    | EndRestoreWait
    | CreateToken
    | RevokeToken
    | SetSignIn
    | SignIn
    | WithdrawRole
    | RemovePerson
    | RestorePerson
    | LinkPerson
    | SuspendPerson
    | SetEndDate
    | ExtendPerson
    | NoteEndDate
    | AnnounceEnd
    | CreateAgent
    | EndAgent
    | ExtendAgent
    | ForgetAgent
    | CheckBudgets
    | SuspendKey
    | SetQuota
    | SetSecret
    | RemoveSecret
    | MakeRoom
    | Defragment
    | EndMoves
    | ReportIdleGpus
    | SetPolicy
    | SetGatewayOnly
    | SetCloseExposed
    | SetCreateAccounts
    | SetLimitMemory
    | SetRetention
    | SetOwnerLimits
    | BeginJob
    | SetSchedule
    | RemoveSchedule
    | TimeSchedule
    | RunSchedule
    | SetDestination
    | RemoveDestination
    | Announce
    | AnnounceDisk
    | NoticesDelivered
    | RecordSet
    | ChangeServices
    | RotateAuthority
    | AdvanceAuthority
    | SkipTime
    | SetLimits
    | SetRoute
    | RemoveRoute
    | CountTokens
    | ReplaceEngine
    | KeepEngine
    | RestartWithFiles
    | TryOtherDirectory
    | SettleWeights
    | StartStandIn
    | EndStandIn
    | RewindTime
    | SetTeam
    | RemoveTeam
)


class LogEntry(Struct, frozen=True, kw_only=True):
    """A command at its log position. `at_utc` is cluster time, stamped by the leader."""

    index: int
    term: int
    at_utc: float
    command: Command
    by: str = ""
    """The caller, for the events and for `person_access.after_request`. Empty for the cluster's own decisions."""

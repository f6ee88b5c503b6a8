"""The log's vocabulary: what can be agreed. Each is wire format: a new meaning is a new command, never a changed one.

Whoever proposes a command has looked at the state first; apply looks again, because the state may have moved on since.
"""

from __future__ import annotations

from typing import TypeAlias

from msgspec import Struct

from gpulayer.model.cluster import Role
from gpulayer.model.ids import AttemptId, JobId, NodeId, TokenId
from gpulayer.model.job import JobSpec
from gpulayer.model.node import Accelerator, Capabilities
from gpulayer.model.replica import DeviceShare, Outcome, Reason
from gpulayer.model.trust import Authority, GossipKey


class CreateCluster(Struct, frozen=True, kw_only=True):
    """The first entry of every log."""

    cluster_id: str
    feature_level: int = 0


class RaiseFeatureLevel(Struct, frozen=True, kw_only=True):
    """Raise the cluster's feature level. Rejected unless every member is among `nodes`, which have pinned the level."""

    level: int
    nodes: frozenset[NodeId]


class AdmitNode(Struct, frozen=True, kw_only=True):
    """A node is known from here on; again for a node that is known: its name, address or capabilities changed.

    `only_if_known`: it is such a change, and refused where the node was removed meanwhile."""

    node: NodeId
    name: str
    advertise: str
    capabilities: Capabilities
    only_if_known: bool = False


class FoundTrust(Struct, frozen=True, kw_only=True):
    """Once, by the first voter: the cluster's CA and its first gossip key."""

    authority: Authority
    key: GossipKey


class JoinNode(Struct, frozen=True, kw_only=True):
    """A host shows a join token and becomes a node; one use of the token is spent in the same entry.

    Again for a node that is known: it is the same node (its certificate was lost, or has expired).
    `keeps_known_ids`: a node that is known comes in with a token that was made for it alone, or by a use that it has
    spent. Always said; in older logs, which do not say it, any token with uses left did.
    `name_is_derived`: a name in use gets a suffix instead of a refusal. Answered by the name it has.
    `key_digest`: of the public key that it wants certified. The same node with the same key may ask again with a token
    that it has spent, and no further use is spent: an answer that was lost on its way costs nobody a new token."""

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
    """It left, or a person removed it: nothing of it is in the registry any more, and tokens made for it are void.
    Refused while it has assignments."""

    node: NodeId


class CreateJoinToken(Struct, frozen=True, kw_only=True):
    """`node`: a member that it lets in again, once, and nobody else; None: it is for new hosts."""

    token: TokenId
    digest: str
    uses: int
    expires_at_utc: float
    node: NodeId | None = None


class InstallKey(Struct, frozen=True, kw_only=True):
    """First step of a rotation: every node shall be able to open what this key seals; nobody seals with it yet."""

    key: GossipKey


class UseKey(Struct, frozen=True, kw_only=True):
    """Second step, once every live member has it: seal with it."""

    key_id: int


class RetireKey(Struct, frozen=True, kw_only=True):
    """Last step: an old key opens nothing any more."""

    key_id: int


class SubmitJob(Struct, frozen=True, kw_only=True):
    """`name_is_derived`: a name in use gets a suffix instead of a refusal."""

    job: JobId
    spec: JobSpec
    name_is_derived: bool = False
    idempotency_key: str = ""
    request_digest: str = ""


class StopJob(Struct, frozen=True, kw_only=True):
    """Cancel: every replica is stopped, the job ends `cancelled`."""

    job: JobId
    reason: Reason


class RestartReplicas(Struct, frozen=True, kw_only=True):
    """New runs for these replicas, where they are. Does not count as a restart of the policy."""

    job: JobId
    replicas: tuple[int, ...]


class ScaleJob(Struct, frozen=True, kw_only=True):
    """A service has so many replicas from here on. Of those that are too many what serves nobody goes first, then the
    highest index. `not_ready`: which of those that are placed serve nobody, as whoever proposes it sees them."""

    job: JobId
    replicas: int
    not_ready: tuple[int, ...] = ()
    keeps_ranks: bool = False
    """The highest index goes first, whatever it does: replicas that are one take their index for their rank."""


class StopReplica(Struct, frozen=True, kw_only=True):
    """This one is stopped. `shrinks`: the service has one less from here on; else another one takes its place."""

    job: JobId
    replica: int
    shrinks: bool = False


class UpdateJob(Struct, frozen=True, kw_only=True):
    """A service has this specification from here on, as a new revision: what runs of an older one is replaced step by
    step (ReplaceReplicas). `revision`: the one that whoever asks has seen; refused where there is a newer one."""

    job: JobId
    spec: JobSpec
    revision: int
    max_unavailable: int = 1
    min_healthy_seconds: float = 5.0
    back_to: int = 0
    """The earlier revision that this one is again; 0: it is none of them."""
    renews: bool = False
    """Also what would run the same as before is replaced: a file that it reads has changed."""
    scales: bool = False
    """The number of replicas is changed, too; else it stays, whatever the specification says."""


class ReplaceReplicas(Struct, frozen=True, kw_only=True):
    """It is the turn of these replicas of a service that is updated: another copy of each is placed, of the newest
    revision, and takes over when it is ready. `stops_first`: there is no room for two, so the old ones end before."""

    job: JobId
    revision: int
    replicas: tuple[int, ...]
    stops_first: bool = False


class EndRollout(Struct, frozen=True, kw_only=True):
    """Every replica is of this revision. Or it has `failed`, and the service goes back to the revision before it."""

    job: JobId
    revision: int
    failed: Reason | None = None


class Placement(Struct, frozen=True, kw_only=True):
    """One choice of a plan."""

    job: JobId
    revision: int
    replica: int
    attempt: int
    node: NodeId
    devices: tuple[DeviceShare, ...] = ()
    weighed: str = ""
    """The score, and the next best nodes; as placement/score.py writes it."""


class Closed(Struct, frozen=True, kw_only=True):
    """Nodes on which nothing could be placed for the same reason, as the leader saw them."""

    why: str
    nodes: tuple[NodeId, ...]


class CommitPlan(Struct, frozen=True, kw_only=True):
    """A plan made from the state at `based_on`; apply checks each placement again and drops what no longer holds.
    `together`: of these jobs all of them are dropped if one is.

    The rest is for whoever makes the plan again from the log (core/leader/plan_check.py)."""

    based_on: int
    placements: tuple[Placement, ...]
    together: tuple[JobId, ...] = ()
    closed: tuple[Closed, ...] = ()
    inputs: str = ""
    """Digest of what was free and what waited; empty: nobody shall compare."""
    rules: int = 0
    """Which planner it was: another one may plan otherwise."""


class ReplicaEnded(Struct, frozen=True, kw_only=True):
    """A node reports that an attempt ended for good. `released`: no process is left and its devices are clear."""

    job: JobId
    replica: int
    attempt: int
    outcome: Outcome
    released: bool
    start_failed: bool = False
    """Nothing of it was executed, by the fault of the host: that counts against the node."""


class ReplicaReleased(Struct, frozen=True, kw_only=True):
    """The rest of a ReplicaEnded that was not released yet."""

    job: JobId
    replica: int
    attempt: int


class ReplicaRefused(Struct, frozen=True, kw_only=True):
    """A node cannot carry out an order, and has executed nothing of the attempt's newest run: the replica waits again.

    `observed`: the devices that were in the way, as the node sees them now. They are part of the same entry, so that
    no plan between the two can choose them again."""

    job: JobId
    replica: int
    attempt: int
    reason: Reason
    observed: tuple[Accelerator, ...] = ()


class WithdrawUnaccepted(Struct, frozen=True, kw_only=True):
    """A node has said nothing of an order for too long. It shall not begin with it any more: if it has not, it refuses
    it (ReplicaRefused) and the replica waits again; if it has, it says so (ReplicaAccepted) and goes on."""

    job: JobId
    replica: int
    attempt: int
    reason: Reason


class ReplicaAccepted(Struct, frozen=True, kw_only=True):
    """The node has begun with the attempt: a WithdrawUnaccepted of it is void."""

    job: JobId
    replica: int
    attempt: int


class MarkLost(Struct, frozen=True, kw_only=True):
    """These attempts are given up with their node, and what they were is placed again as far as its job allows.

    `generation`: the node's after this entry. The first loss since the node last said what it has raises it, further
    ones are of the same: so what was decided before the node came back changes nothing after it."""

    node: NodeId
    generation: int
    attempts: tuple[AttemptId, ...]
    reason: Reason


class Reconcile(Struct, frozen=True, kw_only=True):
    """A node that was given up is back, and has said which attempts run there or have an end to tell. From here on it
    has orders again, and something may be placed on it."""

    node: NodeId
    generation: int
    found: tuple[AttemptId, ...]


class KeepCopy(Struct, frozen=True, kw_only=True):
    """Of several copies of a replica this one is ready: it is the replica from here on, and the others are stopped."""

    job: JobId
    replica: int
    attempt: int


class CordonNode(Struct, frozen=True, kw_only=True):
    """Nothing new is placed on it; what is there stays."""

    node: NodeId


class DrainNode(Struct, frozen=True, kw_only=True):
    """Nothing new is placed on it, and its services are started elsewhere before they are stopped here. `by_utc`: what
    is still there then is stopped (StopDrained); None: never, or when an earlier drain has said."""

    node: NodeId
    by_utc: float | None = None


class StopDrained(Struct, frozen=True, kw_only=True):
    """The time that a drain had is over: what is there is stopped, and waits for another place. `by_utc`: that
    time; refused where the drain has another one by now. Older logs do not say it."""

    node: NodeId
    by_utc: float | None = None


class UncordonNode(Struct, frozen=True, kw_only=True):
    """It is a node like any other again; what had not moved yet stays."""

    node: NodeId


class BlockNode(Struct, frozen=True, kw_only=True):
    """Nothing new is placed on it, or on one GPU of it, before that time; what is there stays. Again: the newer one
    holds."""

    node: NodeId
    gpu: str = ""
    until_utc: float
    reason: str = ""


class UnblockNode(Struct, frozen=True, kw_only=True):
    """Of the whole node, and of all GPUs of it; or of one GPU."""

    node: NodeId
    gpu: str = ""


class DeviceFailed(Struct, frozen=True, kw_only=True):
    """A GPU that this attempt holds has failed: a service is started elsewhere, a batch is lost as with its node.
    `reason` None: it is well again, and what has not moved stays."""

    job: JobId
    replica: int
    attempt: int
    reason: Reason | None


class EndBlocks(Struct, frozen=True, kw_only=True):
    """Those whose time is over when this is agreed."""


class CountFailedStart(Struct, frozen=True, kw_only=True):
    """An attempt of a service is not ready, and that is not the job's fault: its host says so (CAUSES_OF_THE_HOST), or
    the same revision is ready on another node (`ready_on`). Counts once against its node."""

    job: JobId
    replica: int
    attempt: int
    reason: str
    """The code."""
    ready_on: NodeId | None = None


class PermitRestart(Struct, frozen=True, kw_only=True):
    """Allow a node to restart this run, whose health check keeps failing. Revokes the job's other permits."""

    attempt: AttemptId
    run: int


class MoveReplica(Struct, frozen=True, kw_only=True):
    """Stop a service's instance that keeps failing, and place the replica on another node."""

    attempt: AttemptId
    reason: Reason
    restarts: int
    """The replica's restarts, including this move."""


class ForgetJobs(Struct, frozen=True, kw_only=True):
    """Ended jobs, old idempotency answers, expired join tokens and lost nodes that are past their keeping time."""

    jobs: tuple[JobId, ...] = ()
    answers: tuple[str, ...] = ()
    join_tokens: tuple[TokenId, ...] = ()
    nodes: tuple[NodeId, ...] = ()


class CreateToken(Struct, frozen=True, kw_only=True):
    token: TokenId
    role: Role
    digest: str
    label: str = ""


class RevokeToken(Struct, frozen=True, kw_only=True):
    token: TokenId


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
    | StopJob
    | RestartReplicas
    | ScaleJob
    | StopReplica
    | UpdateJob
    | ReplaceReplicas
    | EndRollout
    | CommitPlan
    | ReplicaEnded
    | ReplicaReleased
    | ReplicaRefused
    | WithdrawUnaccepted
    | ReplicaAccepted
    | MarkLost
    | Reconcile
    | KeepCopy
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
    | ForgetJobs
    | CreateToken
    | RevokeToken
)


class LogEntry(Struct, frozen=True, kw_only=True):
    """What is stored per index. `at_utc` is cluster time, stamped by the leader."""

    index: int
    term: int
    at_utc: float
    command: Command

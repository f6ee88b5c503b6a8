"""The responses about the cluster as a whole, its events and the maintenance of its nodes."""

from typing import Annotated, Literal, NotRequired, TypedDict

from gpulayer.wire.api.current_problems import CurrentProblemJson
from gpulayer.wire.api.directories import JobDirectoryJson, StayingFilesJson
from gpulayer.wire.api.jobs import JobJson, Named, ReasonJson, ReservedStart
from gpulayer.wire.api.node_types import AwayNodeJson, Block, GpuCount, Marks, NodeJson, VersionGroup
from gpulayer.wire.api.schema import Count, Kind, Utc, doc, one_of


class GossipKey(TypedDict):
    id: str
    installed_at_utc: Utc
    seals: Annotated[bool, doc("Outgoing gossip is encrypted with this key.")]
    exposed: Annotated[bool, doc("A removed host knew this key, so the leader is replacing it.")]


class KeysJson(TypedDict):
    version: Count
    rotation: Literal["installing", "using"] | None
    changed_at_utc: Utc
    ring: list[GossipKey]


class LogMemberState(Named):
    part: Annotated[str, one_of(("leader", "voter", "standby"))]
    state: Annotated[str, doc("As in the node list.")]
    match: Annotated[Count | None, doc("The last entry on its disk. Only the leader knows this for other nodes.")]
    lag: Annotated[Count | None, doc("The number of entries that it lacks.")]
    answered_seconds_ago: Annotated[float | None, doc("null for the leader, or if it never responded to this leader.")]
    remark: Annotated[str, doc("Why its part should change or cannot; normally empty.")]


class LogState(TypedDict):
    node: Annotated[str, doc("The node whose log replica is described.")]
    role: Annotated[str, one_of(("leader", "follower", "precandidate", "candidate", "failed"))]
    last_index: Annotated[Count, doc("The last entry, committed or not.")]
    last_term: Count
    first_index: Annotated[Count, doc("The oldest retained entry; 0 if there is none.")]
    snapshot_index: Count
    last_write_seconds: Annotated[float, doc("The duration of the last disk write.")]
    waiting_write_seconds: Annotated[float, doc("The age of the oldest pending disk write.")]
    age_seconds: Annotated[float, doc("An upper bound on how stale the replica is.")]


class CaRotationJson(TypedDict):
    step: Literal["trusting", "issuing", "retiring"]
    finishes: Annotated[bool, doc("Otherwise it stays at the step `trusting`.")]
    new_authority: Annotated[str, doc("The fingerprint of the new CA.")]
    waiting_for: Annotated[list[str], doc("The nodes that have not completed this step.")]


class ClusterJson(TypedDict):
    cluster_id: Annotated[str | None, doc("null if this node has no log and there is no leader.")]
    leader: str | None
    voters: list[str]
    standbys: Annotated[list[str], doc("Non-voters that replicate the log and can take over a vote.")]
    term: Count
    index: Annotated[Count, doc("The last committed entry.")]
    generation: Annotated[Count, doc("Increases when the cluster is recovered or restored.")]
    feature_level: Annotated[Count, doc("The committed feature level. Every member supports it.")]
    versions: Annotated[list[VersionGroup], doc("The members by their last reported version, lowest level first.")]
    nodes: Count
    members: list[LogMemberState]
    others: Annotated[dict[str, str], doc("Why a node has no log replica, by name.")]
    log: LogState | None
    authority: Annotated[str | None, doc("The SHA-256 fingerprint of the CA certificate.")]
    ca_rotation: CaRotationJson | None
    keys: KeysJson
    log_unknown: Annotated[str | None, doc("Why this comes from one node's log replica and not from the leader.")]


class RecoveredJson(TypedDict):
    node: Annotated[str, doc("The node whose log is kept.")]
    last_index: Count
    last_term: Count
    last_change_utc: Utc
    generation: Annotated[Count, doc("Increased by the recovery.")]
    missing: Annotated[dict[str, str], doc("Unreachable voters and standbys. Entries that only they have are lost.")]
    giving_up: Annotated[list[str], doc("The nodes that discard their log.")]
    is_recovered: bool


class QueuedJob(Named):
    reason: ReasonJson | None
    expected_start_utc: ReservedStart


class JobCounts(TypedDict):
    """The part of the status that comes from the replicated state."""

    cluster_id: str
    index: Count
    jobs: Annotated[dict[str, Count], doc("Counts by state.")]
    queued: list[QueuedJob]
    services: Annotated[list[JobJson], doc("The services whose replicas are all ready.")]
    unhealthy: list[JobJson]
    problems: Annotated[list[CurrentProblemJson], doc("Errors first. Without a leader, those of jobs are missing.")]
    log_unknown: Annotated[str | None, doc("Why jobs are counted from gossip, without the queue; normally null.")]


class StatusJson(JobCounts):
    leader: str | None
    version: str
    node: Annotated[str, doc("The responding node.")]
    gateway_url: Annotated[str | None, doc("Of the responding node, or else of another one; null if none listens.")]
    uptime_seconds: float
    nodes_by_state: dict[str, Count]
    away: list[AwayNodeJson]
    nodes: list[NodeJson]
    gpus: list[GpuCount]
    warnings: list[str]


class StartedServicesJson(TypedDict):
    services: list[str]


class RemainingReplica(TypedDict):
    job: str
    name: str
    replica: Count
    kind: Kind
    stopping: bool
    waits_for: ReasonJson | None


class DrainEffectJson(TypedDict):
    job: str
    name: str
    replica: Count
    effect: Annotated[
        Literal["stays_down", "restarts", "stays", "moves", "finishes"],
        doc("The first two stop at once. The others keep running, at most until a deadline."),
    ]
    text: str


class NodeCareJson(Named):
    gpu: Annotated[str | None, doc("The UUID of the GPU that the request named, or null for the whole node.")]
    marks: Marks
    blocks: list[Block]
    stops_at_utc: Utc | None
    left: list[RemainingReplica]
    directories: NotRequired[
        Annotated[list[JobDirectoryJson], doc("Up to 100 directories that live services need on the node.")]
    ]
    results: NotRequired[
        Annotated[list[Named], doc("In a drain: the ended jobs with results there, kept and recent ones first.")]
    ]
    effects: NotRequired[
        Annotated[list[DrainEffectJson], doc("When a drain begins, or on request: what it does to each replica.")]
    ]


class RemovedJson(Named):
    """The node that was removed."""

    files: NotRequired[Annotated[list[StayingFilesJson], doc("Up to 100 places with needed files on its host.")]]


class LeaveProgress(TypedDict):
    state: Literal["stopping", "left"]
    left: NotRequired[Annotated[Count, doc("While stopping: the replicas that have not ended yet.")]]
    copying: NotRequired[Annotated[str, doc("While stopping: what another node is copying.")]]
    warning: NotRequired[Annotated[str, doc("What remains to be done manually.")]]
    files: NotRequired[Annotated[list[StayingFilesJson], doc("At the end: up to 100 places with needed files.")]]


class EventJson(TypedDict):
    offset: Annotated[str, doc("Pass this as `after` to resume.")]
    at_utc: Utc
    source: str
    kind: Annotated[str, doc("noun.verb")]
    job: str | None
    job_name: str | None
    replica: Count | None
    node: str | None
    by: Annotated[str | None, doc("Who caused it; null if the cluster did.")]
    text: str
    data: dict[str, str]

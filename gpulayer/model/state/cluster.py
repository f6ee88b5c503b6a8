"""The replicated state: one frozen value with its log index. Only `apply` in core/cluster changes it.

The state is the result of applying the Raft log up to `index`, so every node that applies the log computes the same
value. It says what should run. What does run is in the nodes' gossiped records (model/nodes/record.py).

A job is *live* until it has an outcome, and ended jobs stay in `jobs` for a while. An *instance* is one placement of a
replica on a node. A *plan* is a set of placements that the leader computes from one state, and commits as one entry. An
*owner* is the name under which jobs, secrets and quotas are recorded. A *key* is a token with the role `invoke`.
"""

from collections.abc import Iterator, Mapping
from typing import ClassVar, Literal

import msgspec
from msgspec import Struct
from msgspec.structs import force_setattr

from gpulayer.model.access.agents import Agent
from gpulayer.model.access.created_accounts import Uids
from gpulayer.model.access.keys import KeyRules, Suspender
from gpulayer.model.access.owners import token_owner
from gpulayer.model.access.people import Person, SignInSettings
from gpulayer.model.access.token_counts import TokenLedger
from gpulayer.model.access.trust import Authority, CaRotation, JoinToken, KeyRing
from gpulayer.model.ids import JobId, NodeId, TokenId
from gpulayer.model.jobs.files.restores import Restore
from gpulayer.model.jobs.replicas.replica import Assignment
from gpulayer.model.jobs.schedule import Schedule
from gpulayer.model.jobs.secret import Secret
from gpulayer.model.nodes.node import Node
from gpulayer.model.scheduling.gpu_time import GpuTime, LowBudget
from gpulayer.model.scheduling.policy import ClusterPolicy, PastUse
from gpulayer.model.scheduling.team import Team, TeamHistory, TeamHost
from gpulayer.model.serving.model_route import ModelRoute
from gpulayer.model.state.applied_set import SetMember
from gpulayer.model.state.job_table import JobTable
from gpulayer.model.state.job_views.queueing import Queueing
from gpulayer.model.state.job_views.results import Results
from gpulayer.model.state.job_views.revisions import Revisions
from gpulayer.model.state.job_views.scaling import Scaling
from gpulayer.model.state.job_views.serving import Serving
from gpulayer.model.state.notification import Destination, Outbox
from gpulayer.model.state.stored_job import (
    StoredJob,
)

Role = Literal["admin", "submit", "read", "user", "invoke", "consumer", "agent"]
ROLES: tuple[str, ...] = ("admin", "submit", "read", "user", "invoke", "consumer", "agent")
"""Each of the first three includes the next, and `invoke` is only for gateways.

Each operation declares whether `user`, `consumer` and `agent` may call it. A consumer only uses models.
"""


class Job(StoredJob, frozen=True, kw_only=True):
    """A job, with a view of each subject's fields (job_views/)."""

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
    """For the invoke role. The oldest keys have none."""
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
    """By Idempotency-Key, so that a repeated request gets its first result."""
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
    teams: Mapping[str, Team] = {}
    team_hosts: Mapping[str, TeamHost] = {}
    """By the node's name. Every other host is common."""
    team_history: TeamHistory = TeamHistory()

    def __post_init__(self) -> None:
        if type(self.jobs) is not JobTable:
            force_setattr(self, "jobs", JobTable(self.jobs))

    @property
    def job_table(self) -> JobTable[Job]:
        """`jobs`, with its indexes."""
        assert type(self.jobs) is JobTable
        return self.jobs

    @property
    def certain_time_utc(self) -> float:
        """Cluster time without its longest jump. Records and nodes expire by it, so that a wrong date deletes none."""
        return self.time_utc - self.longest_jump_seconds

    @property
    def expiry_utc(self) -> float:
        """Results and uploads that were last used before this time are deleted. 0 without a retention period."""
        return self.certain_time_utc - self.policy.retention_seconds if self.policy.retention_seconds else 0.0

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

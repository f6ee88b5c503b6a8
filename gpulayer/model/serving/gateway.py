"""The values that gateways work with: exposed services, keys, replicas and measured load.

leader ── Catalog ──> daemon ── Routes ──> gateway worker ── ServiceLoad ──> daemon ──> leader (autoscaler)
"""

from typing import Literal, TypeAlias
from zlib import crc32

from msgspec import Struct

from gpulayer.model.access.keys import NO_USE_LIMITS, KeyRules, UseLimits
from gpulayer.model.ids import JobId, NodeId
from gpulayer.model.jobs.replicas.replica import LOOPBACK, Endpoint
from gpulayer.model.jobs.services.used_models import UsedModel
from gpulayer.model.nodes.address import Address
from gpulayer.model.serving.model_route import ModelRoute

Policy: TypeAlias = Literal["least", "round-robin", "prefix", "session", "gpu"]
EndCause: TypeAlias = Literal[
    "key",  # the key is suspended
    "owner",  # its owner is suspended
    "access",  # its owner's end date, or the expiry of their login
]

HOLD_SECONDS = 600.0
DRAIN_SECONDS = 300.0
# The catalog must fit in one peer frame. core/cluster/gateway/exposure.py bounds its size with these limits.
CATALOG_BYTES_MAX = 1_100_000
EXPOSED_MAX = 256
MODELS_MAX = 512
MODEL_BYTES_MAX = 128
KEYS_MAX = 10_000
# The limit in old logs, from when the keys were in the catalog's frame. They are sent in shards, each in one frame.
UNSHARDED_KEYS_MAX = 1000
KEY_SHARDS = 64
KEY_BYTES_MAX = 8_000_000
AWAITED_MAX = 16
TEXT_BYTES_MAX = 200


class ExposedService(Struct, frozen=True, kw_only=True):
    """The part of a service's specification that a gateway needs."""

    job: JobId
    name: str
    is_http: bool = True
    """False if it has no URL, and is reached only at `tcp_port` or by jobs with `--uses`."""
    models: tuple[str, ...] = ()
    past_models: tuple[tuple[int, tuple[str, ...]], ...] = ()
    """During an update: the older revisions that are still running and serve other models."""
    is_public: bool = False
    policy: Policy = "least"
    keeps_prefix: bool = False
    tcp_port: int | None = None
    hold_seconds: float = HOLD_SECONDS
    is_autoscaled: bool = False
    is_parked: bool = False
    why_parked: str = ""
    replica_end: int = 1
    """One more than its highest replica index."""
    created_at_utc: int = 0
    slots: int = 0
    """The requests that one replica should serve at a time, if the job states that."""
    socket_idle_seconds: float | None = None
    check_path: str = ""
    """Requests for this path do not count as use."""
    is_idle: bool = False
    awaited: tuple[tuple[int, int], ...] = ()
    """The index and attempt of each stopping instance whose room another replica is waiting for."""
    start_seconds: int = 0
    """Unused. A stored catalog may have it."""
    measured_start_seconds: int = 0
    """From a placement to readiness; 0 if unknown. Unlike the above, no worker takes it for the expected wait."""
    ready_at_utc: int = 0
    """When its first replica should be ready, or was; 0 if that is unknown."""
    failed_start: str = ""
    """Why its last start failed."""
    owner: str = ""
    is_private: bool = False
    is_for_all_users: bool = False
    """It has --shared."""
    is_shared: bool = False
    """More than one key has used its models within the last days."""
    reports_usage: bool = False
    """Its streams have token counts, whether or not a request asks for them."""
    has_built_in_engine: bool = False
    """`serve` has planned it with an engine whose paths the gateway knows."""
    is_behind_long_work: bool = False
    """It waits for batch work that is expected to outlast a held request."""
    gpu_holders: str = ""
    """What has the GPUs for which it waits. Never set together with `failed_start`, which bounds the size."""
    may_use_cpu: bool = False
    """A request that is held for lack of a GPU starts a stand-in."""
    stand_in: JobId | None = None
    """The job that takes its requests while it has no ready replica."""
    is_closed: bool = False
    """Its replicas on other nodes are reached through the gateways there."""
    is_by_operator: bool = False
    """It was submitted with the role admin or submit, either of which may enter every job."""
    is_notebook: bool = False
    """It is its owner's notebook. This only changes the pages that a browser gets from the gateway."""
    backlog: str = ""
    backlog_source: JobId = JobId("")
    """The service that `backlog` names, for as long as this one's owner may call it."""
    revision: int = 0
    has_drain_timeout: bool = False
    """Its owner has chosen how long connections may stay at a stopping replica."""

    @property
    def has_models(self) -> bool:
        """Whether any of its running revisions is a model's engine."""
        return bool(self.models or self.past_models)


class GatewayKey(Struct, frozen=True, kw_only=True):
    """A token with the invoke role."""

    digest: str
    service: str = ""
    """The only service that it may call; empty for all. `rules.scope` takes its place."""
    id: str = ""
    expires_at_utc: float | None = None
    rules: KeyRules = KeyRules()
    owner_limits: UseLimits = NO_USE_LIMITS
    """What all keys of its owner may use together."""
    outside_budget: int = 0
    """The tokens per month that all keys of its owner may use at URLs. 0 means no limit."""
    lapses: bool = False
    """A sign-in of its owner postpones `expires_at_utc`."""
    stays_inside: bool = False
    """None of its requests may go to a URL."""
    used_models: tuple[UsedModel, ...] = ()
    """Set for a job's key, which opens only these services (core/gateway/job_keys.py)."""
    cause: EndCause | None = None
    """What has set `expires_at_utc`, if an admin can undo it."""

    @property
    def flow(self) -> str:
        """Its place in a busy model's fair queue. A user cannot get a larger share by creating more keys."""
        return self.rules.owner if self.rules.is_own_only else self.id


def shard_of(key_id: str) -> int:
    return crc32(key_id.encode()) % KEY_SHARDS


class Catalog(Struct, frozen=True, kw_only=True):
    """The exposed services, the keys and the routes. The leader sends it to every node, which stores it."""

    services: tuple[ExposedService, ...] = ()
    keys: tuple[GatewayKey, ...] = ()
    routes: tuple[ModelRoute, ...] = ()
    sign_in_url: str = ""
    """Where people sign in, if an admin has set the page's address."""
    is_gateway_only: bool = False
    standings_version: int = 0
    """It changes with any person's standing, and is 0 while nobody is restricted (api/http/standings.py)."""
    locked_out: tuple[int, ...] = ()
    """Checksums of the names of people without access, for a node that can no longer ask the leader."""
    closes_exposed: bool = False
    uids_version: int = 0
    """It changes with the setting that creates accounts, and is 0 while that is off."""

    def target_names(self) -> dict[JobId, str]:
        """Return the name of each service and each URL, by the id under which its traffic is counted."""
        urls = {target.id: target.url for route in self.routes for target in route.urls}
        return {service.job: service.name for service in self.services} | urls


class Tunnel(Struct, frozen=True, kw_only=True):
    """The way to a closed replica on another node."""

    node: NodeId
    gateway: Address
    run: str


class Target(Struct, frozen=True, kw_only=True):
    """A listed replica."""

    endpoint: Endpoint
    replica: int
    revision: int = 1
    gpu_percent: int | None = None
    """The utilization of its GPUs, if the service balances on it and the driver reports it."""
    is_suspect: bool = False
    """Its host does not respond, so it gets no request before a probe has reached it."""
    is_unsupervised: bool = False
    """The daemon of its node is down, so nothing would report that it has died."""
    attempt: int = 0
    is_on_cpu: bool = False
    """It is the service's stand-in."""
    is_on_loopback: bool = False
    """It is on this node, and listens on loopback instead of the endpoint's address."""
    tunnel: Tunnel | None = None

    @property
    def first_hop(self) -> tuple[str, int]:
        if self.tunnel is not None:
            return self.tunnel.gateway.host, self.tunnel.gateway.port
        return LOOPBACK if self.is_on_loopback else self.endpoint.address, self.endpoint.port

    @property
    def key(self) -> str:
        """Its name in a balancer. A restarted replica has another port, and so starts with an empty cache."""
        return str(self.endpoint)


class Route(Struct, frozen=True, kw_only=True):
    """An exposed service as one node sees it."""

    service: ExposedService
    targets: tuple[Target, ...] = ()
    is_starting: bool = False
    """A replica may become ready without any action by the leader."""
    chooser: Address | None = None
    """The gateway that chooses a replica for each request."""
    expects_more: bool = False
    """A replica is in its first start, and so will probably be listed."""
    lost: tuple[str, ...] = ()
    """The keys of the replicas on hosts that do not respond and were declared lost."""


class ServiceLoad(Struct, frozen=True, kw_only=True):
    """One gateway's measurements of one service, over the `seconds` since its previous report.

    A request counts from its arrival to the last byte of its response. A WebSocket or TCP connection is one request.
    """

    job: JobId
    seconds: float
    in_flight: int = 0
    """Requests at the end of the interval, including the held ones."""
    held: int = 0
    """Requests that are waiting for a replica at the end of the interval."""
    request_seconds: float = 0.0
    """The integral of `in_flight` over the interval."""
    arrived: int = 0
    completed: int = 0
    service_seconds: float = 0.0
    """The total time that the completed requests spent at replicas."""
    idle_seconds: float | None = None
    """The time since the last request ended: 0 while there is one, None if this gateway has seen none."""
    held_seconds: float = 0.0
    """How long the oldest held request has waited."""
    refused: int = 0
    """Requests that were refused because no replica became ready within the hold timeout."""
    busy: tuple[int, ...] = ()
    """The indexes of the replicas that have a request."""
    backlog: int | None = None
    """The last number of tasks that this gateway has read, if it is the one that polls."""
    backlog_problem: str = ""
    """Why its latest poll has failed."""


class GatewayFacts(Struct, frozen=True, kw_only=True):
    """The state of a node's gateway, in its record."""

    url: str = ""
    """Such as https://10.0.0.5:7452. Empty while the gateway is not listening."""
    domain: str = ""
    chooser: Address | None = None
    """Where other gateways ask this one to choose a replica, or for a tunnel."""
    problems: tuple[str, ...] = ()
    """Such as a port that is taken."""
    has_cluster_certificate: bool = False
    """A client of the address that users are given must trust the cluster's CA."""
    public_url: str = ""
    """The address that users are given instead of `url`, such as a reverse proxy's."""

    @property
    def base_url(self) -> str:
        """The URL that users give to an OpenAI client."""
        return f"{self.public_url or self.url}/v1"

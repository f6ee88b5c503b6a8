"""The components that a daemon gives to its HTTP handlers. Use them only from the daemon's trio thread."""

import time
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from typing import Protocol

from gpulayer.api.components.changes import Changes
from gpulayer.api.components.cluster import Cluster
from gpulayer.api.components.disk import Disk
from gpulayer.api.components.gateway import LocalGateway
from gpulayer.api.components.lifecycle import Lifecycle
from gpulayer.api.components.metrics import Metrics
from gpulayer.api.components.peers import Peers
from gpulayer.api.components.prefetch import Prefetching
from gpulayer.api.components.replicas import LocalReplicas
from gpulayer.api.components.weights import WeightDirectory
from gpulayer.core.placement.plan import Planner
from gpulayer.core.uploads import Uploads
from gpulayer.model.ids import NodeId
from gpulayer.model.serving.gateway import Catalog
from gpulayer.runtime.checkpoints.restore import Restorer
from gpulayer.runtime.net.blob_links import BlobLinks
from gpulayer.runtime.net.bundle_fetch import BundleFetcher
from gpulayer.runtime.process.account_lookup import AccountSettings
from gpulayer.runtime.storage.event_store import EventStore
from gpulayer.runtime.storage.usage_ledger import UsageLedger
from gpulayer.runtime.watch import Watch
from gpulayer.runtime.weights.fetcher import WeightFetcher
from gpulayer.runtime.weights.imports import WeightImports
from gpulayer.runtime.weights.uploads import WeightUploads


class PlaceableNodes(Protocol):
    def now(self) -> Mapping[NodeId, str]:
        """Return, for each node, why nothing may be placed there now; empty if there is no obstacle."""
        ...

    def keep_empty(self, node: NodeId, seconds: float) -> None:
        """Exclude a node that is about to leave from placement for `seconds`."""
        ...

    def leaving(self) -> Collection[NodeId]:
        """Return the nodes that the leader keeps empty because they are about to leave."""
        ...


@dataclass(frozen=True, kw_only=True, eq=False)
class NodeFacade:
    node_id: NodeId
    node_name: str
    advertise: str
    bind_address: str
    service_ports: range
    env: Mapping[str, str] = field(default_factory=dict, repr=False)
    """The node's `[env]`."""
    proxy_url: str = ""
    """The cluster's public address, if it may also lead to the API."""
    user_group: str = ""
    accounts: AccountSettings = field(default_factory=AccountSettings)
    started_at_utc: float = field(default_factory=time.time)

    cluster: Cluster
    peers: Peers
    lifecycle: Lifecycle
    replicas: LocalReplicas
    metrics: Metrics
    changes: Changes
    planner: Planner
    """Shared with the leader loop, because it caches free capacity."""
    closed_nodes: PlaceableNodes
    links: BlobLinks
    restorer: Restorer
    prefetching: Prefetching = field(default_factory=Prefetching)
    bundles: BundleFetcher
    uploads: Uploads = field(default_factory=Uploads)
    weights: WeightFetcher
    weight_imports: WeightImports
    weight_uploads: WeightUploads
    weight_directory: WeightDirectory = field(default_factory=WeightDirectory)
    disk: Disk
    events: EventStore
    usage: UsageLedger
    catalog: Watch[Catalog]
    """The exposed services and gateway keys, as last received from a leader."""
    gateway: LocalGateway | None = None
    ca_pem: Callable[[], str]
    """Returns the cluster's CA certificate; empty if it has none yet."""

"""A founded cluster, and nodes that join it."""

from typing import Any

from gpulayer.core.cluster.access.credentials import key_id
from gpulayer.core.cluster.commands import (
    CreateCluster,
    CreateJoinToken,
    FoundTrust,
    JoinNode,
)
from gpulayer.model.access.trust import Authority, GossipKey
from gpulayer.model.ids import NodeId, TokenId
from tests.core.cluster.states import Cluster, admit, capabilities, gpu

SECRET = b"s" * 32
FOUNDED = FoundTrust(
    authority=Authority(certificate_pem="CERT", private_key_pem="PRIVATE"),
    key=GossipKey(id=key_id(SECRET), secret=SECRET),
)


def token(id: str = "t-1", *, uses: int = 1, lasts: float = 3600.0, node: str | None = None) -> CreateJoinToken:
    whose = NodeId(node) if node is not None else None
    return CreateJoinToken(token=TokenId(id), digest=f"digest-{id}", uses=uses, expires_at_utc=lasts, node=whose)


def join(name: str, *, node: str = "", token: str = "t-1", derived: bool = False, **more: Any) -> JoinNode:
    return JoinNode(
        node=NodeId(node or f"n-{name}"),
        name=name,
        name_is_derived=derived,
        advertise="10.0.0.9",
        capabilities=more.pop("capabilities", capabilities()),
        token_digest=f"digest-{token}",
        keeps_known_ids=more.pop("keeps_known_ids", True),
        **more,
    )


def founded(*more: Any) -> Cluster:
    return Cluster(CreateCluster(cluster_id="c-1"), admit("n1", gpu("g0")), FOUNDED, *more)

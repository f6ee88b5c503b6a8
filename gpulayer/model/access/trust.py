"""The credentials of a cluster: its certificate authority, gossip keys and join tokens."""

from typing import ClassVar, Literal, TypeAlias

from msgspec import Struct

from gpulayer.model.ids import NodeId, TokenId
from gpulayer.model.redaction import WithSecrets

# Limits and defaults for join tokens.
JOIN_USES_MAX = 1000
JOIN_SECONDS = 3600.0
JOIN_SECONDS_MAX = 30 * 86400.0
# A removed node stays connected for this long, so that it can announce that it has left.
LEAVE_GRACE_SECONDS = 5.0

Rotation: TypeAlias = Literal["", "installing", "using"]
CaStep: TypeAlias = Literal["trusting", "issuing", "retiring"]


class Authority(WithSecrets, frozen=True, kw_only=True):
    """The cluster's CA. Its private key is in the log, so only log replicas have it."""

    secrets: ClassVar = ("private_key_pem", "secrets_key")

    certificate_pem: str
    private_key_pem: str
    secrets_key: bytes = b""
    """The key of the jobs' secrets, which outlasts a rotation. Empty for the first CA, from whose key it is derived."""


class CaRotation(Struct, frozen=True, kw_only=True):
    """The progress of replacing the CA. core/cluster/nodes/ca_rotation.py describes the steps."""

    step: CaStep
    other: Authority | None
    """The second CA that nodes trust: first the new one, then the old one's certificate, and finally none."""
    finishes: bool = False
    """Whether to continue once every node trusts the new CA."""


class GossipKey(WithSecrets, frozen=True, kw_only=True):
    """A gossip encryption key. `id` is the first four bytes of the secret's SHA-256, big endian."""

    secrets: ClassVar = ("secret",)

    id: int
    secret: bytes
    """32 random bytes."""
    installed_at_utc: float = 0.0


class KeyRing(Struct, frozen=True, kw_only=True):
    """The first key encrypts, and all keys decrypt. `version` increases with every change."""

    version: int = 0
    keys: tuple[GossipKey, ...] = ()
    rotation: Rotation = ""
    """`installing`: the new key is last and not used yet. `using`: it is first, and the old key still decrypts."""
    changed_at_utc: float = 0.0
    exposed: tuple[int, ...] = ()
    """The ids of the keys that a removed host knew. The leader replaces and retires them."""
    last_removal: tuple[int, int, int] = (0, 0, 0)
    """The generation, term and index of the latest removal. A node with an older registry gives out no keys."""


class JoinToken(Struct, frozen=True, kw_only=True):
    """Admits `uses_left` more hosts until it expires, or readmits only the member `node`. Its secret is not stored."""

    id: TokenId
    digest: str
    """The SHA-256 of the secret in hex."""
    uses_left: int
    created_at_utc: float
    expires_at_utc: float
    spent: tuple[tuple[NodeId, str], ...] = ()
    """The node and the digest of its public key, for each use."""
    node: NodeId | None = None
    """The member that it readmits, while that node is registered; None if it admits new hosts."""

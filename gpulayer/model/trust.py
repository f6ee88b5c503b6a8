"""What makes a cluster a closed circle: its certificate authority, its gossip keys, its join tokens."""

from __future__ import annotations

from typing import ClassVar, Literal, TypeAlias

from msgspec import Struct

from gpulayer.model.ids import NodeId, TokenId
from gpulayer.model.redaction import WithSecrets

# Of a join token.
JOIN_USES_MAX = 1000
JOIN_SECONDS = 3600.0
JOIN_SECONDS_MAX = 30 * 86400.0

Rotation: TypeAlias = Literal["", "installing", "using"]


class Authority(WithSecrets, frozen=True, kw_only=True):
    """The cluster's CA, made once. Held by voters only, in the log; never shown, never in an API answer."""

    secrets: ClassVar = ("private_key_pem",)

    certificate_pem: str
    private_key_pem: str


class GossipKey(WithSecrets, frozen=True, kw_only=True):
    """`id` is derived from the secret (its first four bytes of sha256, big endian), so it needs no agreement."""

    secrets: ClassVar = ("secret",)

    id: int
    secret: bytes
    """32 bytes of chance."""
    installed_at_utc: float = 0.0


class KeyRing(Struct, frozen=True, kw_only=True):
    """The first key seals, all of them open. `version` rises with every change."""

    version: int = 0
    keys: tuple[GossipKey, ...] = ()
    rotation: Rotation = ""
    """`installing`: the newest key is last and nobody seals with it; `using`: it is first, the old one opens still."""
    changed_at_utc: float = 0.0


class JoinToken(Struct, frozen=True, kw_only=True):
    """Lets `uses_left` more hosts in until it expires; one with a `node` lets that member in again, and nobody else.
    The secret is known only to whoever was given it."""

    id: TokenId
    digest: str
    """sha256 of the secret, hex."""
    uses_left: int
    created_at_utc: float
    expires_at_utc: float
    spent: tuple[tuple[NodeId, str], ...] = ()
    """(node, digest of its public key) of each use."""
    node: NodeId | None = None
    """For whom it is, as long as the registry has that node; None: for new hosts."""

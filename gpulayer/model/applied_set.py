"""What `gpulayer apply` remembers about the objects of one set of files."""

from __future__ import annotations

from msgspec import Struct

SETS_MAX = 100
MEMBERS_MAX = 5000
"""Of all sets together."""


class SetMember(Struct, frozen=True, kw_only=True):
    id: str
    """A job's id, a schedule's key, or else the object's name."""
    is_created: bool
    """Otherwise it was there before, and is never pruned."""
    declaration: str = ""
    """For a model: the digest of the keys from which its job was planned."""

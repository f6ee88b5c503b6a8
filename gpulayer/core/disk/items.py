"""Describe everything that a node stores in one form, so that one rule can compare it (budget.py)."""

from typing import Literal, NamedTuple, TypeAlias

from msgspec import Struct

from gpulayer.core.disk.ranks import Cost, Kind, rank_of

Store: TypeAlias = Literal[
    "running",
    "results",
    "local_results",
    "environments",
    "checkpoints",
    "arriving",
    "weights",
    "uploads",
    "setups",
    "caches",
    "bundles",
]
Unit: TypeAlias = Literal["bytes", "inodes", "count"]


class Size(NamedTuple):
    bytes: int = 0
    inodes: int = 0

    def of(self, unit: Unit) -> int:
        """Return what removing something of this size frees."""
        if unit == "count":
            return 1
        return self.bytes if unit == "bytes" else self.inodes


class Item(Struct, frozen=True, kw_only=True, gc=False):
    """Something that can only be removed as a whole."""

    store: Store
    name: str
    """Identifies it within its store."""
    kind: Kind
    size: Size
    used_at_utc: float = 0.0
    expires_at_utc: float | None = None
    """The end of its retention, after which it goes even if there is room."""
    owner: str = ""
    remedy: str = ""
    """For files that a person may delete: the command that does so, with {node} for the node's name."""

    @property
    def cost(self) -> Cost:
        return rank_of(self.kind)

"""Describe everything that a node stores in one form, so that one rule can compare it (budget.py)."""

from __future__ import annotations

from enum import IntEnum
from typing import Literal, NamedTuple, TypeAlias

from msgspec import Struct

Kind: TypeAlias = Literal[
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


class Cost(IntEnum):
    """What the removal of an item costs. Cheaper items go first."""

    LEFTOVER = 0
    """What a failed setup or an interrupted transfer has left."""
    UNUSED = 1
    """No live job uses it, and it can be fetched or built again."""
    ENVIRONMENT = 2
    """The packages that an ended job has installed in its sandbox, or a service in a directory that it has left."""
    SPARE = 3
    """A live job may need it here later, and it can be fetched again."""
    FORGOTTEN = 4
    """A result that nobody can request, because the cluster no longer lists its job."""
    OLD_RESULT = 5
    """Only a bound on what a writer may displace. The items have the cost RESULT, and `is_old`."""
    LAST_COPY = 6
    """The last copy of a recently used model or its engine, or the input of an array that is running here."""
    RESULT = 7
    """A user made it, and it may be the only copy."""
    KEPT = 8
    """A result that its owner keeps. Never removed."""
    NEEDED = 9
    """Files that must stay for another reason (needs.py). Never removed."""
    IN_USE = 10
    """A replica needs it, or the node cannot find out whether one does. Never removed."""

    @property
    def is_result(self) -> bool:
        return self in (Cost.FORGOTTEN, Cost.RESULT)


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

    kind: Kind
    name: str
    """Identifies it within its kind."""
    cost: Cost
    size: Size
    used_at_utc: float = 0.0
    expires_at_utc: float | None = None
    """The end of its retention, after which it goes even if there is room."""
    owner: str = ""
    is_fresh: bool = False
    """For a result: its owner has had no time to collect or keep it."""
    is_old: bool = False
    """For a result: it goes before a model's last copy, and before any newer result."""
    description: str = ""
    """For needed files: whose they are, and why they are needed."""
    logs: Size = Size()
    """For a sandbox: the part of `size` that stays if only the job's files go."""
    growing: Size = Size()
    """For a running sandbox that is still growing: the part of `size` beyond its reservation."""

"""Declare the one order of everything on a disk, and how far into that order each writer may reach. Pure.

A store says only what *kind* of file it has, such as `unused_cache`. `rank_of` alone says what that kind is worth, so
no store can put its files before another's. A new kind without a rank fails mypy.

A request for room names the highest rank that it may delete (runtime/storage/room.py). For example, a save asks with
FOR_A_TEMPORARY_COPY, and so deletes caches and results that are over 30 days old, but no newer result.
"""

from __future__ import annotations

from enum import IntEnum
from functools import cache
from typing import Literal, TypeAlias, assert_never

Kind: TypeAlias = Literal[
    "leftover",
    "unused_weights",
    "unused_setup",
    "unused_cache",
    "unused_bundle",
    "packages",
    "spare_weights",
    "spare_arrival",
    "unprotected_upload",
    "forgotten_result",
    "last_copy",
    "array_input",
    "result",
    "final_upload",
    "kept_result",
    "needed_files",
    "in_use",
]


class Cost(IntEnum):
    """The rank of a file: what its removal costs. Cheaper files go first."""

    LEFTOVER = 0
    """What a failed setup or an interrupted transfer has left."""
    UNUSED = 1
    """No live job uses it, and it can be fetched or built again."""
    ENVIRONMENT = 2
    """The packages that an ended job has installed in its sandbox, or a service in a directory that it has left."""
    SPARE = 3
    """A live job may need it here later, and it can be fetched again."""
    UNPROTECTED = 4
    """Uploaded weights that no job relies on, such as a model's older versions. They cannot be fetched again."""
    FORGOTTEN = 5
    """A result that nobody can request, because the cluster no longer lists its job."""
    OLD_RESULT = 6
    """Only a bound on what a writer may displace. The items have the cost RESULT, and `is_old`."""
    LAST_COPY = 7
    """The last copy of a recently used model or its engine, or the input of an array that is running here."""
    RESULT = 8
    """A user made it, and it may be the only copy."""
    KEPT = 9
    """A result that its owner keeps. Never removed."""
    NEEDED = 10
    """Files that must stay for another reason (needs.py). Never removed."""
    IN_USE = 11
    """A replica needs it, or the node cannot find out whether one does. Never removed."""

    @property
    def is_result(self) -> bool:
        return self in (Cost.FORGOTTEN, Cost.RESULT)

    @property
    def is_irreplaceable(self) -> bool:
        """Whether its removal is recorded first, and reported to its owner."""
        return self.is_result or self is Cost.UNPROTECTED


FOR_A_GUESS = Cost.UNUSED
"""Files that may never be used here: a spare copy of weights, or an input of a job that has no place yet."""
FOR_A_TEMPORARY_COPY = Cost.OLD_RESULT
"""A second copy of files that are already on the node, such as the one that a save sends."""
FOR_A_JOB = Cost.RESULT
"""What a live job writes, starts from, or needs in order to survive the loss of a node."""


@cache  # a survey asks several times for each of 100,000 sandboxes
def rank_of(kind: Kind) -> Cost:
    match kind:
        case "leftover":
            return Cost.LEFTOVER
        case "unused_weights" | "unused_setup" | "unused_cache" | "unused_bundle":
            return Cost.UNUSED
        case "packages":
            return Cost.ENVIRONMENT
        case "spare_weights" | "spare_arrival":
            return Cost.SPARE
        case "unprotected_upload":
            return Cost.UNPROTECTED
        case "forgotten_result":
            return Cost.FORGOTTEN
        case "last_copy" | "array_input":
            return Cost.LAST_COPY
        case "result" | "final_upload":
            return Cost.RESULT
        case "kept_result":
            return Cost.KEPT
        case "needed_files":
            return Cost.NEEDED
        case "in_use":
            return Cost.IN_USE
        case _:
            assert_never(kind)

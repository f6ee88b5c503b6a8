"""Declare the one order of everything on a disk, and how far into that order each writer may reach. Pure.

A store says only what *kind* of file it has, such as `unused_cache`. `rank_of` alone says what that kind is worth, so
no store can put its files before another's. A new kind without a rank fails mypy.

A request for room names the highest rank that it may delete (runtime/storage/room.py). No request reaches a result or
an upload, because those may be the only copy (P19).
"""

from enum import IntEnum
from functools import cache
from typing import Literal, TypeAlias, assert_never

Kind: TypeAlias = Literal[
    "leftover",
    "unused_weights",
    "unused_setup",
    "unused_cache",
    "unused_bundle",
    "unlisted_log",
    "packages",
    "spare_weights",
    "spare_arrival",
    "old_directory",
    "array_input",
    "result",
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
    """A live job may need it here later, and it can be fetched again. Or a service without own files has left it."""
    ARRAY_INPUT = 4
    """The node's copy of the input of an array that is running here."""
    RESULT = 5
    """A user made it, and it may be the only copy. Only the cluster's retention period removes it, if there is one."""
    KEPT = 6
    """A result that its owner keeps. Never removed."""
    NEEDED = 7
    """Files that must stay for another reason (needs.py). Never removed."""
    IN_USE = 8
    """A replica needs it, or the node cannot find out whether one does. Never removed."""


FOR_A_GUESS = Cost.UNUSED
"""Files that may never be used here: a spare copy of weights, or an input of a job that has no place yet."""
FOR_A_TRANSFER = Cost.SPARE
"""An upload, or a further copy of files that the cluster already has."""
FOR_A_JOB = Cost.ARRAY_INPUT
"""What a live job writes or starts from."""


@cache  # a survey asks several times for each of 100,000 sandboxes
def rank_of(kind: Kind) -> Cost:
    match kind:
        case "leftover":
            return Cost.LEFTOVER
        case "unused_weights" | "unused_setup" | "unused_cache" | "unused_bundle" | "unlisted_log":
            return Cost.UNUSED
        case "packages":
            return Cost.ENVIRONMENT
        case "spare_weights" | "spare_arrival" | "old_directory":
            return Cost.SPARE
        case "array_input":
            return Cost.ARRAY_INPUT
        case "result":
            return Cost.RESULT
        case "kept_result":
            return Cost.KEPT
        case "needed_files":
            return Cost.NEEDED
        case "in_use":
            return Cost.IN_USE
        case _:
            assert_never(kind)

"""The answer to "when does this job run?". core/placement/explaining/forecast.py computes it."""

from typing import Literal, TypeAlias

from msgspec import Struct

from gpulayer.model.ids import JobId, NodeId

Start: TypeAlias = Literal["now", "known", "unknown", "never"]
"""`never` means that the job starts only if a user stops or changes something. `unknown` promises nothing."""
How: TypeAlias = Literal["stopping", "ends", "yields", "preempted", "moves", "stays"]
"""How an instance gives up its room. One that `stays` does not, or only if its service is no longer used."""


class InTheWay(Struct, frozen=True, kw_only=True):
    """An instance whose room, or whose part of the owner's limits, a waiting job needs."""

    job: JobId
    replica: int
    node: NodeId
    how: How
    gone_by_utc: float | None = None
    """None if it has no time limit, or stays."""


class Outlook(Struct, frozen=True, kw_only=True):
    """The prospects of the next replica, task, gang or group of a waiting job."""

    position: int
    """Its place in the queue, from 1."""
    waiting: int
    """How many jobs are in the queue, including this one."""
    start: Start
    start_by_utc: float | None = None
    """Set if `start` is `known`: the latest time at which it is placed. A service then still has to get ready."""
    is_reserved: bool = False
    """Whether `nodes`, or else room in its owner's limits, are kept for it."""
    nodes: tuple[NodeId, ...] = ()
    """Where it would run."""
    in_the_way: tuple[InTheWay, ...] = ()
    """At most IN_THE_WAY_MAX, those that are gone last first."""
    behind: tuple[JobId, ...] = ()
    """The jobs whose reservations keep it from a place."""


IN_THE_WAY_MAX = 16

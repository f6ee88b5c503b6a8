"""Whether a job's results are kept, and the record of those that had to go."""

from typing import Literal, TypeAlias

from msgspec import Struct

from gpulayer.model.ids import JobId

# Kept jobs stay in the replicated state, and so in every voter's memory.
KEPT_JOBS_MAX = 500
KEPT_TASKS_MAX = 100
# Without --max-kept, an owner may keep this part of each node's disk, beyond the reach of a retention period.
KEPT_SHARE = 0.25
# How long the files of a stateful service are protected after its end.
PROTECTED_DAYS = 30
# An entry has at most 1000 events.
REMOVALS_MAX = 200

RemovalCause: TypeAlias = Literal["expired", "space", "inodes", "count", "weights_max"]


class Retention(Struct, frozen=True, kw_only=True):
    """The state of a job's results."""

    kept_at_utc: float | None = None
    """Set while its owner keeps them."""
    released_at_utc: float = 0.0
    """After a release, the job counts as one that has just ended."""
    removed_sandboxes: int = 0
    """How many of its sandboxes have lost their files for lack of room."""
    removed_at_utc: float = 0.0
    removed_from: str = ""
    """The name of the node that did so last."""
    is_empty: bool = False
    """The job is known to have left no files."""
    kept_by_agent: str | None = None
    """The id of an agent's token, if only that agent has asked to keep them."""
    protected_until_utc: float | None = None
    """Set while the files of an ended stateful service are protected (core/cluster/jobs/protection.py)."""
    kept_tasks: tuple[int, ...] = ()
    """Set if only some tasks of a sweep are kept. `job prune --free` may then delete the files of the others."""
    taken_by: JobId | None = None
    """The job that has resumed this stateful service, once it has taken a directory over."""


class Removal(Struct, frozen=True, kw_only=True):
    """The results of one job, or one set of uploaded weights, that a node is about to remove."""

    cause: RemovalCause
    size_bytes: int
    job: JobId | None = None
    """None for uploaded weights."""
    name: str = ""
    """The name of the job, which the cluster may have forgotten, or the start of the upload's digest."""
    owner: str = ""
    sandboxes: int = 0
    """How many sandboxes lose their files. 0 if only the logs were left."""

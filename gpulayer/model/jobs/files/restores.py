"""Describe what a cluster knows of the time between its backup and its restore.

core/cluster/services/restores.py has the rules.
"""

from collections.abc import Mapping

from msgspec import Struct

from gpulayer.model.ids import JobId, NodeId
from gpulayer.model.jobs.files.directories import Directory

# How long stateful replicas wait for the backup's members, from the start of the restored daemon.
WAIT_SECONDS = 300.0
# In the report of one node.
FOUND_MAX = 1000


class FoundDirectory(Struct, frozen=True, kw_only=True):
    """A directory on a node in which a service has worked."""

    job: JobId
    job_name: str
    replica: int
    directory: Directory
    last_attempt: int
    """The attempt that has worked in it last."""


class UnknownServices(Struct, frozen=True, kw_only=True):
    """The directories on one node whose services or replicas are newer than the backup."""

    path: str
    """The node's directory of sandboxes."""
    directories: tuple[FoundDirectory, ...]


class Restore(Struct, frozen=True, kw_only=True):
    """The latest restore of the cluster."""

    backup_at_utc: float
    unanswered: frozenset[NodeId]
    """The backup's members that have not reported their directories."""
    is_waiting: bool = True
    """Stateful replicas wait for those members."""
    unknown: Mapping[NodeId, UnknownServices] = {}

    def protects(self, node: NodeId | None, job: JobId) -> bool:
        """Return whether a node must keep the files of a job that the cluster does not list."""
        if node is None or node in self.unanswered:
            return True
        return node in self.unknown and any(each.job == job for each in self.unknown[node].directories)


class RestoredReplica(Struct, frozen=True, kw_only=True):
    """A service's replica that has come from a backup."""

    known_attempts: int
    """The backup knows where the attempts up to this one have worked."""
    known_directory: int = 0
    """The attempt that created the directory which the replica has in the backup, or 0."""
    may_start: bool = False
    """Once it is set, no report holds the replica back any more."""
    newer: tuple[Directory, ...] = ()
    """The other directories in which it has worked since the backup, the latest one last. Its owner has to choose."""

    @property
    def is_undecided(self) -> bool:
        return bool(self.newer) or not self.may_start

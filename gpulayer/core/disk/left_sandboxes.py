"""Tell a node which of its sandboxes may have files that a service has left behind. Pure.

The leader describes the service (core/views/standings.py), because only the node knows which sandboxes it has.
core/cluster/services/left_files.py has the record that results.
"""

from collections.abc import Mapping

from msgspec import Struct

from gpulayer.model import ranges
from gpulayer.model.jobs.files.left_files import LeftFiles


class RevisionFiles(Struct, frozen=True):
    """What a node must know of a revision to search a sandbox in which it ran."""

    may_own_files: bool = False
    workdir: str | None = None
    """Set if it works in a directory of the host."""
    bundle: str | None = None


class ServiceFiles(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The part of a service's state that concerns its sandboxes on one node."""

    current: RevisionFiles = RevisionFiles()
    past: Mapping[int, RevisionFiles] = {}
    is_stateful: bool = False
    """Every directory then counts, whatever files it has."""
    replicas_here: frozenset[int] = frozenset()
    """The replicas that use a directory on the node, or will start with one."""
    left: Mapping[int, tuple[LeftFiles, ...]] = {}
    """The records of the node's directories, by replica."""
    unlisted: Mapping[int, ranges.Ranges] = {}

    def of_revision(self, revision: int | None) -> RevisionFiles:
        return self.past.get(revision or 0, self.current)

    def record_of(self, replica: int, attempt: int) -> LeftFiles | None:
        return next((each for each in self.left.get(replica, ()) if each.attempt == attempt), None)

    def is_unreported(self, replica: int, attempt: int, revision: int | None) -> bool:
        """Return whether the node has yet to report this sandbox, if it has the service's own files."""
        if (record := self.record_of(replica, attempt)) is not None:
            return record.state == "unreported"
        may_own_files = self.current.may_own_files or self.of_revision(revision).may_own_files
        return may_own_files and not ranges.contains(self.unlisted.get(replica, ()), attempt)

    def still_works_in(self, replica: int, workdir: str | None) -> bool:
        """Return whether the replica goes on in this --workdir of the node, and so has left nothing there."""
        return workdir is not None and workdir == self.current.workdir and replica in self.replicas_here

"""Describe a directory that a service's replica no longer uses. core/cluster/services/left_files.py has the rules."""

from typing import Literal, TypeAlias

from msgspec import Struct

from gpulayer.model.ids import NodeId
from gpulayer.model.jobs.files.directories import Directory

LeftState: TypeAlias = Literal["unreported", "kept", "released", "discarded"]


class LeftFiles(Struct, frozen=True, kw_only=True):
    node: NodeId
    attempt: int
    """The attempt that created the directory, and whose sandbox has it."""
    revision: int
    """The revision that last ran in it."""
    bundle: str | None = None
    """The digest of that revision's bundle."""
    workdir: str | None = None
    """Set if the files are in a --workdir, which gpulayer never deletes."""
    size_bytes: int = 0
    """0 until its node has reported it, and for a --workdir."""
    at_utc: float = 0.0
    """When the replica left it."""
    state: LeftState = "unreported"

    @property
    def directory(self) -> Directory:
        return Directory(node=self.node, attempt=self.attempt, revision=self.revision, bundle=self.bundle)

    @property
    def is_needed(self) -> bool:
        """Whether it must stay for as long as its service is live."""
        return self.state in ("unreported", "kept")

    @property
    def awaits_node(self) -> bool:
        """Whether its node has yet to search it, or to delete it."""
        return self.state in ("unreported", "discarded")

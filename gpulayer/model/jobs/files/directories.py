"""Name the working directories of a service's replicas. core/cluster/services/directories.py has their rules."""

from collections.abc import Sequence
from typing import Literal

from msgspec import Struct

from gpulayer.model.ids import AttemptId, JobId, NodeId, ReplicaId

# How many of the files that an update has not replaced, or a move has left out, are named to the user.
KEPT_FILES_MAX = 10


class Directory(Struct, frozen=True, kw_only=True):
    """A working directory. It stays in the sandbox of the attempt that created it, also when later attempts use it."""

    node: NodeId
    attempt: int
    """The attempt that created it."""
    revision: int
    """The revision that last ran in it, or a later one that runs identically."""
    bundle: str | None = None
    """The digest of that revision's bundle. A new bundle replaces only the files that still equal this one's."""


class NextStart(Struct, frozen=True, kw_only=True):
    """Where and with which files a user wants a replica to start. It lasts until an instance has those files."""

    node: NodeId | None = None
    """None for the node that the replica would get anyway."""
    source: Directory | None = None
    """None for an empty directory, and for a load."""
    load: str | None = None
    """Names the files of an archive that are staged on `node` (runtime/archives/staged.py), or else the sandbox on
    `node` of the ended service that is resumed."""


class DirectoryTrial(Struct, frozen=True, kw_only=True):
    """Why one attempt starts in the directory that it does (core/cluster/services/directory_trials.py)."""

    stage: Literal["new", "returned", "chosen"]
    """It tries a new directory instead of `earlier`, has gone back to `earlier`, or stays in `earlier`. It stays if
    its owner has named that directory, and while and after its node is asked for its own files."""
    attempt: int
    earlier: Directory


def resumed_sandbox(load: str | None) -> AttemptId | None:
    """Return the sandbox that a load names, such as `j-abc.0.1`. The name of an archive has no dot."""
    if load is None or "." not in load:
        return None
    job, index, attempt = load.split(".")
    return AttemptId(ReplicaId(JobId(job), int(index)), int(attempt))


def missing_files_texts(kept: Sequence[str], uncopied: Sequence[str]) -> list[str]:
    """Describe the files that a bundle has not replaced, and those that a move or a save has left out."""
    texts = []
    if kept:
        texts.append(f"its bundle has not replaced {', '.join(map(repr, kept))}, which the service had changed")
    if uncopied:
        kinds = "virtual environments, sockets, pipes and unreadable files"
        texts.append(f"its directory has arrived without {', '.join(map(repr, uncopied))}; {kinds} are not copied")
    return texts

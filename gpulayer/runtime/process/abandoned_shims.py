"""Find this node's shims that were left in another data directory, which a restore has replaced.

Such a shim holds its device locks forever, because no daemon knows its sandbox. The functions read /proc and block.
"""

from pathlib import Path

from gpulayer.model.ids import NodeId
from gpulayer.runtime.process.orphans import attempt_of
from gpulayer.runtime.process.sandbox.sandboxes import Sandboxes
from gpulayer.runtime.process.shim_link import LockHolder, all_lock_holders, open_files
from gpulayer.shim import tree


def abandoned_shims(sandboxes: Sandboxes, node: NodeId | None) -> list[LockHolder]:
    """Return the shims in other data directories that belong to `node`, or that were started in `sandboxes`.

    A directory in which a daemon is running is skipped: that daemon supervises its shims.
    """
    own_root = sandboxes.root.resolve()
    elsewhere = [holder for holder in all_lock_holders() if holder.root != own_root]
    unused = {root for root in {holder.root for holder in elsewhere} if not _has_daemon(root.parent)}
    return [
        holder
        for holder in elsewhere
        if holder.root in unused and (_belongs_to(holder, node) or _was_started_in(holder, sandboxes))
    ]


def _belongs_to(holder: LockHolder, node: NodeId | None) -> bool:
    content = Sandboxes(holder.root.parent).read_attempt(holder.attempt) or {}
    return node is not None and content.get("node_id") == node


def _was_started_in(holder: LockHolder, sandboxes: Sandboxes) -> bool:
    """Return whether the run's environment names `sandboxes`, which shows that its directory was moved from there."""
    return any(attempt_of(stat.pid, sandboxes.root) == holder.attempt for stat in tree.descendants(holder.shim.pid))


def _has_daemon(data_dir: Path) -> bool:
    """Return whether a process has the directory's lock open. Trying the lock could make a starting daemon fail."""
    lock = data_dir / "lock"
    try:
        with open(lock, "rb") as file:
            pid = int(file.read(32))
    except FileNotFoundError:
        return False
    except OSError, ValueError:
        return True  # unreadable, or a new daemon is about to write its pid
    return str(lock) in open_files(pid)

"""What a node that was let go removes from its data directory: all that it has of its cluster, keys and secrets too.

One rename says that it has left, also on a full disk. What a crash keeps it from removing then, the next start does.
"""

from __future__ import annotations

from pathlib import Path

from gpulayer.model.errors import StorageFailed
from gpulayer.model.locations import LEFT_NAME
from gpulayer.node.raft.log_files import unlink_log
from gpulayer.runtime.pki.keystore import TrustFiles
from gpulayer.runtime.storage.data_dir import sync_directory
from gpulayer.runtime.storage.order_store import FILE_NAME as ORDERS_NAME


def note_left(data_dir: Path) -> None:
    """The next start makes a new cluster, or joins one. Durable on return. OSError."""
    if not has_left(data_dir):
        (data_dir / "cluster.json").replace(data_dir / LEFT_NAME)
    sync_directory(data_dir)


def has_left(data_dir: Path) -> bool:
    """And what it has of that cluster is still to be removed."""
    return (data_dir / LEFT_NAME).is_file()


def forget_cluster_if_left(data_dir: Path) -> None:
    """With the log closed. StorageFailed."""
    if not has_left(data_dir):
        return
    try:
        TrustFiles(data_dir).remove()
        unlink_log(data_dir / "log.db")
        for name in ("peers.json", "voters.json", ORDERS_NAME):
            (data_dir / name).unlink(missing_ok=True)
        sync_directory(data_dir)
        (data_dir / LEFT_NAME).unlink()
        sync_directory(data_dir)
    except OSError as error:
        raise StorageFailed(
            f"this node has left its cluster, and cannot remove what it has of it in {data_dir}: {error}",
            hint="look at the disk; the next start tries again",
        ) from error

"""Delete a cluster's data, including keys and secrets, from the data directory of a node that has left it.

One rename records the departure, which works on a full disk too. After a crash, the next start finishes the deletion.
"""

import shutil
from pathlib import Path

from gpulayer.files.atomic import sync_directory
from gpulayer.model.errors import StorageFailed
from gpulayer.model.locations import LEFT_NAME
from gpulayer.node.gateway.catalog_store import FILE_NAME as CATALOG_NAME
from gpulayer.node.gateway.request_log import FILE_NAME as REQUESTS_NAME
from gpulayer.node.gateway.worker_process import DIRECTORY_NAME as GATEWAY_NAME
from gpulayer.node.raft.log_files import unlink_log
from gpulayer.runtime.pki.keystore import TrustFiles
from gpulayer.runtime.storage.order_store import FILE_NAME as ORDERS_NAME
from gpulayer.runtime.storage.origin_store import DIRECTORY_NAME as ORIGINS_NAME
from gpulayer.runtime.storage.usage_db import FILE_NAME as USAGE_NAME
from gpulayer.runtime.storage.usage_ledger import DAMAGED_NAME, REWOUND_PATTERN


def note_left(data_dir: Path) -> None:
    """Durably record that the node has left, so that its next start bootstraps or joins a cluster. Raise OSError."""
    if not has_left(data_dir):
        (data_dir / "cluster.json").replace(data_dir / LEFT_NAME)
    sync_directory(data_dir)


def has_left(data_dir: Path) -> bool:
    """Return whether the node has left and the cluster's data is not deleted yet."""
    return (data_dir / LEFT_NAME).is_file()


def forget_cluster_if_left(data_dir: Path) -> None:
    """Delete the cluster's data if the node has left. The log must be closed. Raise StorageFailed."""
    if not has_left(data_dir):
        return
    try:
        shutil.rmtree(data_dir / GATEWAY_NAME, ignore_errors=True)  # this retires the gateway's workers
        shutil.rmtree(data_dir / ORIGINS_NAME, ignore_errors=True)
        TrustFiles(data_dir).remove()
        unlink_log(data_dir / "log.db")
        of_peers = "peers.json", "voters.json", "shared-entries.json"
        for name in (*of_peers, ORDERS_NAME, CATALOG_NAME, REQUESTS_NAME, USAGE_NAME, DAMAGED_NAME):
            (data_dir / name).unlink(missing_ok=True)
        for path in data_dir.glob(REWOUND_PATTERN):
            path.unlink()
        sync_directory(data_dir)
        (data_dir / LEFT_NAME).unlink()
        sync_directory(data_dir)
    except OSError as error:
        raise StorageFailed(
            f"this node has left its cluster but cannot delete the cluster's data in {data_dir}: {error}",
            hint="check the disk; the next start retries",
        ) from error

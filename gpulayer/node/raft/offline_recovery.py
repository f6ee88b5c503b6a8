"""Recover a cluster from a stopped daemon's log, or restore a backup into a data directory."""

import time
from contextlib import suppress
from pathlib import Path

import trio
from msgspec import Struct
from msgspec.structs import replace

from gpulayer.core.cluster.nodes.recovery import recovered_state
from gpulayer.core.cluster.services import restores
from gpulayer.files.atomic import sync_directory
from gpulayer.model.errors import GpulayerError, Refused, StorageFailed
from gpulayer.model.ids import NodeId
from gpulayer.model.state.cluster import ClusterState
from gpulayer.node.membership.wipe import forget_cluster_if_left, has_left
from gpulayer.node.raft.log_files import unlink_log
from gpulayer.node.raft.raft_server import RaftCallbacks, RaftServer
from gpulayer.runtime.storage.backup_file import restore_data
from gpulayer.runtime.storage.data_dir import (
    STAGED_LOG,
    DataDir,
    Membership,
    known_node_id,
    membership,
    note_membership,
    open_data_dir,
    pin_level,
)
from gpulayer.runtime.storage.raft_store import HardState, open_store
from gpulayer.runtime.storage.usage_ledger import UsageLedger
from gpulayer.wire.backup import Backup
from gpulayer.wire.codec import encode_large

# Added to a backup's generation, so that it outranks recoveries made since the backup.
GENERATIONS = 1_000_000
# Exists while a restored log has its name, but cluster.json has not been written.
_UNFINISHED = "restoring"


class Stopped(Struct, frozen=True, kw_only=True):
    """The content of a stopped daemon's log."""

    node: NodeId
    name: str
    state: ClusterState


def inspect_stopped(path: Path) -> Stopped:
    """Read the log. Raise Refused if a daemon is running, there is no log, or the node has left."""
    return trio.run(_with_log, path, False)


def recover_stopped(path: Path) -> Stopped:
    """Make this node the sole voter from its next start. Raise Refused like look_at_stopped()."""
    return trio.run(_with_log, path, True)


async def _with_log(path: Path, is_confirmed: bool) -> Stopped:
    if not (path / "log.db").exists():
        raise Refused(f"{path} contains no cluster log", hint="run this on a voter or a standby")
    # By confirming, the operator asserts that no other copy of this directory is in use.
    with open_data_dir(path, if_copied="take" if is_confirmed else "look") as data:
        if has_left(path):
            raise Refused(
                f"the node in {path} has left its cluster, and its next start deletes the remaining log",
                hint="run this on a voter or a standby; if none is left, use gpulayer cluster restore",
            )
        member, usage = membership(path), UsageLedger(path)
        raft = RaftServer(
            path / "log.db",
            own=data.node_id,
            epoch=data.epoch,
            cluster_id=member.cluster_id if member is not None else "",
            callbacks=RaftCallbacks(
                now_utc=time.time, on_events=lambda events: None, before_snapshot=usage.flush, on_holds=usage.follow
            ),
            snapshot_every=1,
            disk_free_min_mib=0,
        )
        await raft.open(may_bootstrap=False)
        try:
            if is_confirmed:
                await raft.recover(is_restored=data.is_copy)
                _note(data, raft.state.value, is_restored=data.is_copy)
            replicated = raft.replicated
            assert replicated is not None
            name = member.name if member is not None else ""
            return Stopped(node=data.node_id, name=name, state=replicated.tip)
        finally:
            await raft.close()


def restore(path: Path, backup: Backup, name: str, archive: str = "") -> NodeId:
    """Restore a backup into a directory that belongs to no cluster, as the sole voter, or raise Refused.

    If the backup has a node with this name, the restored node takes its id, so that the other nodes recognise it.
    `archive` is the file of a whole backup.
    """
    has_log = (path / "log.db").exists() and not has_left(path) and not (path / _UNFINISHED).exists()
    if membership(path) is not None or has_log:
        raise Refused(
            f"data directory {path} already belongs to a cluster",
            hint=(
                "move the directory aside, restore into a new one with --data-dir, or run gpulayer cluster recover "
                "to continue from the existing log"
            ),
        )
    return trio.run(_restore, path, backup, name, archive)


async def _restore(path: Path, backup: Backup, name: str, archive: str) -> NodeId:
    lost = next((node.id for node in backup.state.nodes.values() if node.name == name), None)
    if lost is not None and known_node_id(path) not in (None, lost):
        raise Refused(
            f"data directory {path} belongs to another node and cannot replace {name}",
            hint="restore into a new directory with --data-dir",
        )
    with open_data_dir(path, successor_of=lost) as data:
        forget_cluster_if_left(path)
        if archive:
            restore_data(archive, path)  # before the log, so that an interrupted restore can be run again
        pin_level(path, backup.state.feature_level)
        state = recovered_state(backup.state, data.node_id, backup.state.generation + GENERATIONS)
        state = restores.restored(state, time.time())
        # The backup lacks every later `job keep`, so its period would delete kept results as soon as the daemon starts.
        state = replace(state, policy=replace(state.policy, retention_seconds=0.0))
        # Usage is counted from the time of the restore. The backup's jobs may have ended long ago.
        state = replace(state, time_utc=max(state.time_utc, time.time()))
        # A daemon would start a new cluster from an empty log.db, so the log gets that name when it is complete.
        staged = path / STAGED_LOG
        store, _ = await open_store(staged, node_id=data.node_id, disk_free_min_bytes=0)
        try:
            hard = HardState(cluster_id=state.cluster_id, generation=state.generation, term=state.term + 1)
            await store.append((), hard_state=hard)
            await store.save_snapshot(state.index, state.term, encode_large(state), keep_entries=0)
        except GpulayerError:
            await store.close()
            _unlink(staged)
            raise
        await store.close()
        _rename_log(staged, path / "log.db")
        _note(data, state, is_restored=True)
        (path / _UNFINISHED).unlink()
        return data.node_id


def _unlink(log: Path) -> None:
    with suppress(OSError):
        unlink_log(log)


def _rename_log(log: Path, to: Path) -> None:
    """Rename a closed log after the files that accompany it. Raises StorageFailed."""
    _unlink(to)
    try:
        to.with_name(_UNFINISHED).touch()
        for file in sorted(log.parent.glob(f"{log.name}*"), reverse=True):
            file.rename(f"{to}{file.name.removeprefix(log.name)}")
            sync_directory(to.parent)
    except OSError as error:
        raise StorageFailed(f"cannot write {to}: {error.strerror}", hint="make room, and run this again") from error


def _note(data: DataDir, state: ClusterState, *, is_restored: bool) -> None:
    known = membership(data.path)
    name = known.name if known is not None else ""
    member = Membership(cluster_id=state.cluster_id, name=name, voter=data.node_id, is_restored=is_restored)
    note_membership(data, member)

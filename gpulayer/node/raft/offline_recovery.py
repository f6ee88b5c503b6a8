"""What is done to a data directory whose daemon does not run: its log becomes that of a cluster that goes on from it
alone, or comes out of a backup."""

from __future__ import annotations

import time
from contextlib import suppress
from pathlib import Path

import trio
from msgspec import Struct

from gpulayer.core.cluster.recovery import gone_on_from
from gpulayer.model.cluster import ClusterState
from gpulayer.model.errors import GpulayerError, Refused
from gpulayer.model.ids import NodeId
from gpulayer.node.membership.wipe import forget_cluster_if_left, has_left
from gpulayer.node.raft.raft_server import Outside, Voter
from gpulayer.runtime.storage.data_dir import (
    DataDir,
    Membership,
    known_node_id,
    membership,
    note_membership,
    open_data_dir,
    pin_level,
)
from gpulayer.runtime.storage.raft_store import HardState, open_store
from gpulayer.wire.backup import Backup
from gpulayer.wire.codec import encode_large

# More than anybody recovers a cluster: what is restored outranks what has become of it since the backup.
GENERATIONS = 1_000_000


class Stopped(Struct, frozen=True, kw_only=True):
    """What the log of a stopped daemon has."""

    node: NodeId
    name: str
    state: ClusterState


def look_at_stopped(path: Path) -> Stopped:
    """Refused: a daemon runs there, no log lies there, or its node has left."""
    return trio.run(_with_log, path, False)


def recover_stopped(path: Path) -> Stopped:
    """Its next start leads, alone. Refused as look_at_stopped()."""
    return trio.run(_with_log, path, True)


async def _with_log(path: Path, is_confirmed: bool) -> Stopped:
    if not (path / "log.db").exists():
        raise Refused(f"no copy of a cluster's log lies in {path}", hint="run it on a node that votes, or stands by")
    # Whoever confirms it says that nothing else goes on with it, an original of this copy either.
    with open_data_dir(path, if_copied="take" if is_confirmed else "look") as data:
        if has_left(path):
            raise Refused(
                f"the node of {path} has left its cluster: its next start removes what it still has of the log",
                hint="run it on a node that votes, or stands by; where none is left, see gpulayer cluster restore",
            )
        member = membership(path)
        voter = Voter(
            path / "log.db",
            own=data.node_id,
            epoch=data.epoch,
            cluster_id=member.cluster_id if member is not None else "",
            outside=Outside(now_utc=time.time, on_events=lambda events: None, before_snapshot=trio.lowlevel.checkpoint),
            snapshot_every=1,
            disk_free_min_mib=0,
        )
        await voter.open(founds=False)
        try:
            if is_confirmed:
                await voter.recover()
                _note(data, voter.state.value, is_restored=data.is_copy)
            agreement = voter.agreement
            assert agreement is not None
            name = member.name if member is not None else ""
            return Stopped(node=data.node_id, name=name, state=agreement.tip)
        finally:
            await voter.close()


def restore(path: Path, backup: Backup, name: str) -> NodeId:
    """`path`, which is of no cluster yet, gets the log of the backup, and its node is the only voter. It takes the
    place of the node of that name, if there was one: others know it then. Refused."""
    if membership(path) is not None or ((path / "log.db").exists() and not has_left(path)):
        raise Refused(
            f"data directory {path} is of a cluster already",
            hint="restore into a new one with --data-dir; gpulayer cluster recover goes on from a log that is there",
        )
    return trio.run(_restore, path, backup, name)


async def _restore(path: Path, backup: Backup, name: str) -> NodeId:
    lost = next((node.id for node in backup.state.nodes.values() if node.name == name), None)
    if lost is not None and known_node_id(path) not in (None, lost):
        raise Refused(
            f"data directory {path} is that of another node than {name}, and cannot take its place",
            hint="restore into a new one with --data-dir",
        )
    with open_data_dir(path, successor_of=lost) as data:
        forget_cluster_if_left(path)
        pin_level(path, backup.state.feature_level)
        # Above what the cluster may have come to since, by recoveries.
        state = gone_on_from(backup.state, data.node_id, backup.state.generation + GENERATIONS)
        store, _ = await open_store(path / "log.db", node_id=data.node_id, disk_free_min_bytes=0)
        try:
            hard = HardState(cluster_id=state.cluster_id, generation=state.generation, term=state.term + 1)
            await store.append((), hard_state=hard)
            await store.save_snapshot(state.index, state.term, encode_large(state), keep_entries=0)
        except GpulayerError:
            await store.close()
            with suppress(OSError):
                (path / "log.db").unlink()
            raise
        await store.close()
        _note(data, state, is_restored=True)
        return data.node_id


def _note(data: DataDir, state: ClusterState, *, is_restored: bool) -> None:
    known = membership(data.path)
    name = known.name if known is not None else ""
    member = Membership(cluster_id=state.cluster_id, name=name, voter=data.node_id, is_restored=is_restored)
    note_membership(data, member)

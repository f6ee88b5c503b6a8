"""Load, encode and delete the Raft log on disk. core/consensus/startup.py has the start-up rules."""

import secrets
from contextlib import suppress
from functools import partial
from pathlib import Path
from random import Random

import trio
from msgspec import Struct
from msgspec.structs import replace

from gpulayer.core.cluster.commands import AdmitNode, LogEntry
from gpulayer.core.consensus import log as core_log
from gpulayer.core.consensus.configuration import Config
from gpulayer.core.consensus.log import Base
from gpulayer.core.consensus.settings import Profile
from gpulayer.core.consensus.startup import StoredLog, initial_voters, resume
from gpulayer.core.replicated_state import ReplicatedState, base_of
from gpulayer.model.errors import StorageFailed
from gpulayer.model.ids import NodeId
from gpulayer.model.state.cluster import ClusterState
from gpulayer.model.state.features import SUPPORTED_LEVEL
from gpulayer.model.units import counted
from gpulayer.runtime.drive import now
from gpulayer.runtime.storage.ack_watermark import SUFFIX as ACK_WATERMARK_SUFFIX
from gpulayer.runtime.storage.raft_store import HardState, Recovered, StoredEntry
from gpulayer.wire.codec import DecodeError, decode, encode

# An entry must fit into one frame between nodes, with headroom.
ENTRY_BYTES_MAX = 1024 * 1024
STATE_BYTES_MAX = 1024 * 1024 * 1024
# Entries to replay before yielding to other tasks.
REPLAYED_AT_ONCE = 100


class LoadedLog(Struct, frozen=True, kw_only=True):
    """A log that was read and replayed."""

    replicated: ReplicatedState
    generation: int
    cluster_id: str
    missing: str
    """A description of the acknowledged entries that the disk has lost, or an empty string."""


async def load_log(
    path: Path, recovered: Recovered, *, own: NodeId, may_bootstrap: bool, generation: int, profile: Profile
) -> LoadedLog:
    """Decode and replay a stored log. Raise StorageFailed if this version cannot use it."""
    state = ClusterState()
    if recovered.snapshot is not None:
        index, _, blob = recovered.snapshot
        try:
            state = await decode_state(blob)
        except DecodeError as error:
            raise _unreadable(path, f"snapshot at index {index}", error) from error
        if not state.voters:  # written by a version that had only one voter
            state = replace(state, voters=frozenset({own}))
    entries = [_entry_of(path, stored) for stored in recovered.entries]
    base = base_of(state)
    if recovered.snapshot is None:
        voters = initial_voters(own, first_admitted=_first_admitted(entries), may_bootstrap=may_bootstrap)
        base = Base(config=Config(voters=voters))
    hard = recovered.hard_state or HardState(cluster_id="", term=0)
    watermark = recovered.promised
    stored = StoredLog(
        base=base,
        entries=entries,
        term=hard.term,
        voted_for=hard.voted_for,
        generation=hard.generation if recovered.hard_state is not None else None,
        snapshot_generation=state.generation,
        acknowledged=(watermark.term, watermark.index) if watermark is not None else None,
    )
    random = Random(secrets.randbits(64))
    resumed = resume(own, stored, cluster_generation=generation, profile=profile, random=random, now=now())
    replicated = ReplicatedState(resumed.consensus, state, write=encode_command, read=partial(decode, LogEntry))
    try:
        await replay(replicated)
    except DecodeError as error:
        raise _unreadable(path, "an entry", error) from error
    if replicated.tip.feature_level > SUPPORTED_LEVEL:
        raise StorageFailed(
            f"{path} requires feature level {replicated.tip.feature_level}, and this version supports level "
            f"{SUPPORTED_LEVEL}",
            hint="run the newer version of gpulayer that wrote it",
        )
    missing = ""
    if watermark is not None and resumed.lost_entries:
        missing = (
            f"this node's disk has lost {counted(resumed.lost_entries, 'acknowledged change')} (the end of "
            f"{path}, up to entry {watermark.index})"
        )
    cluster_id = hard.cluster_id or state.cluster_id
    return LoadedLog(replicated=replicated, generation=resumed.generation, cluster_id=cluster_id, missing=missing)


async def replay(replicated: ReplicatedState) -> None:
    """Apply every entry, committed or not, to `agreement.tip`."""
    while replicated.look_ahead(REPLAYED_AT_ONCE):
        await trio.lowlevel.checkpoint()


async def decode_state(blob: bytes) -> ClusterState:
    return await trio.to_thread.run_sync(lambda: decode(ClusterState, blob, bytes_max=STATE_BYTES_MAX))


def _first_admitted(entries: list[core_log.Entry]) -> NodeId | None:
    commands = (decode(LogEntry, entry.payload).command for entry in entries if entry.kind == "command")
    return next((command.node for command in commands if isinstance(command, AdmitNode)), None)


def set_log_aside(path: Path) -> None:
    # An unreadable log was not closed, so part of it is still in the write-ahead log.
    for suffix in ("", "-wal"):
        with suppress(FileNotFoundError):
            Path(f"{path}{suffix}").replace(path.with_name(f"log-given-up.db{suffix}"))


def unlink_log(path: Path) -> None:
    """Delete all files of a closed log. Raise OSError."""
    for suffix in ("", "-wal", "-shm", "-journal", ACK_WATERMARK_SUFFIX):
        Path(f"{path}{suffix}").unlink(missing_ok=True)


def encode_command(entry: LogEntry) -> bytes:
    """Encode an entry. Raise ValueError if it is too large."""
    payload = encode(entry)
    if len(payload) > ENTRY_BYTES_MAX:
        raise ValueError(f"the entry has {len(payload)} bytes; the limit is {ENTRY_BYTES_MAX}")
    return payload


def stored_entry(entry: core_log.Entry) -> StoredEntry:
    payload = entry.payload if entry.config is None else encode(entry.config)
    return StoredEntry(index=entry.index, term=entry.term, kind=entry.kind, payload=payload)


def _entry_of(path: Path, stored: StoredEntry) -> core_log.Entry:
    match stored.kind:
        case "command" | "noop":
            return core_log.Entry(index=stored.index, term=stored.term, kind=stored.kind, payload=stored.payload)
        case "config":
            try:
                config = decode(Config, stored.payload)
            except DecodeError as error:
                raise _unreadable(path, f"entry {stored.index}", error) from error
            return core_log.Entry(index=stored.index, term=stored.term, kind="config", config=config)
        case _:
            raise _unreadable(path, f"entry {stored.index}", ValueError(f"unknown entry kind {stored.kind!r}"))


def _unreadable(path: Path, what: str, error: Exception) -> StorageFailed:
    return StorageFailed(
        f"{path}: {what} cannot be read: {error}",
        hint="the log is damaged or was written by another version of gpulayer; run that version, or restore a backup",
    )

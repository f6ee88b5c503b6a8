"""Convert between a node's record and the key-value bytes that gossip replicates.

The daemon publishes the `changes` between two results of `entries_of`. It decodes other nodes' records with `read`,
which costs time only for the values that changed.
"""

from collections.abc import Iterable, Mapping

import msgspec
from msgspec import Struct

from gpulayer.model.ids import AttemptId
from gpulayer.model.nodes.record import (
    LOAD_KEY,
    NODE_KEY,
    REPLICA_KEYS,
    TASKS_KEY,
    Load,
    NodeFacts,
    NodeRecord,
    ReplicaRecord,
    TaskStates,
)
from gpulayer.wire.codec import DecodeError, decode, encode


class Unreadable(Struct, frozen=True, kw_only=True):
    """A key whose value is damaged or from a newer version. The rest of the record remains valid."""

    key: str
    why: str


class ReadRecord(Struct, frozen=True, kw_only=True):
    """A decoded record and its source values."""

    record: NodeRecord = msgspec.field(default_factory=NodeRecord)
    unreadable: tuple[Unreadable, ...] = ()
    """Sorted by key. Unknown kinds of keys are skipped and not listed."""
    values: Mapping[str, bytes] = {}


def key_of(attempt: AttemptId) -> str:
    return f"{REPLICA_KEYS}{attempt}"


def entries_of(
    *, facts: NodeFacts | None = None, load: Load | None = None, replicas: Iterable[ReplicaRecord] = ()
) -> dict[str, bytes]:
    """Encode the given parts of a record."""
    entries: dict[str, bytes] = {}
    if facts is not None:
        entries[NODE_KEY] = encode(facts)
    for replica in replicas:
        entries[key_of(replica.status.attempt)] = encode(replica)
    if load is not None:
        entries[LOAD_KEY] = encode(load)
    return entries


class EntryCache:
    """Encodes only the values that differ from those of the previous call."""

    def __init__(self) -> None:
        self._values: Mapping[str, Struct | None] = {}
        self._entries: dict[str, bytes] = {}

    def entries_of(self, record: NodeRecord) -> dict[str, bytes]:
        replicas = {key_of(attempt): each for attempt, each in record.replicas.items()}
        values = {NODE_KEY: record.facts, **replicas, LOAD_KEY: record.load}
        self._entries = {
            key: self._entries[key] if value == self._values.get(key) else encode(value)
            for key, value in values.items()
            if value is not None
        }
        self._values = values
        return dict(self._entries)


def entries_of_tasks(tasks: TaskStates) -> dict[str, bytes]:
    return {**tasks.entries, TASKS_KEY: version_of(tasks)}


def version_of(tasks: TaskStates) -> bytes:
    """Encode a version so that a later one sorts higher."""
    return b"%016x%016x" % (tasks.epoch, tasks.serial)


def changes(before: Mapping[str, bytes], after: Mapping[str, bytes]) -> dict[str, bytes | None]:
    """Return the updates that turn `before` into `after`; None deletes a key."""
    found: dict[str, bytes | None] = {key: value for key, value in after.items() if before.get(key) != value}
    return found | {key: None for key in sorted(before.keys() - after.keys())}


def read(values: Mapping[str, bytes], before: ReadRecord | None = None) -> ReadRecord:
    """Decode a record, reusing the unchanged parts of the same node's previous result."""
    before = before or ReadRecord()
    if values is before.values:
        return before
    facts = None
    load = None
    replicas: dict[AttemptId, ReplicaRecord] = {}
    unreadable = []
    known = {key_of(attempt): replica for attempt, replica in before.record.replicas.items()}
    for key, value in values.items():
        is_same = before.values.get(key) == value
        try:
            if key == NODE_KEY:
                facts = before.record.facts if is_same and before.record.facts else decode(NodeFacts, value)
            elif key == LOAD_KEY:
                load = before.record.load if is_same and before.record.load else decode(Load, value)
            elif key.startswith(REPLICA_KEYS):
                replica = known.get(key) if is_same else None
                if replica is None:
                    replica = _replica(key, value)
                replicas[replica.status.attempt] = replica
        except DecodeError as exc:
            unreadable.append(Unreadable(key=key, why=str(exc)))
    return ReadRecord(
        record=NodeRecord(facts=facts, load=load, replicas=replicas),
        unreadable=tuple(sorted(unreadable, key=lambda one: one.key)),
        values=values,
    )


def _replica(key: str, value: bytes) -> ReplicaRecord:
    replica = decode(ReplicaRecord, value)
    if key != key_of(replica.status.attempt):
        # Otherwise one key could overwrite the status of another attempt.
        raise DecodeError(f"the value belongs to attempt {str(replica.status.attempt)!r:.80}")
    return replica

"""Values of a node's record, as gossip brings them from peers: what a node has, its load, its replicas."""

from gpulayer.model.ids import AttemptId, JobId, ReplicaId
from gpulayer.model.nodes.record import LOAD_KEY, NODE_KEY
from gpulayer.wire.peer.record import entries_of, key_of, read

REPLICA_KEY = key_of(AttemptId(ReplicaId(JobId("j-abcdefghij"), 0), 1))


def one(data: bytes) -> None:
    found = read({NODE_KEY: data, LOAD_KEY: data, REPLICA_KEY: data})
    record = found.record
    entries = entries_of(facts=record.facts, load=record.load, replicas=record.replicas.values())
    assert entries.keys() | {each.key for each in found.unreadable} == {NODE_KEY, LOAD_KEY, REPLICA_KEY}
    assert read(entries).record == record

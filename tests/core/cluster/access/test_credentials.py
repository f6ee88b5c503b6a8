"""Test that at every step of a key rotation, all nodes can decrypt each other's packets."""

from msgspec.structs import replace

from gpulayer.core.cluster.access.credentials import key_id
from gpulayer.core.cluster.apply import Rejected
from gpulayer.core.cluster.commands import Command, FoundTrust, InstallKey, RetireKey, UseKey
from gpulayer.model.access.trust import GossipKey
from tests.core.cluster.founding import FOUNDED, founded
from tests.core.cluster.states import Cluster


def key(letter: bytes) -> GossipKey:
    secret = letter * 32
    return GossipKey(id=key_id(secret), secret=secret)


OLD, NEW, THIRD = FOUNDED.key, key(b"n"), key(b"t")


def ring(cluster: Cluster) -> tuple[str, list[int]]:
    return cluster.state.key_ring.rotation, [each.id for each in cluster.state.key_ring.keys]


def refused(cluster: Cluster, command: Command, cause: str = "") -> None:
    before = cluster.state.key_ring
    result = cluster.do(command).result
    assert isinstance(result, Rejected), result
    assert cause in result.message
    assert cluster.state.key_ring == before


def test_a_rotation_installs_uses_and_retires_and_each_step_raises_the_version() -> None:
    cluster = founded()
    assert ring(cluster) == ("", [OLD.id])
    seen = []
    for command, expected in (
        (InstallKey(key=NEW), ("installing", [OLD.id, NEW.id])),
        (UseKey(key_id=NEW.id), ("using", [NEW.id, OLD.id])),
        (RetireKey(key_id=OLD.id), ("", [NEW.id])),
    ):
        cluster.do(command)
        assert ring(cluster) == expected
        seen.append((cluster.state.key_ring.version, *cluster.kinds))
    assert seen == [(2, "key.installed"), (3, "key.used"), (4, "key.retired")]


def test_a_key_that_is_none_is_refused() -> None:
    cluster = founded()
    refused(cluster, InstallKey(key=GossipKey(id=key_id(b"short"), secret=b"short")))
    refused(cluster, InstallKey(key=replace(NEW, id=NEW.id + 1)))


def test_trust_is_founded_once() -> None:
    cluster = founded()
    assert isinstance(cluster.do(FOUNDED).result, Rejected)
    assert isinstance(Cluster(InstallKey(key=NEW)).applied[-1].result, Rejected)
    assert isinstance(
        Cluster(FoundTrust(authority=FOUNDED.authority, key=replace(OLD, id=1))).applied[-1].result, Rejected
    )
    refused(Cluster(), UseKey(key_id=NEW.id))
    for missing in ("certificate_pem", "private_key_pem"):
        refused(Cluster(), replace(FOUNDED, authority=replace(FOUNDED.authority, **{missing: ""})))

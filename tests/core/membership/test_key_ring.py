"""Precedence between gossip key rings."""

import pytest

from gpulayer.core.membership.key_ring import may_send, supersedes, trust_in
from gpulayer.model.access.trust import GossipKey, KeyRing
from gpulayer.model.ids import NodeId

OWN, LEADER, PEER = NodeId("n-1"), NodeId("n-2"), NodeId("n-3")
OLD, NEW = (KeyRing(version=number, keys=(GossipKey(id=number, secret=bytes(32)),)) for number in (1, 2))


def test_only_the_leader_can_roll_the_ring_back() -> None:
    assert supersedes(NEW, OLD, from_leader=False)
    assert not supersedes(OLD, NEW, from_leader=False)
    assert not supersedes(KeyRing(version=1, keys=NEW.keys), OLD, from_leader=False)
    assert supersedes(OLD, NEW, from_leader=True)


def test_an_empty_or_equal_ring_never_wins() -> None:
    assert not supersedes(KeyRing(version=9), OLD, from_leader=True)
    assert not supersedes(OLD, OLD, from_leader=True)


@pytest.mark.parametrize(
    ("sender", "leader", "has_leader", "is_member", "trust"),
    [
        (LEADER, LEADER, True, True, "leader"),
        (PEER, LEADER, True, True, None),
        (PEER, OWN, False, True, None),
        (LEADER, LEADER, False, True, "member"),
        (PEER, None, False, True, "member"),
        (PEER, None, False, False, None),
    ],
)
def test_members_are_trusted_only_without_a_leader(
    sender: NodeId, leader: NodeId | None, has_leader: bool, is_member: bool, trust: str | None
) -> None:
    assert trust_in(sender, own=OWN, leader=leader, has_leader=has_leader, is_member=is_member) == trust


def test_the_ring_is_sent_only_to_members_that_are_behind() -> None:
    assert may_send(NEW, peer_version=1, is_member=True)
    assert not may_send(NEW, peer_version=2, is_member=True)
    assert not may_send(NEW, peer_version=0, is_member=False)

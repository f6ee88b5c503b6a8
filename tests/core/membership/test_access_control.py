"""Admission and removal of peers, by registry and certificate position."""

import pytest

from gpulayer.core.gossip.messages import SetRegistry
from gpulayer.core.membership.access_control import AccessControl, Expel, ForgetAddresses, prefers_leaders_registry
from gpulayer.core.membership.removal import LEAVE_GRACE_SECONDS, RemovalReports
from gpulayer.core.orders.messages import OrderStamp
from gpulayer.model.ids import NodeId
from gpulayer.model.nodes.address import Address

OWN, PEER = NodeId("n-1"), NodeId("n-2")
ALONE, BOTH = {OWN: "one"}, {OWN: "one", PEER: "two"}
EARLIER, KNOWN, LATER, LATEST = (OrderStamp(1, 3, index) for index in (9, 10, 11, 12))


def access_with(names: dict[NodeId, str]) -> AccessControl:
    access = AccessControl()
    access.set_registry(names, KNOWN, 0.0)
    return access


@pytest.mark.parametrize("is_leader", [False, True])
def test_a_member_is_admitted_with_any_certificate(is_leader: bool) -> None:
    access = access_with(BOTH)
    assert access.admit_link(PEER, EARLIER, is_leader=is_leader)
    assert access.accepts_datagrams(PEER, is_leader=is_leader)
    assert access.accepts_stream(PEER, is_raft=False, has_leader=True)


@pytest.mark.parametrize("certificate", [EARLIER, KNOWN])
def test_a_certificate_that_predates_a_registry_without_its_node_is_refused(certificate: OrderStamp) -> None:
    assert not access_with(ALONE).admit_link(PEER, certificate, is_leader=False)


def test_the_leader_refuses_every_node_that_its_registry_lacks() -> None:
    access = access_with(ALONE)
    assert not access.admit_link(PEER, LATER, is_leader=True)
    assert not access.accepts_datagrams(PEER, is_leader=True)


def test_a_joining_node_gets_gossip_and_without_a_leader_also_raft() -> None:
    access = access_with(ALONE)
    assert access.admit_link(PEER, LATER, is_leader=False)
    assert not access.is_member(PEER)
    assert access.accepts_stream(PEER, is_raft=True, has_leader=False)
    assert not access.accepts_stream(PEER, is_raft=True, has_leader=True)
    assert not access.accepts_stream(PEER, is_raft=False, has_leader=False)


def test_a_joining_node_that_a_later_registry_lacks_is_expelled_at_once() -> None:
    access = access_with(ALONE)
    access.admit_link(PEER, LATER, is_leader=False)
    assert access.set_registry(ALONE, KNOWN, 1.0) == []
    assert access.set_registry(ALONE, LATER, 2.0)[-2:] == [SetRegistry(nodes=frozenset(ALONE)), Expel(PEER)]
    assert not access.admit_link(PEER, LATEST, is_leader=False)


def test_a_removed_node_stays_connected_only_for_the_grace_period() -> None:
    access = access_with(BOTH)
    assert access.set_registry(ALONE, LATER, 1.0) == [
        ForgetAddresses(frozenset({PEER})),
        SetRegistry(nodes=frozenset(ALONE), in_leave_grace=frozenset({PEER})),
    ]
    assert access.expire(0.9 + LEAVE_GRACE_SECONDS) == []
    assert access.admit_link(PEER, KNOWN, is_leader=True)
    assert not access.is_member(PEER)
    assert access.expire(1.0 + LEAVE_GRACE_SECONDS) == [SetRegistry(nodes=frozenset(ALONE)), Expel(PEER)]
    assert not access.admit_link(PEER, LATEST, is_leader=False)
    assert not access.accepts_datagrams(PEER, is_leader=False)


@pytest.mark.parametrize("after", [1.0, 60.0])
def test_a_removed_node_that_joins_again_is_a_member(after: float) -> None:
    access = access_with(BOTH)
    access.set_registry(ALONE, LATER, 0.0)
    access.expire(after)
    access.set_registry(BOTH, LATEST, after)
    assert access.expire(100.0) == []
    assert access.accepts_datagrams(PEER, is_leader=False)
    assert access.joined_at == {PEER: after}


def test_known_peers_are_members_only_until_there_is_a_registry() -> None:
    access = AccessControl([PEER])
    assert access.is_member(PEER)
    assert not access.is_member(NodeId("n-3"))
    access.set_registry(ALONE, KNOWN, 0.0)
    assert not access.is_member(PEER)


def test_a_follower_uses_the_later_of_two_registries() -> None:
    assert prefers_leaders_registry(LATER, KNOWN, is_leader=False)
    assert prefers_leaders_registry(EARLIER, None, is_leader=False)
    assert not prefers_leaders_registry(KNOWN, KNOWN, is_leader=False)
    assert not prefers_leaders_registry(LATER, KNOWN, is_leader=True)


def test_a_refuted_report_of_removal_counts_again_only_from_the_leader() -> None:
    reports, peer = RemovalReports(), Address("10.0.0.2", 7451)
    reports.report(peer, is_leader=False)
    assert reports.reporters == {peer}
    reports.refute()
    reports.report(peer, is_leader=False)
    assert not reports.reporters
    reports.report(peer, is_leader=True)
    assert reports.reporters == {peer}


def test_a_node_without_a_registry_admits_any_certificate() -> None:
    assert AccessControl().admit_link(PEER, AccessControl().as_of, is_leader=True)


def test_a_leaving_node_still_reaches_the_leader_but_no_longer_counts_as_new() -> None:
    access = access_with(ALONE)
    access.set_registry(BOTH, LATER, 1.0)
    assert access.joined_at == {PEER: 1.0}
    access.set_registry(ALONE, LATEST, 2.0)
    assert access.joined_at == {}
    assert access.accepts_datagrams(PEER, is_leader=True)
    assert access.accepts_stream(PEER, is_raft=False, has_leader=True)

"""Validation of join requests, and the names in a new certificate."""

import pytest
from msgspec.structs import replace

from gpulayer.core.cluster.nodes.registry import admit_node
from gpulayer.core.membership.joining import (
    certificate_names,
    check_identity,
    is_routable,
    protocols_overlap,
    renewal_names,
)
from gpulayer.model.errors import InvalidRequest
from gpulayer.model.ids import NodeId
from gpulayer.model.nodes.address import Address
from gpulayer.model.state.cluster import ClusterState
from tests.core.cluster.states import admit

NODE, HOST = NodeId("n-00000000000000ff"), "10.9.9.9"


def test_protocol_ranges_must_overlap() -> None:
    ranges = [(1, 1), (1, 2), (3, 9), (4, 9)]
    assert [protocols_overlap((2, 3), theirs) for theirs in ranges] == [False, True, True, False]


@pytest.mark.parametrize(
    ("node", "host", "port"), [("gpu1", HOST, 1), (NODE, "gpu1", 1), (NODE, "fe80::1%eth0", 1), (NODE, HOST, 0)]
)
def test_a_malformed_identity_is_rejected(node: NodeId, host: str, port: int) -> None:
    check_identity(NODE, HOST, Address(HOST, 1))
    with pytest.raises(InvalidRequest):
        check_identity(node, HOST, Address(host, port))


def test_loopback_is_routable_only_within_one_host() -> None:
    loopback = Address("127.0.0.1", 7451)
    assert is_routable(loopback, source="127.0.0.1", leader="127.0.0.1")
    assert not is_routable(loopback, source=HOST, leader="127.0.0.1")
    assert not is_routable(loopback, source="127.0.0.1", leader=HOST)
    assert is_routable(Address(HOST, 7451), source=HOST, leader=HOST)


def test_a_certificate_omits_the_names_of_other_nodes() -> None:
    other = admit("gpu1")
    state = admit_node(ClusterState(cluster_id="c-1"), other).state
    requested = ("gpu1", other.advertise, "alias", HOST)
    assert certificate_names(state, NODE, name="gpu2", advertise=HOST, requested=requested) == (HOST, "gpu2", "alias")


def test_a_renewal_keeps_an_address_that_two_nodes_share() -> None:
    first = admit("gpu1")
    second = replace(admit("gpu2"), advertise=first.advertise)
    state = admit_node(admit_node(ClusterState(cluster_id="c-1"), first).state, second).state
    assert renewal_names(state, second.node, ("gpu1", "gpu2", first.advertise)) == ("gpu2", first.advertise)

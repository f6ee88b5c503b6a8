"""Test finding the source address from the routing table."""

from ipaddress import ip_address

from gpulayer.model.nodes.address import Address
from gpulayer.runtime.net.source_address import default_source, is_local_address, source_towards


def test_the_way_to_loopback_is_loopback() -> None:
    assert source_towards(Address("127.0.0.1", 7451)) == "127.0.0.1"


def test_a_way_that_does_not_exist_has_no_address() -> None:
    # A link-local address has no route without a scope.
    assert source_towards(Address("fe80::1", 7451)) is None


def test_the_default_route_never_gives_what_is_of_no_use_elsewhere() -> None:
    found = default_source()
    assert found is None or Address(str(ip_address(found)), 1).is_usable_elsewhere


def test_only_an_address_of_this_host_is_local() -> None:
    assert is_local_address("127.0.0.1")
    assert not is_local_address("203.0.113.77")

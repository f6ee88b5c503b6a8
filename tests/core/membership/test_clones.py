"""Telling a cloned node from a restart."""

from msgspec.structs import replace

from gpulayer.core.membership.clones import CLONE, UNDECIDED, conclusion, has_replied, may_be_clone, verdict
from gpulayer.model.ids import NodeId
from gpulayer.model.nodes.address import Address
from gpulayer.model.nodes.member import RESTARTING, Member, Run

HOME, ELSEWHERE = Address("10.0.0.1", 7451), Address("10.0.0.2", 7451)
FIRST, SECOND = Run(NodeId("n-1"), 1, 1), Run(NodeId("n-1"), 2, 2)
KNOWN = Member(run=FIRST, incarnation=0, state="alive", addresses=(HOME,), last_seen_at=5.0)


def test_a_new_run_at_another_address_may_be_a_clone() -> None:
    assert may_be_clone(KNOWN, SECOND, (ELSEWHERE,), ELSEWHERE)
    assert may_be_clone(KNOWN, SECOND, (HOME,), ELSEWHERE)
    assert may_be_clone(KNOWN, SECOND, (Address(HOME.host, 7452),), HOME)
    assert not may_be_clone(KNOWN, SECOND, (HOME,), Address(HOME.host, 50000))
    assert not may_be_clone(KNOWN, FIRST, (ELSEWHERE,), ELSEWHERE)


def test_a_run_that_has_ended_conflicts_with_nothing() -> None:
    for change in ({"state": "dead"}, {"state": "left"}, {"flags": RESTARTING}, {"addresses": ()}):
        assert not may_be_clone(replace(KNOWN, **change), SECOND, (ELSEWHERE,), ELSEWHERE)


def test_only_a_later_packet_of_the_pinged_run_is_a_reply() -> None:
    assert has_replied(FIRST, KNOWN, 4.0) is True
    assert has_replied(FIRST, KNOWN, 5.0) is None
    for current in (None, replace(KNOWN, run=SECOND), replace(KNOWN, state="left")):
        assert has_replied(FIRST, current, 4.0) is False


def test_a_silent_run_with_an_open_link_leaves_the_peer_undecided() -> None:
    assert verdict(FIRST, replied=True, linked=None) == CLONE
    assert verdict(FIRST, replied=False, linked=FIRST) == UNDECIDED
    assert verdict(FIRST, replied=False, linked=SECOND) is None


def test_one_refusal_outweighs_any_acceptance() -> None:
    assert conclusion([None, UNDECIDED, CLONE]) == "clone"
    assert conclusion([None, UNDECIDED]) == "undecided"
    assert conclusion([None]) == "unique"
    assert conclusion([]) == "unanswered"

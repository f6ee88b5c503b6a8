"""Show the warnings that network trouble raises, and what ends them."""

from types import SimpleNamespace

import pytest

from gpulayer.core.gossip.messages import Warned
from gpulayer.model.nodes.address import Address
from gpulayer.model.nodes.member import ADDRESS_LOST, DUPLICATE, Member, Run
from gpulayer.node.membership.network_warnings import NetworkWarnings
from gpulayer.runtime.net.handshake import Refusal
from tests.core.case_texts import check_cases

PEER = Address("10.0.0.2", 7451)


def warnings_of_a(*, flags=0, is_isolated=False, set_flag=None):
    """Return the warnings of node `a`, whose only peer `b` was last seen at time 5."""
    members = {
        "b": Member(run=Run("b", 1, 1), incarnation=0, state="alive", addresses=(PEER,), flags=flags, last_seen_at=5)
    }
    gossip = SimpleNamespace(last_seen_at=5, members=members.keys, member=members.get)
    names = {"a": "gpu1", "b": "gpu2"}
    peers = SimpleNamespace(
        own="a", leader="b", listening_since=0, is_isolated=is_isolated, name_of=names.get, with_names=str
    )
    return NetworkWarnings(gossip, peers, SimpleNamespace(registry={"a", "b"}), set_flag, lambda: None)


def refusal(code, node="b", by_us=False, hint="fix it"):
    return Refusal(code=code, text="refused", hint=hint, node=node, address=PEER, by_us=by_us)


async def test_only_refusals_that_need_an_operator_are_shown(snapshot, mock_clock):
    cases = {}
    for name, each in {
        "busy": refusal("busy"),
        "protocol": refusal("protocol"),
        "no hint": refusal("identity", hint=""),
        "removed": refusal("not_a_member"),
        "we refuse a removed node": refusal("not_a_member", by_us=True),
        "a peer's clone": refusal("duplicate_id"),
    }.items():
        warnings = warnings_of_a()
        warnings.refused(each)
        cases[name] = list(warnings.texts())
    check_cases(snapshot, cases)


@pytest.mark.parametrize("node", ["b", None])
async def test_a_link_ends_the_warning_of_a_certificate(node, mock_clock):
    warnings = warnings_of_a()
    warnings.refused(refusal("certificate_expired", node))
    assert warnings.texts() == ("refused; fix it",)
    assert warnings.clocks.texts(0) == (("gpu2",) if node else ())
    warnings.linked("b", PEER)
    assert warnings.texts() == ()
    assert warnings.clocks.texts(0) == ()


async def test_only_a_clone_of_this_node_and_permanent_faults_do_not_expire(snapshot, mock_clock):
    flags = []
    warnings = warnings_of_a(set_flag=lambda *change: flags.append(change))
    for name in "aab":
        warnings.duplicate(name, PEER)
    for code in ("record_too_large", "duplicate_address", "datagrams_blocked", "cannot_send"):
        warnings.gossip_warned(Warned(code=code, text=code, subject="b"))
    at_once = list(warnings.texts())
    mock_clock.jump(3600)
    assert flags == [(DUPLICATE, True)]
    check_cases(snapshot, {"at once": at_once, "an hour later": list(warnings.texts())})


async def test_a_firewall_is_suspected_only_if_nothing_else_explains_a_timeout(snapshot, mock_clock):
    def timed_out(began=0, lost_address="", then=None, **options):
        warnings = warnings_of_a(**options)
        warnings.lost_address = lost_address
        warnings.connect_timed_out("b", PEER, began)
        if then:
            then(warnings, "b")
        return list(warnings.texts())

    mock_clock.jump(9)
    cases = {"for 9 s": timed_out()}
    mock_clock.jump(15)
    cases["for 24 s"] = timed_out()
    cases["connected since"] = timed_out(then=NetworkWarnings.connected)
    cases["the peer is silent"] = timed_out(began=5)
    cases["the peer has lost its address"] = timed_out(flags=ADDRESS_LOST)
    cases["this host has lost its address"] = timed_out(lost_address="10.0.0.1")
    cases["isolated for 19 s"] = timed_out(began=5, is_isolated=True)
    mock_clock.jump(1)
    cases["isolated for 20 s"] = timed_out(began=5, is_isolated=True)
    check_cases(snapshot, cases)

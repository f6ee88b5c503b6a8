"""Test each node's state and reason in the node table."""

from collections.abc import Mapping
from typing import Any

import pytest
from msgspec.structs import replace

from gpulayer.core.views.node_table import make_table, why_closed
from gpulayer.model.ids import NodeId
from gpulayer.model.nodes.address import Address
from gpulayer.model.nodes.member import (
    DUPLICATE,
    IMPAIRED,
    RESTARTING,
    SLUGGISH,
    TCP_IMPAIRED,
    DeathCause,
    Member,
    MemberState,
    Run,
)
from gpulayer.model.nodes.node import Capabilities
from gpulayer.model.nodes.node_view import NodeView, Table
from gpulayer.model.nodes.record import Load, NodeFacts, NodeRecord
from tests.wording import pin

A, B, C = (NodeId(f"n-{number:016x}") for number in (1, 2, 3))
NOW = 1000.0


def member(
    node: NodeId = B,
    state: MemberState = "alive",
    *,
    cause: DeathCause | None = None,
    flags: int = 0,
    last_seen_at: float = NOW - 3,
    changed_at: float = NOW - 600,
    suspected_at: float = 0.0,
) -> Member:
    return Member(
        run=Run(node, 4, 77),
        incarnation=9,
        state=state,
        addresses=(Address("10.0.0.6", 7451),),
        flags=flags,
        cause=cause,
        last_seen_at=last_seen_at,
        changed_at=changed_at,
        suspected_at=suspected_at,
    )


def record(name: str, *, is_voter: bool = False) -> NodeRecord:
    facts = NodeFacts(
        name=name, advertise="10.0.0.6", capabilities=Capabilities(cpus_milli=1, memory_mib=1), is_voter=is_voter
    )
    return NodeRecord(facts=facts, load=Load(cpu_percent=10))


ARGUMENTS: dict[str, Any] = {
    "own": A,
    "members": {A: member(A)},
    "records": {A: record("n1"), B: record("n2")},
    "registry": None,
    "now": NOW,
    "last_seen_at": NOW - 0.25,
    "is_isolated": False,
    "listening_since": NOW - 700,
}


def table(*others: Member, **changes: Any) -> Table:
    return make_table(**(ARGUMENTS | {"members": {one.id: one for one in (member(A), *others)}} | changes))


def seen(one: Member, **changes: Any) -> NodeView:
    return table(one, **changes).nodes[B]


def test_a_daemon_that_hangs_is_told_from_a_host_that_is_silent_by_the_leaders_word() -> None:
    facts = record("n1").facts
    assert facts is not None
    records = {A: NodeRecord(facts=replace(facts, hosts_up=(B,))), B: record("n2")}
    dead = member(B, "dead", cause="silent", last_seen_at=NOW - 42)
    assert seen(dead, records=records).state == "silent", "it is not the leader's word"
    one = seen(dead, records=records, leader=A)
    assert one.state == "unsupervised"
    pin(one.reason)
    assert seen(member(B, "suspect", suspected_at=NOW - 2), records=records, leader=A).state == "suspect"


@pytest.mark.parametrize("flags", [0, RESTARTING])
def test_a_host_that_went_off_after_its_daemon_is_silent_by_the_leaders_word(flags: int) -> None:
    """The daemon went down or announced a restart, and then the host lost power."""
    facts = record("n1").facts
    assert facts is not None
    records = {A: NodeRecord(facts=replace(facts, hosts_silent=(B,))), B: record("n2")}
    dead = member(B, "dead", cause="daemon", last_seen_at=NOW - 42, flags=flags)
    assert seen(dead, records=records).state == "unsupervised", "it is not the leader's word"
    one = seen(dead, records=records, leader=A)
    assert one.state == "silent"
    pin(one.reason)
    assert seen(member(B), records=records, leader=A).state == "alive", "it is back"


def test_oneself_is_there_and_known_as_of_now() -> None:
    own = table().nodes[A]
    assert (own.is_self, own.state, own.age_seconds, own.name, own.conditions) == (True, "alive", 0.0, "n1", ())


def test_oneself_is_alive_whatever_others_made_us_believe() -> None:
    for members in ({A: member(A, "dead", cause="silent")}, {}):
        assert make_table(**(ARGUMENTS | {"members": members})).nodes[A].state == "alive"


def test_of_a_living_node_the_age_is_that_of_the_last_word_of_anybody() -> None:
    """In a large cluster, the last direct packet from a live node may be minutes old."""
    one = seen(member(last_seen_at=NOW - 400))
    assert (one.state, one.reason, one.age_seconds, one.is_verified) == ("alive", "", 0.25, True)
    assert (one.name, one.epoch, one.incarnation) == ("n2", 4, 9)
    assert one.peer_address == Address("10.0.0.6", 7451)
    assert one.load == Load(cpu_percent=10)


@pytest.mark.parametrize(
    ("one", "state", "is_verified"),
    [
        (member(B, "suspect", suspected_at=NOW - 2), "suspect", True),
        (member(B, "dead", cause="silent", last_seen_at=NOW - 45, suspected_at=NOW - 42), "silent", False),
        (member(B, "dead", last_seen_at=0.0, suspected_at=NOW - 42), "silent", False),
        (member(B, "dead", cause="daemon", last_seen_at=NOW - 42), "unsupervised", False),
        (member(flags=RESTARTING), "unsupervised", False),
        (member(B, "suspect", flags=RESTARTING), "unsupervised", False),
        (
            member(B, "dead", cause="silent", flags=RESTARTING, suspected_at=NOW - 5, last_seen_at=NOW - 9),
            "unsupervised",
            False,
        ),
        (member(B, "left", changed_at=NOW - 7200), "left", False),
        (member(B, "left", flags=RESTARTING, changed_at=NOW - 60), "left", False),
    ],
    ids=[
        "suspect",
        "silent",
        "never-heard",
        "daemon",
        "restarting",
        "restarting-suspect",
        "restarting-dead",
        "left",
        "left-restarting",
    ],
)
def test_a_node_that_is_not_alive_says_why(one: Member, state: str, is_verified: bool) -> None:
    found = seen(one)
    assert (found.state, found.is_verified) == (state, is_verified)
    pin(found.reason)


def test_of_a_node_that_is_not_alive_the_age_is_how_long_it_is_quiet_as_its_reason_says() -> None:
    """We last heard it 45 s ago. Others heard it until it became suspect, 4 s before it was declared dead."""
    found = seen(member(B, "dead", cause="silent", last_seen_at=NOW - 45, suspected_at=NOW - 9, changed_at=NOW - 5))
    assert found.age_seconds == 9
    pin(found.reason)
    assert seen(member(B, "dead", cause="silent", last_seen_at=0.0, suspected_at=NOW - 42)).age_seconds == 42


def test_why_nothing_is_placed_on_a_node_does_not_change_while_it_stays_away() -> None:
    """Any change of the text triggers a new plan, so it must not contain a duration."""
    away = [seen(member(B, "dead", cause="silent", last_seen_at=0.0, suspected_at=NOW - seconds)) for seconds in (5, 6)]
    assert away[0].reason != away[1].reason
    assert [why_closed(node) for node in away] == ["silent"] * 2


def test_a_registered_node_that_was_never_heard_is_silent_since_this_node_listens() -> None:
    found = table(registry={A: "n1", C: "n3"}).nodes[C]
    assert (found.state, found.name, found.age_seconds, found.facts) == ("silent", "n3", 700, None)
    pin(found.reason)


def test_a_node_that_was_admitted_later_and_never_heard_is_silent_since_then() -> None:
    """A node that joined and died a moment ago must not be shown as silent for hours."""
    found = table(registry={A: "n1", C: "n3"}, entered={C: NOW - 9}).nodes[C]
    assert found.age_seconds == 9
    pin(found.reason)


def test_a_node_that_was_removed_a_moment_ago_is_said_to_be() -> None:
    gone = member(B, "dead", cause="silent", last_seen_at=NOW - 42)
    pin(seen(gone, registry={A: "n1"}).reason)
    assert seen(member(B), registry={A: "n1"}).state == "alive", "its admission is not known here yet"


def test_a_node_without_a_record_has_the_name_it_was_admitted_with() -> None:
    assert table(member(C), registry={C: "n3"}).nodes[C].name == "n3"
    assert table(member(C)).nodes[C].name == C


def test_conditions_are_the_words_of_its_flags() -> None:
    flags = SLUGGISH | IMPAIRED | TCP_IMPAIRED | DUPLICATE
    assert seen(member(flags=flags)).conditions == ("sluggish", "impaired", "tcp_impaired", "duplicate")
    assert seen(member(flags=RESTARTING)).conditions == ("restarting",)


@pytest.mark.parametrize(("flag", "why"), [(DUPLICATE, "duplicate"), (IMPAIRED, "impaired"), (0, "")])
def test_a_condition_keeps_new_work_also_from_the_node_that_leads(flag: int, why: str) -> None:
    """A leader with a lost address or a cloned data directory must not place services on itself."""
    assert why_closed(seen(member(flags=flag))) == why
    assert why_closed(table(member(A, flags=flag)).nodes[A]) == why
    assert why_closed(table(member(A, flags=flag), is_isolated=True).nodes[A]) == why


def test_who_is_isolated_vouches_for_nobody() -> None:
    """It cannot tell whether the fault is local, so it calls no peer dead or alive."""
    one = member(last_seen_at=NOW - 90)
    both: Mapping[NodeId, NodeView] = table(one, is_isolated=True, last_seen_at=NOW - 90).nodes
    assert (both[A].conditions, both[A].state) == (("isolated",), "alive")
    assert (both[B].conditions, both[B].state, both[B].age_seconds) == ((), "silent", 90)
    pin(both[B].reason)
    assert not both[B].is_verified
    gone = seen(member(B, "dead", cause="daemon", last_seen_at=NOW - 90), is_isolated=True)
    assert gone.state == "unsupervised"


def test_the_only_other_node_is_a_suspect_before_it_is_silent() -> None:
    """In a two-node cluster, one missed probe must not make the peer `silent` and unseat the leader."""
    doubted = member(B, "suspect")
    found = table(doubted, is_isolated=True, last_seen_at=NOW - 1, leader=B)
    assert (found.nodes[B].state, found.leader) == ("suspect", B)
    assert seen(doubted, is_isolated=True, last_seen_at=NOW - 4).state == "silent"


def test_the_record_of_an_older_run_verifies_nothing() -> None:
    found = seen(member(), stale={B})
    assert (found.state, found.is_stale, found.is_verified) == ("alive", True, False)


def test_a_record_of_which_a_newer_version_is_on_its_way_verifies_and_is_not_up_to_date() -> None:
    """An endpoint may have moved since, so it is probed before it is listed."""
    late, whole = seen(member(), announced={B: 17}), seen(member(), announced={B: 0})
    assert (late.announced_version, late.is_verified, late.is_up_to_date) == (17, True, False)
    assert (whole.is_verified, whole.is_up_to_date) == (True, True)


def test_the_leader_is_named_only_while_it_may_be_there() -> None:
    assert table(member(), leader=B).leader == B
    assert table(member(B, "suspect"), leader=B).leader == B
    assert table(member(B, "dead", cause="silent"), leader=B).leader is None
    assert table(member(flags=RESTARTING), leader=B).leader is None
    assert table(leader=C).leader is None
    assert table(leader=A).leader == A
    assert table().leader is None


def test_voters_are_those_whose_records_say_so() -> None:
    assert seen(member(), records={B: record("n2", is_voter=True)}).is_voter


def test_nodes_come_sorted() -> None:
    assert list(table(member(C), member(B)).nodes) == [A, B, C]


def test_ages_are_never_below_nothing() -> None:
    assert seen(member(), last_seen_at=NOW + 1).age_seconds == 0.0
    assert seen(member(B, "dead", cause="silent", last_seen_at=NOW + 1, changed_at=NOW + 1)).age_seconds == 0.0

"""What a node without a leader says and does."""

import pytest

from gpulayer.core.diagnosis.outage import hosts_to_switch_on, is_notifier, may_serve_alone, why_no_leader
from tests.core.sketch import DAY, facts, seen, table

SELF = seen("a", is_self=True)


def voter(name):
    return seen(name, facts=facts(is_voter=True))


def off(name):
    return seen(name, "silent", reason="shut down", conditions=("shut_down",))


@pytest.mark.parametrize(
    ("nodes", "seconds", "may"), [(3, 0, True), (1, DAY, True), (4, 0, False), (3, DAY + 1, False), (3, -1, False)]
)
def test_only_a_small_cluster_with_recent_news_serves_without_a_leader(nodes, seconds, may):
    assert may_serve_alone(nodes=nodes, seconds_since_leader=seconds) == may


@pytest.mark.parametrize(
    ("others", "voters", "more", "cause"),
    [
        ([off("b"), off("c")], "abc", {}, "b was shut down; c was shut down"),
        ([off("b"), seen("c", "lost"), seen("d", "lost")], "abc", {}, "it cannot reach b, c"),
        ([seen("b", "lost"), seen("c", "left"), seen("d", "suspect")], "", {}, "it cannot reach b"),
        ([voter("b")], "ab", {"has_lost_log": True}, "or came from a disk snapshot"),
        ([seen("b"), voter("c"), seen("d", facts=None)], "bcd", {}, ": b no longer has the log"),
        ([voter("b")], "b", {"distrusted": "b"}, "the log of b is outdated"),
        ([voter("b")], "ab", {"distrusted": "b"}, ": b responds, but does not lead it"),
        ([seen("b", id="n-1"), seen("", id="n-2")], "", {}, ": b, n-2 responds, but does not lead it"),
        ([], "a", {}, ": its own log responds, but does not lead it"),
    ],
)
def test_the_cause_names_only_the_nodes_that_matter(others, voters, more, cause):
    assert why_no_leader(table(SELF, *others), set(voters), **{"has_lost_log": False} | more).text.endswith(cause)


@pytest.mark.parametrize(
    ("down", "voters", "step"),
    [
        ("b", 0, ""),
        ("b", 2, "switch on b"),
        ("b", 3, ""),
        ("bc", 3, "switch on b or c"),
        ("bcde", 5, "switch on 2 of b, c, d, e"),
    ],
)
def test_only_as_many_hosts_as_a_quorum_lacks_are_asked_for(down, voters, step):
    assert hosts_to_switch_on([off(name) for name in down], voters) == step


@pytest.mark.parametrize(
    ("first", "with_log", "notifies"),
    [("alive", "abc", False), ("lost", "abc", True), ("alive", "bc", True), ("lost", "ac", False), ("lost", "", False)],
)
@pytest.mark.parametrize("own_state", ["alive", "lost"])
def test_the_first_node_with_the_log_that_is_up_notifies(first, with_log, notifies, own_state):
    nodes = table(seen("a", first), seen("b", own_state, is_self=True), seen("c"))
    assert is_notifier(nodes, set(with_log)) == notifies

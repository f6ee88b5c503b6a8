"""Test which node is asked for orders, with and without a known leader."""

from gpulayer.core.orders.leader_discovery import ANSWER_SECONDS, PAUSE_SECONDS, LeaderSearch
from gpulayer.model.ids import NodeId
from gpulayer.model.units import NEVER, Instant

A, B, C = NodeId("a"), NodeId("b"), NodeId("c")
START = Instant(100.0)


def later(seconds: float) -> Instant:
    return Instant(START + seconds)


def test_whoever_has_the_log_knows_it_from_there() -> None:
    search = LeaderSearch(None)
    search.leader_elected(B)
    search.poll((A, B, C), START)
    assert (search.asked, search.leader, search.deadline) == (B, B, NEVER)


def test_a_leader_by_the_log_that_cannot_be_reached_is_tried_again_after_a_pause() -> None:
    """A standby holds no election, so without a pause it would dial its dead leader in a tight loop."""
    search = LeaderSearch(None)
    search.leader_elected(B)
    search.poll((B,), START)
    search.unreached(B)
    search.poll((B,), later(0.001))
    assert (search.asked, search.leader, search.deadline) == (None, B, later(PAUSE_SECONDS))
    search.poll((B,), search.deadline)
    assert (search.asked, search.deadline) == (B, NEVER)


def test_it_begins_with_whom_it_followed_last() -> None:
    search = LeaderSearch(C)
    search.poll((), START)
    assert (search.asked, search.leader) == (C, None)
    search.confirmed(C)
    assert (search.leader, search.deadline) == (C, NEVER)


def test_a_voter_that_does_not_lead_names_who_does() -> None:
    search = LeaderSearch(None)
    search.poll((A, B, C), START)
    assert search.asked == A
    search.denied(A, C)
    search.poll((A, B, C), later(0.01))
    assert search.asked == C
    assert search.confirmed(C), "that it leads was known by the word of another one"
    assert not search.confirmed(C)
    search.poll((A, B, C), later(60))
    assert search.asked == C


def test_a_node_whose_log_is_lost_does_not_take_itself_for_the_leader_by_anothers_word() -> None:
    """A standby names the last leader. Believing it would make `cluster recover` refuse to run on that node."""
    search = LeaderSearch(None, own=A)
    search.poll((B,), START)
    search.denied(B, A)
    search.poll((B,), later(1))
    assert (search.asked, search.leader) == (B, None)


def test_who_does_not_answer_is_left_for_the_next_and_nobody_is_asked_without_pause() -> None:
    search = LeaderSearch(None)
    asked, now = [], START
    while now < later(10):
        search.poll((A, B, C), now)
        if search.asked is not None and search.deadline == now + ANSWER_SECONDS:
            asked.append(search.asked)
        now = search.deadline
    assert asked[:6] == [A, B, C, A, B, C]
    search.denied(asked[-1], None)
    search.poll((search.asked or A,), now)
    assert search.deadline >= now + PAUSE_SECONDS


def test_without_a_way_to_the_leader_another_one_is_asked() -> None:
    search = LeaderSearch(None)
    search.poll((A, B), START)
    search.confirmed(A)
    search.unreached(A)
    assert search.leader is None
    search.poll((A, B), later(0.05))
    assert search.asked == B


def test_when_the_own_log_knows_no_leader_any_more_nobody_is_followed() -> None:
    search = LeaderSearch(None)
    search.leader_elected(B)
    search.poll((A, B), START)
    search.leader_elected(None)
    assert search.leader is None


def test_the_nodes_of_a_large_cluster_wait_for_the_election_and_ask_different_voters() -> None:
    asked = set()
    for number in range(20):
        search = LeaderSearch(A, own=NodeId(f"n{number}"))
        search.poll((), START, 100)
        search.confirmed(A)
        search.unreached(A)
        search.poll((A, B, C), later(5), 100)
        assert (search.asked, search.deadline) == (None, later(5) + PAUSE_SECONDS)
        search.poll((A, B, C), search.deadline, 100)
        asked.add(search.asked)
    assert asked == {B, C}


def test_the_nodes_of_a_large_cluster_wait_ever_longer_for_a_busy_leader() -> None:
    def waits(members: int) -> list[float]:
        search, now, found = LeaderSearch(None), START, []
        while len(found) < 5:
            search.poll((A, B), now, members)
            if search.asked is not None:
                found.append(round(search.deadline - now))
            now = search.deadline
        return found

    assert (waits(5), waits(100)) == ([1] * 5, [1, 2, 4, 8, 8])


def after_the_leaders_death(number: int = 0) -> LeaderSearch:
    search = LeaderSearch(A, own=NodeId(f"n{number}"))
    search.poll((), START, 100)
    search.confirmed(A)
    search.unreached(A)
    search.poll((B, C), later(5), 100, announced=())
    return search


def test_the_nodes_of_a_large_cluster_dial_no_voter_and_then_take_turns_at_the_announced_leader() -> None:
    """The handshakes of a hundred nodes starved the election."""
    delays = []
    for search in map(after_the_leaders_death, range(20)):
        while search.asked is None:
            now = search.deadline
            search.poll((B, C), now, 100, announced=[C] if now > later(8) else [])
        assert search.asked == C
        delays.append(now - later(8))
    assert 1 < min(delays) < 2 < 3 < max(delays) < 4.5


def test_a_node_asks_the_voters_if_no_leader_is_announced_for_long_or_it_cannot_wait() -> None:
    patient, urgent = after_the_leaders_death(), after_the_leaders_death()
    patient.poll((B,), later(16), 100, announced=())
    urgent.poll((B,), later(5.3), 100, announced=(), is_urgent=True)
    assert patient.asked == urgent.asked == B

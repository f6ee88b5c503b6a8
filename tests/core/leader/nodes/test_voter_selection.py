"""Test the selection of voters and standbys."""

from collections.abc import Iterable
from dataclasses import dataclass, field
from random import Random
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from gpulayer.core.consensus.configuration import Config
from gpulayer.core.leader.nodes.voter_selection import (
    ANSWERS_WITHIN,
    AVOIDED_FOR,
    BEHIND_FOR,
    CAUGHT_UP_FOR,
    COUNTED_FOR,
    DEGRADED_FOR,
    POLL_INTERVAL,
    REMOVAL_INTERVAL,
    REPLACEMENT_INTERVAL,
    RETRY_DELAY,
    SILENT_FOR,
    STANDBYS_MAX,
    Candidate,
    ChangeCommitted,
    ChangeDeclined,
    ChangeVoters,
    Follower,
    View,
    ViewObserved,
    VoterSelector,
    crowding,
    voters_for,
)
from gpulayer.model.ids import NodeId
from gpulayer.model.units import Instant
from tests.wording import pin

START = Instant(1000.0)
LEADER = NodeId("a")


@dataclass
class Led:
    """A voter selector with its view of a cluster. Every change commits immediately."""

    voters: str = "a"
    learners: str = ""
    others: str = ""
    """Admitted nodes outside the Raft configuration."""
    elected: Instant = START
    now: Instant = START
    has_majority: bool = True
    is_changing: bool = False
    shuffle: Random | None = None
    done: list[ChangeVoters] = field(default_factory=list)
    leader: NodeId = LEADER
    distrusted: str = ""
    """Live voters that have lost their log."""
    fresh_join_behind: bool = False
    """Whether a new learner stays behind until the test catches it up."""

    def __post_init__(self) -> None:
        self.config = Config(voters=ids(self.voters), learners=ids(self.learners))
        self.nodes = {node: Candidate(id=node) for node in ids(self.voters + self.learners + self.others)}
        self.silent_since: dict[NodeId, Instant] = {}
        self.caught_up_since: dict[NodeId, Instant | None] = dict.fromkeys(
            ids(self.learners + self.voters), Instant(START - 10)
        )
        self.machine = VoterSelector(self.leader, self.elected)

    def set(self, node: str, **changes: Any) -> None:
        self.nodes[NodeId(node)] = replace(self.nodes[NodeId(node)], **changes)

    def join(self, nodes: str, **changes: Any) -> None:
        for node in ids(nodes):
            self.nodes[node] = Candidate(id=node, **changes)

    def remove(self, node: str) -> None:
        del self.nodes[NodeId(node)]

    def silence(self, node: str) -> None:
        self.silent_since[NodeId(node)] = Instant(self.now - ANSWERS_WITHIN)

    def observe(self, node: str) -> None:
        self.silent_since.pop(NodeId(node), None)

    def crash(self, node: str, *, is_lost: bool = True) -> None:
        self.silence(node)
        self.set(node, state="dead", is_lost=is_lost)

    def view(self) -> View:
        followed = [node for node in sorted(self.config.members) if node != self.leader]
        nodes = list(self.nodes.values())
        if self.shuffle is not None:
            self.shuffle.shuffle(nodes)
            self.shuffle.shuffle(followed)
        return View(
            config=self.config,
            is_changing=self.is_changing,
            has_majority=self.has_majority,
            nodes=tuple(nodes),
            followers={
                node: Follower(
                    silent_since=self.silent_since.get(node, self.now),
                    caught_up_since=self.caught_up_since.get(node),
                    lag=0 if self.caught_up_since.get(node) is not None else 5000,
                    is_distrusted=node in self.distrusted and node in self.config.voters,
                )
                for node in followed
            },
        )

    def look(self) -> ChangeVoters | None:
        """Return the next change without applying it."""
        wanted = self.machine.step(ViewObserved(view=self.view()), self.now)
        self.machine.check()
        return wanted[0] if wanted else None

    def commit(self, change: ChangeVoters) -> None:
        for node in change.learners - self.config.learners:
            self.caught_up_since[node] = None if self.fresh_join_behind else self.now
        self.config = Config(voters=change.voters, learners=change.learners)
        self.done.append(change)
        assert self.machine.step(ChangeCommitted(), self.now) == []
        self.machine.check()

    def go_on(self, seconds: float = 0.0) -> list[ChangeVoters]:
        """Advance time, and return the changes that were made."""
        before, end = len(self.done), self.now + seconds
        while True:
            for _ in range(10):
                change = self.look()
                if change is None:
                    break
                self.commit(change)
            else:
                pytest.fail(f"it goes on for ever: {self.done[-3:]}")
            if self.now >= end:
                return self.done[before:]
            self.now = Instant(min(end, self.now + max(POLL_INTERVAL, seconds / 200)))

    def told(self, node: str) -> str:
        self.go_on()
        return self.machine.explain().get(NodeId(node), "")


def ids(letters: str) -> frozenset[NodeId]:
    return frozenset(NodeId(letter) for letter in letters)


def kinds(changes: Iterable[ChangeVoters]) -> list[str]:
    return [change.kind for change in changes]


def in_zone(zone: str) -> tuple[tuple[str, str], ...]:
    return (("zone", zone),)


# --- number of voters -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("nodes", "voters"), [(0, 1), (1, 1), (2, 1), (3, 3), (4, 3), (6, 3), (7, 5), (8, 5), (1000, 5)]
)
def test_the_number_of_voters_follows_from_the_number_of_nodes(nodes: int, voters: int) -> None:
    assert voters_for(nodes) == voters


@pytest.mark.parametrize(
    ("others", "voters", "standbys"), [("", 1, 0), ("b", 1, 1), ("bc", 3, 0), ("bcd", 3, 1), ("bcdef", 3, 2)]
)
def test_a_cluster_that_grows_has_its_voters_and_standbys_within_seconds(
    others: str, voters: int, standbys: int
) -> None:
    led = Led(others=others)
    led.go_on(5)
    assert (len(led.config.voters), len(led.config.learners)) == (voters, standbys)


def test_three_voters_come_of_one_in_a_single_step() -> None:
    led = Led(others="bc")
    assert [(change.kind, len(change.voters)) for change in led.go_on(5)] == [("standbys", 1), ("grow", 3)]


def test_five_voters_come_of_one_by_way_of_three() -> None:
    led = Led(others="bcdefgh")
    led.go_on(10)
    assert [len(change.voters) for change in led.done if change.kind == "grow"] == [3, 5]
    assert led.config.learners == ids("fg")


def test_a_standby_votes_once_it_has_had_the_log_for_two_seconds() -> None:
    led = Led(others="bc")
    led.go_on()
    led.now = Instant(START + CAUGHT_UP_FOR - 0.1)
    assert led.look() is None
    led.now = Instant(START + CAUGHT_UP_FOR)
    assert kinds(led.go_on()) == ["grow"]


def test_one_ready_standby_does_not_make_two_voters() -> None:
    led = Led(learners="bc")
    led.caught_up_since[NodeId("c")] = None
    assert led.go_on(60) == []
    led.caught_up_since[NodeId("c")] = led.now
    assert kinds(led.go_on(3)) == ["grow"]


def test_no_voter_is_added_while_another_is_down() -> None:
    led = Led(voters="abc", learners="de", others="fg")
    led.silence("b")
    assert led.go_on(SILENT_FOR / 2) == []
    assert "while one is down: b" in led.told("d")
    led.observe("b")
    assert kinds(led.go_on()) == ["grow", "standbys"]


def test_a_node_that_left_leaves_one_voter_to_two_and_the_leader_is_it() -> None:
    led = Led(voters="abc")
    led.go_on()
    led.remove("b")
    first = led.go_on()[0]
    assert (first.kind, first.voters) == ("shrink", ids("a"))
    assert led.config.learners == ids("c")


def test_seven_nodes_less_one_have_three_voters_at_once() -> None:
    """Two voters are removed in one step, because four is not a stable number."""
    led = Led(voters="abcde", learners="fg")
    led.go_on()
    led.remove("d")
    assert len(led.go_on()[0].voters) == 3
    assert not led.config.voters & ids("d")


def test_fewer_voters_are_those_that_are_up_and_far_apart() -> None:
    led = Led(voters="abcde", learners="f")
    for node, zone in zip("abcdef", "xxxyzz", strict=True):
        led.set(node, labels=in_zone(zone))
    led.silence("e")
    assert led.go_on()[0].voters in (ids("abd"), ids("acd"))


def test_a_node_that_does_not_want_to_vote_any_more_is_counted_for_an_hour() -> None:
    """No node has left, so three voters must not become one immediately."""
    led = Led(voters="abc")
    led.go_on()
    led.set("c", wish="no")
    assert led.go_on(COUNTED_FOR - 60) == []
    assert "no standby is ready" in led.told("c")
    assert kinds(led.go_on(120)) == ["shrink", "standbys"]
    assert led.config == Config(voters=ids("a"), learners=ids("b"))


def test_a_new_leader_counts_that_hour_from_its_election() -> None:
    led = Led(voters="abc")
    led.set("c", wish="no")
    assert led.go_on(COUNTED_FOR - 60) == []
    assert kinds(led.go_on(120)) == ["shrink", "standbys"]


def test_dead_nodes_are_counted_until_they_are_removed() -> None:
    led = Led(voters="abc")
    led.crash("c")
    assert led.go_on(2 * COUNTED_FOR) == []
    led.remove("c")
    assert led.go_on()[0].kind == "shrink"


def test_an_even_number_of_voters_is_left_at_once() -> None:
    led = Led(voters="abcd")
    led.go_on()
    assert len(led.config.voters) == 3


# --- choice of voters -------------------------------------------------------------------------------------------------


def test_voters_are_of_different_zones_where_there_are_some() -> None:
    led = Led(others="bcdef")
    for node, zone in zip("abcdef", "xxxyyz", strict=True):
        led.set(node, labels=in_zone(zone))
    led.go_on(5)
    assert led.config.voters == ids("adf")


def test_a_zone_weighs_more_than_a_rack_and_a_rack_more_than_a_power_supply() -> None:
    def nodes(*places: str) -> list[Candidate]:
        return [
            Candidate(id=NodeId(f"n{n}"), labels=tuple(zip(("power", "rack", "zone"), reversed(place), strict=True)))
            for n, place in enumerate(places)
        ]

    assert crowding(nodes("x11", "y11")) == (0, 0, 0)
    assert crowding(nodes("x11", "x21")) == (1, 0, 1)
    assert crowding(nodes("x11", "x12")) > crowding(nodes("x11", "x21")) > crowding(nodes("x11", "y11"))
    assert crowding(nodes("x11", "x22", "y11", "y22")) < crowding(nodes("x11", "x22", "x33", "y11"))


def test_whoever_has_not_said_where_it_is_may_be_where_the_others_are() -> None:
    led = Led(others="bcd")
    led.set("d", labels=in_zone("y"))
    led.go_on(5)
    assert NodeId("d") in led.config.voters


def test_a_node_that_wants_to_vote_goes_before_those_that_do_not_mind() -> None:
    led = Led(others="bcdef")
    led.set("f", wish="yes")
    led.go_on(5)
    assert led.config.voters == ids("abf")


def test_to_want_a_vote_takes_none_from_anybody() -> None:
    led = Led(voters="abc", learners="de")
    led.set("e", wish="yes")
    assert led.go_on(2 * REPLACEMENT_INTERVAL) == []


@pytest.mark.parametrize(
    "changes",
    [
        {"wish": "no"},
        {"state": None},
        {"state": "suspect"},
        {"state": "dead"},
        {"state": "left"},
        {"is_lost": True},
        {"is_draining": True},
        {"conditions": ("sluggish", "disk_low")},
        {"conditions": ("tcp_impaired",)},
        {"conditions": ("impaired",)},
    ],
    ids=["no", "unseen", "suspect", "dead", "left", "lost", "draining", "two-conditions", "tcp-impaired", "impaired"],
)
def test_a_node_with_a_fault_is_not_taken_and_is_told_why(changes: dict[str, Any]) -> None:
    led = Led(others="bcd")
    led.set("b", **changes)
    led.go_on(60)
    assert NodeId("b") not in led.config.members
    pin(led.told("b"))


def test_a_node_that_is_not_needed_is_told_how_many_are() -> None:
    led = Led(voters="abc", learners="de", others="f")
    assert led.told("f") == "3 voters and 2 standbys are enough"
    pin(led.told("e"))
    assert led.told("a") == ""


def test_ties_are_broken_by_the_id() -> None:
    led = Led(others="fedcb")
    led.go_on(5)
    assert led.config == Config(voters=ids("abc"), learners=ids("de"))


# --- dead voters ------------------------------------------------------------------------------------------------------


def test_a_lost_voter_is_swapped_for_a_ready_standby_in_one_step() -> None:
    led = Led(voters="abc", learners="d")
    led.go_on(3)
    led.crash("b")
    (swap,) = led.go_on()
    assert (swap.kind, swap.voters) == ("swap", ids("acd"))
    pin(swap.why)


def test_a_voter_that_gossip_alone_calls_dead_is_none_that_is_lost() -> None:
    led = Led(voters="abc", learners="d")
    led.crash("b", is_lost=False)
    assert led.go_on(SILENT_FOR / 2) == []


def test_a_voter_that_lives_and_does_not_answer_is_swapped_after_a_minute() -> None:
    """For example, its disk has failed and its daemon runs without a Raft server."""
    led = Led(voters="abc", learners="d")
    led.silence("b")
    assert led.go_on(SILENT_FOR - ANSWERS_WITHIN - 1) == []
    assert led.go_on(2)[0].kind == "swap"
    assert led.config.voters == ids("acd")


def test_a_voter_that_answers_again_within_the_minute_stays() -> None:
    led = Led(voters="abc", learners="d")
    led.silence("b")
    led.go_on(SILENT_FOR - ANSWERS_WITHIN - 1)
    led.observe("b")
    assert led.go_on(SILENT_FOR) == []


def test_a_lost_voter_that_is_back_before_anybody_took_its_place_stays() -> None:
    led = Led(voters="abc")
    led.crash("b")
    led.go_on(10)
    led.observe("b")
    led.set("b", state="alive")
    led.join("d")
    led.go_on(20)
    assert led.config == Config(voters=ids("abc"), learners=ids("d"))


def test_a_voter_that_left_or_was_removed_is_swapped_at_once() -> None:
    led = Led(voters="abc", learners="de", others="f")
    led.go_on()
    led.set("b", state="left")
    assert (led.go_on()[0].kind, led.config.voters) == ("swap", ids("acd"))
    led.go_on(REMOVAL_INTERVAL)
    led.remove("c")
    assert (led.go_on()[0].kind, led.config.voters) == ("swap", ids("ade"))


def test_a_leader_that_was_removed_leads_until_a_standby_is_ready() -> None:
    led = Led(voters="abc", learners="d", elected=Instant(START - REPLACEMENT_INTERVAL))
    led.caught_up_since[NodeId("d")] = None
    led.join("e")
    led.set("e", wish="no")
    led.remove("a")
    assert led.go_on(10) == []
    led.caught_up_since[NodeId("d")] = led.now
    led.now = Instant(led.now + CAUGHT_UP_FOR)
    change = led.look()
    assert change is not None
    assert (change.kind, change.voters, change.learners) == ("swap", ids("bcd"), ids(""))
    pin(change.why)


def test_without_a_ready_standby_nothing_is_promoted_until_one_is() -> None:
    led = Led(voters="abc", learners="d")
    led.caught_up_since[NodeId("d")] = None
    led.crash("b")
    assert led.go_on(300) == []
    assert "no standby is ready" in led.told("b")
    pin(led.told("d"))
    led.caught_up_since[NodeId("d")] = led.now
    assert kinds(led.go_on(3)) == ["swap"]


def test_a_node_that_joins_while_a_voter_is_dead_takes_its_place_and_is_no_fourth() -> None:
    led = Led(voters="abc")
    led.crash("b")
    led.go_on(10)
    led.join("d")
    assert [len(change.voters) for change in led.go_on(5)] == [3, 3]
    assert led.config.voters == ids("acd")


def test_of_two_dead_voters_the_second_is_swapped_half_a_minute_later() -> None:
    led = Led(voters="abcde", learners="fg")
    led.crash("b")
    led.crash("c")
    assert kinds(led.go_on()) == ["swap"]
    assert led.go_on(REMOVAL_INTERVAL - 1) == []
    assert kinds(led.go_on(2)) == ["swap"]


def test_nothing_is_left_to_voters_of_whom_too_few_are_up() -> None:
    led = Led(voters="abcde", learners="fg")
    led.crash("b")
    led.crash("c")
    for node in "de":
        led.set(node, state="suspect")
    assert led.look() is None


def test_the_standby_that_is_furthest_from_the_others_takes_the_place() -> None:
    led = Led(voters="abc", learners="de")
    for node, zone in zip("abcde", "xyzxy", strict=True):
        led.set(node, labels=in_zone(zone))
    led.crash("b")
    assert led.go_on()[0].voters == ids("ace")


# --- live voters ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "changes",
    [{"is_draining": True}, {"wish": "no"}, {"conditions": ("sluggish",)}],
    ids=["draining", "no", "sluggish"],
)
def test_a_voter_that_should_be_none_is_replaced_five_minutes_after_the_election(changes: dict[str, Any]) -> None:
    led = Led(voters="abc", learners="d")
    led.set("b", **changes)
    assert led.go_on(REPLACEMENT_INTERVAL - 1) == []
    first = led.go_on(1)[0]
    assert (first.kind, first.voters) == ("replace", ids("acd"))
    pin(first.why)


def test_two_replacements_are_five_minutes_apart() -> None:
    led = Led(voters="abc", learners="de", elected=Instant(START - REPLACEMENT_INTERVAL))
    for node in "bc":
        led.set(node, is_draining=True)
    assert kinds(led.go_on()) == ["replace"]
    assert led.go_on(REPLACEMENT_INTERVAL - 1) == []
    assert kinds(led.go_on(2)) == ["replace"]
    assert led.config.voters == ids("ade")


def test_a_voter_that_is_degraded_for_a_moment_stays() -> None:
    led = Led(voters="abc", learners="d", elected=Instant(START - REPLACEMENT_INTERVAL))
    for _ in range(5):
        led.set("b", conditions=("sluggish",))
        assert led.go_on(DEGRADED_FOR - 1) == []
        led.set("b", conditions=())
        assert led.go_on(1) == []


def test_two_zones_become_three_by_one_replacement() -> None:
    led = Led(voters="abc", learners="de", elected=Instant(START - REPLACEMENT_INTERVAL))
    for node, zone in zip("abcde", "xxyxz", strict=True):
        led.set(node, labels=in_zone(zone))
    assert led.go_on()[0].voters == ids("ace")  # and the leader stays
    assert led.go_on(2 * REPLACEMENT_INTERVAL) == []


def test_a_leader_goes_last_of_those_that_should_be_replaced() -> None:
    led = Led(voters="abc", learners="de", elected=Instant(START - REPLACEMENT_INTERVAL))
    for node in "ac":
        led.set(node, is_draining=True)
    assert led.go_on()[0].voters == ids("abd")


def test_the_one_voter_of_two_nodes_hands_its_vote_to_the_standby() -> None:
    led = Led(voters="a", learners="b", elected=Instant(START - REPLACEMENT_INTERVAL))
    led.go_on(3)
    led.set("a", is_draining=True)
    change = led.look()
    assert change is not None
    assert (change.kind, change.voters, change.learners) == ("replace", ids("b"), ids(""))
    pin(change.why)


def test_no_living_voter_is_replaced_while_another_is_down() -> None:
    led = Led(voters="abc", learners="d", elected=Instant(START - REPLACEMENT_INTERVAL))
    led.set("b", is_draining=True)
    led.silence("c")
    assert led.go_on(SILENT_FOR / 2) == []


# --- standbys ---------------------------------------------------------------------------------------------------------


def test_a_standby_that_is_still_catching_up_is_left_to_it_for_ten_minutes() -> None:
    led = Led(voters="abc", others="de", fresh_join_behind=True)
    led.go_on()
    led.join("f", labels=in_zone("y"))
    assert led.go_on(BEHIND_FOR - 10) == []
    led.caught_up_since[NodeId("e")] = led.now
    assert led.go_on(30)[0].learners == ids("ef")


def test_a_dead_standby_gives_way_to_another_and_keeps_its_place_where_there_is_none() -> None:
    led = Led(voters="abc", learners="de")
    led.crash("d")
    assert led.go_on(120) == []
    led.join("f")
    assert led.go_on()[0].learners == ids("ef")


def test_a_member_that_was_given_up_is_taken_again_after_all_others_or_ten_minutes_later() -> None:
    led = Led(voters="abc", learners="d")
    led.silence("b")
    led.go_on(SILENT_FOR)
    assert led.config == Config(voters=ids("acd"), learners=ids("b"))  # the only candidate
    led.join("fgh")
    led.set("h", wish="no")
    assert led.go_on()[0].learners == ids("fg")
    led.remove("g")
    led.set("f", is_draining=True)
    led.set("h", wish="auto")
    assert led.go_on(AVOIDED_FOR)[0].learners == ids("fh")
    assert led.config.learners == ids("bh")


def test_a_standby_that_left_or_is_not_to_vote_is_none_any_more() -> None:
    led = Led(voters="abc", learners="de")
    led.remove("d")
    led.set("e", wish="no")
    (change,) = led.go_on()
    assert (change.kind, change.learners) == ("standbys", ids(""))
    pin(change.why)


def test_a_better_standby_takes_the_place_of_one_at_a_time_and_only_when_all_is_well() -> None:
    led = Led(voters="abc", learners="de", fresh_join_behind=True)
    led.set("c", wish="no")  # seven eligible nodes would mean more voters
    led.go_on(3)
    led.join("f", labels=in_zone("y"))
    led.join("g", labels=in_zone("z"))
    led.silence("b")
    assert led.go_on(10) == []
    led.observe("b")
    assert led.go_on(60)[0].learners == ids("df")
    assert len(led.done) == 1
    led.caught_up_since[NodeId("f")] = led.now
    assert led.go_on(3)[0].learners == ids("fg")


def test_standbys_are_found_while_a_voter_is_down() -> None:
    led = Led(voters="abc", others="d")
    led.silence("b")
    assert led.go_on()[0].learners == ids("d")


# --- timing -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("what", ["has_majority", "is_changing"])
def test_a_leader_without_a_majority_or_amid_a_change_does_nothing(what: str) -> None:
    led = Led(others="bc")
    setattr(led, what, not getattr(led, what))
    assert led.go_on(10) == []
    setattr(led, what, not getattr(led, what))
    assert kinds(led.go_on(5)) == ["standbys", "grow"]


def test_one_change_is_asked_for_at_a_time() -> None:
    led = Led(others="bc")
    assert led.look() is not None
    led.now = Instant(led.now + 100)
    assert led.look() is None


def test_what_was_declined_is_asked_for_again_a_second_later() -> None:
    led = Led(others="bc")
    wanted = led.look()
    assert wanted is not None
    led.machine.step(ChangeDeclined(), led.now)
    assert led.look() is None
    led.now = Instant(led.now + RETRY_DELAY)
    assert led.look() == wanted


def test_a_declined_swap_does_not_count_as_one() -> None:
    led = Led(voters="abc", learners="d")
    led.go_on(3)
    led.crash("b")
    assert led.look() is not None
    led.machine.step(ChangeDeclined(), led.now)
    assert kinds(led.go_on(2)) == ["swap"]


def test_it_wants_to_look_at_once_and_then_once_a_second_and_after_a_change() -> None:
    led = Led(others="bc")
    assert led.machine.deadline == START
    change = led.look()
    assert led.machine.deadline == START + POLL_INTERVAL
    assert change is not None
    led.commit(change)
    assert led.machine.deadline == START


def test_a_voter_that_has_lost_its_log_is_given_it_again_where_nobody_else_could_vote() -> None:
    """It cannot honour its earlier acknowledgements, so it is demoted first."""
    led = Led(voters="abc", distrusted="c")
    led.silence("c")
    change = led.look()
    assert change is not None
    assert (change.kind, change.voters, change.learners) == ("shrink", ids("a"), ids("bc"))
    pin(change.why)
    led.commit(change)
    led.observe("c")
    led.distrusted = ""
    assert kinds(led.go_on(REMOVAL_INTERVAL + CAUGHT_UP_FOR + 1)) == ["grow"]
    assert led.config == Config(voters=ids("abc"))


def test_a_voter_that_has_lost_its_log_gives_its_vote_to_a_standby_at_once() -> None:
    led = Led(voters="abc", learners="d", distrusted="c")
    led.silence("c")
    assert [(change.kind, change.voters) for change in led.go_on()][:1] == [("swap", ids("abd"))]


def test_a_voter_that_has_lost_its_log_is_given_it_again_also_where_all_standbys_are_dead() -> None:
    led = Led(voters="abcde", learners="fg", distrusted="c")
    for node in "efg":
        led.crash(node, is_lost=False)
    changes = led.go_on(3.0)
    assert [(change.kind, change.voters) for change in changes][:1] == [("shrink", ids("abd"))]
    assert ids("c") <= led.config.learners


def test_a_leader_that_has_given_its_vote_away_goes_on_until_another_leads() -> None:
    """Its own log briefly lists it as a standby, although it follows no leader."""
    led = Led(voters="b", learners="ac")
    led.is_changing = True
    assert led.look() is None
    assert "a" in led.machine.explain()
    led.is_changing = False
    led.look()


def test_who_leaves_one_after_the_other_is_not_waited_for() -> None:
    """Leaving voters respond until they are replaced, so the removal interval does not apply."""
    led = Led(voters="abc", learners="de", others="fgh")
    for node in "bc":
        led.set(node, state="left")
        change = led.look()
        assert change is not None
        led.commit(change)
        assert NodeId(node) not in led.config.voters


def test_who_leaves_gives_up_its_vote_also_where_those_that_could_have_it_are_dead() -> None:
    """Otherwise `gpulayer leave` would wait for a dead node to return or be removed."""
    led = Led(voters="abc", others="d")
    led.crash("d")
    led.set("c", state="left")
    change = led.look()
    assert change is not None
    assert (change.kind, change.voters, change.learners) == ("shrink", ids("a"), ids("b"))
    led.commit(change)
    led.remove("c")
    led.observe("d")
    led.set("d", state="alive", is_lost=False)
    assert kinds(led.go_on(REMOVAL_INTERVAL + CAUGHT_UP_FOR + 1)) == ["standbys", "grow"]
    assert led.config == Config(voters=ids("abd"))


def test_three_of_five_may_leave_at_once() -> None:
    led = Led(voters="abcde", others="f")
    led.crash("f")
    for node in "cde":
        led.set(node, state="left")
    led.go_on()
    assert led.config == Config(voters=ids("a"), learners=ids("b"))


def test_the_last_one_keeps_its_vote_also_while_it_leaves() -> None:
    led = Led(voters="a", others="d")
    led.crash("d")
    led.set("a", state="left")
    assert led.go_on(REMOVAL_INTERVAL) == []


@pytest.mark.parametrize(("seconds", "kind"), [(2.0, "swap"), (10.0, "shrink")])
def test_who_leaves_waits_a_moment_for_a_standby_that_is_busy(seconds: float, kind: str) -> None:
    """One missed response must not reduce three voters to one."""
    led = Led(voters="abc", learners="d")
    led.silence("d")
    led.set("c", state="left")
    led.go_on(seconds)
    led.observe("d")
    led.go_on()
    assert led.done[0].kind == kind


def test_who_leaves_waits_for_a_standby_that_is_about_to_be_ready() -> None:
    led = Led(voters="abc", learners="d")
    led.caught_up_since[NodeId("d")] = None
    led.set("c", state="left")
    assert led.look() is None
    led.caught_up_since[NodeId("d")] = START
    assert kinds(led.go_on(CAUGHT_UP_FOR + 1)) == ["swap"]


# --- properties -------------------------------------------------------------------------------------------------------

ZONES = ("", "x", "y", "z")
ACTS = ("join", "crash", "silence", "return", "remove", "leave", "behind", "drain", "wish", "degrade", "move", "wait")


class Life:
    """A cluster with random events. It rejects the changes that Raft would reject."""

    def __init__(self, random: Random) -> None:
        self.random = random
        self.led = Led(others="", shuffle=Random(random.random()))
        self.twin = VoterSelector(NodeId("a"), START)
        """Gets the same input in another order."""
        self.joined = 0
        self.removed_at, self.replaced_at = float("-inf"), START

    def act(self, act: str) -> None:
        led, random = self.led, self.random
        if act == "wait":
            self.live(random.choice((1.0, 10.0, 40.0, 120.0, 400.0)))
            return
        if act == "join":
            if len(led.nodes) < 12:
                self.joined += 1
                labels = (("rack", random.choice("12")), ("zone", random.choice(ZONES)))
                led.join(chr(ord("a") + self.joined), labels=labels)
            return
        others = sorted(led.nodes.keys() - {led.leader})
        if not others:
            return
        node = random.choice(others)
        match act:
            case "crash":
                led.crash(node, is_lost=random.random() < 0.7)
            case "silence":
                led.silence(node)
            case "return":
                self.well(node)
            case "remove":
                led.remove(node)
            case "leave":
                led.silence(node)
                led.set(node, state="left")
            case "behind":
                led.caught_up_since[node] = None
            case "drain":
                led.set(node, is_draining=not led.nodes[node].is_draining)
            case "wish":
                led.set(node, wish=random.choice(("yes", "no", "auto")))
            case "degrade":
                led.set(node, conditions=random.choice(((), ("sluggish",), ("disk_low",))))
            case "move":
                led.set(node, labels=in_zone(random.choice(ZONES)))

    def well(self, node: NodeId) -> None:
        led = self.led
        led.observe(node)
        if led.nodes[node].state != "left":
            led.set(node, state="alive", is_lost=False)
        if led.caught_up_since.get(node) is None:
            led.caught_up_since[node] = led.now

    def has_majority(self) -> bool:
        return self.led.config.has_majority([n for n in self.led.config.voters if n not in self.led.silent_since])

    def is_up(self, node: NodeId) -> bool:
        seen = self.led.nodes.get(node)
        return node == self.led.leader or (
            seen is not None and seen.state == "alive" and node not in self.led.silent_since
        )

    def live(self, seconds: float, step: float = 5.0) -> int:
        """Advance time, and return the number of changes."""
        led, before, end = self.led, len(self.led.done), self.led.now + seconds
        while led.now < end:
            led.has_majority = self.has_majority()
            change = led.look()
            again = self.twin.step(ViewObserved(view=led.view()), led.now)
            assert again == ([] if change is None else [change]), "the order of what it is told made a difference"
            if change is not None:
                self.judge(change)
                led.commit(change)
                self.twin.step(ChangeCommitted(), led.now)
                if led.leader not in led.config.voters:
                    self.elect()
            else:
                led.now = Instant(min(end, led.now + step))
        return len(led.done) - before

    def elect(self) -> None:
        """Elect a successor after the leader has removed itself."""
        led = self.led
        led.leader = min(node for node in led.config.voters if self.is_up(node))
        led.machine, self.twin = VoterSelector(led.leader, led.now), VoterSelector(led.leader, led.now)
        self.removed_at, self.replaced_at = float("-inf"), led.now
        led.caught_up_since |= {node: led.now for node, at in led.caught_up_since.items() if at is not None}

    def judge(self, change: ChangeVoters) -> None:
        led, old, new = self.led, self.led.config.voters, change.voters
        assert led.has_majority
        assert (new, change.learners) != (old, led.config.learners)
        assert change.why
        assert len(new) % 2, "an even number of voters to rest on"
        assert len(change.learners) <= STANDBYS_MAX
        if change.kind == "standbys":
            assert new == old
            return
        assert 2 * sum(self.is_up(node) for node in new) > len(new), "its own act left it without a majority"
        assert new - old <= led.config.learners
        for node in new - old:
            assert self.is_up(node) and led.caught_up_since[node] is not None  # noqa: PT018
        down = [node for node in old if not self.is_up(node)]
        if new - old and down:
            assert len(new) == len(old) and len(old & set(down) - new) == 1, "a voter more while one is down"  # noqa: PT018
        if old - new:
            leaves = [
                n for n in old if (n not in led.nodes or led.nodes[n].state == "left") and n not in led.silent_since
            ]
            assert leaves or led.now - self.removed_at >= REMOVAL_INTERVAL
            self.removed_at = led.now
        if change.kind == "replace":
            assert led.now - self.replaced_at >= REPLACEMENT_INTERVAL
            self.replaced_at = led.now
        if change.kind != "shrink":
            assert len(old - new) <= 1
        else:
            assert len(old) - len(new) == len(old - new)


@pytest.mark.full
@settings(max_examples=30, deadline=None)
@given(st.lists(st.sampled_from(ACTS), max_size=40), st.randoms(use_true_random=False))
def test_whatever_happens_it_takes_no_majority_away_and_comes_to_rest_as_it_should(
    acts: list[str], random: Random
) -> None:
    life = Life(random)
    life.live(5)
    for act in ["join"] * random.randint(0, 9) + acts:
        life.act(act)
        life.live(random.choice((0.0, 1.0, 3.0)), step=1.0)
    led = life.led
    for node in sorted(led.nodes):
        life.well(node)
        led.set(node, is_draining=False, conditions=())
    if not led.config.has_majority([node for node in led.config.voters if node in led.nodes]):
        return  # most voters were removed before they could be replaced, which an operator must repair
    if not life.has_majority():
        return  # the same, with voters that were removed while down
    changes = life.live(2 * COUNTED_FOR, step=60.0)
    assert changes <= 40
    assert life.twin.explain() == led.machine.explain()
    able = [node for node in led.nodes.values() if node.wish != "no" and node.state != "left"]
    assert len(led.config.voters) == voters_for(len(able))
    assert led.config.voters <= {node.id for node in able}
    assert len(led.config.learners) == min(STANDBYS_MAX, len(able) - len(led.config.voters))
    assert life.live(COUNTED_FOR, step=60.0) == 0, "it does not come to rest"

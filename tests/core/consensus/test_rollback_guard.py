"""The rollback guard distrusts exactly the disks that hold less than they acknowledged."""

from typing import Any

from gpulayer.core.consensus.messages import Appended, VoteAnswered
from gpulayer.core.consensus.rollback_guard import DiskHeld, HighWaterMarks
from gpulayer.model.ids import NodeId
from tests.wording import pin

B = NodeId("b")
OWN = DiskHeld(epoch=1, generation=1, term=3, last_index=10)


def disk(**changes: Any) -> DiskHeld:
    return DiskHeld(**({"epoch": 2, "generation": 1, "term": 3, "last_index": 10} | changes))


def acked(index: int, term: int = 3) -> Appended:
    return Appended(term=term, session=1, round=1, match=index, durable=index)


def marked() -> HighWaterMarks:
    """Return the marks for a voter that has acknowledged entry 10 of term 3."""
    marks = HighWaterMarks()
    assert not marks.objection(B, disk(epoch=1, term=1, last_index=0), own=OWN, is_elector=True)
    marks.observe(B, 1, acked(10))
    return marks


def test_a_voter_that_comes_back_with_all_that_it_has_promised_is_heard() -> None:
    assert not marked().objection(B, disk(), own=OWN, is_elector=True)


def test_one_whose_disk_was_set_back_is_not() -> None:
    pin(marked().objection(B, disk(last_index=9), own=OWN, is_elector=True))
    pin(marked().objection(B, disk(term=2, last_index=50), own=OWN, is_elector=True))
    pin(marked().objection(B, disk(epoch=0), own=OWN, is_elector=True))
    pin(marked().objection(B, disk(term=0, last_index=0, is_lost=True), own=OWN, is_elector=True))


def test_a_vote_is_a_promise_too() -> None:
    marks = marked()
    marks.observe(B, 1, VoteAnswered(term=7, granted=True))
    pin(marks.objection(B, disk(term=3), own=OWN, is_elector=True))


def test_entries_that_a_later_leader_has_replaced_were_promised_to_nobody_any_more() -> None:
    assert not marked().objection(B, disk(term=4, last_index=6), own=OWN, is_elector=True)


def test_a_new_link_of_the_same_run_is_no_new_start() -> None:
    marks = marked()
    assert not marks.objection(B, disk(epoch=1, term=1, last_index=0), own=OWN, is_elector=True)


def test_whoever_gave_up_its_vote_begins_anew() -> None:
    marks = marked()
    empty = disk(term=0, last_index=0)
    assert marks.objection(B, empty, own=OWN, is_elector=True)
    assert not marks.objection(B, empty, own=OWN, is_elector=False)
    marks.keep(())
    assert not marks.objection(B, empty, own=OWN, is_elector=True)


def test_what_is_known_outlives_a_restart_of_whoever_knows_it() -> None:
    pin(HighWaterMarks(marked().known).objection(B, disk(last_index=9), own=OWN, is_elector=True))


def test_a_log_of_before_a_recovery_has_no_say_and_is_given_up_by_whoever_has_it() -> None:
    marks, newer = marked(), disk(generation=7, term=1, last_index=2)
    assert newer.generation > OWN.generation
    assert OWN.is_outdated_by(newer)
    pin(marks.objection(B, newer, own=OWN, is_elector=True))
    pin(marks.objection(B, disk(), own=newer, is_elector=True))
    no_log = disk(generation=0, term=0, last_index=0)
    assert not no_log.is_outdated_by(newer)
    assert not marks.objection(B, no_log, own=newer, is_elector=False)

"""Negative controls: remove one rule from Raft, and check that a test catches it."""

import pytest
from msgspec.structs import replace

from gpulayer.core.consensus.configuration import Config
from gpulayer.core.consensus.durable import Durable
from gpulayer.core.consensus.election import KnownLeader
from gpulayer.core.consensus.leadership import LeaderState
from gpulayer.core.consensus.messages import Appended
from gpulayer.model.ids import NodeId
from gpulayer.model.units import Instant
from tests.core.consensus import test_faults as stories
from tests.core.consensus.world import life


def test_what_is_promised_before_it_is_on_the_disk_is_found_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Durable, "is_idle", True)
    with pytest.raises(AssertionError):
        life(1, 10.0)


def test_without_sessions_an_answer_of_an_earlier_one_counts(monkeypatch: pytest.MonkeyPatch) -> None:
    right = LeaderState.acknowledged

    def wrong(self: LeaderState, source: NodeId, answer: Appended, now: Instant) -> None:
        progress = self.progress.get(source)
        right(self, source, replace(answer, session=progress.session) if progress else answer, now)

    monkeypatch.setattr(LeaderState, "acknowledged", wrong)
    with pytest.raises(AssertionError):
        stories.test_answers_of_an_earlier_session_move_nothing()


def test_a_leader_that_counts_learners_does_not_step_down(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Config, "_sides", property(lambda self: (self.voters | self.learners,)))
    with pytest.raises(AssertionError):
        stories.test_a_leader_cut_from_the_other_voters_steps_down_whatever_learners_answer()


def test_without_faith_in_a_leader_that_is_heard_a_node_that_comes_back_disturbs_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(KnownLeader, "holds", lambda *_: False)
    with pytest.raises(AssertionError):
        stories.test_one_follower_whose_own_way_to_the_leader_is_broken_disturbs_nobody()

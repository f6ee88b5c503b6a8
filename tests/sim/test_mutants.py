"""Negative controls: remove one rule from the protocol, and check that a scenario catches it.

A scenario that passes without the rule that it covers proves nothing.
"""

import pytest
from msgspec.structs import replace

from gpulayer.core.consensus.configuration import Config
from gpulayer.core.consensus.durable import Durable
from gpulayer.core.gossip.core import Gossip
from gpulayer.core.gossip.merge import RumourMerger
from gpulayer.core.gossip.suspicion import Suspicions
from gpulayer.core.leader.nodes.node_loss import LossDetector
from gpulayer.core.membership.access_control import AccessControl
from gpulayer.core.orders.subscriber import OrderSubscriber
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.units import NEVER, Instant
from gpulayer.wire.peer.replay import ReplayWindow
from tests.sim import test_scenarios as stories
from tests.sim import test_workloads as working_stories
from tests.sim.consensus_run import life


def test_without_vouching_a_node_that_is_heard_and_hears_nobody_is_buried(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Suspicions, "vouch", lambda *_, **__: False)
    with pytest.raises(AssertionError, match="dead"):
        stories.test_a_node_that_is_heard_and_hears_nobody_is_doubted_and_not_buried()


def test_without_the_late_wake_rule_a_machine_that_stood_still_accuses_others(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Gossip, "_notice_late_wake", lambda *_: None)
    with pytest.raises(AssertionError, match="suspect"):
        stories.test_a_machine_that_stood_still_accuses_nobody_when_it_goes_on()


def test_with_stale_incarnations_applied_an_old_word_of_death_is_believed(monkeypatch: pytest.MonkeyPatch) -> None:
    right = RumourMerger.receive_accusation

    def wrong(self: RumourMerger, word, *rest) -> None:  # type: ignore[no-untyped-def]
        member = self._members.get(word.node)
        held = 0 if member is None else member.incarnation
        right(self, replace(word, incarnation=max(word.incarnation, held)), *rest)

    monkeypatch.setattr(RumourMerger, "receive_accusation", wrong)
    with pytest.raises(AssertionError, match="dead"):
        stories.test_a_word_of_death_about_a_lower_incarnation_is_not_believed()


@pytest.mark.full
def test_without_the_replay_window_a_capture_is_taken_again(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ReplayWindow, "is_fresh", lambda *_: True)
    with pytest.raises(AssertionError, match="a replayed or damaged packet changes nothing"):
        stories.test_a_replayed_capture_changes_nothing()


def test_a_node_that_admits_a_removed_node_is_found_out(monkeypatch: pytest.MonkeyPatch) -> None:
    """The mutant takes every certificate that is not in the registry for a joining node's."""
    monkeypatch.setattr(AccessControl, "_predates_registry", lambda *_: False)
    with pytest.raises(AssertionError, match="a removed node"):
        stories.test_a_removed_node_is_refused_even_by_nodes_that_never_saw_its_removal()


@pytest.mark.full
def test_hosts_that_promise_before_their_disks_have_it_are_found_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Durable, "is_idle", True)
    with pytest.raises(AssertionError, match="not on the disk"):
        life(4)


def test_hosts_that_count_those_who_do_not_vote_are_found_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Config, "_sides", property(lambda self: (self.voters | self.learners,)))
    with pytest.raises(AssertionError, match="is committed, and on the disks of"):
        life(4)


def test_a_node_that_follows_older_orders_is_found_out(monkeypatch: pytest.MonkeyPatch) -> None:
    right = OrderSubscriber._answered

    def wrong(self: OrderSubscriber, answer, now):  # type: ignore[no-untyped-def]
        if answer.stamp < self.stamp:
            self._heard = self._durable = replace(self._durable, stamp=answer.stamp)
        return right(self, answer, now)

    monkeypatch.setattr(OrderSubscriber, "_answered", wrong)
    with pytest.raises(AssertionError, match="after those of"):
        working_stories.test_a_node_follows_nobody_who_knows_less_than_it_has_heard()


def test_a_leader_that_gives_up_hosts_without_evidence_is_found_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(LossDetector, "_lost_without_lease", lambda *_: Instant(-NEVER))
    with pytest.raises(AssertionError, match="and its host answers"):
        working_stories.test_what_runs_without_its_daemon_stays_for_a_minute()


def test_a_leader_without_a_brake_is_found_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(LossDetector, "_may_from", lambda _: Instant(-NEVER))
    with pytest.raises(AssertionError, match="silent nodes are given up within 60 s"):
        working_stories.test_of_a_rack_that_goes_silent_nothing_moves_for_a_minute_and_then_one_host_at_a_time()


def test_a_batch_that_is_begun_again_beside_itself_is_found_out(monkeypatch: pytest.MonkeyPatch) -> None:
    """The replica's node is drained, but the replica is still running there."""
    monkeypatch.setattr(JobSpec, "is_at_most_once", False)
    with pytest.raises(AssertionError, match="which nobody had given up"):
        working_stories.test_a_batch_that_is_drained_runs_elsewhere_when_nothing_of_it_is_left()

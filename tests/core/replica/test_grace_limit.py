"""A forced cancel or a drain's deadline shortens a stop, whatever the job's own grace period."""

import pytest
from msgspec.structs import replace

from gpulayer.core.cluster.commands import SetTeam
from gpulayer.core.replica import lifecycle
from gpulayer.core.replica.messages import FoundAttempt, HostStopping, LimitSave, StopRun, Withdrawn
from gpulayer.model.reasons.reason import Reason
from gpulayer.shim.pre_stop import URGENT_REASONS
from tests.core.cluster.states import batch
from tests.core.placement.shared_cluster import Shared
from tests.core.replica.story import CANCELLED, Story, found_run, order, service

DAY = 86400.0


def stops(story):
    return [(each.signal, each.grace_seconds) for each in story.asked(StopRun)]


def running(**options):
    story = Story(service(**{"stop_grace_seconds": DAY} | options))
    story.ready()
    return story


def test_a_stop_publishes_when_it_kills():
    story = running()
    story.observe(Withdrawn(reason=CANCELLED))
    assert story.status.kill_at_utc == story.utc + DAY


def test_a_limit_shortens_a_stop_in_progress_once():
    story = running()
    story.observe(Withdrawn(reason=CANCELLED))
    story.observe(Withdrawn(reason=CANCELLED, grace_seconds_max=10.0))
    assert (stops(story), story.status.kill_at_utc) == ([], story.utc + 10)
    story.wait(1)
    assert story.observe(Withdrawn(reason=CANCELLED, grace_seconds_max=10.0)) == []
    story.observe(Withdrawn(reason=CANCELLED, grace_seconds_max=0.0))
    assert stops(story) == [("KILL", 0.0)]


def test_a_stop_within_the_limit_is_left_alone():
    story = running(stop_grace_seconds=10.0)
    story.observe(Withdrawn(reason=CANCELLED, grace_seconds_max=10.0))
    assert stops(story) == [("TERM", 10.0)]


def test_a_pre_stop_command_runs_until_the_limit():
    story = running(stop_grace_seconds=1.0, pre_stop="sleep 1d", pre_stop_timeout_seconds=DAY)
    story.observe(Withdrawn(reason=CANCELLED, grace_seconds_max=10.0))
    assert [each.why for each in story.asked(StopRun)] == ["cancelled"]
    story.wait(10)
    (kill,) = story.asked(StopRun)
    assert (kill.signal, kill.why in URGENT_REASONS) == ("KILL", True)


@pytest.mark.parametrize("drain_seconds", [0.0, 300.0])
def test_a_limit_does_not_wait_for_requests(drain_seconds):
    story, replaced = running(), Reason(code="replaced")
    story.observe(Withdrawn(reason=replaced, drain_seconds=drain_seconds))
    assert stops(story) == []
    story.observe(Withdrawn(reason=replaced, grace_seconds_max=0.0))
    assert stops(story)[-1] == ("KILL", 0.0)


def test_a_limit_reaches_a_run_that_was_still_being_started():
    story = Story(service(stop_grace_seconds=DAY))
    assert story.observe(Withdrawn(reason=CANCELLED, grace_seconds_max=0.0)) == []
    story.start()
    assert stops(story)[-1] == ("KILL", 0.0)


@pytest.mark.parametrize("outcome_known", [False, True])
def test_a_limit_reaches_a_run_that_the_previous_daemon_began_to_stop(outcome_known):
    ordered = order(service(stop_grace_seconds=DAY), withdrawn=CANCELLED, outcome_known=outcome_known)
    ordered = replace(ordered, assignment=replace(ordered.assignment, grace_seconds_max=0.0))
    last = found_run(stopping="cancelled", kill_in_seconds=DAY)
    found = FoundAttempt(attempt=ordered.assignment.id, shim_alive=True, first_started_seconds_ago=100.0, last=last)
    _, effects = lifecycle.adopt(ordered, found, 1000.0, advertise="10.0.0.5")
    assert [each.signal for each in effects if isinstance(each, StopRun)] == ["KILL"]


@pytest.mark.parametrize("is_stopping", [False, True])
def test_a_shutdown_does_not_limit_a_save(is_stopping):
    story = running(stop_grace_seconds=10.0)
    story.life = replace(story.life, order=replace(story.life.order, save_seconds_max=900.0))
    if is_stopping:
        story.observe(Withdrawn(reason=CANCELLED))
    story.observe(HostStopping())
    assert story.asked(LimitSave) == []
    assert story.observe(HostStopping()) == []


def test_a_guest_that_ignores_the_stop_signal_is_killed_at_its_limit():
    cluster = Shared(1)
    cluster.do(SetTeam(name="vision", members=("ann",), nodes=("n1",)))
    cluster.start("bob", batch("guest", gpus=1, preemptible=True, stop_grace_seconds=DAY))
    cluster.start("ann", batch("train", gpus=1))
    (guest,) = cluster.of("bob")
    story = running()
    story.observe(Withdrawn(reason=guest.withdrawn, grace_seconds_max=guest.grace_seconds_max))
    assert [signal for signal, _ in stops(story)] == ["TERM"]
    story.wait(899)
    assert stops(story) == []
    story.wait(1)
    assert stops(story) == [("KILL", 0.0)]

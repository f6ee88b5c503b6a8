"""Test when a withdrawn run gets its stop signal."""

import pytest
from msgspec.structs import replace

from gpulayer.core.replica.drain import SETTLE_SECONDS, timeout_of
from gpulayer.core.replica.messages import (
    Announce,
    ConnectionsCounted,
    ListenerMissing,
    StopRun,
    Unlisted,
    WatchConnections,
    Withdrawn,
)
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.serving.gateway import DRAIN_SECONDS
from tests.core.replica.story import CANCELLED, Story, found_run, order, service
from tests.wording import pin

MOVED = Reason(code="moved", text="stopped to make room")
WITHDRAWN = Withdrawn(reason=MOVED, drain_seconds=60.0)


def draining(connections: int) -> Story:
    story = Story(service(expose=True))
    story.ready()
    story.observe(WITHDRAWN, ConnectionsCounted(run=1, count=connections))
    return story


def stops(story: Story) -> list[str]:
    return [effect.why for effect in story.all if isinstance(effect, StopRun)]


@pytest.mark.parametrize(
    ("options", "code", "seconds"),
    [
        ({"expose": True}, "replaced", DRAIN_SECONDS),
        ({"expose_port": 9000}, "scaled_down", DRAIN_SECONDS),
        ({"drain_timeout_seconds": 7.0}, "moved", 7.0),
        ({"expose": True, "drain_timeout_seconds": 0.0}, "replaced", 0.0),
        ({}, "replaced", 0.0),
        ({"expose": True}, "cancelled", 0.0),
        ({"expose": True}, "node_drained", 0.0),
    ],
)
def test_only_a_planned_withdrawal_drains(options: dict[str, object], code: str, seconds: float) -> None:
    assert timeout_of(order(service(**options), withdrawn=Reason(code=code))) == seconds


def test_a_replica_on_a_failed_gpu_does_not_drain() -> None:
    moved = order(service(expose=True), withdrawn=MOVED)
    assert (
        timeout_of(replace(moved, assignment=replace(moved.assignment, device_fault=Reason(code="device_lost")))) == 0
    )


def test_the_only_replica_is_unlisted_at_once_and_stopped_when_its_connections_have_closed() -> None:
    story = draining(2)
    story.wait(50.0)
    story.observe(WITHDRAWN)
    assert (story.status.state, story.status.endpoint, stops(story)) == ("stopping", None, [])
    assert story.status.reason.code == "draining"
    pin(story.status.reason.text)
    story.observe(ConnectionsCounted(run=1, count=0))
    assert stops(story) == ["moved"]


def test_an_idle_replica_waits_until_clients_know() -> None:
    story = draining(0)
    story.wait(SETTLE_SECONDS - 0.1)
    assert stops(story) == []
    story.wait(0.2)
    assert stops(story) == ["moved"]


@pytest.mark.parametrize("overtakes", [False, True])
@pytest.mark.parametrize(("code", "stopped"), [("yielded", ["yielded"]), ("moved", [])])
def test_only_a_yield_stops_as_soon_as_the_gateways_have_confirmed(code, stopped, overtakes):
    story = Story(service(expose=True))
    story.ready()
    events = [Withdrawn(reason=Reason(code=code), drain_seconds=60.0), Unlisted()]
    story.observe(*(events[::-1] if overtakes else events), ConnectionsCounted(run=1, count=1))
    assert stops(story) == []
    story.observe(ConnectionsCounted(run=1, count=0))
    assert stops(story) == stopped


def test_the_timeout_ends_a_drain_with_an_event() -> None:
    story = draining(1)
    story.wait(60.0)
    assert stops(story) == ["moved"]
    assert "replica.drain_timed_out" in [effect.kind for effect in story.all if isinstance(effect, Announce)]


@pytest.mark.parametrize(
    "again", [Withdrawn(reason=CANCELLED), Withdrawn(reason=MOVED), Withdrawn(reason=MOVED, drain_seconds=5.0)]
)
def test_a_cancel_or_a_shorter_timeout_ends_a_drain(again: Withdrawn) -> None:
    story = draining(1)
    story.wait(10.0)
    story.observe(again)
    assert stops(story) == [again.reason.code]


def test_an_unready_run_drains_and_a_loading_one_does_not() -> None:
    unready, loading = Story(service(expose=True)), Story(service(expose=True))
    unready.ready()
    unready.observe(ListenerMissing(run=1, reason=Reason(code="too_busy")), WITHDRAWN)
    loading.start()
    loading.observe(WITHDRAWN)
    assert (stops(unready), stops(loading)) == ([], ["moved"])


@pytest.mark.parametrize("is_scaled_down", [False, True])
def test_the_next_daemon_resumes_a_drain_with_the_rest_of_its_timeout(is_scaled_down: bool) -> None:
    found = found_run(draining_seconds=DRAIN_SECONDS - 20.0)
    story = Story(service(expose=True), found=found, withdrawn=MOVED, outcome_known=is_scaled_down)
    assert story.asked(WatchConnections)
    story.wait(19.0)
    assert stops(story) == []
    story.wait(1.0)
    assert stops(story) == ["moved"]

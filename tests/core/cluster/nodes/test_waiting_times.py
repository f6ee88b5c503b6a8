"""How long a job waits for a node that does not answer, and when a retry could meet the unreachable attempt."""

import pytest

from gpulayer.core.cluster.jobs.shared_directory import may_meet_a_retry
from gpulayer.core.cluster.nodes import shutdowns
from gpulayer.core.cluster.nodes.outages import LOST_AFTER_SECONDS, WAIT_SECONDS, shared_directory_seconds
from gpulayer.model.nodes.node import Shutdown
from gpulayer.model.reasons.reason import Reason
from tests.core.cluster.states import batch, failed, service
from tests.core.sketch import job, node, state

SHARED = {"workdir": "/home/ann"}


@pytest.mark.parametrize(
    ("options", "seconds"),
    [
        ({}, WAIT_SECONDS),
        ({"lost_after_seconds": 7}, 7),
        ({"lost_after_silent_seconds": LOST_AFTER_SECONDS}, LOST_AFTER_SECONDS),
        ({"lost_after_silent_seconds": 7}, WAIT_SECONDS),
        ({"timeout_seconds": 600}, 600 + 10 + 90),
        ({"timeout_seconds": WAIT_SECONDS}, WAIT_SECONDS),
    ],
)
def test_a_shared_directory_is_left_alone_until_the_attempt_must_have_ended(options, seconds):
    saving = job(batch(stop_grace_seconds=10, **options), save_seconds_max=100.0)
    assert shared_directory_seconds(saving) == seconds


@pytest.mark.parametrize(
    ("train", "host", "may_meet"),
    [
        (job(batch(**SHARED), "a"), node("a"), True),
        (job(batch(), "a"), node("a"), False),
        (job(service(**SHARED), "a"), node("a"), False),
        (job(batch(**SHARED), "a", replica={"outcome": failed()}), node("a"), False),
        (job(batch(**SHARED), "a", instance={"withdrawn": Reason(code="retrying")}), node("a"), False),
        (job(batch(**SHARED), "a"), node("a", shutdown=Shutdown(at_utc=1.0)), False),
        (job(batch(**SHARED, stop_after_seconds=10), "a"), node("a"), False),
    ],
    ids=["running", "in a sandbox", "a service", "ended", "reported", "shut down", "stops itself"],
)
def test_only_an_attempt_that_may_still_run_can_meet_its_retry(train, host, may_meet):
    replica = train.replica(0)
    assert may_meet_a_retry(state(host, train), train, replica, replica.assignment) == may_meet


@pytest.mark.parametrize(("may_be_unrecorded", "seconds"), [(True, shutdowns.WAIT_SECONDS), (False, 0)])
def test_a_service_waits_for_a_host_whose_shutdown_the_log_could_not_record(may_be_unrecorded, seconds):
    web = job(service(), "a")
    instance = web.replica(0).assignment
    assert shutdowns.wait_seconds(node("a"), web.spec, instance, may_be_unrecorded=may_be_unrecorded) == seconds

"""The meter agrees with a sum over every state of a history."""

from collections import Counter
from itertools import pairwise
from random import Random

import pytest
from hypothesis import given

from gpulayer.core.cluster.commands import MarkLost, Reconcile
from gpulayer.core.usage.meter import Meter, hold_changes
from gpulayer.core.usage.spans import to_ms
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.state.cluster import ClusterState
from tests.core.cluster.histories import History
from tests.core.cluster.states import Cluster, admit, ended, gpu, histories, service, submit, succeeded
from tests.suite import simulator_seeds


def metered(cluster, random=None):
    """Return the segments of a history. With `random`, the meter is cut and restarted at random entries."""
    before, meter, segments = ClusterState(), Meter(ClusterState()), []
    for applied in cluster.applied:
        meter.advance(hold_changes(before, applied.state), applied.state.time_utc)
        before = applied.state
        if random is not None and random.random() < 0.2:
            segments.append(meter.cut())
            meter = random.choice((meter, Meter(before)))
    return [*segments, meter.cut()]


def assert_meter_is_right(cluster, seed):
    expected, found = Counter(), Counter()
    states = [applied.state for applied in cluster.applied]
    for state, following in pairwise(states):
        for job in state.jobs.values():
            for copy in (copy for replica in job.replicas for copy in replica.instances):
                milli = sum(share.milli for share in copy.devices)
                expected[job.id] += milli * (to_ms(following.time_utc) - to_ms(state.time_utc))
    for segment in metered(cluster, Random(seed)):
        for span in segment.spans:
            assert segment.since_ms <= span.since_ms < span.until_ms <= segment.until_ms
            found[span.account.job_id] += span.milli_ms
    assert found == +expected


def test_gpus_are_charged_to_the_owner_of_the_job():
    cluster = Cluster(admit("n1", gpu("g0")), submit(service(gpus=1), owner="ann"))
    cluster.plan()
    cluster.do(ended(succeeded()))
    assert [(span.account.owner, span.milli_ms) for span in metered(cluster)[0].spans] == [("ann", 1000 * 1000)]


@pytest.mark.full
@given(histories())
def test_updates_losses_and_refusals_are_counted_while_gpus_are_assigned(history):
    cluster = Cluster()
    for act in history:
        cluster.do(act(cluster.state))
    assert_meter_is_right(cluster, len(history))


@pytest.mark.full
@pytest.mark.randomized
@pytest.mark.parametrize("seed", simulator_seeds(gate=3, full=50))
def test_arrays_retries_gangs_and_preemptions_are_counted_while_gpus_are_assigned(seed):
    history = History(seed)
    for _ in range(300):
        history.step()
    assert_meter_is_right(history, seed)


def test_a_lost_node_stops_counting_when_it_is_declared_lost_and_resumes_when_it_returns():
    cluster = Cluster(admit("n1", gpu("g0", model="H100")), submit(service(gpus=0.25)))
    cluster.plan()
    (copy,) = cluster.state.instances()
    lost = MarkLost(node=copy.node, generation=1, attempts=(copy.id,), reason=Reason(code="node_lost"))
    cluster.do(lost, seconds_later=10)
    cluster.do(Reconcile(node=copy.node, generation=1, found=(copy.id,)), seconds_later=100)
    cluster.do(ended(succeeded()), seconds_later=7)
    (segment,) = metered(cluster)
    assert [(span.since_ms, span.until_ms, span.milli) for span in segment.spans] == [
        (3_000, 13_000, 250),
        (113_000, 120_000, 250),
    ]
    assert {(span.account.job, span.account.node, span.account.model) for span in segment.spans} == {
        ("web", "n1", "H100")
    }

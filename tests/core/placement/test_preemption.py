"""Preemption: only by consent, only for a higher priority, as little as possible, and only if the other job fits."""

from itertools import combinations
from random import Random

import pytest
from msgspec.structs import replace

from gpulayer.core.cluster.commands import ScaleJob, StopJob, UpdateBatch
from gpulayer.core.leader.scheduling.plan_commands import as_command
from gpulayer.core.placement.plan import plan
from gpulayer.model.state.features import SUPPORTED_LEVEL
from tests.core.cluster.batches import Batches, gang
from tests.core.cluster.states import CANCELLED, batch, service, submit
from tests.suite import simulator_seeds

YIELDS = {"priority": 10, "preemptible": True}


def victims(cluster):
    events = (event for applied in cluster.applied for event in applied.events if event.kind == "replica.preempted")
    return sorted(f"{event.job.removeprefix('j-')}.{event.replica}" for event in events)


def settle(cluster, random=None):
    """Plan, and release the victims one at a time, until nothing changes."""
    for _ in range(200):
        has_planned = cluster.plan().events
        if stopping := sorted((copy for copy in cluster.state.instances() if copy.withdrawn), key=lambda copy: copy.id):
            cluster.release([random.choice(stopping) if random else stopping[0]])
        elif not has_planned:
            return
    raise AssertionError(f"livelock: {victims(cluster)}")


@pytest.mark.parametrize(("priority", "preemptible"), [(10, False), (50, True), (90, True)])
def test_only_a_preemptible_job_of_lower_priority_yields(priority, preemptible):
    cluster = Batches(1)
    cluster.start(batch("low", gpus=1, priority=priority, preemptible=preemptible))
    cluster.start(batch("high", gpus=1, priority=50))
    assert not victims(cluster)


def test_a_sweep_yields_to_a_service_that_scales_up_and_resumes_without_using_a_retry():
    cluster = Batches(3)
    cluster.start(service("web", gpus=1, spread="any"), batch("sweep", gpus=1, completions=9, retries=1, **YIELDS))
    cluster.do(ScaleJob(job="j-web", replicas=2))
    for _ in range(2):
        cluster.plan()
        assert (victims(cluster), list(cluster.running("web"))) == (["sweep.1"], [0])
    settle(cluster)
    assert (victims(cluster), list(cluster.running("web"))) == (["sweep.1"], [0, 1])
    cluster.do(ScaleJob(job="j-web", replicas=1))
    settle(cluster)
    task = cluster["sweep"].replica(1)
    assert (task.assignment.attempt, task.retries, task.losses, task.preempted_by) == (2, 0, 0, "web")


def test_a_victim_that_finishes_before_its_signal_does_not_run_again():
    cluster = Batches(1)
    cluster.start(batch("low", gpus=1, **YIELDS))
    cluster.start(batch("high", gpus=1))
    cluster.end("low")
    assert (victims(cluster), cluster["low"].outcome.result) == (["low.0"], "succeeded")


@pytest.mark.parametrize("high", [batch("high", gpus=2), gang("high", gpus=1, nodes=3)], ids=["job", "gang"])
def test_nothing_is_evicted_unless_the_job_then_fits(high):
    cluster = Batches(2, 2, 1)
    cluster.start(*(batch(f"fixed{n}", gpus=1, node=f"n{n}") for n in range(3)))
    cluster.start(batch("low", gpus=1, completions=9, **YIELDS))
    cluster.start(high)
    assert not victims(cluster)


@pytest.mark.parametrize(
    "change",
    [
        StopJob(job="j-high", reason=CANCELLED),
        UpdateBatch(job="j-low", parallelism=None, priority=10, preemptible=False),
    ],
)
def test_a_plan_evicts_nothing_if_the_need_or_the_consent_is_gone_when_it_commits(change):
    cluster = Batches(1)
    cluster.start(batch("low", gpus=1, **YIELDS))
    cluster.do(submit(batch("high", gpus=1)))
    cluster.do(change, as_command(plan(cluster.state, {})))
    assert not victims(cluster)


def test_a_gang_yields_as_a_whole_and_after_cheaper_victims():
    cluster = Batches(1, 1, 1)
    cluster.start(gang(**YIELDS), batch("low", gpus=1, **YIELDS))
    cluster.start(batch("first", gpus=1))
    assert victims(cluster) == ["low.0"]
    cluster.start(batch("second", gpus=1), batch("third", gpus=1))
    settle(cluster)
    assert victims(cluster) == ["g.0", "g.1", "low.0"]
    assert all(map(cluster.running, ("first", "second", "third")))


def test_a_gang_keeps_its_free_node_while_its_victim_stops():
    cluster = Batches(1, 1)
    cluster.start(batch("low", gpus=1, **YIELDS))
    cluster.start(gang(), batch("later", gpus=1))
    settle(cluster)
    assert (victims(cluster), len(cluster.running("g"))) == (["low.0"], 2)


def test_the_room_that_an_eviction_makes_is_not_reserved_for_a_job_that_still_does_not_fit():
    """The eviction made its node the closest to having room for `huge`, so `high` had to evict again elsewhere."""
    cluster = Batches(3, 3)
    cluster.start(service("fixed", gpus=1, replicas=2), batch("low", gpus=1, completions=9, **YIELDS))
    cluster.start(batch("huge", gpus=3, priority=90), batch("high", gpus=1))
    settle(cluster)
    assert cluster.running("high")
    assert len(victims(cluster)) == 1


def test_a_later_plan_gives_each_job_the_room_that_was_made_for_it():
    """The small job claimed the first node on which anything was stopping, so the large job evicted again."""
    cluster = Batches(2, 1, 2)
    cluster.start(*(batch(f"low{n}", gpus=gpus, node=f"n{n}", **YIELDS) for n, gpus in enumerate((2, 1, 2))))
    cluster.start(batch("small", gpus=1), batch("large", gpus=2))
    cluster.plan()
    assert victims(cluster) == ["low1.0", "low2.0"]


@pytest.mark.parametrize(("sizes", "needed"), [((1, 1, 2, 4), 1), ((1, 1, 2, 4), 3), ((1, 3, 4), 4), ((2, 2, 3), 4)])
def test_the_fewest_gpus_are_evicted(sizes, needed):
    cluster = Batches(sum(sizes))
    cluster.start(*(batch(f"low{n}", gpus=size, **YIELDS) for n, size in enumerate(sizes)))
    cluster.start(batch("high", gpus=needed))
    sums = (sum(some) for count in range(1, 5) for some in combinations(sizes, count))
    assert sum(sizes[int(name[3])] for name in victims(cluster)) == min(each for each in sums if each >= needed)


@pytest.mark.full
@pytest.mark.randomized
@pytest.mark.parametrize("seed", simulator_seeds(gate=20, full=500))
@pytest.mark.parametrize("level", [1, SUPPORTED_LEVEL])
def test_any_queue_settles_and_a_job_that_evicts_others_is_placed(seed, level):
    """Level 1 has no claims, so there an earlier job may take the room that was made for another."""
    random = Random(seed)
    cluster = Batches(*(random.choice((2, 4)) for _ in range(3)))
    cluster.state = replace(cluster.state, feature_level=level)

    def draw(name, *priorities):
        shape = random.choice(({}, {}, {"completions": 4}, {"nodes": 2, "replicas": 2}))
        options = {"priority": random.choice(priorities), "preemptible": random.random() < 0.7, **shape}
        return batch(name, gpus=random.choice((0.5, 1, 1, 2, 4)), **options)

    for number in range(10):
        cluster.start(draw(f"a{number}", *((10, 10, 50) if number < 5 else (30, 50, 70, 90))))
        evicting = {event.job for event in cluster.applied[-1].events if event.kind == "job.preempting"}
        settle(cluster, random)
        assert level == 1 or all(cluster.job(each).attempts for each in evicting)
    cluster.start(*(draw(f"b{number}", 30, 50, 70, 90, 99) for number in range(5)))
    settle(cluster, random)

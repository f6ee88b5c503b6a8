"""Test singletons, and dependencies between the tasks of arrays."""

from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from gpulayer.core.cluster.commands import StopJob
from gpulayer.core.views.batches import reason_not_queued
from gpulayer.model import ranges
from gpulayer.model.ids import JobId
from gpulayer.model.state.features import SUPPORTED_LEVEL
from tests.core.cluster.states import CANCELLED, Cluster, admit, batch, ended, failed, submit, succeeded
from tests.wording import pin


def one_node() -> Cluster:
    cluster = Cluster(admit("n1"))
    cluster.state = replace(cluster.state, feature_level=SUPPORTED_LEVEL)
    return cluster


def running(cluster: Cluster) -> list[str]:
    cluster.plan()
    return sorted(f"{each.replica.job[2:]}.{each.replica.index}" for each in cluster.state.instances())


def array(name: str, tasks: int, *after_each: str):
    return submit(batch(name, completions=tasks, parallelism=10, after_each=tuple(f"j-{each}" for each in after_each)))


def test_singletons_run_one_at_a_time_in_order_also_if_one_in_between_is_cancelled() -> None:
    cluster = one_node()
    cluster.do(submit(batch("train")), *(submit(batch(name, singleton="train")) for name in "abc"))
    cluster.do(submit(batch("other", singleton="train"), owner="bob"))
    assert running(cluster) == ["other.0", "train.0"]
    cluster.do(ended(failed(), job="j-train"), StopJob(job=JobId("j-b"), reason=CANCELLED))
    assert running(cluster) == ["a.0", "other.0"]
    cluster.do(ended(succeeded(), job="j-a"))
    assert running(cluster) == ["c.0", "other.0"]


def test_a_singleton_starts_when_its_predecessors_fail_together() -> None:
    cluster = one_node()
    cluster.do(submit(batch("prepare")), *(submit(batch(name, singleton="x", after=("j-prepare",))) for name in "ab"))
    cluster.do(submit(batch("c", singleton="x")))
    assert running(cluster) == ["prepare.0"]
    cluster.do(ended(failed(), job="j-prepare"))
    assert running(cluster) == ["c.0"]


def test_each_task_follows_its_counterpart_through_a_chain_of_arrays() -> None:
    cluster = one_node()
    cluster.do(array("a", 3), array("b", 3, "a"), array("c", 3, "b"))
    assert running(cluster) == ["a.0", "a.1", "a.2"]
    cluster.do(ended(succeeded(), job="j-a", replica=2), ended(failed(), job="j-a", replica=0))
    assert running(cluster) == ["a.1", "b.2"]
    last = cluster.job("j-c")
    assert last.tasks.failed == (0, 1)
    pin(last.replica(0).outcome.reason.text)
    pin(reason_not_queued(last, last.replica(1)).text)
    cluster.do(StopJob(job=JobId("j-b"), reason=CANCELLED), ended(succeeded(), job="j-b", replica=2))
    assert running(cluster) == ["a.1", "c.2"]
    cluster.do(ended(succeeded(), job="j-c", replica=2))
    assert cluster.job("j-c").outcome.result == "failed"


@given(st.sets(st.integers(0, 12)), st.sets(st.integers(0, 12)))
def test_ranges_intersect_and_subtract_as_sets_do(first: set[int], second: set[int]) -> None:
    assert ranges.common(ranges.of(first), ranges.of(second)) == ranges.of(first & second)
    assert ranges.without(ranges.of(first), ranges.of(second)) == ranges.of(first - second)

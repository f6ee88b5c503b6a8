"""Test exclusive jobs, and jobs with lists of nodes."""

from msgspec.structs import replace

from gpulayer.core.cluster.commands import SetQuota
from gpulayer.core.leader.scheduling.plan_commands import as_command
from gpulayer.core.placement.cluster.allowed_nodes import sized_for_limit
from gpulayer.core.placement.explaining.explainer import waiting_reasons
from gpulayer.core.placement.plan import obstacle, plan
from gpulayer.model.state.features import SUPPORTED_LEVEL
from tests.core.cluster.states import Cluster, admit, batch, ended, gpu, service, submit, succeeded
from tests.wording import pin


def cluster_of(*sizes: int) -> Cluster:
    cluster = Cluster(*(admit(f"n{n}", *(gpu(f"g{n}{m}") for m in range(size))) for n, size in enumerate(sizes, 1)))
    cluster.state = replace(cluster.state, feature_level=SUPPORTED_LEVEL)
    return cluster


def running(cluster: Cluster) -> list[tuple[str, str, int]]:
    """Commit a plan, and return the job, the node and the number of GPUs of each instance."""
    cluster.plan()
    return sorted((each.replica.job[2:], each.node[2:], len(each.devices)) for each in cluster.state.instances())


def pinned_reason(cluster: Cluster, name: str) -> str:
    reason = next(each for (job, _), each in waiting_reasons(cluster.state, {}).items() if job == f"j-{name}")
    pin(f"{reason.text}; {reason.hint}")
    return reason.code


def test_an_exclusive_gang_gets_all_gpus_of_each_node_and_keeps_out_jobs_that_reserve_nothing() -> None:
    cluster = cluster_of(0, 2, 4)
    cluster.do(submit(batch("all", nodes=3, replicas=3, exclusive=True)), submit(batch("tiny")))
    assert running(cluster) == [("all", "n1", 0), ("all", "n2", 2), ("all", "n3", 4)]
    assert pinned_reason(cluster, "tiny") == "no_capacity"


def test_gpus_is_the_least_number_and_an_unhealthy_gpu_is_left_out() -> None:
    cluster = cluster_of(0)
    cluster.do(admit("n2", gpu("a"), gpu("b"), gpu("c", unhealthy="hot")))
    cluster.do(submit(batch("sweep", gpus=1, exclusive=True, completions=3)))
    assert running(cluster) == [("sweep", "n2", 2)]


def test_later_jobs_do_not_starve_an_exclusive_job() -> None:
    cluster = cluster_of(2)
    cluster.do(submit(batch("first")))
    cluster.plan()
    cluster.do(submit(batch("all", exclusive=True)), submit(batch("later")))
    assert running(cluster) == [("first", "n1", 0)]
    assert pinned_reason(cluster, "all") == "no_capacity"
    cluster.do(ended(succeeded(), job="j-first"))
    assert running(cluster) == [("all", "n1", 2)]


def test_later_exclusive_jobs_do_not_starve_a_gang() -> None:
    cluster = cluster_of(0, 0)
    cluster.do(submit(batch("first", exclusive=True)))
    cluster.plan()
    cluster.do(submit(batch("gang", nodes=2, replicas=2)), submit(batch("later", exclusive=True)))
    assert running(cluster) == [("first", "n1", 0)]
    cluster.do(ended(succeeded(), job="j-first"))
    assert running(cluster) == [("gang", "n1", 0), ("gang", "n2", 0)]


def test_an_exclusive_job_is_told_of_a_service_that_never_leaves() -> None:
    cluster = cluster_of(2)
    cluster.do(submit(service()))
    cluster.plan()
    reason = obstacle(cluster.state, batch(exclusive=True))
    assert reason is not None
    assert reason.code == "blocked"


def test_a_stale_plan_puts_nothing_beside_an_exclusive_job() -> None:
    for order in (1, -1):
        cluster = cluster_of(0)
        before = cluster.state
        commands = [submit(batch("all", exclusive=True)), submit(batch("tiny"))]
        plans = []
        for command in commands:
            cluster.state = before
            plans.append(as_command(plan(cluster.do(command).state, {})))
        cluster.state = before
        cluster.do(*commands, *plans[::order])
        assert len(cluster.state.instances()) == 1


def test_an_exclusive_job_takes_no_more_gpus_than_its_owner_may_hold() -> None:
    cluster = cluster_of(8, 8)
    cluster.do(SetQuota(owner="ann", gpus_milli=4000), submit(batch("all", gpus=1, exclusive=True), owner="ann"))
    assert running(cluster) == []
    assert pinned_reason(cluster, "all") == "never_fits"
    cluster.do(admit("n3", gpu("a"), gpu("b")))
    sized = sized_for_limit(cluster.state, batch("sized", exclusive=True), "ann")
    cluster.do(submit(sized, owner="ann"))
    assert running(cluster) == [("sized", "n3", 2)]


def test_a_job_avoids_excluded_nodes_without_delaying_an_equal_job() -> None:
    cluster = cluster_of(*[1] * 9)
    excluded = ("elsewhere", *(f"n{number}" for number in range(1, 9)))
    cluster.do(*(submit(batch(name, gpus=1, exclude_node=excluded)) for name in "ab"), submit(batch("c", gpus=1)))
    assert running(cluster) == [("a", "n9", 1), ("c", "n1", 1)]
    assert pinned_reason(cluster, "b") == "no_capacity"


def test_a_gang_runs_on_the_nodes_that_it_names() -> None:
    cluster = cluster_of(1, 1, 1)
    cluster.do(submit(batch("gang", nodes=2, replicas=2, on_nodes=("n2", "n3"))))
    assert running(cluster) == [("gang", "n2", 0), ("gang", "n3", 0)]
    cluster.do(submit(batch("nowhere", on_nodes=("n1",), exclude_node=("n1",))))
    assert pinned_reason(cluster, "nowhere") == "never_fits"

"""Test jobs that are pinned to a node."""

from gpulayer.core.cluster.commands import DrainNode, UncordonNode
from gpulayer.core.placement.explaining.explainer import waiting_reasons
from gpulayer.core.placement.explaining.refusal import code_of
from gpulayer.core.placement.plan import Planner, obstacle, plan
from gpulayer.model.ids import JobId, NodeId
from tests.core.cluster.states import Cluster, admit, batch, gpu, service, submit
from tests.core.placement.placements import where
from tests.wording import pin

WEB = JobId("j-web"), 0


def two_nodes() -> Cluster:
    return Cluster(admit("n1", gpu("a")), admit("n2", gpu("b"), gpu("c")))


def test_a_pin_overrides_the_score() -> None:
    for node, expected in ((None, "n-n1"), ("n2", "n-n2")):
        state = two_nodes().do(submit(service(gpus=1, node=node))).state
        assert where(plan(state, {})) == {"j-web.0": expected}


def test_a_pinned_job_waits_for_its_node_without_delaying_an_equal_job() -> None:
    cluster = two_nodes()
    cluster.do(submit(service("first", gpus=1, node="n1")), submit(service(gpus=1, node="n1")))
    cluster.do(submit(service("free", gpus=1)))
    made = plan(cluster.state, {})
    assert where(made) == {"j-first.0": "n-n1", "j-free.0": "n-n2"}
    assert [code_of(each) for each in made.refusals[WEB]] == ["not_enough_gpus_free", "pinned_elsewhere"]
    reason = waiting_reasons(cluster.state, {})[WEB]
    assert reason.code == "no_capacity"
    pin(reason.text)


def test_a_waiting_pinned_job_reserves_only_its_own_node() -> None:
    cluster = Cluster(admit("n1", gpu("a"), gpu("b")), admit("n2", gpu("c"), gpu("d")))
    cluster.do(submit(batch("holder", gpus=1, replicas=2)))
    cluster.plan()
    cluster.do(submit(service(gpus=2, node="n2", priority=90)), submit(service("small", gpus=1, replicas=2)))
    assert where(plan(cluster.state, {})) == {"j-small.0": "n-n1"}


def test_several_pinned_replicas_need_spread_any() -> None:
    apart, together = (service(replicas=2, node="n2", spread=spread) for spread in ("node", "any"))
    assert where(plan(two_nodes().do(submit(together)).state, {})) == {"j-web.0": "n-n2", "j-web.1": "n-n2"}
    assert where(plan(two_nodes().do(submit(apart)).state, {})) == {"j-web.0": "n-n2"}
    assert obstacle(two_nodes().state, together) is None
    warning = obstacle(two_nodes().state, apart)
    assert warning is not None
    pin(f"{warning.text}; {warning.hint}")


def test_a_pinned_service_does_not_leave_a_drained_node() -> None:
    cluster = two_nodes()
    cluster.do(submit(service(node="n1")))
    cluster.plan()
    cluster.do(DrainNode(node=NodeId("n-n1")))
    assert where(plan(cluster.state, {})) == {}
    reason = waiting_reasons(cluster.state, {})[WEB]
    pin(f"{reason.text}; {reason.hint}")
    cluster.do(UncordonNode(node=NodeId("n-n1")))
    assert cluster.job().queueing.waiting_replicas() == []


def test_a_pin_to_an_absent_or_unsuitable_node_never_fits() -> None:
    for spec in (service(node="n3"), service(node="n1", gpus=2)):
        state = two_nodes().do(submit(spec)).state
        reason = waiting_reasons(state, {})[WEB]
        assert reason.code == "never_fits"
        assert obstacle(state, spec) == reason
        pin(f"{reason.text}; {reason.hint}")


def test_a_pinned_job_starts_when_a_node_with_that_name_joins() -> None:
    cluster, planner = two_nodes(), Planner()
    assert where(planner.plan(cluster.do(submit(service(node="n3"))).state, {})) == {}
    assert where(planner.plan(cluster.do(admit("n3")).state, {})) == {"j-web.0": "n-n3"}

"""Test the preference for nodes that have a stopped sandbox with the job's key."""

import pytest
from msgspec.structs import replace

from gpulayer.core.cluster.commands import AdmitNode
from gpulayer.core.placement.plan import Planner, plan
from gpulayer.model.errors import InvalidRequest
from gpulayer.model.ids import NodeId
from tests.core.cluster.states import Cluster, admit, service, submit
from tests.core.placement.placements import where


def holding(name: str, **keys: int) -> AdmitNode:
    node = admit(name)
    return replace(node, capabilities=replace(node.capabilities, reuse_keys=tuple(keys.items())))


def test_nodes_with_the_key_come_first_but_are_not_required() -> None:
    cluster = Cluster(admit("n1"), holding("n2", other=1), holding("n3", k=2), holding("n4", k=1))
    cluster.do(submit(service(replicas=3, reuse="k")))
    assert list(where(plan(cluster.state, {})).values()) == ["n-n3", "n-n4", "n-n1"]
    assert list(where(plan(cluster.state, {NodeId("n-n3"): "suspect"})).values()) == ["n-n4", "n-n1", "n-n2"]


def test_a_directory_that_is_in_use_attracts_nothing() -> None:
    cluster = Cluster(admit("n1"), holding("n2", k=1), submit(service("a", reuse="k")), submit(service("b", reuse="k")))
    assert where(plan(cluster.state, {})) == {"j-a.0": "n-n2", "j-b.0": "n-n1"}


def test_a_directory_is_offered_again_after_a_placement_was_undone() -> None:
    together = service("a", replicas=3, reuse="k", on_worker_loss="service")
    cluster = Cluster(admit("n1"), holding("n2", k=1), submit(together), submit(service("b", reuse="k")))
    assert where(plan(cluster.state, {})) == {"j-b.0": "n-n2"}


def test_a_pin_overrides_the_preference() -> None:
    cluster = Cluster(admit("n1"), holding("n2", k=1), submit(service(reuse="k", node="n1")))
    assert where(plan(cluster.state, {})) == {"j-web.0": "n-n1"}


def test_a_planner_follows_changed_keys_which_are_no_events() -> None:
    cluster, planner = Cluster(admit("n1"), holding("n2", k=1), submit(service(reuse="k"))), Planner()
    assert where(planner.plan(cluster.state, {})) == {"j-web.0": "n-n2"}
    assert cluster.do(admit("n2")).events == ()
    assert where(planner.plan(cluster.state, {})) == {"j-web.0": "n-n1"}


@pytest.mark.parametrize("options", [{"reuse": "../x"}, {"reuse": ""}, {"reuse": "k", "workdir": "/srv"}])
def test_an_invalid_key_or_a_workdir_is_refused(options: dict[str, str]) -> None:
    with pytest.raises(InvalidRequest) as raised:
        service(**options)
    assert raised.value.field == "reuse"

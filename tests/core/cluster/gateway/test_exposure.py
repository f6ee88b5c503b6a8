"""Test the cluster's rules for exposed services: unique models and ports, limits, and the end of a drain."""

from typing import Any

import pytest

from gpulayer.core.cluster.applied import Accepted, Rejected
from gpulayer.core.cluster.commands import (
    Command,
    CreateToken,
    DrainNode,
    ScaleJob,
    StopJob,
    StopReplica,
)
from gpulayer.core.cluster.gateway import exposure, keys
from gpulayer.core.cluster.nodes.maintenance import overdue_drains
from gpulayer.core.orders.changes import all_orders
from gpulayer.core.replica.drain import timeout_of
from gpulayer.model.ids import NodeId, TokenId
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.serving.gateway import DRAIN_SECONDS
from tests.core.cluster.exposed_services import WEB, running, update
from tests.core.cluster.states import Cluster, service, submit
from tests.wording import pin


def refusal(cluster: Cluster, command: Command) -> str:
    result = cluster.do(command).result
    assert isinstance(result, Rejected), result
    return f"{result.message}; {result.hint}"


def drain_timeouts(cluster: Cluster) -> list[float]:
    orders = all_orders(cluster.state)[NodeId("n-n1")].values()
    return [timeout_of(order) for order in orders if order.assignment.withdrawn is not None]


@pytest.mark.parametrize("claim", [{"models": ("Qwen/Qwen3",)}, {"expose_port": 9000}], ids=["model", "port"])
def test_a_model_or_a_port_belongs_to_one_live_service(claim: dict[str, Any]) -> None:
    cluster = running(**claim)
    pin(refusal(cluster, submit(service("other", **claim))))
    cluster.do(submit(service("other", models=("qwen/qwen3",))))
    assert "service web" in refusal(cluster, update(cluster, "j-other", **claim))
    assert isinstance(cluster.do(update(cluster, public=True, expose=True)).result, Accepted)
    cluster.do(update(cluster, models=(), expose_port=None))
    assert isinstance(cluster.do(update(cluster, "j-other", **claim)).result, Accepted)


def test_a_model_stays_taken_while_an_update_may_roll_back_to_it() -> None:
    cluster = running(models=("old",))
    cluster.do(update(cluster, models=("new",), argv=("v2",)))
    pin(refusal(cluster, submit(service("other", models=("old",)))))


def test_exposed_services_and_keys_are_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(exposure, "EXPOSED_MAX", 1)
    monkeypatch.setattr(keys, "UNSHARDED_KEYS_MAX", 1)
    cluster = running(expose=True)
    pin(refusal(cluster, submit(service("other", expose=True))))
    assert isinstance(cluster.do(update(cluster, public=True)).result, Accepted)
    cluster.do(CreateToken(token=TokenId("t-1"), role="invoke", digest="1", job="web"))
    pin(refusal(cluster, CreateToken(token=TokenId("t-2"), role="invoke", digest="2")))
    pin(refusal(cluster, CreateToken(token=TokenId("t-3"), role="read", digest="3", job="web")))
    cluster.do(CreateToken(token=TokenId("t-4"), role="read", digest="4"))
    assert {id: token.job for id, token in cluster.state.tokens.items()} == {"t-1": "web", "t-4": ""}


@pytest.mark.parametrize("ended_by", ["cancel", "node deadline", "update"])
def test_a_drain_in_progress_can_be_ended(ended_by: str) -> None:
    cluster = running(expose=True, replicas=2)
    cluster.do(ScaleJob(job=WEB, replicas=1))
    assert drain_timeouts(cluster) == [DRAIN_SECONDS]
    if ended_by == "cancel":
        cluster.do(StopJob(job=WEB, reason=Reason(code="cancelled")))
    elif ended_by == "update":
        cluster.do(update(cluster, drain_timeout_seconds=0.0))
    else:
        cluster.do(StopReplica(job=WEB, replica=0), DrainNode(node=NodeId("n-n1"), by_utc=cluster.state.time_utc + 9))
        assert drain_timeouts(cluster) == [DRAIN_SECONDS] * 2
        cluster.do(*overdue_drains(cluster.state, cluster.state.time_utc + 10))
        assert not overdue_drains(cluster.state, cluster.state.time_utc + 10)
    assert set(drain_timeouts(cluster)) == {0.0}


def test_an_instance_from_before_the_service_was_exposed_drains_too() -> None:
    cluster = running(replicas=2)
    cluster.do(update(cluster, expose=True, argv=("v2",)), ScaleJob(job=WEB, replicas=1))
    assert drain_timeouts(cluster) == [DRAIN_SECONDS]

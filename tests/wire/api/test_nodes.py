"""What is idle of a cluster: nothing of what is held, unwell, somebody else's, or a part of what is."""

from typing import Any

import pytest
from msgspec.structs import replace

from gpulayer.core.placement.cluster.capacity import NodeUsage, capacities_of, idle_milli_of
from gpulayer.core.placement.fitting.fit import free_of
from gpulayer.model.ids import NodeId
from gpulayer.model.nodes.node import Accelerator, Block, Capabilities, Node
from gpulayer.model.nodes.node_view import NodeView, Table
from gpulayer.model.state.cluster import ClusterState
from gpulayer.wire.api.nodes import gpu_capacity, node_to_json, resources_to_json


def device(uuid: str, model: str = "A100", **more: Any) -> Accelerator:
    return Accelerator(uuid=uuid, kind="cuda", vendor="nvidia", model=model, memory_mib=40960, **more)


def node(name: str, *devices: Accelerator) -> Node:
    has = Capabilities(cpus_milli=4000, memory_mib=1024, accelerators=devices)
    return Node(id=NodeId(f"n-{name}"), name=name, capabilities=has, advertise="127.0.0.1", admitted_at_utc=0.0)


def cluster(*nodes: Node) -> ClusterState:
    return replace(ClusterState(), nodes={each.id: each for each in nodes})


def stock(state: ClusterState) -> list[NodeUsage]:
    """With every node alive."""
    seen = {
        id: NodeView(id=id, name=node.name, state="alive", age_seconds=0.0, facts=None)
        for id, node in state.nodes.items()
    }
    return capacities_of(Table(seen_by=next(iter(seen)), nodes=seen, leader=None), state)


def models(state: ClusterState) -> list[Any]:
    return list(resources_to_json(stock(state))["models"])


def test_the_largest_number_is_of_one_node_and_the_first_by_name() -> None:
    state = cluster(
        node("c", device("1"), device("2")),
        node("b", device("3"), device("4")),
        node("a", device("5")),
    )
    (found,) = models(state)
    assert (found["idle"], found["all"], found["largest_idle_on_one_node"], found["node"]) == (5, 5, 2, "b")


def test_models_are_apart_where_their_memory_is() -> None:
    state = cluster(node("a", device("1"), replace(device("2"), memory_mib=81920)))
    assert [(found["memory_mib"], found["all"]) for found in models(state)] == [(40960, 1), (81920, 1)]


def test_what_others_hold_and_what_is_unwell_is_not_idle() -> None:
    state = cluster(
        node(
            "a",
            device("1", foreign="held by another", foreign_milli=250),
            device("2", foreign="pid 7", foreign_milli=1000),
            device("3", unhealthy="it is lost"),
            device("4", unhealthy="it is lost", foreign="pid 7", foreign_milli=1000),
        )
    )
    (found,) = models(state)
    assert {key: found[key] for key in ("idle", "held", "foreign", "unhealthy", "share_open")} == {
        "idle": 0,
        "held": 0,
        "foreign": 2,
        "unhealthy": 2,
        "share_open": 0.75,
    }
    assert gpu_capacity(stock(state)) == [{"model": "A100", "free": 0.75, "reserved": 0, "all": 4, "away": 0}]
    (only,) = stock(state)
    told = node_to_json(only)["devices"]
    assert [(each["share_free"], each["foreign_share"]) for each in told] == [(0.75, 0.25), (0, 1), (0, 0), (0, 1)]


@pytest.mark.parametrize(
    "closed", [{"marks": ("cordoned",)}, {"marks": ("draining",)}, {"blocks": (Block(since_utc=0.0, until_utc=9.0),)}]
)
def test_nothing_of_a_node_that_takes_nothing_new_is_idle(closed: dict[str, Any]) -> None:
    """Idle is what could be handed out now."""
    state = cluster(
        node("a", device("1")),
        replace(node("b", device("2"), device("3", foreign="pid 7", foreign_milli=1000)), **closed),
    )
    (found,) = models(state)
    assert [found[key] for key in ("idle", "all", "blocked", "foreign", "node")] == [1, 3, 1, 1, "a"]
    assert gpu_capacity(stock(state)) == [{"model": "A100", "free": 1, "reserved": 0, "all": 3, "away": 0}]
    told = resources_to_json(stock(state))["nodes"][1]
    assert [told[key] for key in ("gpus", "gpus_idle", "cpus_idle", "memory_idle_mib")] == [2, 0, 0, 0]


def test_a_node_is_drained_when_nothing_of_it_is_left_and_it_is_there_to_say_so() -> None:
    """People read `draining` for ever, and want to see that they may switch it off."""

    def marks(**more: Any) -> Any:
        state = cluster(replace(node("a", device("1")), marks=("cordoned", "draining"), **more))
        (only,) = stock(state)
        return resources_to_json([only])["nodes"][0]["marks"], node_to_json(only)["marks"]

    assert marks() == (["cordoned", "drained"],) * 2
    assert marks(lost_at_utc=1.0) == (["cordoned", "draining", "lost"],) * 2

    never_heard = NodeView(id=NodeId("n-b"), name="b", state="silent", age_seconds=9.0, facts=None, marks=("draining",))
    (only,) = capacities_of(Table(seen_by=NodeId("n-a"), nodes={never_heard.id: never_heard}, leader=None), None)
    assert only.marks == ("draining",)


def test_an_instance_that_is_held_takes_its_gpu_along_and_not_its_sisters() -> None:
    gpu = device("GPU-1")
    parts = [device(f"MIG-{number}", "A100 MIG 1g.5gb", parent="GPU-1") for number in (1, 2)]
    state = cluster(node("a", gpu, *parts))
    (only,) = state.nodes.values()
    free = free_of(state)[only.id]
    held = replace(free, gpu_milli={**free.gpu_milli, "MIG-1": 500})
    assert list(idle_milli_of(only, held).values()) == [0, 500, 1000]
    whole = replace(free, gpu_milli={**free.gpu_milli, "GPU-1": 0})
    assert list(idle_milli_of(only, whole).values()) == [0, 0, 0]


def test_what_stands_for_cpus_is_no_gpu() -> None:
    cpu = Accelerator(uuid="cpu-0", kind="cpu", vendor="cpu", model="EPYC", memory_mib=1)
    assert models(cluster(node("a", cpu))) == []

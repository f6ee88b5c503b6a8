"""Build the documents that `gpulayer status` prints."""

from gpulayer.core.placement.cluster.capacity import NodeUsage, node_capacity
from gpulayer.model.ids import NodeId
from gpulayer.model.nodes.node import Accelerator, Capabilities, Node
from gpulayer.model.nodes.node_view import NodeState, NodeView
from gpulayer.wire.api.fields import Json
from gpulayer.wire.api.nodes import away_to_json, gpu_capacity, node_to_json, nodes_by_state


def stock(number: int, state: NodeState = "alive", *, conditions: tuple[str, ...] = ()) -> NodeUsage:
    name = f"gpu-cluster-rack{number // 20:02d}-host{number:03d}"
    id = NodeId(f"n-{number:016x}")
    gpus = tuple(
        Accelerator(uuid=f"GPU-{number:04x}{index:04x}", kind="cuda", vendor="nvidia", model="H100", memory_mib=81920)
        for index in range(8)
    )
    has = Capabilities(cpus_milli=128_000, memory_mib=2**20, accelerators=gpus)
    seen = NodeView(
        id=id,
        name=name,
        state=state,
        reason="" if state == "alive" else "no response for 42s",
        age_seconds=0.2 if state == "alive" else 42.0,
        facts=None,
        conditions=conditions,
        is_self=state == "alive",  # avoids the note about a missing record
    )
    return node_capacity(seen, Node(id=id, name=name, capabilities=has, advertise="10.0.0.7", admitted_at_utc=0.0), ())


def status(stocks: list[NodeUsage], log_unknown: str | None = None) -> Json:
    return {
        "cluster_id": "c-1",
        "leader": None if log_unknown else "n1",
        "version": "0",
        "node": "n1",
        "uptime_seconds": 1.0,
        "index": 1,
        "nodes_by_state": nodes_by_state(stocks),
        "away": away_to_json(stocks),
        "nodes": [node_to_json(each) for each in stocks],
        "gpus": gpu_capacity(stocks),
        "jobs": {"running": 3},
        "queued": [],
        "unhealthy": [],
        "log_unknown": log_unknown,
        "warnings": [],
    }

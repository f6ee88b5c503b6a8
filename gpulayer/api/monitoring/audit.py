"""Compare the processes on a host with its assignments, on this node or on all nodes."""

import json
import time
from typing import Annotated, Any, cast

import trio
from msgspec import Struct
from msgspec.structs import asdict
from starlette.requests import Request

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.components.replicas import AuditReport
from gpulayer.api.http.operations import operation
from gpulayer.api.http.peer_calls import NODES_AT_A_TIME_MAX
from gpulayer.api.http.request_context import node_of
from gpulayer.api.http.to_leader import ask_node, own_request
from gpulayer.model.errors import GpulayerError, Unreachable
from gpulayer.model.nodes.node_view import NodeView
from gpulayer.wire.api.responses.diagnosis import AuditDifference, AuditedNode, AuditJson
from gpulayer.wire.api.schema import doc

PATH = "/v1/audit"
# An audit scans all processes twice, which takes a second on a busy host.
NODE_SECONDS_MAX = 15.0


class _Query(Struct, frozen=True):
    all: Annotated[bool, doc("Audit every node, not only this one.")] = False


@operation("GET", PATH, role="read", served_by="any_node")
async def audit(request: Request, query: _Query) -> AuditJson:
    """Compare the processes on a host with its assignments."""
    node = node_of(request)
    if not query.all:
        return _of_one(node.node_name, await node.replicas.audit())
    others = [seen for seen in node.peers.table().nodes.values() if not seen.is_self and seen.state != "left"]
    found: list[AuditJson] = []
    limit = trio.CapacityLimiter(NODES_AT_A_TIME_MAX)

    async def ask(seen: NodeView) -> None:
        async with limit:
            found.append(await _of_other(node, seen))

    async with trio.open_nursery() as nursery:
        for seen in others:
            nursery.start_soon(ask, seen)
        found.append(_of_one(node.node_name, await node.replicas.audit()))
    return _merged(found)


def _of_one(name: str, report: AuditReport) -> AuditJson:
    return {
        "checked_at_utc": report.checked_at_utc,
        "differences": [
            cast(AuditDifference, {"node": name, **asdict(difference)}) for difference in report.differences
        ],
        "replicas_checked": report.replicas_checked,
        "processes_seen": report.processes_seen,
        "nodes": [{"node": name, "error": None}],
    }


async def _of_other(node: NodeFacade, seen: NodeView) -> AuditJson:
    name = seen.name or str(seen.id)
    why = f"no response within {NODE_SECONDS_MAX:g}s"
    try:
        if seen.state not in ("alive", "suspect"):
            raise Unreachable(f"{name} is {seen.state_text}")
        with trio.move_on_after(NODE_SECONDS_MAX):
            head = own_request("GET", PATH)
            return _checked(json.loads(await ask_node(node.peers, seen.id, head)))
    except GpulayerError as error:
        why = error.message
    return {
        "checked_at_utc": time.time(),
        "differences": [],
        "replicas_checked": 0,
        "processes_seen": 0,
        "nodes": [{"node": name, "error": why}],
    }


def _checked(document: Any) -> AuditJson:
    try:
        return {
            "checked_at_utc": float(document["checked_at_utc"]),
            "differences": [cast(AuditDifference, dict(each)) for each in document["differences"]],
            "replicas_checked": int(document["replicas_checked"]),
            "processes_seen": int(document["processes_seen"]),
            "nodes": [cast(AuditedNode, dict(each)) for each in document["nodes"]],
        }
    except (LookupError, TypeError, ValueError) as error:
        raise Unreachable("its audit report is malformed", hint="upgrade the older node") from error


def _merged(found: list[AuditJson]) -> AuditJson:
    ordered = sorted(found, key=lambda each: str(each["nodes"][0]["node"]))
    return {
        "checked_at_utc": min(each["checked_at_utc"] for each in found),
        "differences": [difference for each in ordered for difference in each["differences"]],
        "replicas_checked": sum(each["replicas_checked"] for each in found),
        "processes_seen": sum(each["processes_seen"] for each in found),
        "nodes": [entry for each in ordered for entry in each["nodes"]],
    }

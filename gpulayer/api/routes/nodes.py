"""What people do with a node: cordon, drain, uncordon, block, unblock, remove. Answered by the leader."""

from __future__ import annotations

import trio
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from gpulayer.api.http.backend import NodeFacade
from gpulayer.api.http.query import Query
from gpulayer.api.http.request_context import Moment, answer, body_of, moment_of, node_of
from gpulayer.core.cluster.applied import counted
from gpulayer.core.cluster.commands import BlockNode, CordonNode, DrainNode, RemoveNode, UnblockNode, UncordonNode
from gpulayer.core.leader.node_loss import given_up, outcomes_said
from gpulayer.core.views.resolve import resolve_gpu, resolve_node, resolve_replica
from gpulayer.model.errors import Refused
from gpulayer.model.ids import NodeId
from gpulayer.model.node import BLOCK_REASON_CHARS_MAX
from gpulayer.model.node_view import NodeSeen, Table
from gpulayer.model.replica import Reason
from gpulayer.wire.api.bodies import (
    Json,
    parse_block,
    parse_drain,
    parse_empty,
    parse_removal,
    parse_unblock,
    reason_to_json,
)
from gpulayer.wire.api.nodes import blocks_to_json

# How long a removal waits for others to take over the node's vote.
VOTE_SECONDS = 10.0


def _named(node: NodeFacade, request: Request) -> NodeId:
    names = {known.id: known.name for known in node.state.nodes.values()}
    return resolve_node(names, request.path_params["node"])


async def cordon(request: Request) -> Response:
    node, named = _asked(request)
    parse_empty(body_of(request))
    await node.propose(CordonNode(node=named))
    return answer(_document(moment_of(request), named))


async def uncordon(request: Request) -> Response:
    node, named = _asked(request)
    parse_empty(body_of(request))
    await node.propose(UncordonNode(node=named))
    return answer(_document(moment_of(request), named))


async def block(request: Request) -> Response:
    Query(request, ())
    gpu, seconds, reason = parse_block(body_of(request))
    text = request.path_params["node"]
    moment = moment_of(request)
    # No name of a node has a dot.
    named, told = _where_it_suffered(moment, text) if "." in text else (_named(moment.node, request), "")
    gpu = resolve_gpu(moment.state.nodes[named], gpu) if gpu else ""
    until_utc = moment.node.cluster_time_utc() + seconds
    await moment.node.propose(
        BlockNode(node=named, gpu=gpu, until_utc=until_utc, reason=(reason or told)[:BLOCK_REASON_CHARS_MAX])
    )
    return answer(_document(moment_of(request), named, gpu))


def _where_it_suffered(moment: Moment, text: str) -> tuple[NodeId, str]:
    """The node on which a replica is, or was last, and what is known of its trouble."""
    job, index = resolve_replica(moment.state, text)
    # By its index, which is not its place: others may have been scaled away.
    view = next(each for each in moment.view(job).replicas if each.index == index)
    if view.node_id is None or view.node_id not in moment.state.nodes:
        gone = "is not of the cluster any more" if view.node_id else "is none: it was never placed"
        raise Refused(
            f"the node of replica {index} of {job.name} {gone}", hint="name a node: gpulayer node list shows them"
        )
    why = view.reason.text or view.reason.code if view.reason is not None else ""
    return view.node_id, f"{job.name}.{index}" + (f": {why}" if why else "")


async def unblock(request: Request) -> Response:
    node, named = _asked(request)
    gpu = parse_unblock(body_of(request))
    gpu = resolve_gpu(node.state.nodes[named], gpu) if gpu else ""
    await node.propose(UnblockNode(node=named, gpu=gpu))
    return answer(_document(moment_of(request), named, gpu))


async def drain(request: Request) -> Response:
    node, named = _asked(request)
    deadline_seconds = parse_drain(body_of(request))
    by_utc = node.cluster_time_utc() + deadline_seconds if deadline_seconds is not None else None
    await node.propose(DrainNode(node=named, by_utc=by_utc))
    return answer(_document(moment_of(request), named), 202)


async def drained(request: Request) -> Response:
    _, named = _asked(request)
    return answer(_document(moment_of(request), named))


async def remove(request: Request) -> Response:
    node, named = _asked(request)
    is_abandoned = parse_removal(body_of(request))
    name = node.state.nodes[named].name
    seen = _away(node, named, name)
    what = _may_run_on(node.table(), seen) if seen is not None else ""
    if what and not is_abandoned and await node.host_answers(named):
        raise Refused(
            f"the host of {name} is up, and only its daemon is not: {what}, which nobody could stop any more",
            hint=f"start gpulayer up on {name}, and run gpulayer leave there; or switch the host off first; if it was "
            f"set up anew, and nothing of {name} runs there: gpulayer node remove {name} --abandon-replicas",
        )
    node.keep_empty(named, VOTE_SECONDS)
    with trio.move_on_after(VOTE_SECONDS):
        while node.has_vote(named):
            await node.wait_for_change(node.version_of_view)
    if node.has_vote(named):
        raise Refused(
            f"{name} has a vote, and no other node could take it over within {VOTE_SECONDS:g} s",
            hint="gpulayer cluster status shows who votes, and who is missing",
        )
    seen = _away(node, named, name)  # still
    if is_abandoned and (held := node.state.assignments(named)):
        outcomes = outcomes_said(seen.replicas) if seen is not None else {}
        why = Reason(code="node_lost", text=f"{name} was removed, and its replicas were given up with it")
        reports, lost = given_up(node.state.nodes[named], held, outcomes, why)
        for report in reports:
            await node.propose(report)
        await node.propose(lost)
    await node.propose(RemoveNode(node=named))
    return answer({"name": name, "id": named})


def _away(node: NodeFacade, named: NodeId, name: str) -> NodeSeen | None:
    """How it is seen; Refused where it is there."""
    seen = node.table().nodes.get(named)
    if named == node.node_id or (seen is not None and seen.state in ("alive", "suspect")):
        raise Refused(f"{name} is there", hint=f"run gpulayer leave on {name}: that takes it out of the cluster")
    return seen


def _may_run_on(table: Table, away: NodeSeen) -> str:
    """What a node without its daemon may run still, by its own last word; empty: nothing."""
    if any(
        other.id != away.id and other.state == "alive" and other.peer_address == away.peer_address
        for other in table.nodes.values()
        if away.peer_address is not None
    ):
        return ""  # the host was set up anew, as another node
    if away.facts is None:
        return "what it runs is not known here"
    running = sum(said.status.state != "ended" for said in away.replicas.values())
    return f"{counted(running, 'replica')} may run on there" if running else ""


def _asked(request: Request) -> tuple[NodeFacade, NodeId]:
    Query(request, ())
    node = node_of(request)
    return node, _named(node, request)


def _document(moment: Moment, named: NodeId, gpu: str = "") -> Json:
    """How far it is, and what is there still."""
    node = moment.state.nodes[named]
    left = []
    for job in moment.state.jobs.values():
        here: dict[int, bool] = {}
        for copy in (copy for replica in job.replicas for copy in replica.copies if copy.node == named):
            here[copy.replica.index] = here.get(copy.replica.index, True) and copy.withdrawn is not None
        if not here:
            continue
        for view in moment.view(job).replicas:
            if view.index in here:
                waits = moment.reason_to_move(job, view.index)
                left.append(
                    {
                        "job": job.id,
                        "name": job.name,
                        "replica": view.index,
                        "kind": job.spec.kind,
                        "stopping": here[view.index],
                        "waits_for": reason_to_json(waits),
                    }
                )
    left.sort(key=lambda each: (each["name"], each["replica"]))
    return {
        "name": node.name,
        "id": node.id,
        "gpu": gpu or None,
        "marks": list(node.marks_told(is_empty=not left)),
        "blocks": blocks_to_json(node),
        "stops_at_utc": node.drained_by_utc,
        "left": left,
    }


ROUTES = [
    Route("/v1/nodes/{node}/cordon", cordon, methods=["POST"]),
    Route("/v1/nodes/{node}/uncordon", uncordon, methods=["POST"]),
    Route("/v1/nodes/{node}/block", block, methods=["POST"]),
    Route("/v1/nodes/{node}/unblock", unblock, methods=["POST"]),
    Route("/v1/nodes/{node}/drain", drain, methods=["POST"]),
    Route("/v1/nodes/{node}/drain", drained, methods=["GET"]),
    Route("/v1/nodes/{node}/remove", remove, methods=["POST"]),
]

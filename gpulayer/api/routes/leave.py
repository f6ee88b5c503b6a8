"""A node leaves: nothing of its work is left, the log knows it no more, its daemon ends. In that order.

The node that leaves asks the leader again and again until that has let it go; the leader does a step with each asking.
Whatever is interrupted can be begun anew.
"""

from __future__ import annotations

import json
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing, suppress

import trio
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from gpulayer.api.http.backend import NodeFacade
from gpulayer.api.http.ndjson import KEEPALIVE, KEEPALIVE_SECONDS, Item, Stream
from gpulayer.api.http.query import Query
from gpulayer.api.http.request_context import LocalRoute, answer, body_of, node_of
from gpulayer.api.http.to_leader import ask_leader
from gpulayer.core.cluster.applied import counted
from gpulayer.core.cluster.commands import RemoveNode, StopJob
from gpulayer.model.cluster import ClusterState, Job, Replica
from gpulayer.model.errors import NotFound, Refused, Unreachable
from gpulayer.model.ids import NodeId
from gpulayer.model.node import Node
from gpulayer.model.replica import Reason
from gpulayer.wire.api.bodies import Json, dump, parse_leave, parse_node_leaves
from gpulayer.wire.peer.messages import RequestHead

PATH = "/v1/local/leave"
# How long the leader keeps an asking that has nothing new to be told.
WAIT_SECONDS = 1.0
# Between two askings nothing new is placed on the node.
KEPT_EMPTY_SECONDS = 10.0
# Another leads by then; what was begun is not lost, and `leave` can be said again.
WITHOUT_LEADER_SECONDS_MAX = 30.0

_LEAVING = Reason(code="cancelled", text="its node is leaving the cluster")


async def leave(request: Request) -> Response:
    node = node_of(request)
    Query(request, ())
    stop_all = parse_leave(body_of(request))
    if node.disowned:
        if node.running_here and not stop_all:
            raise Refused(
                f"{node.disowned}; {counted(node.running_here, 'replica')} not ended here",
                hint="gpulayer leave --stop-all ends them, and the daemon; what the cluster runs elsewhere goes on",
            )
        node.end_all_here()
        return _then_left(request, _leave_disowned(node))
    deadline = trio.current_time() + WITHOUT_LEADER_SECONDS_MAX
    while _has_others(node):
        try:
            # The first step is here and not in the stream: a refusal is an answer of its own.
            first = await _step(node, stop_all)
        except Unreachable as error:
            # Whoever was asked may have died, or left as the last of the others, or given the lead to this node.
            is_leaderless = error.code == "no_leader" and not node.leads  # an election has been waited for
            if _has_others(node) and (is_leaderless or trio.current_time() > deadline):
                raise
            await trio.sleep(WAIT_SECONDS)
        else:
            return _then_left(request, _leave_others(node, stop_all, first))
    live = _live(node.state)
    _check_may_stop(live, stop_all)
    await _stop(node, live)
    return _then_left(request, _leave_alone(node))


def _then_left(request: Request, steps: AsyncGenerator[Sequence[Item]]) -> Stream:
    """Once the last step is done the daemon ends, whether or not anybody still reads."""
    node, has_left = node_of(request), False

    async def told() -> AsyncGenerator[Sequence[Item]]:
        nonlocal has_left
        async with aclosing(steps):
            async for items in steps:
                yield items
        warning, has_left = node.note_left(), True
        yield [Item.of({"state": "left", **({"warning": warning} if warning else {})})]

    async def end() -> None:
        if has_left:
            await node.leave()

    # The end of the daemon would cut the stream that says so.
    return Stream(request, told(), afterwards=end)


async def _leave_alone(node: NodeFacade) -> AsyncGenerator[Sequence[Item]]:
    """Stops what lives until nothing is left, also what is submitted meanwhile; then the daemon may go."""
    progress = _Progress()
    while True:
        seen = node.version_of_view
        live = _live(node.state)
        await _stop(node, live)
        if not _live(node.state):
            break
        yield progress.items(sum(replica.assignment is not None for job in live for replica in job.replicas))
        with trio.move_on_after(KEEPALIVE_SECONDS):
            await node.wait_for_change(seen)


async def _leave_disowned(node: NodeFacade) -> AsyncGenerator[Sequence[Item]]:
    """Nobody is to be asked: the cluster has let it go already."""
    progress = _Progress()
    while left := node.running_here:
        seen = node.version_of_view
        yield progress.items(left)
        with trio.move_on_after(WAIT_SECONDS):
            await node.wait_for_change(seen)


async def _leave_others(node: NodeFacade, stop_all: bool, first: Json) -> AsyncGenerator[Sequence[Item]]:
    progress, step = _Progress(), first
    heard_at = trio.current_time()
    while step["state"] != "left":
        yield progress.items(step["left"])
        if not _has_others(node):
            _check_may_stop(_live(node.state), stop_all)
            async for items in _leave_alone(node):
                yield items
            return
        try:
            step, heard_at = await _step(node, stop_all), trio.current_time()
        except (Refused, Unreachable):  # nobody can take over, or nobody leads, just now
            if trio.current_time() - heard_at > WITHOUT_LEADER_SECONDS_MAX:
                raise
            await trio.sleep(WAIT_SECONDS)


def _has_others(node: NodeFacade) -> bool:
    """Whether the cluster goes on without this node."""
    if node.leads:
        return bool(node.state.nodes.keys() - {node.node_id})
    return any(not each.is_self and each.state != "left" for each in node.table().nodes.values())


async def _step(node: NodeFacade, stop_all: bool) -> Json:
    """Whoever leads hands over first. Where all leave at once it may be given the lead again by one that goes, and who
    is left with it has nobody to give it to: it waits until the others have gone."""
    if node.leads:
        live = _live_on(node.state, node.node_id)
        _check_may_stop(live, stop_all, node.state.nodes[node.node_id])
        if not await _gives_the_lead(node):
            with trio.move_on_after(WAIT_SECONDS):
                await node.wait_for_change(node.version_of_view)
            return {"state": "stopping", "left": len(live)}
    return await _ask(node, stop_all)


async def _gives_the_lead(node: NodeFacade) -> bool:
    """False: all others are leaving as well."""
    if not _others_stay(node):
        return False
    try:
        await node.hand_over()
    except Refused:
        await trio.sleep(WAIT_SECONDS)  # who could take over may be about to say that it leaves
        if _others_stay(node):
            raise
        return False
    return True


def _others_stay(node: NodeFacade) -> bool:
    return bool(node.state.nodes.keys() - {node.node_id, *node.leaving()})


async def _ask(node: NodeFacade, stop_all: bool) -> Json:
    body = dump({"node": node.node_id, "stop_all": stop_all})
    headers = (("content-type", "application/json"),)
    head = RequestHead(method="POST", path=PATH, query="", headers=headers, role="node", body=body)
    step: Json = json.loads(await ask_leader(node, head))
    return step


async def node_leaves(request: Request) -> Response:
    """The leader's part: one step, and how many replicas are left after it."""
    node = node_of(request)
    Query(request, ())
    leaving, stop_all = parse_node_leaves(body_of(request))
    if leaving not in node.state.nodes:
        return answer({"state": "left", "left": 0})
    known = node.state.nodes[leaving]
    _check_may_stop(_live_on(node.state, leaving), stop_all, known)
    node.keep_empty(leaving, KEPT_EMPTY_SECONDS)
    with trio.move_on_after(WAIT_SECONDS):
        while node.state.assignments(leaving) or node.has_vote(leaving):
            seen, live = node.version_of_view, _live_on(node.state, leaving)
            _check_may_stop(live, stop_all, known)  # a plan may have been on its way
            await _stop(node, live)
            await node.wait_for_change(seen)
    left = len(node.state.assignments(leaving))
    if not left and not node.has_vote(leaving):
        # Its vote is another's by now: a majority must not be made of nodes that are gone.
        with suppress(NotFound):
            await node.propose(RemoveNode(node=leaving))
        return answer({"state": "left", "left": 0})
    return answer({"state": "stopping", "left": left})


class _Progress:
    """What the reader is told: each number once, and that it goes on."""

    def __init__(self) -> None:
        self._last = -1

    def items(self, left: int) -> Sequence[Item]:
        if left == self._last:
            return KEEPALIVE
        self._last = left
        return [Item.of({"state": "stopping", "left": left})]


def _check_may_stop(live: list[Job], stop_all: bool, leaving: Node | None = None) -> None:
    """`leaving`: of several nodes, the one whose jobs these are."""
    if live and not stop_all:
        shown = ", ".join(_told(job, leaving) for job in live[:5]) + (" and more" if len(live) > 5 else "")
        what = f"{len(live)} {'job has' if len(live) == 1 else 'jobs have'}"
        raise Refused(
            f"{what} not ended{'' if leaving is None else ' here'} ({shown})",
            hint=(
                "end them first, or say --stop-all to end them now"
                if leaving is None
                else f"gpulayer node drain {leaving.name} --wait moves them to other nodes; leave then. Or say "
                "--stop-all to end them now, their replicas on other nodes too"
            )
            + "; a restart of the daemon needs no leave",
        )


def _told(job: Job, leaving: Node | None) -> str:
    """`web`, or `web with 2 of its 3 replicas`."""
    if leaving is None:
        return job.name
    here = sum(_is_on(each, leaving.id) for each in job.replicas)
    if here == job.spec.replicas:
        return job.name
    return f"{job.name} with {here} of its {job.spec.replicas} replicas"


async def _stop(node: NodeFacade, live: list[Job]) -> None:
    for job in live:
        if job.stopping is None:
            with suppress(Refused, NotFound):  # it ended meanwhile
                await node.propose(StopJob(job=job.id, reason=_LEAVING))


def _live(state: ClusterState) -> list[Job]:
    return [job for job in state.jobs.values() if job.is_live]


def _live_on(state: ClusterState, node: NodeId) -> list[Job]:
    """Jobs with a replica there that is not released."""
    return [job for job in _live(state) if any(_is_on(replica, node) for replica in job.replicas)]


def _is_on(replica: Replica, node: NodeId) -> bool:
    """A copy that another one has taken over from ends by itself, and is only waited for."""
    return any(copy.node == node and (copy == replica.assignment or copy.withdrawn is None) for copy in replica.copies)


ROUTES = [LocalRoute("/v1/leave", leave, methods=["POST"])]
PEER_ROUTES = [Route(PATH, node_leaves, methods=["POST"])]
"""Asked by nodes only (internal.py)."""

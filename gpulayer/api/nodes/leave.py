"""Take this node out of its cluster: stop its replicas, remove it from the replicated state, then end its daemon.

The leaving node polls the leader, which performs one step per request. An interrupted leave can be repeated.

For example, gpu3 leaves with `--stop-all`. If it leads, it first transfers its leadership. Each *step* (`peer_leave`)
keeps new replicas off gpu3, which also moves its vote. It stops gpu3's jobs, and has files copied that exist only there
and are still needed. Once gpu3 has no replica and no vote, the leader removes it. The last node of a cluster, and one
that was removed already, only stop what they run.

Without `--stop-all`, the leave is refused while a job has a replica on gpu3, so drain the node first. With it, those
jobs are cancelled as a whole, including their replicas on other nodes. In a progress line, the state "left" means that
the node has left, whereas the key `left` counts the replicas that remain.
"""

import json
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing, suppress
from typing import Annotated, TypeAlias

import trio
from msgspec import Meta, Struct
from starlette.requests import Request
from starlette.responses import Response

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.http.caller import ACTOR
from gpulayer.api.http.ndjson import KEEPALIVE, KEEPALIVE_SECONDS, Item, Stream
from gpulayer.api.http.operations import Content, operation
from gpulayer.api.http.request_context import node_of
from gpulayer.api.http.to_leader import ask_leader, own_request
from gpulayer.api.services.staying_files import files_here, require_no_stateful_files
from gpulayer.api.transfers.bundle_copies import is_handed_over
from gpulayer.core.bundle_holders import needed_bundles
from gpulayer.core.cluster.checkpoints import checkpoints
from gpulayer.core.cluster.commands import DrainNode, RemoveNode, StopJob
from gpulayer.model.errors import GpulayerError, NotFound, Refused, Unreachable
from gpulayer.model.ids import NodeId
from gpulayer.model.nodes.node import Node
from gpulayer.model.reasons.commands import CANCELLED
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.state.replicas import Replica
from gpulayer.model.units import counted
from gpulayer.wire.api.directories import StayingFilesJson
from gpulayer.wire.api.fields import Json, dump
from gpulayer.wire.api.schema import doc

PATH = "/v1/local/leave"
# How long the leader holds a request while there is no progress.
WAIT_SECONDS = 1.0
# Nothing new is placed on the node between two requests.
KEPT_EMPTY_SECONDS = 10.0
# An election is over by then. Progress is kept, so `leave` can be repeated.
WITHOUT_LEADER_SECONDS_MAX = 30.0

_LEAVING = CANCELLED.reason("its node is leaving the cluster")


class LeaveBody(Struct, frozen=True):
    stop_all: Annotated[bool, doc("Stop the jobs that have replicas on this node, instead of refusing.")] = False
    abandon_files: Annotated[bool, doc("Leave although stateful replicas have their files on this node.")] = False


class _StepBody(LeaveBody, frozen=True):
    node: str = ""


def _line(state: str, **more: Json) -> Json:
    return {"type": "object", "required": ["state", *more], "properties": {"state": {"const": state}, **more}}


_LINES = [
    _line("stopping", left={"type": "integer", "minimum": 0, "description": "Replicas that have not ended yet."}),
    _line("left"),
    _line("left", warning={"type": "string", "description": "What remains to be done manually."}),
    _line("stopping", left={"const": 0}, copying={"type": "string", "description": "What another node is copying."}),
    _line("left", files={"type": "array", "description": "Up to 100 places with needed files that stay on the host."}),
]
_Left: TypeAlias = Annotated[Json, Meta(title="Left", extra_json_schema={"anyOf": _LINES})]


@operation(
    "POST",
    "/v1/leave",
    role="admin",
    served_by="any_node",
    is_for_outages=True,
    responses={200: Content(stream=_Left)},
    errors=(409, 507),
)
async def leave(request: Request, body: LeaveBody) -> Response:
    """Take this node out of the cluster and end its daemon."""
    node = node_of(request)
    stop_all = body.stop_all
    if node.lifecycle.removal_notice:
        if node.replicas.running and not stop_all:
            raise Refused(
                f"{node.lifecycle.removal_notice}; {counted(node.replicas.running, 'replica')} still running here",
                hint="gpulayer leave --stop-all stops them and the daemon; replicas on other nodes are not affected",
            )
        node.lifecycle.end_all_here()
        return _then_left(request, _leave_as_removed(node), [])
    # Afterwards, this node can no longer ask the leader, and --stop-all has ended the jobs that need the files.
    files = await files_here(node)
    deadline = trio.current_time() + WITHOUT_LEADER_SECONDS_MAX
    while _has_others(node):
        try:
            # The first step runs before the stream starts, so that a refusal gets its own status code.
            first = await _step(node, body)
        except Unreachable as error:
            # The leader may have died, left as the last other node, or transferred leadership to this node.
            is_leaderless = error.code == "no_leader" and not node.cluster.leads  # even after waiting for an election
            if _has_others(node) and (is_leaderless or trio.current_time() > deadline):
                raise
            await trio.sleep(WAIT_SECONDS)
        else:
            return _then_left(request, _leave_others(node, body, first), files)
    live = _live(node.cluster.state)
    _check_files(node.cluster.state, node.node_id, body, live)
    _check_may_stop(live, stop_all)
    await _stop(node, live)
    return _then_left(request, _leave_alone(node), files)


def _then_left(request: Request, steps: AsyncGenerator[Sequence[Item]], files: list[StayingFilesJson]) -> Stream:
    """Stream the steps, then end the daemon, even if the client has disconnected."""
    node = node_of(request)
    has_left = False

    async def progress() -> AsyncGenerator[Sequence[Item]]:
        nonlocal has_left
        async with aclosing(steps):
            async for items in steps:
                yield items
        warning = node.lifecycle.note_left()
        has_left = True
        remarks = {"warning": warning, "files": files}
        yield [Item.of({"state": "left", **{key: value for key, value in remarks.items() if value}})]

    async def end() -> None:
        if has_left:
            await node.lifecycle.leave()

    # Ending the daemon earlier would cut the stream before its last line.
    return Stream(request, progress(), afterwards=end)


async def _leave_alone(node: NodeFacade) -> AsyncGenerator[Sequence[Item]]:
    """Stop all jobs of a single-node cluster, including those that are submitted meanwhile."""
    progress = _Progress()
    while True:
        seen = node.changes.version
        live = _live(node.cluster.state)
        await _stop(node, live)
        if not _live(node.cluster.state):
            break
        yield progress.items(sum(replica.assignment is not None for job in live for replica in job.replicas))
        with trio.move_on_after(KEEPALIVE_SECONDS):
            await node.changes.wait(seen)


async def _leave_as_removed(node: NodeFacade) -> AsyncGenerator[Sequence[Item]]:
    """Wait for the local replicas of a node that the cluster has already removed."""
    progress = _Progress()
    while left := node.replicas.running:
        seen = node.changes.version
        yield progress.items(left)
        with trio.move_on_after(WAIT_SECONDS):
            await node.changes.wait(seen)


async def _leave_others(node: NodeFacade, body: LeaveBody, first: Json) -> AsyncGenerator[Sequence[Item]]:
    """Repeat the steps until the leader has removed this node. `first` is the result of the first step."""
    progress = _Progress()
    step = first
    last_seen_at = trio.current_time()
    while step["state"] != "left":
        yield progress.items(step["left"], step.get("copying", ""))
        if not _has_others(node):
            _check_may_stop(_live(node.cluster.state), body.stop_all)
            async for items in _leave_alone(node):
                yield items
            return
        try:
            step, last_seen_at = await _step(node, body), trio.current_time()
        except Refused, Unreachable:  # there is no successor or no leader at the moment
            if trio.current_time() - last_seen_at > WITHOUT_LEADER_SECONDS_MAX:
                raise
            await trio.sleep(WAIT_SECONDS)


def _has_others(node: NodeFacade) -> bool:
    """Return whether the cluster has another member."""
    if node.cluster.leads:
        return bool(node.cluster.state.nodes.keys() - {node.node_id})
    return any(not each.is_self and each.state != "left" for each in node.peers.table().nodes.values())


async def _step(node: NodeFacade, body: LeaveBody) -> Json:
    """Perform one step. A leader transfers its leadership first.

    If all nodes leave at once, the last leader has no successor and waits until the others have gone.
    """
    stop_all = body.stop_all
    if node.cluster.leads:
        live = _live_on(node.cluster.state, node.node_id, stop_all)
        _check_files(node.cluster.state, node.node_id, body, live)
        _check_may_stop(live, stop_all, node.cluster.state.nodes[node.node_id])
        if not await _transfer_leadership(node):
            with trio.move_on_after(WAIT_SECONDS):
                await node.changes.wait(node.changes.version)
            return {"state": "stopping", "left": len(live)}
    if stop_all or not node.replicas.running:  # otherwise the leader refuses
        await node.lifecycle.close_gateway()
    return await _request_step(node, body)


async def _transfer_leadership(node: NodeFacade) -> bool:
    """Transfer leadership. Return False if all other nodes are leaving too."""
    if not _others_stay(node):
        return False
    try:
        await node.lifecycle.hand_over()
    except Refused:
        await trio.sleep(WAIT_SECONDS)  # the possible successors may be about to announce that they leave
        if _others_stay(node):
            raise
        return False
    return True


def _others_stay(node: NodeFacade) -> bool:
    return bool(node.cluster.state.nodes.keys() - {node.node_id, *node.closed_nodes.leaving()})


async def _request_step(node: NodeFacade, asked: LeaveBody) -> Json:
    body = dump({"node": node.node_id, "stop_all": asked.stop_all, "abandon_files": asked.abandon_files})
    head = own_request("POST", PATH, body, user=ACTOR.get())
    step: Json = json.loads(await ask_leader(node, head))
    return step


@operation("POST", PATH, role="peer")
async def peer_leave(request: Request, body: _StepBody) -> Json:
    """Perform one step of a node's departure on the leader, and return how many of its replicas remain."""
    node = node_of(request)
    leaving = NodeId(body.node)
    stop_all = body.stop_all
    if leaving not in node.cluster.state.nodes:
        return {"state": "left", "left": 0}
    known = node.cluster.state.nodes[leaving]
    live = _live_on(node.cluster.state, leaving, stop_all)
    _check_files(node.cluster.state, leaving, body, live)
    _check_may_stop(live, stop_all, known)
    node.closed_nodes.keep_empty(leaving, KEPT_EMPTY_SECONDS)
    await _stop(node, _live_on(node.cluster.state, leaving, stop_all))
    with trio.move_on_after(WAIT_SECONDS):
        while node.cluster.state.assignments(leaving) or node.cluster.has_vote(leaving):
            seen, live = node.changes.version, _live_on(node.cluster.state, leaving, stop_all)
            _check_may_stop(live, stop_all, known)  # a plan may have been in flight
            await _stop(node, live)
            await node.changes.wait(seen)
    left = len(node.cluster.state.assignments(leaving))
    if not left and (waits := await _start_pending_copies(node, leaving, stop_all)):
        return {"state": "stopping", "left": 0, "copying": waits}
    if not left and not node.cluster.has_vote(leaving):
        # Another node has taken over its vote, so departed nodes never count towards the quorum.
        with suppress(NotFound):
            await node.cluster.propose(RemoveNode(node=leaving))
        return {"state": "left", "left": 0}
    return {"state": "stopping", "left": left}


async def _start_pending_copies(node: NodeFacade, leaving: NodeId, stop_all: bool) -> str:
    """Have the node's checkpoints and bundles copied, and return what is still to be done."""
    state = node.cluster.state
    gone = {leaving, *node.closed_nodes.leaving()}
    if saved := next(checkpoints.left_on(state, leaving), None):
        if "draining" not in state.nodes[leaving].marks:
            await node.cluster.propose(DrainNode(node=leaving))
        await trio.sleep(WAIT_SECONDS / 2)
        return f"the checkpoint of {saved[0].name}"
    for digest in needed_bundles(state) if state.nodes.keys() - gone else ():
        try:
            if not await is_handed_over(node, digest, leaving, gone):
                return f"bundle {digest[:12]}"
        except GpulayerError as error:
            if not stop_all:
                problem = f"bundle {digest[:12]} may be only on {state.nodes[leaving].name}: {error.message}"
                raise Refused(problem, hint="start or fix another node, or add --stop-all to leave anyway") from None
        node.closed_nodes.keep_empty(leaving, KEPT_EMPTY_SECONDS)
    return ""


class _Progress:
    """Reports each count of remaining replicas once, and keepalives in between."""

    def __init__(self) -> None:
        self._last = -1, ""

    def items(self, left: int, copying: str = "") -> Sequence[Item]:
        if (left, copying) == self._last:
            return KEEPALIVE
        self._last = left, copying
        return [Item.of({"state": "stopping", "left": left, **({"copying": copying} if copying else {})})]


def _check_files(state: ClusterState, leaving: NodeId, body: LeaveBody, live: list[Job]) -> None:
    """Raise Refused if stateful replicas have their files on the node. The advice must also get past `live` jobs."""
    if not body.abandon_files:
        require_no_stateful_files(state, leaving, "leave --stop-all" if live else "leave")


def _check_may_stop(live: list[Job], stop_all: bool, leaving: Node | None = None) -> None:
    """Raise Refused if jobs are live and `stop_all` is not set. `leaving` is None in a single-node cluster."""
    if live and not stop_all:
        shown = ", ".join(_describe_job(job, leaving) for job in live[:5]) + (" and more" if len(live) > 5 else "")
        what = f"{len(live)} {'job has' if len(live) == 1 else 'jobs have'}"
        raise Refused(
            f"{what} not ended{'' if leaving is None else ' here'} ({shown})",
            hint=(
                "end them first, or add --stop-all to stop them now"
                if leaving is None
                else (
                    f"move them first with gpulayer node drain {leaving.name} --wait, or add --stop-all to stop them "
                    "now, including their replicas on other nodes"
                )
            )
            + "; restarting the daemon does not require leave",
        )


def _describe_job(job: Job, leaving: Node | None) -> str:
    """Return `web`, or `web with 2 of its 3 replicas`."""
    if leaving is None:
        return job.name
    here = sum(_is_on(each, leaving.id) for each in job.replicas)
    if not here:
        return f"{job.name}, whose checkpoint is only here"
    if here == job.size or job.spec.has_groups:
        return job.name
    return f"{job.name} with {here} of its {job.size} replicas"


async def _stop(node: NodeFacade, live: list[Job]) -> None:
    for job in live:
        if job.stopping is None:
            with suppress(Refused, NotFound):  # it ended meanwhile
                await node.cluster.propose(StopJob(job=job.id, reason=_LEAVING))


def _live(state: ClusterState) -> list[Job]:
    return [job for job in state.jobs.values() if job.is_live]


def _live_on(state: ClusterState, node: NodeId, stop_all: bool) -> list[Job]:
    """Return the jobs that hold resources on the node, or whose checkpoint is only there and will not be copied."""
    saved = {
        job.id
        for job, each in checkpoints.left_on(state, node)
        if stop_all or not checkpoints.targets(state, job, each)
    }
    return [job for job in _live(state) if job.id in saved or any(_is_on(replica, node) for replica in job.replicas)]


def _is_on(replica: Replica, node: NodeId) -> bool:
    """Return whether the replica is on the node. A superseded instance does not count, because it stops by itself."""
    return any(
        instance.node == node and (instance == replica.assignment or instance.withdrawn is None)
        for instance in replica.instances
    )

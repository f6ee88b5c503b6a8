"""The requests between the leader and the nodes that fetch the files of waiting jobs (node/prefetch.py)."""

from collections.abc import Collection

import msgspec
from starlette.requests import Request
from starlette.responses import Response

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.http.operations import BINARY, operation
from gpulayer.api.http.request_context import body_of, node_of
from gpulayer.api.http.to_leader import ask_leader
from gpulayer.core.cluster.checkpoints import resumption
from gpulayer.core.leader.jobs.prefetch import Prefetch
from gpulayer.model.ids import JobId
from gpulayer.wire.peer.messages import RequestHead

ORDERS_PATH = "/v1/local/prefetches"
LIVE_PATH = "/v1/local/live-jobs"


@operation("POST", ORDERS_PATH, role="peer", served_by="any_node", raw_body=BINARY)
async def peer_prefetch(request: Request) -> Response:
    """Take the leader's orders to fetch inputs and checkpoints, and report the progress."""
    progress = node_of(request).prefetching.order(msgspec.json.decode(body_of(request), type=list[Prefetch]))
    return Response(msgspec.json.encode(progress), media_type="application/json")


@operation("POST", LIVE_PATH, role="peer", raw_body=BINARY)
async def peer_live_jobs(request: Request) -> Response:
    """Return those of some jobs that are live, or that a live job resumes."""
    live = await _live(node_of(request), msgspec.json.decode(body_of(request), type=list[JobId]))
    return Response(msgspec.json.encode(live), media_type="application/json")


async def live_jobs(node: NodeFacade, jobs: set[JobId]) -> set[JobId]:
    """Raises GpulayerError."""
    if node.cluster.leads:
        return await _live(node, jobs)
    headers = (("content-type", "application/octet-stream"),)
    head = RequestHead(
        method="POST", path=LIVE_PATH, query="", headers=headers, role="node", body=msgspec.json.encode(jobs)
    )
    return msgspec.json.decode(await ask_leader(node, head), type=set[JobId])


async def _live(node: NodeFacade, jobs: Collection[JobId]) -> set[JobId]:
    await node.cluster.read()
    state = node.cluster.state
    resumed = {job for job, _ in resumption.heirs(state)}
    return {id for id in jobs if id in resumed or (id in state.jobs and state.jobs[id].is_live)}

"""The last hour of a job or a node, for plots. Each node keeps its own measurements (core/activity/history.py)."""

import math
import time
from typing import Annotated, Any, cast

import trio
from msgspec import Meta, Struct
from starlette.requests import Request

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.http.operations import operation
from gpulayer.api.http.peer_calls import peer_call, urgent_call
from gpulayer.api.http.problems import JSON
from gpulayer.api.http.request_context import node_of
from gpulayer.core.activity.history import STEP_SECONDS, STEPS_MAX
from gpulayer.core.activity.merge import RowsGiven, RowsWanted, rows_for
from gpulayer.core.activity.rows import gauge_series
from gpulayer.core.views.resolve import resolve_job, resolve_node
from gpulayer.model.errors import Unreachable
from gpulayer.wire.api.fields import Json
from gpulayer.wire.api.responses.usage import (
    JobSeriesJson,
    NodeSeriesJson,
    SeriesSteps,
)

NODE_SECONDS_MAX = 4.0


class _Query(Struct, frozen=True):
    seconds: Annotated[
        int, Meta(ge=1, le=STEPS_MAX * STEP_SECONDS, description="How far back, rounded up to whole steps.")
    ] = STEPS_MAX * STEP_SECONDS

    @property
    def steps(self) -> int:
        return math.ceil(self.seconds / STEP_SECONDS)


@operation("GET", "/v1/jobs/{job}/series", role="read", users="all", errors=(404,))
async def job_series(request: Request, query: _Query) -> JobSeriesJson:
    """Get the last hour of a job's requests, latency, replicas and GPU use."""
    node = node_of(request)
    found = await node.metrics.job_series(resolve_job(node.cluster.state, request.path_params["job"]))
    document: dict[str, Any] = {name: values[-query.steps :] for name, values in found.series.items()}
    return cast(JobSeriesJson, {**_steps(found.end_utc, query), **document, "missing": list(found.missing)})


@operation("GET", "/v1/nodes/{node}/series", role="read", users="all", served_by="any_node", errors=(404, 409))
async def node_series(request: Request, query: _Query) -> NodeSeriesJson:
    """Get the last hour of a node's CPU, memory and GPU use."""
    node = node_of(request)
    nodes = node.peers.table().nodes
    names = {id: each.name for id, each in nodes.items() if each.state != "left"}
    named = nodes[resolve_node(names, request.path_params["node"])]
    try:
        found = await _node_series.on(node, named.id, query)
    except Unreachable as error:
        raise Unreachable(f"cannot get the history of {named.name}: {error.message}", hint=error.hint) from None
    end_utc = time.time() - found.pop("end_seconds_ago")
    return cast(NodeSeriesJson, {**_steps(end_utc, query), **found})


def _steps(end_utc: float, query: _Query) -> SeriesSteps:
    return {"start_utc": round(end_utc - query.steps * STEP_SECONDS, 1), "step_seconds": STEP_SECONDS}


@urgent_call("node-series", seconds=NODE_SECONDS_MAX)
async def _node_series(node: NodeFacade, query: _Query) -> Json:
    history = node.metrics.history
    steps = range(history.last_step + 1 - query.steps, history.last_step + 1)
    cpu, memory = gauge_series(history.host.rows(None, steps), steps)
    current = [gpu.uuid for gpu in node.metrics.activity()[node.node_id].gpus]
    gpus = {uuid: gauge_series(history.gpus.rows(uuid, steps), steps) for uuid in {*current, *history.gpus.by_key}}
    return {
        "end_seconds_ago": trio.current_time() - steps.stop * STEP_SECONDS,
        "cpu_percent": cpu,
        "memory_percent": memory,
        "gpus": [
            {"uuid": uuid, "gpu_percent": gpus[uuid][0], "gpu_memory_mib": gpus[uuid][1]}
            for uuid in (*current, *sorted(gpus.keys() - current))
        ],
    }


@peer_call("job-rows", media_type=JSON)
async def job_rows(node: NodeFacade, wanted: RowsWanted) -> RowsGiven:
    return rows_for(wanted, node.metrics.history, trio.current_time())

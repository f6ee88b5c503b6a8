"""Report the cluster's status, nodes and capacity. Any node responds, with or without a leader."""

import json
from collections import Counter
from typing import cast

import structlog
import trio
from starlette.requests import Request

from gpulayer import __version__
from gpulayer.api.http.operations import operation
from gpulayer.api.http.request_context import PEER_REQUEST, ClusterView, caller_of_request, views_of
from gpulayer.api.http.to_leader import ask_leader, why_no_answer
from gpulayer.api.scheduling.leaders_view import catch_up_with_leader
from gpulayer.core.views.addresses import gateway_of, serving_nodes
from gpulayer.core.views.job_status import is_waiting
from gpulayer.core.views.resolve import resolve_node
from gpulayer.model.errors import GpulayerError
from gpulayer.wire.api.current_problems import CurrentProblemJson, problem_to_json, problems_for_user
from gpulayer.wire.api.jobs import job_summary, reason_to_json
from gpulayer.wire.api.node_types import NodeJson, NodeStatusJson, ResourcesJson
from gpulayer.wire.api.nodes import away_to_json, gpu_capacity, node_status, nodes_by_state, resources_to_json
from gpulayer.wire.api.responses.cluster import JobCounts, QueuedJob, StatusJson
from gpulayer.wire.peer.messages import RequestHead

log = structlog.get_logger()

PATH = "/v1/status"
# Longer lists are left to `job list`.
SHOWN_MAX = 100
# A user is waiting, and a healthy leader responds within milliseconds.
LEADER_SECONDS_MAX = 1.0


@operation("GET", PATH, role="read", users="all", served_by="any_node")
async def status(request: Request) -> StatusJson:
    """Summarize the nodes, GPUs, jobs and warnings of the cluster."""
    current = await _capacity_view(request)
    node = current.node
    usage = current.usage
    if node.cluster.leads:
        jobs = _jobs_of_log(current)
    else:
        jobs = await _jobs_elsewhere(current, may_ask=PEER_REQUEST not in request.scope)
    if (user := caller_of_request(request).user) is not None:
        jobs["problems"] = problems_for_user(jobs["problems"], user)
    return {
        "leader": node.lifecycle.leader_name or None,
        "version": __version__,
        "node": node.node_name,
        "gateway_url": next((gateway_of(each).url for each in serving_nodes(current.table)), None),
        "uptime_seconds": round(current.now_utc - node.started_at_utc, 3),
        "nodes_by_state": nodes_by_state(usage),
        "away": away_to_json(usage),
        # Another node asks only for the jobs.
        "nodes": [] if PEER_REQUEST in request.scope else current.node_documents,
        "gpus": gpu_capacity(usage),
        "warnings": list(node.lifecycle.warnings),
        **jobs,
    }


@operation("GET", "/v1/resources", role="read", users="all", served_by="any_node")
async def resources(request: Request) -> ResourcesJson:
    """Show the total and idle capacity, by GPU model and by node."""
    return resources_to_json((await _capacity_view(request)).usage)


async def _capacity_view(request: Request) -> ClusterView:
    views = views_of(request)
    return views.recent(await catch_up_with_leader(views.node))


def _problems(current: ClusterView) -> list[CurrentProblemJson]:
    return [problem_to_json(problem) for problem in current.problems]


def _jobs_of_log(current: ClusterView) -> JobCounts:
    state = current.state
    live = sorted((job for job in state.jobs.values() if job.is_live), key=lambda job: job.submitted_at_index)
    by_state: Counter[str] = Counter(job.outcome.result for job in state.jobs.values() if job.outcome is not None)
    waiting = [job for job in live if is_waiting(job)]
    by_state.update(waiting=len(waiting))
    # Thousands of jobs may be queued, so views are built only for those that are shown.
    shown = [(job, current.view(job)) for job in waiting[:SHOWN_MAX]]
    queued: list[QueuedJob] = [
        {
            "id": view.id,
            "name": view.name,
            "reason": reason_to_json(view.reason, job.spec),
            "expected_start_utc": view.start_by_utc,
        }
        for job, view in shown
    ]
    views = [(job, current.view(job)) for job in live if not is_waiting(job)]
    by_state.update(view.state for _, view in views)
    services = [
        (job, view) for job, view in views if view.state in ("running", "idle", "parked") and job.spec.kind == "service"
    ]
    unhealthy = [
        job_summary(view, job.spec) for job, view in views if view.state not in ("running", "waiting", "idle", "parked")
    ]
    return {
        "cluster_id": state.cluster_id,
        "index": state.index,
        "jobs": dict(sorted((+by_state).items())),
        "queued": queued,
        "services": [job_summary(view, job.spec) for job, view in services[:SHOWN_MAX]],
        "unhealthy": unhealthy[:SHOWN_MAX],
        "problems": _problems(current),
        "log_unknown": None,
    }


async def _jobs_elsewhere(current: ClusterView, *, may_ask: bool) -> JobCounts:
    """Return the leader's job summary or, if it does not respond in time, one built from gossip records."""
    why = f"{current.node.node_name} is not the leader"
    if may_ask:
        head = RequestHead(method="GET", path=PATH, query="", headers=(), role="node", body=b"")
        try:
            with trio.fail_after(LEADER_SECONDS_MAX):
                # A leader of release 0.1.0 lists no services.
                from_leader = {"services": []} | json.loads(await ask_leader(current.node, head))
            if "problems" not in from_leader:  # before 0.6.0
                from_leader["problems"] = _problems(current)
            return cast(JobCounts, {key: from_leader[key] for key in JobCounts.__annotations__})
        except trio.TooSlowError:
            why = why_no_answer(current.node.peers.table(), LEADER_SECONDS_MAX)
        except GpulayerError as error:
            why = error.message
        except (ValueError, KeyError, TypeError) as error:
            why = "the leader's response is malformed"
            log.warning("status.answer_not_understood", reason=repr(error))
    return {
        "cluster_id": current.state.cluster_id,
        "index": current.state.index,
        "jobs": _jobs_of_records(current),
        "queued": [],
        "services": [],
        "unhealthy": [],
        "problems": _problems(current),
        "log_unknown": why,
    }


def _jobs_of_records(current: ClusterView) -> dict[str, int]:
    """Count jobs by state from gossip, where a job is running if all of its known replicas are."""
    is_well: dict[str, list[bool]] = {}
    for seen in current.table.nodes.values():
        for attempt, reported in seen.replicas.items():
            status = reported.status
            runs = status.state == "ready" or (reported.kind == "batch" and status.pid is not None)
            is_well.setdefault(attempt.replica.job, []).append(runs and seen.is_verified)
    counts = Counter(_job_state(each) for each in is_well.values())
    return dict(sorted(counts.items()))


def _job_state(replicas_running: list[bool]) -> str:
    if all(replicas_running):
        return "running"
    if any(replicas_running):
        return "degraded"
    return "starting"


@operation("GET", "/v1/nodes", role="read", users="all", jobs="siblings", served_by="any_node")
async def nodes(request: Request) -> list[NodeJson]:
    """List the nodes by name, with their devices and free capacity."""
    return (await _capacity_view(request)).node_documents


@operation("GET", "/v1/nodes/{node}", role="read", users="all", served_by="any_node", errors=(404,))
async def node(request: Request) -> NodeStatusJson:
    """Show one node, with the replicas that it reports."""
    usage = {each.node.id: each for each in (await _capacity_view(request)).usage}
    names = {each.node.id: each.node.name for each in usage.values()}
    return node_status(usage[resolve_node(names, request.path_params["node"])])

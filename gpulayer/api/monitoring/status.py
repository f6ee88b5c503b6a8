"""Report the cluster's status, nodes and capacity. Any node responds, with or without a leader."""

import json
from collections import Counter
from typing import cast

import structlog
import trio
from starlette.requests import Request

from gpulayer import __version__
from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.http.operations import operation
from gpulayer.api.http.request_context import PEER_REQUEST, ClusterView, caller_of_request, node_of, views_of
from gpulayer.api.http.to_leader import ask_leader, own_request, why_no_answer
from gpulayer.api.scheduling.leaders_view import catch_up_with_leader
from gpulayer.core.views.addresses import gateway_of, serving_nodes
from gpulayer.core.views.job_status import is_running_array, is_waiting
from gpulayer.core.views.resolve import resolve_node
from gpulayer.model.errors import GpulayerError
from gpulayer.wire.api.current_problems import CurrentProblemJson, problem_to_json, problems_for_user
from gpulayer.wire.api.jobs import job_summary, reason_to_json
from gpulayer.wire.api.node_types import NodeJson, NodeStatusJson, ResourcesJson
from gpulayer.wire.api.nodes import away_to_json, gpu_capacity, node_status, nodes_by_state, resources_to_json
from gpulayer.wire.api.responses.cluster import JobCounts, QueuedJob, StatusJson

log = structlog.get_logger()

PATH = "/v1/status"
# Longer lists are left to `job list`.
SHOWN_MAX = 100
# A user is waiting, and a healthy leader responds within milliseconds.
LEADER_SECONDS_MAX = 1.0


@operation("GET", PATH, role="read", users="all", served_by="any_node")
async def status(request: Request) -> StatusJson:
    """Summarize the nodes, GPUs, jobs and warnings of the cluster."""
    node = node_of(request)
    is_from_peer = PEER_REQUEST in request.scope
    leaders_jobs = _LeadersJobs(node)
    async with trio.open_nursery() as nursery:
        if not node.cluster.leads and not is_from_peer:
            nursery.start_soon(leaders_jobs.ask)  # the leader counts jobs while this node describes the nodes
        current = await _capacity_view(request)
        # Another node asks only for the jobs.
        usage = () if is_from_peer else current.usage
        nodes = [] if is_from_peer else current.node_documents
    jobs = _jobs_of_log(current) if node.cluster.leads else leaders_jobs.or_those_of_gossip(current)
    if (user := caller_of_request(request).user) is not None:
        jobs["problems"] = problems_for_user(jobs["problems"], user)
    return {
        "leader": node.lifecycle.leader_name or None,
        "version": __version__,
        "node": node.node_name,
        "gateway_url": next((gateway_of(each).url for each in serving_nodes(current.table, node.node_id)), None),
        "uptime_seconds": round(current.now_utc - node.started_at_utc, 3),
        "nodes_by_state": nodes_by_state(usage),
        "away": away_to_json(usage),
        "nodes": nodes,
        "gpus": gpu_capacity(usage),
        "warnings": list(node.lifecycle.warnings),
        **jobs,
    }


@operation("GET", "/v1/resources", role="read", users="all", served_by="any_node")
async def resources(request: Request) -> ResourcesJson:
    """Show the total and idle capacity, by GPU model and by node."""
    current = await _capacity_view(request)
    document = resources_to_json(current.usage)
    for each in document["nodes"]:
        if team := current.team_of(each["name"]):
            each["team"] = team
    return document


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
    # The view of an array describes each of its running tasks, which may be thousands, and none of them is shown.
    by_state.update(running=sum(map(is_running_array, live)))
    views = [(job, current.view(job)) for job in live if not is_waiting(job) and not is_running_array(job)]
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


class _LeadersJobs:
    """The leader's summary of the jobs, for the status of another node."""

    def __init__(self, node: NodeFacade) -> None:
        self._node = node
        self._summary: dict[str, object] | None = None
        self._why_unknown = f"{node.node_name} is not the leader"

    async def ask(self) -> None:
        head = own_request("GET", PATH)
        try:
            with trio.fail_after(LEADER_SECONDS_MAX):
                answer = await ask_leader(self._node, head)
            status = json.loads(answer)
            self._summary = {key: status[key] for key in JobCounts.__annotations__}
        except trio.TooSlowError:
            self._why_unknown = why_no_answer(self._node.peers.table(), LEADER_SECONDS_MAX)
        except GpulayerError as error:
            self._why_unknown = error.message
        except (ValueError, KeyError, TypeError) as error:
            self._why_unknown = "the leader's response is malformed"
            log.warning("status.answer_not_understood", reason=repr(error))

    def or_those_of_gossip(self, current: ClusterView) -> JobCounts:
        """Return the summary or, if the leader has not responded in time, one built from gossip records."""
        if self._summary is not None:
            return cast(JobCounts, self._summary)
        return {
            "cluster_id": current.state.cluster_id,
            "index": current.state.index,
            "jobs": _jobs_of_records(current),
            "queued": [],
            "services": [],
            "unhealthy": [],
            "problems": _problems(current),
            "log_unknown": self._why_unknown,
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
    current = await _capacity_view(request)
    usage = {each.node.id: each for each in current.usage}
    names = {each.node.id: each.node.name for each in usage.values()}
    id = resolve_node(names, request.path_params["node"])
    return node_status(usage[id], current.team_of(names[id]))

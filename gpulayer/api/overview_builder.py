"""Keep the overview of a large cluster current by rebuilding only the rows whose inputs changed.

The *overview* is one JSON document with a *row* for each node and job, which api/monitoring/overview.py streams to its
clients. It has all started jobs, the WAITING_MAX waiting ones with the highest priority, and the ENDED_MAX that ended
last. For example, when a replica on gpu1 becomes ready, the rows of gpu1 and of the jobs on gpu1 are rebuilt.

A *holder* is an attempt that has resources on a node. A row's `fingerprint` changes with the full status of its node or
job, so that a client knows when to request that status again.
"""

import heapq
from collections.abc import Hashable, Mapping, Sequence
from typing import Any

import trio
from msgspec import Struct

from gpulayer.api.http.request_context import ClusterView
from gpulayer.api.http.to_leader import why_no_leader
from gpulayer.core.cluster.checkpoints.checkpoints import drain_awaits_copy
from gpulayer.core.placement.cluster.capacity import Holder, holdings_of, node_capacity, rooms_by_node
from gpulayer.core.views.job_status import is_waiting
from gpulayer.model.ids import JobId, NodeId
from gpulayer.model.nodes.activity import Activity, ServiceRate
from gpulayer.model.nodes.node import Node
from gpulayer.model.nodes.node_view import NodeView
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.wire.api.current_problems import problem_to_json
from gpulayer.wire.api.jobs import gateway_to_json, job_summary
from gpulayer.wire.api.nodes import load_to_json, node_fields
from gpulayer.wire.api.overview import GpuUseJson, OverviewJobJson, OverviewJson, OverviewNodeJson, RequestRateJson

WAITING_MAX = 2000
ENDED_MAX = 200
# Other tasks run after this many rows, which take a few milliseconds.
ROWS_PER_TURN = 50


class _JobRow(Struct, frozen=True):
    job: Job
    waiting: tuple[tuple[JobId, int], ...]
    """Its first and last waiting replica, which stand for all in between."""
    reasons: tuple[Sequence[Reason | None], bool]
    """Why its replicas wait, and whether it never starts."""
    document: OverviewJobJson


class OverviewBuilder:
    """Builds complete overviews. An unchanged row is the same object as in the previous one."""

    def __init__(self) -> None:
        self._nodes: dict[NodeId, tuple[object, OverviewNodeJson]] = {}
        self._jobs: dict[JobId, _JobRow] = {}
        self._gpu_use: dict[NodeId, tuple[Activity, dict[str, GpuUseJson]]] = {}
        self._selected: tuple[object, list[Job], int] = (None, [], 0)
        """The state's `jobs` at the last selection, the selected jobs, and how many waiting ones were left out."""
        self._rows_built = 0

    async def build(self, current: ClusterView) -> OverviewJson:
        """Return the overview. Calls must not overlap, but may be cancelled."""
        node = current.node
        activity = current.node.metrics.activity()
        if self._selected[0] is not current.state.jobs:
            self._selected = current.state.jobs, *_select_jobs(current.state)
        nodes, touched = await self._node_rows(current)
        jobs = await self._job_rows(current, self._selected[1], touched)
        self._nodes = nodes
        self._jobs = jobs
        self._gpu_use = {
            id: known if (known := self._gpu_use.get(id)) and known[0] is each else (each, _gpu_use(each))
            for id, each in activity.items()
        }
        return {
            "complete": True,
            "at_utc": current.now_utc,
            "cluster_id": current.state.cluster_id,
            "node": node.node_name,
            "leader": node.lifecycle.leader_name or None,
            "log_unknown": None if node.cluster.leads else why_no_leader(current.table),
            "log_age_seconds": round(node.cluster.age_seconds, 3) if node.cluster.has_log else None,
            "problems": [problem_to_json(problem) for problem in current.problems],
            "waiting_omitted": self._selected[2],
            "nodes": {id: row for id, (_, row) in nodes.items()},
            "jobs": {id: row.document for id, row in jobs.items()},
            "load": {id: load_to_json(seen.load) for id, seen in current.table.nodes.items() if seen.load is not None},
            "gpu_use": {id: rows for id, (_, rows) in self._gpu_use.items()},
            "requests": _request_rates(activity),
        }

    async def _node_rows(
        self, current: ClusterView
    ) -> tuple[dict[NodeId, tuple[object, OverviewNodeJson]], set[JobId]]:
        """Return the rows with their inputs, and the jobs on the nodes that changed."""
        rows: dict[NodeId, tuple[object, OverviewNodeJson]] = {}
        touched: set[JobId] = set()
        rooms_on = rooms_by_node(current.reserved_rooms)
        for seen, node, holders in holdings_of(current.table, current.state if current.node.cluster.leads else None):
            warnings = _warnings_of(current, seen)
            rooms = rooms_on.get(node.id, [])
            awaits_copy = current.node.cluster.leads and drain_awaits_copy(current.state, node)
            team = current.team_of(node.name)
            inputs = (_inputs_of(seen, node, holders), warnings, rooms, awaits_copy, team)
            known = self._nodes.get(node.id)
            if known is None or known[0] != inputs:
                row = node_fields(node_capacity(seen, node, holders, rooms, has_only_checkpoint=awaits_copy), team)
                fingerprint = _fingerprint((seen.state, node.marks, team, *seen.replicas.values(), *holders, *rooms))
                known = inputs, {**row, "warnings": list(warnings), "fingerprint": fingerprint}
                touched.update(holder.assignment.replica.job for holder in holders)
                await self._row_built()
            rows[node.id] = known
        return rows, touched

    async def _job_rows(self, current: ClusterView, jobs: list[Job], touched: set[JobId]) -> dict[JobId, _JobRow]:
        rows: dict[JobId, _JobRow] = {}
        for job in jobs:
            known = self._jobs.get(job.id)
            if known is not None and known.job is not job:
                known = None
            waiting = _waiting_of(job) if known is None else known.waiting
            never_starts = bool(waiting) and current.never_starts(job)
            reasons = [current.waiting_reasons.get(key) for key in waiting], never_starts
            # A crash loop ends with time alone.
            if known is None or known.reasons != reasons or job.id in touched or known.document["crash_looping"]:
                known = _JobRow(job, waiting, reasons, _job_document(current, job))
                await self._row_built()
            rows[job.id] = known
        return rows

    async def _row_built(self) -> None:
        self._rows_built += 1
        if self._rows_built % ROWS_PER_TURN == 0:
            await trio.lowlevel.checkpoint()


def _warnings_of(current: ClusterView, seen: NodeView) -> tuple[str, ...]:
    if seen.is_self:
        return current.node.lifecycle.warnings
    return seen.facts.warnings if seen.facts else ()


def _inputs_of(seen: NodeView, node: Node, holders: list[Holder]) -> tuple[Any, ...]:
    """Return everything that a node's row and its jobs' rows depend on. The age of a live node is left out."""
    age = 0 if seen.state == "alive" else int(seen.age_seconds)
    liveness = seen.state, seen.reason, age, seen.conditions, seen.is_stale, seen.is_voter, seen.epoch, seen.incarnation
    return liveness, seen.facts, seen.replicas, node, holders


def _job_document(current: ClusterView, job: Job) -> OverviewJobJson:
    view = current.view(job, suggest_explain=False)
    names = sorted({replica.node for replica in view.replicas if replica.node})
    return {
        **job_summary(view, job.spec, shows_command=True),
        "gateway": gateway_to_json(job.spec),
        "node_names": names,
        "fingerprint": _fingerprint(view),
    }


def _waiting_of(job: Job) -> tuple[tuple[JobId, int], ...]:
    waiting = job.queueing.waiting_replicas() if job.is_live else []
    return tuple((job.id, index) for index in {*waiting[:1], *waiting[-1:]})


def _fingerprint(value: Hashable) -> str:
    return f"{hash(value) & 0xFFFFFFFF:08x}"


def _select_jobs(state: ClusterState) -> tuple[list[Job], int]:
    """Return the jobs of the overview, and how many waiting ones were left out."""
    active = state.job_table.active
    started = []
    waiting = []
    ended = []
    for job in state.jobs.values():
        if not job.is_live:
            ended.append(job)
        elif job.id in active or not is_waiting(job):
            started.append(job)
        else:
            waiting.append(job)
    first = heapq.nsmallest(WAITING_MAX, waiting, key=lambda job: (-job.spec.priority, job.submitted_at_index))
    last = heapq.nlargest(ENDED_MAX, ended, key=lambda job: job.ended_at_utc or 0.0)
    return [*started, *first, *last], len(waiting) - len(first)


def _gpu_use(activity: Activity) -> dict[str, GpuUseJson]:
    return {
        gpu.uuid: {"percent": gpu.percent, "memory_used_mib": gpu.memory_used_mib, "idle_since_utc": gpu.idle_since_utc}
        for gpu in activity.gpus
    }


def _request_rates(activity: Mapping[NodeId, Activity]) -> dict[str, RequestRateJson | None]:
    by_job: dict[str, list[ServiceRate]] = {}
    for each in activity.values():
        for service in each.services:
            by_job.setdefault(service.job, []).append(service)
    return {job: _request_rate(rates) for job, rates in by_job.items()}


def _request_rate(rates: Sequence[ServiceRate]) -> RequestRateJson:
    streams = sum(each.streams for each in rates)
    waited = sum(each.first_token_seconds for each in rates)
    return {
        "requests_per_second": round(sum(each.requests_per_second for each in rates), 3),
        "errors_per_second": round(sum(each.errors_per_second for each in rates), 3),
        "tokens_per_second": round(sum(each.tokens_per_second for each in rates), 1),
        "first_token_seconds": round(waited / streams, 4) if streams else None,
    }

"""Give handlers access to their node, the request body and a consistent view of the cluster.

For example, a handler calls `view_of(request).view_for(caller, job)`. That combines the job's replicated record with
the statuses that the nodes report, and with the reason why its replicas wait.

A *plan* is one pass of the scheduler over the queue, which is expensive. An *outlook* predicts when a waiting job
starts. A *reserved room* is capacity on a node that is kept for a waiting job; a node without the Raft log must be
given the leader's (`of_leader`). `closed_nodes` gives the reason why each node is excluded from placement, or ""
if it is not.
"""

import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import cached_property
from time import perf_counter
from typing import cast

import trio
from msgspec.structs import replace
from starlette.requests import Request
from starlette.responses import Response

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.http.caller import Caller
from gpulayer.api.http.local_callers import is_local_admin
from gpulayer.api.http.outlooks import Outlooks
from gpulayer.api.http.problems import JSON
from gpulayer.api.jobs.replica_owner import ReplicaOwners
from gpulayer.api.scheduling.leaders_view import LeadersView
from gpulayer.api.services.endpoint_probe import EndpointProber
from gpulayer.core.cluster.checkpoints.checkpoints import drain_awaits_copy
from gpulayer.core.placement.cluster.capacity import NodeUsage, capacities_of
from gpulayer.core.placement.explaining.explainer import Explainer
from gpulayer.core.placement.explaining.refusal_text import KEEPS_ROOM
from gpulayer.core.placement.explaining.what_if import WhatIf
from gpulayer.core.views.departures import unattended_gpu_problems
from gpulayer.core.views.job_status import job_view, with_hints_for_user
from gpulayer.core.views.outlook import as_never_starting
from gpulayer.core.views.problems import (
    PROBLEMS_MAX,
    drain_problems,
    flapping_problems,
    job_problems,
    lost_service_problems,
    node_problems,
    outage_problems,
    port_problems,
)
from gpulayer.core.views.releases import release_problems
from gpulayer.core.views.restore_problems import restore_problems
from gpulayer.core.views.status_types import JobView, ReplicaView
from gpulayer.model.ids import AttemptId, JobId, NodeId
from gpulayer.model.jobs.replicas.replica import ReplicaStatus
from gpulayer.model.nodes.node_view import Table
from gpulayer.model.reasons.files import FETCHING
from gpulayer.model.reasons.queue import NO_CAPACITY, QUOTA
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.scheduling.guests import guest_of, team_of_host
from gpulayer.model.scheduling.outlook import Outlook
from gpulayer.model.scheduling.pool import wakes_on_gpus
from gpulayer.model.scheduling.quota import limits_of
from gpulayer.model.scheduling.reserved_rooms import ReservedRoom, reserved_rooms
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.state.problem import Problem
from gpulayer.wire.api.fields import dump_structs
from gpulayer.wire.api.node_types import NodeJson
from gpulayer.wire.api.nodes import node_to_json

# Keys in the ASGI scope, set by application.py.
VIEWS = "gpulayer.moments"
BODY = "gpulayer.body"
CALLER = "gpulayer.caller"
PEER_REQUEST = "gpulayer.asked_by_peer"
"""The RequestHead of a request that came from another node."""
WAIT_FOR_REVOCATION = "gpulayer.refused_later"
"""Waits until the caller loses their token or their access. Absent for a caller who cannot lose either."""


# Describing 200 nodes with eight GPUs each takes 25 ms, so requests within this time share the result.
RECENT_SECONDS = 0.05
_UNKNOWN = LeadersView()


class ClusterView:
    """A consistent view of the replicated state and the replica statuses."""

    def __init__(
        self,
        node: NodeFacade,
        owners: ReplicaOwners,
        waiting: WaitingReasons,
        outlooks: Outlooks,
        of_leader: LeadersView = _UNKNOWN,
    ) -> None:
        self.node = node
        self.owners = owners
        self.version = node.changes.version
        self.state: ClusterState = node.cluster.observed_state
        self.statuses: Mapping[AttemptId, ReplicaStatus] = node.peers.statuses()
        self.now_utc = time.time()
        self.node_names: dict[NodeId, str] = {known.id: known.name for known in self.state.nodes.values()}
        self.of_leader = of_leader
        self._waiting = waiting
        self._outlooks = outlooks

    @cached_property
    def table(self) -> Table:
        return self.node.peers.table()

    @cached_property
    def usage(self) -> Sequence[NodeUsage]:
        """Every node's capacity, by name: from the replicated state on the leader, and from gossip elsewhere."""
        state = self.state if self.node.cluster.leads else None
        return capacities_of(self.table, state, self.reserved_rooms, lambda node: drain_awaits_copy(state, node))

    @cached_property
    def reserved_rooms(self) -> Sequence[ReservedRoom]:
        return reserved_rooms(self.state) if self.node.cluster.has_log else self.of_leader.rooms

    def team_of(self, host: str) -> str:
        return team_of_host(self.state, host) if self.node.cluster.has_log else self.of_leader.teams.get(host, "")

    @cached_property
    def node_documents(self) -> list[NodeJson]:
        return [node_to_json(each, self.team_of(each.node.name)) for each in self.usage]

    @cached_property
    def problems(self) -> list[Problem]:
        """The current problems, errors first. Only the leader knows those of jobs."""
        found = outage_problems(self.node.node_name, self.node.lifecycle.outages) + node_problems(self.table)
        if self.node.cluster.leads:
            found += flapping_problems(self.state, self.now_utc)
            found += job_problems(self.state, self.table, self.statuses, self.view, self.now_utc)
            found += drain_problems(self.state, self.reason_to_move, self.now_utc)
            found += lost_service_problems(self.state, self.now_utc)
            found += restore_problems(self.state)
            found += release_problems(self.state)[:PROBLEMS_MAX]
            found += port_problems(self.state, self.table)
            found += unattended_gpu_problems(self.state, self.now_utc, is_local_admin)
        return sorted(found, key=lambda problem: problem.severity != "error")

    def view(
        self, job: Job, *, suggest_explain: bool = True, also: Iterable[int] = (), is_public: bool = True
    ) -> JobView:
        """Return a job's status. By default any user may read it, so it names no private weights."""
        view = job_view(
            job,
            self.statuses,
            self._reason_to_wait(job.id, is_public=is_public),
            node_names=self.node_names,
            nodes=self.state.nodes,
            seen=self.table.nodes,
            now_utc=self.now_utc,
            suggest_explain=suggest_explain,
            also=also,
        )
        if self.state.team_hosts:
            view = replace(view, replicas=tuple(self._with_guest_mark(job, each) for each in view.replicas))
        # A running array shows no waiting task. Its owner would see free GPUs, and no reason why they stay unused.
        if job.tasks is not None and view.reason is None and (self._has_models or limits_of(self.state, job.owner)):
            reason = next(map(self._reason_to_wait(job.id), job.queueing.waiting_replicas()), None)
            if reason is not None and (reason.code == QUOTA.code or KEEPS_ROOM in reason.text):
                return replace(view, reason=reason)
        if view.state == "waiting" and self.never_starts(job):
            return as_never_starting(view)
        return view

    def _with_guest_mark(self, job: Job, view: ReplicaView) -> ReplicaView:
        replica = job.find_replica(view.index)
        if replica is None or replica.assignment is None:
            return view
        return replace(view, guest_of=guest_of(self.state, job, replica.assignment))

    def never_starts(self, job: Job) -> bool:
        """Return whether a job's outlook is `never`. This needs no plan, and equal jobs share the answer."""
        if job.claims or job.reservation is not None or not job.queueing.waiting_replicas():
            return False
        spec = job.spec
        shape = (spec.requirements, spec.node_names, spec.replicas, spec.nodes, spec.same, spec.shares_nodes)
        key = job.id if job.attempts else (job.owner, spec.kind, spec.priority, job.starts_together, shape)
        if key not in self._may_ever_fit:
            self._may_ever_fit[key] = WhatIf(self.node.planner).may_ever_fit(self.state, job)
        return not self._may_ever_fit[key]

    @cached_property
    def _may_ever_fit(self) -> dict[object, bool]:
        return {}

    @cached_property
    def _has_models(self) -> bool:
        return any(map(wakes_on_gpus, self.state.job_table.active.values()))

    def view_for(self, caller: Caller, job: Job, *, suggest_explain: bool = True, also: Iterable[int] = ()) -> JobView:
        """Return `view` with what the caller may know, and with hints that the caller can follow."""
        view = self.view(job, suggest_explain=suggest_explain, also=also, is_public=not caller.may_enter(job))
        return view if caller.user is None else with_hints_for_user(view, is_owner=caller.may_enter(job))

    def outlook(self, job: Job, *, may_lag: bool = False) -> Outlook | None:
        """Return the outlook of a job in the queue or of a service at zero. It costs a plan, so lists go without."""
        is_at_zero = job.scaling.state == "idle" and job.stopping is None
        if not is_at_zero and not job.queueing.waiting_replicas():
            return None
        return self._outlooks.of(self.state, job, may_lag=may_lag)

    def queue_position(self, job: Job) -> int | None:
        """Return a job's place in the queue, from 1, or None if it is not queued or can never start."""
        return self._queue_positions.get(job.id) if job.is_live and job.queueing.waiting_replicas() else None

    @cached_property
    def _queue_positions(self) -> Mapping[JobId, int]:
        return Explainer(self.node.planner).queue_positions(self.state, self.node.closed_nodes.now())

    def reason_to_move(self, job: Job, index: int) -> Reason | None:
        """Return why a replica on a draining node has not been moved yet."""
        return self._reason_to_wait(job.id)(index) if job.replica(index).is_to_move else None

    @cached_property
    def waiting_reasons(self) -> Mapping[tuple[JobId, int], Reason]:
        return self._waiting.of(self.state)

    def _reason_to_wait(self, job: JobId, *, is_public: bool = True) -> Callable[[int], Reason | None]:
        return lambda replica: self._with_transfer(job, self.waiting_reasons.get((job, replica)), is_public=is_public)

    def _with_transfer(self, job: JobId, reason: Reason | None, *, is_public: bool) -> Reason | None:
        """Show the progress or the failure of a transfer that the job is waiting for."""
        # The room or the quota that the job seems to lack may be held by its own probe, a trial start of its engine.
        if reason is not None and self.node.weight_directory.probing:
            reason = self.node.weight_directory.probing.get((job, self.state.jobs[job].revision), reason)
        if reason is not None and (progress := self.node.prefetching.reported(job)):
            reason = replace(reason, text=f"{reason.text}; {progress}")
        if reason is None or reason.code not in (FETCHING.code, NO_CAPACITY.code):
            return reason
        if not (references := self.state.jobs[job].spec.requirements.weights):
            return reason
        directory = self.node.weight_directory
        found = directory.transfers.reason(
            references, self.node_names, may_name=lambda reference: not is_public or directory.is_public(reference)
        )
        if found is None or reason.code == FETCHING.code:
            return found or reason
        return replace(reason, text=f"{reason.text}; {found.text}")


class WaitingReasons:
    """Computes why replicas are waiting. That takes a whole plan, so it is done on demand and once per state."""

    def __init__(self, node: NodeFacade) -> None:
        self._node = node
        self._state: ClusterState | None = None
        self._closed_nodes: dict[NodeId, str] = {}
        self._reasons: Mapping[tuple[JobId, int], Reason] = {}

    def of(self, state: ClusterState) -> Mapping[tuple[JobId, int], Reason]:
        closed_nodes = dict(self._node.closed_nodes.now())
        if state is not self._state or closed_nodes != self._closed_nodes:
            self._reasons = Explainer(self._node.planner).waiting_reasons(state, closed_nodes)
            self._state = state
            self._closed_nodes = closed_nodes
        return self._reasons


class ViewFactory:
    """Creates views, and holds the caches of one application."""

    def __init__(self, node: NodeFacade) -> None:
        self.node = node
        self.owners = ReplicaOwners(node)
        self.prober = EndpointProber()
        self.made_at = perf_counter()
        self._recent: tuple[float, ClusterView] | None = None
        self._waiting = WaitingReasons(node)
        self._outlooks = Outlooks(node)

    def now(self, of_leader: LeadersView = _UNKNOWN) -> ClusterView:
        return ClusterView(self.node, self.owners, self._waiting, self._outlooks, of_leader)

    def recent(self, of_leader: LeadersView = _UNKNOWN) -> ClusterView:
        """Return a view that may be RECENT_SECONDS old, if nothing has changed since."""
        now = trio.current_time()
        if self._recent is not None:
            made_at, view = self._recent
            is_unchanged = view.version == self.node.changes.version and view.of_leader == of_leader
            if is_unchanged and now - made_at <= RECENT_SECONDS:
                return view
        self._recent = now, self.now(of_leader)
        return self._recent[1]


def views_of(request: Request) -> ViewFactory:
    return cast(ViewFactory, request.scope[VIEWS])


def node_of(request: Request) -> NodeFacade:
    return views_of(request).node


def entry_node_of(request: Request) -> NodeId:
    """Return the node that the caller has asked, which may have forwarded the request to this one."""
    return NodeId(request.scope["client"][0]) if PEER_REQUEST in request.scope else node_of(request).node_id


def view_of(request: Request) -> ClusterView:
    return views_of(request).now()


def caller_of_request(request: Request) -> Caller:
    return cast(Caller, request.scope[CALLER])


def body_of(request: Request) -> bytes:
    """Return the body, which the application has already read."""
    return cast(bytes, request.scope[BODY])


def json_response(document: object, status: int = 200, headers: Mapping[str, str] | None = None) -> Response:
    return Response(dump_structs(document), status_code=status, headers=headers, media_type=JSON)

"""List the cluster's current problems, for `status`, `doctor`, the web page and notifications. Pure.

A problem is derived from the present state, so it goes when its cause does. It always has a next step.
A queue, a model at zero, a normal start and a drain that proceeds are not problems, and an ended job only if it is a
lost service.

A node is *away* if it is unsupervised (only its daemon is down), silent (its host does not respond) or lost. A *fault*
is a cause for which the job's program is not to blame. A job is listed for a fault, or else for a crash loop. For
example, a service loses one of its two replicas with gpu2, and no other node has a free GPU. The service is then
"degraded". If it has no ready replica at all, the problem has the severity `error`. A stateful service has
no substitute, so it is also listed when it is down for any other cause. So is any service that has been ready, and now
has no ready replica.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import islice

from msgspec.structs import replace

from gpulayer.core.cluster.checkpoints.checkpoints import is_stranded
from gpulayer.core.cluster.services.used_services import means
from gpulayer.core.views.addresses import gateway_of
from gpulayer.core.views.open_ports import open_port
from gpulayer.core.views.releases import has_just_failed
from gpulayer.core.views.status_types import JobView, ReplicaView
from gpulayer.model.ids import AttemptId, NodeId
from gpulayer.model.jobs.replicas.replica import CRASH_LOOP_RUNS, ReplicaStatus
from gpulayer.model.nodes.node import FLAPPING_LOSSES, FLAPPING_SECONDS, Node
from gpulayer.model.nodes.node_view import NodeView, Table
from gpulayer.model.reasons.checkpoints import CHECKPOINT_UNAVAILABLE
from gpulayer.model.reasons.containers import PULLING
from gpulayer.model.reasons.files import BUNDLE_UNAVAILABLE, FETCHING
from gpulayer.model.reasons.health import CHECK_PENDING, LISTENS_ELSEWHERE, NOT_LISTENING, TOO_BUSY
from gpulayer.model.reasons.kind import codes_of
from gpulayer.model.reasons.nodes import (
    ADDRESS_LOST,
    NO_CURRENT_ORDERS,
    NODE_DRAINED,
    NODE_LOST,
    NODE_SHUT_DOWN,
    NODE_UNREACHABLE,
)
from gpulayer.model.reasons.queue import BLOCKED, NEVER_FITS, NO_CAPACITY, PREEMPTING, QUEUED, QUOTA
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.reasons.service_files import AWAITS_HOST, FILES_LOST, FILES_UNAVAILABLE
from gpulayer.model.reasons.starts import HOST_FAULT_REASONS, SETTING_UP, STARTING
from gpulayer.model.serving.notebooks import is_notebook
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.state.problem import Problem
from gpulayer.model.state.replicas import Replica
from gpulayer.model.units import format_duration

# For nodes and for jobs each, so that neither hides the other.
PROBLEMS_MAX = 50
# A service that was lost on a Friday is still listed on Monday.
LOST_SERVICE_SECONDS = 3 * 86400.0
# For this long, a stateful replica may go through the steps of a start without being listed.
RESTART_SECONDS = 60.0
_STEPS_OF_A_START = (
    *codes_of(NO_CURRENT_ORDERS, STARTING, FETCHING, PULLING, SETTING_UP),
    *codes_of(NOT_LISTENING, LISTENS_ELSEWHERE, CHECK_PENDING),
)
_AWAY = ("unsupervised", "silent", "lost")
_NO_ROOM = codes_of(NO_CAPACITY, NEVER_FITS, BLOCKED)
# The reasons of a replica for which its program is not to blame.
_FAULTS = (
    *HOST_FAULT_REASONS,
    ADDRESS_LOST.code,
    AWAITS_HOST.code,
    BUNDLE_UNAVAILABLE.code,
    CHECKPOINT_UNAVAILABLE.code,
    FILES_LOST.code,
    FILES_UNAVAILABLE.code,
    NODE_SHUT_DOWN.code,
    NODE_UNREACHABLE.code,
)
_CONDITIONS = {
    "sluggish": "its daemon responds slowly",
    "impaired": "it cannot exchange gossip with some nodes",
    "address_lost": "its host no longer has its advertised address",
    "tcp_impaired": "it cannot connect to some nodes over TCP",
    "isolated": "it cannot reach any other node",
    "duplicate": "another daemon claims its id or its address",
    "disk_low": "its disk is nearly full",
}


def outage_problems(node: str, outages: Iterable[Reason]) -> list[Problem]:
    """List the faults that only the node itself knows of, such as why it has no leader."""
    return [
        Problem(
            code=outage.code,
            text=f"{node}: {outage.text}",
            hint=outage.hint or f"run gpulayer doctor on {node}",
            severity="error",
            node=node,
        )
        for outage in outages
    ]


def node_problems(table: Table) -> list[Problem]:
    """List the hosts that are away, and then the faults of the others. Gossip suffices for both."""
    nodes = sorted(table.nodes.values(), key=lambda node: node.name)
    found = [_problem_of_away_node(node, has_leader=table.leader is not None) for node in nodes if node.state in _AWAY]
    for node in nodes:
        if node.state in ("alive", "suspect"):
            found += _faults_of_node(node)
    # If every other host is off, or responds without its daemon, this node's network is not to blame.
    if all(node.is_self or node.is_shut_down or node.state == "unsupervised" for node in nodes):
        found = [each for each in found if each.code != "isolated"]
    return found[:PROBLEMS_MAX]


def _problem_of_away_node(node: NodeView, *, has_leader: bool = True) -> Problem:
    name = node.name
    if node.is_shut_down:
        return Problem(code="shut_down", text=f"{name} was {node.reason}", hint=f"switch on {name}", node=name)
    hint = f"run gpulayer doctor on {name}"
    if has_leader:  # a removal needs one
        hint += f"; if it is gone, run gpulayer node remove {name}"
    text = f"{name} is {node.state}: {node.reason}"
    # The services of a silent node have problems of their own, and those of a lost one have been rescheduled.
    if node.state == "unsupervised" and "lost" not in node.marks:
        hit = sorted({each.job_name for each in node.replicas.values() if node.is_out_of_reach(each)})
        if hit:
            text += f"; {', '.join(hit):.400} cannot be reached there"
    return Problem(code=node.state, text=text, hint=hint, node=name)


def _faults_of_node(node: NodeView) -> Iterator[Problem]:
    def problem(code: str, text: str, hint: str = f"run gpulayer doctor on {node.name}") -> Problem:
        return Problem(code=code, text=f"{node.name}: {text}", hint=hint, node=node.name)

    for gpu in node.facts.capabilities.accelerators if node.facts else ():
        if gpu.unhealthy:
            yield problem("gpu_fault", f"{gpu.label} is unhealthy: {gpu.unhealthy}")
    for condition in node.conditions:
        if condition in _CONDITIONS:
            yield problem(condition, _CONDITIONS[condition])
    for block in node.blocks:
        if block.times:  # an automatic one
            yield problem("blocked", block.text, f"fix the cause, and run gpulayer node unblock {node.name}")
    for text in gateway_of(node).problems:
        yield problem("gateway", text)


def flapping_problems(state: ClusterState, now_utc: float) -> list[Problem]:
    """List the hosts that are lost again and again, until they are drained."""
    how_often = f"{FLAPPING_LOSSES} times or more in the last {format_duration(FLAPPING_SECONDS)}"
    found = [
        Problem(
            code="flapping",
            text=f"{node.name} is flapping: it was lost {how_often}",
            hint=f"move its work away with `gpulayer node drain {node.name}`, and check its network",
            node=node.name,
        )
        for node in state.nodes.values()
        if node.is_flapping(now_utc) and "draining" not in node.marks
    ]
    return sorted(found, key=lambda problem: problem.node)[:PROBLEMS_MAX]


def lost_service_problems(state: ClusterState, now_utc: float) -> list[Problem]:
    """List the services that have recently ended for lack of retries, and that nobody has submitted again."""
    services = [job for job in state.jobs.values() if job.spec.kind == "service" and job.stands_in_for is None]
    services.sort(key=lambda job: job.submitted_at_index)
    latest = {(job.owner, job.name): job for job in services}
    found = []
    for job in latest.values():
        is_recent = job.ended_at_utc is not None and now_utc - job.ended_at_utc < LOST_SERVICE_SECONDS
        if is_recent and job.outcome is not None and job.outcome.result == "lost":
            text = f"{job.name} has ended as lost: {job.outcome.reason.text}"
            hint = f"`gpulayer job rerun {job.id}{' --resume' if job.spec.stateful else ''}` starts it again"
            found.append(Problem(code=NODE_LOST.code, text=text, hint=hint, job=job))
    return found[:PROBLEMS_MAX]


def job_problems(
    state: ClusterState,
    table: Table,
    statuses: Mapping[AttemptId, ReplicaStatus],
    view_of: Callable[[Job], JobView],
    now_utc: float,
) -> list[Problem]:
    """List at most one problem for each job. A view is costly, so only the jobs with a sign of trouble get one."""
    away = {node.id: node for node in table.nodes.values() if node.state in _AWAY}
    faulted = []
    troubled = []
    for job in state.jobs.values():
        if not job.is_live or job.stopping is not None:
            continue
        placed_before = [replica for replica in job.replicas if replica.attempts and not replica.retired]
        if not placed_before:
            continue
        if any(_may_have_fault(state, job, replica, statuses, away) for replica in placed_before):
            faulted.append(job)
        elif any(_may_crash_loop(job, each, statuses) or _may_be_down(job, each, statuses) for each in placed_before):
            troubled.append(job)

    def problem_of(job: Job) -> Problem | None:
        view = view_of(job)
        problem = _problem_of_job(state, job, view, away, now_utc)
        if job.spec.kind == "batch" or any(each.state == "ready" and each.is_verified for each in view.replicas):
            return problem
        problem = problem or _problem_of_outage(job, view, statuses)
        return problem and _with_users(state, job, problem)

    return list(islice(filter(None, map(problem_of, (*faulted, *troubled))), PROBLEMS_MAX))


def drain_problems(
    state: ClusterState, reason_to_move: Callable[[Job, int], Reason | None], now_utc: float
) -> list[Problem]:
    """List the services that still run on a draining node, because no other node has room for them."""
    found = {}
    for job in state.job_table.active.values():
        for replica in job.replicas if job.spec.kind == "service" else ():
            node = _drained_node_of(state, replica)
            why = reason_to_move(job, replica.index) if node is not None else None
            if node is None or why is None or why.code not in _NO_ROOM:
                continue
            text = f"{job.name}.{replica.index} cannot leave {node.name}, which is draining: no other node has room"
            if node.drained_by_utc is not None:
                seconds = max(0, round(node.drained_by_utc - now_utc))
                text += f"; it is stopped at the deadline, in {format_duration(seconds)}"
            found[job.id] = Problem(code="no_room", text=text, hint=_hint_of_drain(job, node), job=job)
    return list(found.values())[:PROBLEMS_MAX]


def _drained_node_of(state: ClusterState, replica: Replica) -> Node | None:
    """Return the node on which the replica runs or last ran, if that is draining or drained."""
    id = replica.last_node if replica.assignment is None else replica.assignment.node
    node = None if id is None else state.nodes.get(id)
    return node if node is not None and "draining" in node.marks else None


def _hint_of_drain(job: Job, node: Node) -> str:
    return f"{_hint_to_explain(job)}; an admin ends the drain with `gpulayer node uncordon {node.name}`"


def _hint_to_explain(job: Job) -> str:
    return f"`gpulayer job explain {job.name}` shows what the other nodes lack"


def port_problems(state: ClusterState, table: Table) -> list[Problem]:
    """List the services that need a key, and that other machines reach without one."""
    found = [
        Problem(code=reason.code, text=reason.text, hint=reason.hint, job=job)
        for job in state.job_table.active.values()
        if job.spec.kind == "service" and (reason := open_port(state, table, job))
    ]
    return sorted(found, key=lambda problem: problem.text)[:PROBLEMS_MAX]


def _may_have_fault(
    state: ClusterState,
    job: Job,
    replica: Replica,
    statuses: Mapping[AttemptId, ReplicaStatus],
    away: Mapping[NodeId, NodeView],
) -> bool:
    if replica.outcome is not None:
        return False
    if job.spec.kind == "service" and (replica.last_node in away or _has_lost_its_node(state, replica)):
        return True
    if replica.assignment is not None:
        status = statuses.get(replica.assignment.id)
        return status is not None and _is_fault(status.reason)
    if job.spec.kind == "service" and _drained_node_of(state, replica) is not None:
        return True
    return replica.outage is not None or is_stranded(state.nodes, replica) or _is_fault(replica.last_failure)


def _may_crash_loop(job: Job, replica: Replica, statuses: Mapping[AttemptId, ReplicaStatus]) -> bool:
    if job.spec.has_groups and replica.retries >= CRASH_LOOP_RUNS:
        return True
    status = statuses.get(replica.assignment.id) if replica.assignment is not None else None
    return status is not None and status.streaks.short_runs > 0


def _may_be_down(job: Job, replica: Replica, statuses: Mapping[AttemptId, ReplicaStatus]) -> bool:
    status = statuses.get(replica.assignment.id) if replica.assignment is not None else None
    is_unready = status is None or status.state != "ready"
    return is_unready and (job.spec.stateful or _has_stopped_serving(job, replica, statuses))


def _has_stopped_serving(job: Job, replica: Replica, statuses: Mapping[AttemptId, ReplicaStatus]) -> bool:
    """Tell the outage of a replica that is not ready from a first start, a wake and an update that has not failed."""
    own = replica.assignment
    if job.spec.kind == "batch" or replica.is_held or replica.outcome is not None:
        return False
    if job.rollout is not None and not job.rollout.is_paused:
        return has_just_failed(job)
    is_restored = own is not None and own.placed_at_utc < (job.revised_at_utc or 0.0) + RESTART_SECONDS
    if replica.losses or (is_restored and has_just_failed(job)):
        return True
    if own is None or (status := statuses.get(own.id)) is None:
        return False
    if status.state == "unready":
        return not TOO_BUSY.matches(status.reason)
    # A worker may exit after each task.
    has_failed = status.last_exit is not None and not status.last_exit.is_clean
    return (has_failed or own.carried_restarts > 0) and not status.start_failed


def _is_fault(reason: Reason | None) -> bool:
    return reason is not None and reason.code in _FAULTS


def _has_lost_its_node(state: ClusterState, replica: Replica) -> bool:
    """Return whether the replica was lost with a node that has since been removed."""
    return replica.losses > 0 and replica.last_node not in state.nodes


def _problem_of_job(
    state: ClusterState, job: Job, view: JobView, away: Mapping[NodeId, NodeView], now_utc: float
) -> Problem | None:
    replicas = [replica for replica in view.replicas if replica.state not in ("ended", "stopping")]
    faults = {replica.index: fault for replica in replicas if (fault := _fault_of(state, job, replica, away))}
    if not faults:
        if (loop := view.crash_loop) is None:
            down = (_problem_of_stateful(job, replica, now_utc) for replica in replicas if job.spec.stateful)
            return next(filter(None, down), None)
        return Problem(code=loop.code, text=loop.text, hint=loop.hint or f"see `gpulayer job logs {job.name}`", job=job)

    fault = faults[min(faults)]
    hint = fault.hint or f"see `gpulayer job status {job.name}`"
    if job.spec.kind == "batch":
        return Problem(code=fault.code, text=f"{job.name} waits: {fault.text}", hint=hint, severity="error", job=job)
    if any(replica.state == "ready" and not replica.rank and replica.index not in faults for replica in replicas):
        return Problem(code=fault.code, text=f"{job.name} is degraded: {fault.text}", hint=hint, job=job)
    text = f"{job.name} has no ready replica: {fault.text}"
    return Problem(code=fault.code, text=text, hint=hint, severity="error", job=job)


def _problem_of_outage(job: Job, view: JobView, statuses: Mapping[AttemptId, ReplicaStatus]) -> Problem | None:
    """Return the problem of a service without a ready replica. A stateful one has its own rule."""
    is_down = not job.spec.stateful and any(_has_stopped_serving(job, each, statuses) for each in job.wanted)
    reason = next((each.reason for each in view.replicas if each.reason is not None), None)
    if not is_down or reason is None:
        return None
    hint = reason.hint or f"see `gpulayer job status {job.name}`"
    return Problem(code=reason.code, text=f"{job.name} has no ready replica: {reason.text}", hint=hint, job=job)


def _with_users(state: ClusterState, job: Job, problem: Problem) -> Problem:
    others = (each for each in state.job_table.active.values() if each.id != job.id and each.size)
    users = sorted({each.name for each in others if any(means(used, job) for used in each.spec.used_services)})
    return replace(problem, text=f"{problem.text}; it is used by {', '.join(users):.400}") if users else problem


def _problem_of_stateful(job: Job, view: ReplicaView, now_utc: float) -> Problem | None:
    """Return the reason of a stateful replica that is down, unless somebody wants that or it will soon pass."""
    replica = job.replica(view.index)
    reason = view.reason
    # Repeated backoffs become a crash loop.
    if reason is None or view.state in ("ready", "backing_off") or replica.is_held or not replica.attempts:
        return None
    # A notebook that is resumed waits for its turn like a new one.
    if QUEUED.matches(reason) or (is_notebook(job) and reason.code in codes_of(NO_CAPACITY, QUOTA, PREEMPTING)):
        return None
    if replica.assignment is not None and reason.code in _STEPS_OF_A_START:
        is_first_start = replica.attempts == 1 and view.state != "unready" and not view.restarts
        since_utc = max(replica.assignment.placed_at_utc, view.started_at_utc or 0.0)
        if is_first_start or now_utc - since_utc < RESTART_SECONDS:
            return None

    name = job.name if job.size == 1 else f"{job.name}.{view.index}"
    is_stopped_by_cluster = view.state in ("waiting", "assigned") and not NODE_DRAINED.matches(reason)
    return Problem(
        code=reason.code,
        text=f"{name} is down: {reason.text}",
        hint=reason.hint or f"see `gpulayer job status {job.name}`",
        severity="error" if is_stopped_by_cluster else "warning",
        job=job,
    )


def _fault_of(state: ClusterState, job: Job, replica: ReplicaView, away: Mapping[NodeId, NodeView]) -> Reason | None:
    """Return the fault of the cluster that keeps a replica from working."""
    reason = replica.reason
    host = away.get(replica.node_id) if replica.node_id is not None else None
    if _is_fault(reason):
        return reason
    if job.spec.kind == "batch":
        return None  # it runs on through an outage, or is back in the queue
    if replica.state != "waiting":
        # A replica keeps serving while only its daemon is down.
        return replica.warning if host is not None and host.state == "silent" else None
    if reason is None or reason.code not in _NO_ROOM:
        return None
    explain = _hint_to_explain(job)
    if host is not None:
        absence = _problem_of_away_node(host)
        text = f"no other node has room, and {absence.text}"
        return Reason(code="no_room", text=text, hint=f"{absence.hint}; {explain}")
    if _has_lost_its_node(state, job.replica(replica.index)):
        return Reason(code="no_room", text="its node was removed, and no other has room", hint=explain)
    if (drained := _drained_node_of(state, job.replica(replica.index))) is not None:
        text = f"{drained.name} is drained, and no other node has room"
        return Reason(code="no_room", text=text, hint=_hint_of_drain(job, drained))
    return None

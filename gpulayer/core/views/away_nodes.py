"""Adjust a replica's status when its node does not respond.

The last reported state is usually still shown, with a warning, because a replica survives the loss of its daemon and
often of the network. For example, a service whose daemon has been down for 10 s is still `ready`, but unverified.
The state is replaced if probes show that no request reaches the replica, or if the report would mislead for long.
"""

from collections.abc import Mapping

from msgspec.structs import replace

from gpulayer.core.cluster.jobs.shared_directory import is_shared
from gpulayer.core.cluster.nodes.outages import has_default_times, shared_directory_seconds
from gpulayer.core.views import stateful
from gpulayer.core.views.hints import with_hint
from gpulayer.core.views.next_steps import next_of_unreached
from gpulayer.core.views.status_types import (
    ReplicaView,
)
from gpulayer.model.ids import NodeId
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.nodes.node_view import NodeState, NodeView
from gpulayer.model.reasons.commands import CANCELLED
from gpulayer.model.reasons.kind import ReasonKind
from gpulayer.model.reasons.nodes import (
    NODE_SHUT_DOWN,
    NODE_SILENT,
    NODE_SUSPECT,
    NODE_UNREACHABLE,
    NODE_UNSUPERVISED,
)
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.reasons.service_files import AWAITS_HOST
from gpulayer.model.reasons.starts import STARTING
from gpulayer.model.state.cluster import Job
from gpulayer.model.state.replicas import Replica
from gpulayer.model.units import format_duration

_KIND_BY_NODE_STATE: Mapping[NodeState, ReasonKind] = {
    "suspect": NODE_SUSPECT,
    "unsupervised": NODE_UNSUPERVISED,
    "silent": NODE_SILENT,
}


def with_node_warning(
    view: ReplicaView, job: Job, replica: Replica, seen: Mapping[NodeId, NodeView], now_utc: float
) -> ReplicaView:
    """Add a warning if the replica's node is unreachable."""
    assignment = replica.assignment
    node = None if assignment is None else seen.get(assignment.node)
    if assignment is None or node is None:
        return view
    is_explained = NODE_SHUT_DOWN.matches(view.reason) or AWAITS_HOST.matches(view.reason)
    if node.is_shut_down and is_explained:
        return replace(view, is_verified=False)
    if node.state not in _KIND_BY_NODE_STATE:
        return replace(view, is_verified=node.is_verified)

    if node.state == "unsupervised" and _holds_back_a_retry(job, replica):
        view = _with_unknown_state(view, job)
    warning = _warning(view, job, replica, node, now_utc)
    if node.state == "silent" and (
        absence := stateful.reason_of_absent_host(job, assignment, view.node, "does not respond")
    ):
        warning = absence
        # Nothing replaces this replica, so its last report would hide the outage for as long as that lasts.
        if view.state == "ready":
            view = replace(view, state="unready", reason=with_hint(absence, job.name), ready_since_utc=None)
    reported = node.replicas.get(assignment.id)
    if view.state == "ready" and reported is not None and node.is_out_of_reach(reported):
        view = replace(view, state="unready", reason=out_of_reach(node), ready_since_utc=None)
        if node.state == "unsupervised":
            warning = out_of_reach(node)  # the usual one says that the replica keeps running
    if view.state == "assigned" and STARTING.matches(view.reason):
        # The node never reported this replica, so "starting" would be a guess.
        view = replace(view, reason=with_hint(warning, job.name))
    if view.state == "stopping" and node.state != "suspect":
        view = _with_stop_out_of_reach(view, job, node)
    return replace(view, is_verified=node.is_verified, warning=with_hint(warning, job.name))


def out_of_reach(node: NodeView) -> Reason:
    """Return why a replica is not ready, for which `node.is_out_of_reach` holds."""
    if node.state == "silent":
        return NODE_SILENT.reason(f"{node.name} does not respond", hint="check the node's host and network")
    return NODE_UNSUPERVISED.reason(
        f"it cannot be reached, and the daemon on {node.name} is down", hint=f"start the daemon on {node.name}"
    )


def _warning(view: ReplicaView, job: Job, replica: Replica, node: NodeView, now_utc: float) -> Reason:
    kind = _KIND_BY_NODE_STATE[node.state]
    if node.is_shut_down:
        return kind.reason(f"{view.node} was {node.reason}", hint=f"switch on {view.node}")
    if node.state == "silent" and job.stopping is not None:
        hint = "check the node's host and network"
    elif node.state == "silent" and has_default_times(job):
        hint = NODE_UNREACHABLE.hint
    elif node.state == "silent":
        hint = _hint_without_retries(job.spec, replica, now_utc)
    elif node.state == "unsupervised" and _holds_back_a_retry(job, replica):
        hint = _hint_of_held_retry(job, view)
    else:
        hint = ""
    return kind.reason(f"{view.node} is {node.state}: {node.reason}", hint=hint)


def _with_stop_out_of_reach(view: ReplicaView, job: Job, node: NodeView) -> ReplicaView:
    view = replace(view, next=next_of_unreached(job.spec, view.node, node.state))
    if not CANCELLED.matches(view.reason):
        return view
    # The usual hint offers --force, but only the node's daemon can kill the replica.
    wait = f"wait until the daemon on {view.node} responds again; `gpulayer node list` shows its state"
    return replace(view, reason=replace(view.reason, hint=wait))


def _with_unknown_state(view: ReplicaView, job: Job) -> ReplicaView:
    """Drop the last report of an attempt that holds back its retry, because that report may stand for a day."""
    if view.state == "stopping":
        return view
    why = NODE_UNSUPERVISED.reason(
        f"its state is unknown, because the daemon on {view.node} is down",
        hint=_hint_of_held_retry(job, view),
    )
    limit = format_duration(shared_directory_seconds(job))
    step = f"it may still write to its directory, so its retry waits for up to {limit} while {view.node} is up"
    return replace(view, state="unready", reason=why, next=step, ready_since_utc=None)


def _hint_of_held_retry(job: Job, view: ReplicaView) -> str:
    retry = f"`gpulayer job restart {job.name}.{view.index}` retries it now"
    return f"start the daemon on {view.node}; if the command no longer runs there, {retry}"


def _holds_back_a_retry(job: Job, replica: Replica) -> bool:
    spec = job.spec
    has_retries = replica.losses < spec.retry_max_attempts or replica.retries < spec.retries
    return is_shared(spec) and has_retries and spec.stop_after_seconds is None and job.stopping is None


def _hint_without_retries(spec: JobSpec, replica: Replica, now_utc: float) -> str:
    """Return a hint if the replica would not be rescheduled after its node is declared lost, else an empty string."""
    if replica.losses_at(now_utc) < spec.retry_max_attempts or replica.retries < spec.retries:
        return ""
    return (
        "check the host and network now: the replica has no retries left, and ends as lost if the node is "
        "declared lost; use --retry-max-attempts for work that can start over"
    )

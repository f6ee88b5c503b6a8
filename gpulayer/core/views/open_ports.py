"""Find the ports at which a service that needs a key answers without one. Pure.

That happens to an open revision (model/access/closed_services.py), during an upgrade, and when a packet filter fails.
Each node's record has the addresses on which a replica really listens, and the rules that the filter really has.
"""

from collections.abc import Iterator
from ipaddress import ip_address
from typing import NamedTuple

from gpulayer.model.access.closed_services import can_filter, is_closed, needs_key, step_before_loopback, step_to_bind
from gpulayer.model.jobs.replicas.replica import Assignment, Endpoint
from gpulayer.model.nodes.node import Node
from gpulayer.model.nodes.node_view import Table
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.reasons.services import OPEN_PORT
from gpulayer.model.state.cluster import ClusterState, Job


class _Port(NamedTuple):
    instance: Assignment
    node: Node
    port: int
    is_on_network: bool


def open_port(state: ClusterState, table: Table, job: Job) -> Reason | None:
    """Describe where others now reach a service without its key."""
    if not job.is_live or job.stopping is not None or not needs_key(job.spec):
        return None
    unfiltered = list(_unfiltered(state, table, job))
    if found := [each for each in unfiltered if each.is_on_network]:
        instance, node, port, _ = found[0]
        if ip_address(node.advertise).is_loopback:  # the node knows no address by which others reach it
            place = f"port {port} of {node.name}"
        else:
            place = str(Endpoint(address=node.advertise, port=port))
        more = f" and {len(found) - 1} more" if len(found) > 1 else ""
        text = f"{job.name} is open to other machines at {place}{more}, without a key"
        return OPEN_PORT.reason(text, hint=_step_to_close(state, job, instance, node))
    for _, node, port, _ in unfiltered:
        accounts = node.capabilities.accounts
        if accounts is not None and not accounts.error and not can_filter(node):
            text = f"{job.name} is open to other users' jobs at port {port} of {node.name}, without a key"
            return OPEN_PORT.reason(text, hint=f"install nftables on {node.name}")
    return None


def _unfiltered(state: ClusterState, table: Table, job: Job) -> Iterator[_Port]:
    for instance in (instance for replica in job.wanted for instance in replica.instances):
        seen = table.nodes.get(instance.node)
        record = None if seen is None else seen.replicas.get(instance.id)
        if record is None or record.filtered != "nothing" or instance.withdrawn is not None:
            continue
        if instance.node not in state.nodes or (is_closed(state, job) and can_filter(state.nodes[instance.node])):
            continue  # its rule is on the way. A node whose filter fails stops offering one
        status = record.status
        is_running = status.state in ("starting", "ready", "unready")
        if is_running and status.listener is not None and status.port is not None:
            yield _Port(instance, state.nodes[instance.node], status.port, status.listener.is_on_network)


def _step_to_close(state: ClusterState, job: Job, instance: Assignment, node: Node) -> str:
    if not is_closed(state, job):
        return "upgrade every node; gpulayer cluster status shows their versions"
    step = f"run gpulayer job update {job.name} --renew"
    command = " ".join(job.spec.argv)
    if "HOST" not in command:
        step = f"check that it listens on $HOST and {step}"
    binds_all = "0.0.0.0" in command or ("-m http.server" in command and "HOST" not in command)
    ignores_host = instance.is_on_loopback or binds_all
    if change := step_before_loopback(job.spec) or (step_to_bind(job.spec) if ignores_host else ""):
        step = f"{change} with gpulayer job update {job.name}"
    return f"{step}, or run the daemon of {node.name} as root, with nftables installed"

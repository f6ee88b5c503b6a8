"""Decide which services only gateways may reach, and how a node keeps everybody else out. Pure.

Whatever needs a key at the gateway is *closed* at its own port. Gateways reach it through the gateway of its node.

- A model from `serve` listens on loopback, on every node. So does a private service without a URL, because Redis and
  Postgres by default admit only clients from there.
- A user's own command may behave differently on loopback. It keeps its node's address as $HOST, and the node filters
  the port (runtime/process/port_filter.py).
- A node that cannot filter gives such a command loopback as $HOST, and stops it if it listens anywhere else.

An *open revision* is one from before the upgrade that closed all ports, or the rollback of an update that has failed to
close a service. Its port is filtered where that is possible, but it keeps its $HOST, and is never stopped.
core/views/open_ports.py reports it. port_switches.py has the rules for old logs.
"""

import re
from ipaddress import ip_address

from gpulayer.model import history
from gpulayer.model.errors import Refused
from gpulayer.model.ids import JobId, NodeId
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.replicas.replica import Closing
from gpulayer.model.nodes.node import Node
from gpulayer.model.nodes.software import PORT_FILTER, Software
from gpulayer.model.serving.gateway import Catalog
from gpulayer.model.serving.plan_record import engine_of
from gpulayer.model.state.cluster import ClusterState, Job


def needs_key(spec: JobSpec) -> bool:
    """Return whether the gateway asks for a key, or admits only the jobs with `--uses`."""
    return (spec.expose or bool(spec.models) or spec.private) and not spec.public


def is_closed(state: ClusterState, job: Job) -> bool:
    return history.closes_every_port(state) and needs_key(service_of(state, job).spec)


def closing_of(state: ClusterState, job: Job) -> Closing:
    """Return how the port of the job's next instance is closed."""
    service = service_of(state, job)
    if not is_closed(state, job) or service.revision in service.open_revisions:
        return ""
    prefers_loopback = is_served_model(service.spec) or service.spec.is_only_for_jobs
    return "loopback" if prefers_loopback and not ranks_meet_at_host(service.spec) else "filter"


def is_closed_on_node(catalog: Catalog, job: JobId, spec: JobSpec | None) -> bool:
    """Return whether a node filters a job's ports. It must agree with the gateways, which follow the catalog."""
    for service in catalog.services:
        if job in (service.job, service.stand_in):
            return service.is_closed
    # An assignment may arrive before the catalog has its service, and outlasts that entry.
    return spec is not None and needs_key(spec)


def can_filter(node: Node) -> bool:
    return PORT_FILTER in dict(node.capabilities.software or ())


def changes_host(node: Node) -> bool:
    """Return whether a user's command gets another $HOST on this node if its service is closed."""
    return not can_filter(node) and not ip_address(node.advertise).is_loopback


def must_rebind(state: ClusterState, job: Job, spec: JobSpec) -> bool:
    """Return whether an update to `spec` needs new processes, because the running ones listen on the wrong address."""
    if not history.closes_every_port(state):
        return False
    placed = [each for replica in job.wanted for each in replica.instances if each.node in state.nodes]
    if needs_key(spec) and not needs_key(job.spec):
        # A service at zero may wake on any node.
        nodes = [state.nodes[each.node] for each in placed] or list(state.nodes.values())
        return not all(map(can_filter, nodes))
    # Others must now reach its own port. A model from `serve` is spared the restart while it has a gateway.
    opens = needs_key(job.spec) and not needs_key(spec)
    if opens and any(each.may_use_loopback and changes_host(state.nodes[each.node]) for each in placed):
        return True
    return job.spec.is_relayed and not spec.is_relayed and any(each.is_on_loopback for each in placed)


def needs_filter(state: ClusterState, spec: JobSpec, owner: str) -> bool:
    """Return whether a service must avoid the nodes that would give it loopback as $HOST."""
    if not history.closes_every_port(state) or not needs_key(spec):
        return False
    own = [job for job in state.live_jobs_named(spec.name) if job.owner == owner and job.spec == spec]
    if any(job.revision in job.open_revisions for job in own):
        return False
    return any(job.revision == job.revision_needing_filter for job in own) or bool(step_before_loopback(spec))


def can_move_to_filter(state: ClusterState, job: Job, stopped_on: NodeId) -> bool:
    """Return whether a replica that has been stopped for its open port should wait for a node that filters it."""
    if job.stopping is not None or stopped_on not in state.nodes or not changes_host(state.nodes[stopped_on]):
        return False
    return any(can_filter(node) for node in state.nodes.values() if job.spec.may_run_on(node.name))


def require_closable(state: ClusterState, spec: JobSpec) -> None:
    """Raise Refused if a new revision would break on loopback, and no node that it may use can filter its port."""
    if not history.closes_every_port(state) or not needs_key(spec) or not (step := step_before_loopback(spec)):
        return
    nodes = [node for node in state.nodes.values() if spec.may_run_on(node.name)]
    if any(map(changes_host, nodes)) and sum(not changes_host(node) for node in nodes) < (spec.nodes or 1):
        raise Refused(
            f"{spec.name} needs a key, so it must listen on loopback where a node cannot filter its port, "
            "and this command would not work there",
            hint=f"{step}, or {Software(PORT_FILTER).remedy}",
        )


def step_before_loopback(spec: JobSpec) -> str:
    """Return what the owner must change before the command works on loopback, or an empty string."""
    if ranks_meet_at_host(spec):
        return "make its ranks meet at $GPULAYER_ADDRESS"
    command = " ".join(spec.argv)
    # On loopback, Jupyter answers 403 unless the Host header is local, and a gateway passes on the client's.
    if re.search(r"jupyter[ -]?(lab|notebook|server)", command) and "allow_remote_access" not in command:
        return "give Jupyter --ServerApp.allow_remote_access=True"
    return ""


def step_to_bind(spec: JobSpec) -> str:
    """Return the change that makes a command listen only on $HOST. It quotes no argument, which may be a secret."""
    command = " ".join(spec.argv)
    if is_served_model(spec):
        return "remove the engine's --host"
    if "0.0.0.0" in command:
        return "replace 0.0.0.0 with $HOST in its command"
    if "http.server" in command:
        return "add --bind $HOST after http.server"
    return "make it listen only on $HOST, such as with --host $HOST"


def service_of(state: ClusterState, job: Job) -> Job:
    """A stand-in has the access of its model."""
    return job if job.stands_in_for is None else state.jobs.get(job.stands_in_for, job)


def is_served_model(spec: JobSpec) -> bool:
    return bool(spec.models) and engine_of(spec) is not None


def ranks_meet_at_host(spec: JobSpec) -> bool:
    """Return whether a group's ranks may look for each other at the address on which they listen."""
    return spec.has_groups and not any("GPULAYER_ADDRESS" in word for word in spec.argv)

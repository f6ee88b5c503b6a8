"""Find the ports at which a service that needs a key answers without one. Pure.

The settings only say what should be closed. What is open follows from each node's record: the addresses on which a
replica really listens, and the rules that the packet filter really has.
"""

from __future__ import annotations

from collections.abc import Iterator
from ipaddress import ip_address
from typing import Literal, NamedTuple

from gpulayer.model.access.closed_services import (
    closes_by_access,
    is_closed,
    is_covered_by_gateway_only,
    keeps_address,
    needs_key,
    service_of,
    starts_on_loopback,
    step_before_loopback,
)
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.replica import Assignment, Endpoint
from gpulayer.model.nodes.node import Node
from gpulayer.model.nodes.node_view import Table
from gpulayer.model.nodes.record import ReplicaRecord
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.reasons.services import OPEN_PORT
from gpulayer.model.state.cluster import ClusterState, Job

CLOSING_COMMAND = "gpulayer policy set --gateway-only"


class OpenReplica(NamedTuple):
    name: str
    owner: str
    node: str
    port: int
    open_to: Literal["other machines", "other accounts"]
    hint: str
    address: str


def is_open_to_machines(state: ClusterState) -> bool:
    """Return whether a new model could be reached from another machine without a key."""
    return not state.policy.is_gateway_only and _has_network(state)


def needs_closing(state: ClusterState) -> bool:
    """Return whether that is so, and the cluster has an open model or private service, running or not."""
    covered = (job for job in state.job_table.active.values() if is_covered_by_gateway_only(job.spec))
    return is_open_to_machines(state) and not all(is_closed(state, job) for job in covered)


def notes_on_open_port(state: ClusterState, model: JobSpec) -> list[str]:
    if model.public or state.policy.closes_exposed or not is_open_to_machines(state):
        return []
    return [f"other machines can use the model at its own port, without a key; an admin closes it: {CLOSING_COMMAND}"]


def open_replicas(state: ClusterState, table: Table) -> Iterator[OpenReplica]:
    for job in sorted(state.job_table.active.values(), key=lambda job: job.name):
        yield from _open_replicas_of(state, table, job)


def open_port(state: ClusterState, table: Table, job: Job) -> Reason | None:
    """Describe one way in which other machines now reach a service without its key."""
    if not job.is_live or job.stopping is not None:
        return None
    if needs_key(job.spec) and job.spec.expose_port is not None and _has_network(state):
        text = f"{job.name} is open to other machines at port {job.spec.expose_port} of every node, without a key"
        hint = f"close it with gpulayer job update {job.name} --unset expose-port, or confirm it with --public"
        return OPEN_PORT.reason(text, hint=hint)
    found = [each for each in _open_replicas_of(state, table, job) if each.open_to == "other machines"]
    if not found:
        return None
    first = found[0]
    if ip_address(first.address).is_loopback:  # the node knows no address by which others reach it
        place = f"port {first.port} of {first.node}"
    else:
        place = str(Endpoint(address=first.address, port=first.port))
    more = f" and {len(found) - 1} more" if len(found) > 1 else ""
    text = f"{job.name} is open to other machines at {place}{more}, without a key"
    return OPEN_PORT.reason(text, hint=first.hint)


def port_warning(state: ClusterState, table: Table, job: Job) -> Reason | None:
    """Like `open_port`, but also for a service that does not listen yet, as after `submit --detach`."""
    if found := open_port(state, table, job):
        return found
    is_left_open = job.is_live and job.stopping is None and needs_key(job.spec) and not is_closed(state, job)
    if not is_left_open or not _has_network(state) or any(_listening(table, job)):
        return None
    text = f"once {job.name} runs, its own port is open to other machines, without a key"
    return OPEN_PORT.reason(text, hint=_step_to_cover(state, job))


def is_port_known(state: ClusterState, table: Table, job: Job) -> bool:
    """Return whether `port_warning` is the whole truth. Until a user's own command listens, it may pick any address."""
    is_meant_to_be_closed = is_closed(state, job) and _has_network(state) and job.spec.expose_port is None
    return not is_meant_to_be_closed or starts_on_loopback(state, job) or any(_listening(table, job))


def _listening(table: Table, job: Job) -> Iterator[tuple[Assignment, ReplicaRecord]]:
    for instance in (instance for replica in job.wanted for instance in replica.instances):
        seen = table.nodes.get(instance.node)
        record = None if seen is None else seen.replicas.get(instance.id)
        if record is None or instance.withdrawn is not None:
            continue
        status = record.status
        is_unlisted = status.listener is not None and status.state in ("starting", "unready")
        if status.endpoint is not None or is_unlisted:
            yield instance, record


def _open_replicas_of(state: ClusterState, table: Table, job: Job) -> Iterator[OpenReplica]:
    service = service_of(state, job)
    if not needs_key(service.spec):
        return
    keeps_accounts_out = is_covered_by_gateway_only(service.spec) or is_closed(state, job)
    for instance, record in _listening(table, job):
        node = state.nodes.get(instance.node)
        if node is None or record.status.port is None or record.filtered == "machines and accounts":
            continue
        is_open_to_all = record.filtered == "nothing" and _listens_on_network(job, instance, record, node)
        if not is_open_to_all and not keeps_accounts_out:
            continue
        if not is_closed(state, job):
            hint = _step_to_cover(state, service)
        elif is_open_to_all:
            hint = _step_without_filter(state, service, instance, node)
        elif record.filtered == "nothing":
            hint = _step_to_filter(node)
        else:
            hint = f"give {job.owner} a Unix account of their own on {node.name}"
        yield OpenReplica(
            name=f"{job.name}.{instance.replica.index}",
            owner=job.owner,
            node=node.name,
            address=node.advertise,
            port=record.status.port,
            open_to="other machines" if is_open_to_all else "other accounts",
            hint=hint,
        )


def _listens_on_network(job: Job, instance: Assignment, record: ReplicaRecord, node: Node) -> bool:
    if record.status.listener is not None:
        return record.status.listener.is_on_network
    # A node before 0.7.0 does not report it.
    argv = job.spec_of(instance.revision).argv
    names_own_address = any(word.startswith("--host") or "0.0.0.0" in word for word in argv)
    return names_own_address or (_is_on_network(node) and not instance.is_on_loopback)


def _step_to_cover(state: ClusterState, service: Job) -> str:
    """Return how to close a service that no setting closes yet."""
    if is_covered_by_gateway_only(service.spec):
        if not state.policy.is_gateway_only:
            return f"an admin closes it with {CLOSING_COMMAND}"
        return _after_upgrade(state, _step_to_renew(service))
    if service.spec.expose_port is not None:
        return f"run gpulayer job update {service.name} --unset expose-port"
    return _after_upgrade(state, "an admin closes it with gpulayer policy set --close-exposed")


def _step_without_filter(state: ClusterState, service: Job, instance: Assignment, node: Node) -> str:
    """Return how to close a replica that should be closed, but listens on the network."""
    if instance.is_on_loopback:
        step = "make it listen only on $HOST"
    elif instance.may_use_loopback:
        step = f"make it listen only on $HOST and {_step_to_renew(service)}"
    elif keeps_address(state, service.spec):
        step = _after_upgrade(state, f"run gpulayer policy set --close-exposed and {_step_to_renew(service)}")
    else:
        step = _after_upgrade(state, step_before_loopback(service.spec) or _step_to_renew(service))
    return f"{step}, or {_step_to_filter(node)}"


def _step_to_renew(service: Job) -> str:
    return f"restart it with gpulayer job update {service.name} --renew"


def _step_to_filter(node: Node) -> str:
    return f"run the daemon of {node.name} as root, with nftables installed"


def _after_upgrade(state: ClusterState, step: str) -> str:
    return step if closes_by_access(state) else f"once every node is upgraded, {step}"


def _has_network(state: ClusterState) -> bool:
    return any(map(_is_on_network, state.nodes.values()))


def _is_on_network(node: Node) -> bool:
    return not ip_address(node.advertise).is_loopback

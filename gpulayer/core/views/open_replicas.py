"""Find the replicas of models and private services that can be reached without a key. Pure."""

from __future__ import annotations

from collections.abc import Iterator
from ipaddress import ip_address
from typing import Literal, NamedTuple

from gpulayer.model.access.closed_services import needs_key, starts_on_loopback
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.replica import Assignment, Filtered
from gpulayer.model.nodes.node import Node
from gpulayer.model.nodes.node_view import Table
from gpulayer.model.state.cluster import ClusterState, Job

CLOSING_COMMAND = "gpulayer policy set --gateway-only"


class OpenReplica(NamedTuple):
    name: str
    owner: str
    node: str
    open_to: Literal["other machines", "other accounts"]
    hint: str


def is_open_to_machines(state: ClusterState) -> bool:
    """Return whether a new model could be reached from another machine without a key."""
    return not state.policy.is_gateway_only and any(map(_is_on_network, state.nodes.values()))


def needs_closing(state: ClusterState) -> bool:
    """Return whether that is so, and the cluster has a model or a private service, running or not."""
    return is_open_to_machines(state) and any(needs_key(state, job) for job in state.job_table.active.values())


def notes_on_open_port(state: ClusterState, model: JobSpec) -> list[str]:
    if model.public or not is_open_to_machines(state):
        return []
    return [f"other machines can use the model at its own port, without a key; an admin closes it: {CLOSING_COMMAND}"]


def open_replicas(state: ClusterState, table: Table) -> Iterator[OpenReplica]:
    for job in sorted(state.job_table.active.values(), key=lambda job: job.name):
        if not needs_key(state, job):
            continue
        for instance in (instance for replica in job.wanted for instance in replica.instances):
            seen = table.nodes.get(instance.node)
            record = None if seen is None else seen.replicas.get(instance.id)
            if record is None or record.status.endpoint is None or record.filtered == "machines and accounts":
                continue
            yield _describe(state, job, instance, record.filtered)


def _describe(state: ClusterState, job: Job, instance: Assignment, filtered: Filtered) -> OpenReplica:
    node = state.nodes[instance.node]
    argv = job.spec_of(instance.revision).argv
    names_own_address = any(word.startswith("--host") or "0.0.0.0" in word for word in argv)
    is_local = (instance.is_on_loopback or not _is_on_network(node)) and not names_own_address
    is_open_to_all = filtered == "nothing" and not is_local
    if not state.policy.is_gateway_only:
        hint = f"run {CLOSING_COMMAND}"
    elif is_open_to_all and starts_on_loopback(state, job) and not names_own_address:
        hint = f"restart it with gpulayer job update {job.name} --renew"
    elif filtered == "nothing":
        hint = f"run the daemon of {node.name} as root, with nftables installed"
    else:
        hint = f"give {job.owner} a Unix account of their own on {node.name}"
    name = f"{job.name}.{instance.replica.index}"
    return OpenReplica(name, job.owner, node.name, "other machines" if is_open_to_all else "other accounts", hint)


def _is_on_network(node: Node) -> bool:
    return not ip_address(node.advertise).is_loopback

"""Build the JSON form of nodes and of the cluster's capacity. Pure.

The devices of a node that is not alive count as `away`, never as available.
"""

from collections import Counter
from collections.abc import Iterable, Sequence

from msgspec.structs import replace

from gpulayer.core.placement.cluster.capacity import NodeUsage
from gpulayer.core.views.addresses import gateway_of
from gpulayer.core.views.away_nodes import out_of_reach
from gpulayer.model.ids import AttemptId
from gpulayer.model.jobs.image import Containers
from gpulayer.model.nodes.disk import DiskUse
from gpulayer.model.nodes.node import Accelerator, Node
from gpulayer.model.nodes.node_view import NODE_STATES, NodeView, Table
from gpulayer.model.nodes.record import Load, ReplicaRecord
from gpulayer.model.units import MILLI, share
from gpulayer.wire.api.jobs import devices_to_json, reason_to_json
from gpulayer.wire.api.node_types import (
    AcceleratorFields,
    AwayNodeJson,
    Block,
    ContainersJson,
    DiskJson,
    GpuCount,
    Holder,
    LoadPercent,
    ModelCapacity,
    NodeCapacity,
    NodeFields,
    NodeJson,
    NodeReplica,
    NodeStatusJson,
    ReservedShare,
    ResourcesJson,
    VersionGroup,
)
from gpulayer.wire.api.outlook import job_of_room


def node_to_json(usage: NodeUsage, team: str = "") -> NodeJson:
    return {**node_fields(usage, team), "load": load_to_json(usage.seen.load)}


def node_fields(usage: NodeUsage, team: str = "") -> NodeFields:
    seen = usage.seen
    node = usage.node
    has = node.capabilities
    facts = seen.facts
    held = _held_by(usage)
    reserved = _reserved_for(usage)
    gateway = gateway_of(seen)
    return {
        "name": node.name,
        "id": node.id,
        "state": seen.state,
        "reason": seen.reason or None,
        "age_seconds": round(seen.age_seconds, 3),
        "conditions": list(seen.conditions),
        "marks": list(usage.marks),
        "blocks": blocks_to_json(node),
        "is_self": seen.is_self,
        "voter": seen.is_voter,
        "record": _record_of(seen),
        "address": node.advertise,
        "api": str(facts.api) if facts is not None and facts.api is not None else None,
        "gateway": {"url": gateway.url or None, "domain": gateway.domain or None, "problems": list(gateway.problems)}
        if gateway.url or gateway.problems
        else None,
        "peer_address": str(seen.peer_address) if seen.peer_address is not None else None,
        "epoch": seen.epoch,
        "incarnation": seen.incarnation,
        "gpulayer_version": (facts.gpulayer_version or None) if facts is not None else None,
        "supported_level": facts.supported_level if facts is not None else None,
        "labels": dict(has.labels),
        "team": team or None,
        "cpus": share(has.cpus_milli),
        "cpus_free": share(usage.cpus_idle_milli),
        "memory_mib": has.memory_mib,
        "memory_free_mib": usage.memory_idle_mib,
        "disk_mib": has.disk_mib,
        "disk_usable_mib": has.disk_usable_mib,
        "disk_free_mib": usage.disk_idle_mib,
        "volumes": dict(has.volumes),
        "containers": containers_to_json(has.containers),
        "software": dict(has.software or ()),
        "limits": [] if has.unenforced is None else sorted({"cpu", "memory", "pids"} - dict(has.unenforced).keys()),
        "numa": [{"id": near.id, "cpus": near.cpus, "memory_mib": near.memory_mib} for near in has.numa],
        "gpu_detect": has.gpu_detect,
        "drivers": dict(has.drivers),
        "undetected": list(has.undetected),
        "gpus_excluded": has.gpus_excluded,
        "devices": [
            {
                **accelerator_to_json(device),
                "blocked": node.blocked(device) or None,
                "share_free": share(usage.idle_milli[device.uuid]),
                "share_reserved": share(usage.reserved_milli[device.uuid]),
                "held_by": held.get(device.uuid, []),
                "reserved_for": reserved.get(device.uuid, []),
            }
            for device in has.accelerators
        ],
    }


def containers_to_json(has: Containers | None) -> ContainersJson | None:
    return None if has is None else {"engine": has.engine, "version": has.version or None, "error": has.error or None}


def accelerator_to_json(device: Accelerator) -> AcceleratorFields:
    """Describe a device as its node detected it, without its holders."""
    return {
        "uuid": device.uuid,
        "index": device.index,
        "kind": device.kind,
        "vendor": device.vendor,
        "model": device.model,
        "memory_mib": device.memory_mib,
        "compute_capability": device.compute_capability or None,
        "pci_bus_id": device.pci_bus_id or None,
        "numa_node": device.numa_node,
        "nvlink_peers": list(device.nvlink_peers),
        "parent": device.parent or None,
        "source": device.source,
        "unhealthy": device.unhealthy or None,
        "foreign": device.foreign or None,
        "foreign_share": share(device.foreign_milli),
    }


def blocks_to_json(node: Node) -> list[Block]:
    return [
        {
            "gpu": block.gpu or None,
            "since_utc": block.since_utc,
            "until_utc": block.until_utc,
            "reason": block.reason,
            "by_itself": block.times > 0,
            "text": block.text,
        }
        for block in node.blocks
    ]


def node_status(usage: NodeUsage, team: str = "") -> NodeStatusJson:
    """Describe a node in full, with the replicas that it reports."""
    seen = usage.seen
    return {
        **node_to_json(usage, team),
        "disks": [_disk_to_json(each) for each in seen.load.disks] if seen.load is not None else [],
        "warnings": list(seen.facts.warnings) if seen.facts is not None else [],
        "replicas": [
            _replica_to_json(seen, attempt, reported)
            for attempt, reported in sorted(seen.replicas.items(), key=_name_and_index)
        ],
    }


def _disk_to_json(disk: DiskUse) -> DiskJson:
    return {
        "name": disk.name,
        "total_mib": disk.total_mib,
        "free_mib": disk.free_mib,
        "parts": [{"name": e.name, "used_mib": e.used_mib, "freeable_mib": e.freeable_mib} for e in disk.parts],
    }


def _name_and_index(item: tuple[AttemptId, ReplicaRecord]) -> tuple[str, int, int]:
    attempt, reported = item
    return reported.job_name, attempt.replica.index, attempt.attempt


def _replica_to_json(seen: NodeView, attempt: AttemptId, reported: ReplicaRecord) -> NodeReplica:
    status = reported.status
    if seen.is_out_of_reach(reported):
        status = replace(status, state="unready", reason=out_of_reach(seen))
    is_reachable = status.endpoint is not None and status.state == "ready" and not reported.is_closed
    return {
        "job": attempt.replica.job,
        "name": reported.job_name,
        "kind": reported.kind,
        "replica": attempt.replica.index,
        "attempt": attempt.attempt,
        "state": status.state,
        "reason": reason_to_json(status.reason),
        "endpoint": str(status.endpoint) if is_reachable else None,
        "pid": status.pid,
        "restarts": status.restarts,
        "devices": devices_to_json(reported.devices),
        "cpus": share(reported.cpus_milli),
        "memory_mib": reported.memory_mib,
        "disk_mib": reported.disk_mib,
    }


def _record_of(seen: NodeView) -> str:
    """Return whether the node's record comes from the current run of its daemon."""
    if seen.facts is None:
        return "none"
    return "earlier" if seen.is_stale else "current"


def load_to_json(load: Load | None) -> LoadPercent | None:
    if load is None:
        return None
    return {"cpu_percent": load.cpu_percent, "memory_percent": load.memory_percent, "disk_percent": load.disk_percent}


def _held_by(usage: NodeUsage) -> dict[str, list[Holder]]:
    held: dict[str, list[Holder]] = {}
    for holder in usage.holders:
        replica = holder.assignment.replica
        for part in holder.assignment.devices:
            holding: Holder = {
                "job": replica.job,
                "name": holder.job_name,
                "replica": replica.index,
                "share": share(part.milli),
            }
            if holder.guest_of:
                holding["guest_of"] = holder.guest_of
            held.setdefault(part.uuid, []).append(holding)
    return held


def _reserved_for(usage: NodeUsage) -> dict[str, list[ReservedShare]]:
    reserved: dict[str, list[ReservedShare]] = {}
    for room in usage.rooms:
        for part in room.devices:
            reserved.setdefault(part.uuid, []).append({**job_of_room(room), "share": share(part.milli)})
    return reserved


# --- summaries ------------------------------------------------------------------------------------------------------


def nodes_by_state(usages: Iterable[NodeUsage]) -> dict[str, int]:
    """Count the nodes by state, healthiest state first, omitting zero counts."""
    counts = Counter(usage.seen.state for usage in usages)
    return {state: counts[state] for state in NODE_STATES if counts[state]}


def versions_to_json(table: Table) -> list[VersionGroup]:
    """Group the members by the version that they last reported, lowest feature level first."""
    groups: dict[tuple[int, str], list[str]] = {}
    for node in table.nodes.values():
        if node.is_member:
            key = (node.facts.supported_level, node.facts.gpulayer_version) if node.facts is not None else (-1, "")
            groups.setdefault(key, []).append(node.name)
    return [
        {"gpulayer_version": version or None, "supported_level": level if level >= 0 else None, "nodes": sorted(names)}
        for (level, version), names in sorted(groups.items())
    ]


def away_to_json(usages: Iterable[NodeUsage]) -> list[AwayNodeJson]:
    """List the members that are not alive, except those that have left."""
    return [
        {
            "name": usage.node.name,
            "id": usage.node.id,
            "state": usage.seen.state,
            "reason": usage.seen.reason or None,
            "age_seconds": round(usage.seen.age_seconds, 3),
            "gpus": len(usage.gpus),
        }
        for usage in usages
        if not usage.is_alive and usage.seen.state != "left"
    ]


# --- capacity -------------------------------------------------------------------------------------------------------


def gpu_capacity(usages: Iterable[NodeUsage]) -> list[GpuCount]:
    """Count the GPUs of each model. An unhealthy GPU counts towards `all` but is not free."""
    found: dict[str, Counter[str]] = {}
    for usage in _not_left(usages):
        for device in usage.gpus:
            milli = found.setdefault(device.model, Counter())
            if usage.is_alive:
                milli["free"] += usage.idle_milli[device.uuid]
                milli["reserved"] += usage.reserved_milli[device.uuid]
                milli["all"] += MILLI
            else:
                milli["away"] += MILLI
    return [
        {
            "model": model,
            "free": share(milli["free"]),
            "reserved": share(milli["reserved"]),
            "all": share(milli["all"]),
            "away": share(milli["away"]),
        }
        for model, milli in sorted(found.items())
    ]


def resources_to_json(usages: Sequence[NodeUsage]) -> ResourcesJson:
    """Describe the cluster's capacity per model and per node."""
    usages = _not_left(usages)
    # A MIG instance has its profile in its model name, so each profile is a separate model.
    models: dict[tuple[str, str, str, int], list[tuple[NodeUsage, Accelerator]]] = {}
    for usage in usages:
        for device in usage.gpus:
            kind = (device.model, device.kind, device.vendor, device.memory_mib)
            models.setdefault(kind, []).append((usage, device))
    return {
        "models": [_capacity_of_model(found) for _, found in sorted(models.items())],
        "nodes": [_capacity_of_node(usage) for usage in usages],
        "away": away_to_json(usages),
    }


def _not_left(usages: Iterable[NodeUsage]) -> list[NodeUsage]:
    return [usage for usage in usages if usage.seen.state != "left"]


def _capacity_of_model(found: Sequence[tuple[NodeUsage, Accelerator]]) -> ModelCapacity:
    """Count each reachable device once: as idle, held by replicas, reserved, foreign, unhealthy or blocked.

    `blocked` includes devices on nodes that accept no new replicas. `share_open` is the remainder of partly held
    devices.
    """
    counts: Counter[str] = Counter()
    idle_on: Counter[str] = Counter()
    open_milli = 0
    for usage, device in found:
        if not usage.is_alive:
            counts["away"] += 1
            continue
        idle_milli = usage.idle_milli[device.uuid]
        use = _use_of(usage, device)
        counts[use] += 1
        if use == "idle":
            idle_on[usage.node.name] += 1
        else:
            open_milli += idle_milli
    largest = max(idle_on.values(), default=0)
    _, first = found[0]
    return {
        "model": first.model,
        "kind": first.kind,
        "vendor": first.vendor,
        "memory_mib": first.memory_mib,
        "idle": counts["idle"],
        "all": len(found) - counts["away"],
        "held": counts["held"],
        "reserved": counts["reserved"],
        "foreign": counts["foreign"],
        "unhealthy": counts["unhealthy"],
        "blocked": counts["blocked"],
        "away": counts["away"],
        "share_open": share(open_milli),
        "largest_idle_on_one_node": largest,
        "node": min((name for name, count in idle_on.items() if count == largest), default=None),
    }


def _use_of(usage: NodeUsage, device: Accelerator) -> str:
    if device.unhealthy:
        return "unhealthy"
    if usage.idle_milli[device.uuid] == MILLI:
        return "idle"
    if usage.idle_milli[device.uuid] + usage.reserved_milli[device.uuid] == MILLI:
        return "reserved"
    if (usage.node.blocked(device) or not usage.is_open) and usage.free.gpu_milli[device.uuid] == MILLI:
        return "blocked"
    return "foreign" if device.foreign else "held"


def _capacity_of_node(usage: NodeUsage) -> NodeCapacity:
    node = usage.node
    return {
        "name": node.name,
        "state": usage.seen.state,
        "reason": usage.seen.reason or None,
        "age_seconds": round(usage.seen.age_seconds, 3),
        "marks": list(usage.marks),
        "cpus": share(node.capabilities.cpus_milli),
        "cpus_idle": share(usage.cpus_idle_milli),
        "memory_mib": node.capabilities.memory_mib,
        "memory_idle_mib": usage.memory_idle_mib,
        "disk_mib": node.capabilities.disk_mib,
        "disk_usable_mib": node.capabilities.disk_usable_mib,
        "disk_idle_mib": usage.disk_idle_mib,
        "volumes": [name for name, _ in node.capabilities.volumes],
        "gpus": len(usage.gpus),
        "gpus_idle": sum(usage.idle_milli[device.uuid] == MILLI for device in usage.gpus),
        "gpus_reserved": sum(_use_of(usage, device) == "reserved" for device in usage.gpus),
        "gpu_detect": node.capabilities.gpu_detect,
        "drivers": dict(node.capabilities.drivers),
        "undetected": list(node.capabilities.undetected),
    }

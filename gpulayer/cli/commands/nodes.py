"""gpulayer node list and status, and the node tables that `gpulayer status` shares.

Three fields describe a node's health. Its `state` is its liveness, such as alive or silent (model/nodes/node_view.py).
Its `marks` are restrictions that the leader has recorded, such as cordoned. Its `conditions` are observed problems,
such as disk_low. Every mark and condition keeps new replicas off it, except `isolated`, which concerns its view of
other nodes.

A node's `record` says whether its facts come from the current run of its daemon. A GPU is `foreign` if a process
outside gpulayer uses it, and has a `parent` if it is a MIG partition.
"""

from collections import Counter
from collections.abc import Iterable, Sequence
from typing import TypedDict

from gpulayer.cli.connection import LOCAL, Connection
from gpulayer.cli.help.declaration import Help
from gpulayer.cli.layout import shortened
from gpulayer.cli.options import Json, NodeName
from gpulayer.cli.render import (
    Row,
    pairs,
    print_json,
    print_line,
    print_table,
    print_wrapped,
    reason_sentence,
)
from gpulayer.cli.transfers.disk_use import disk_summary
from gpulayer.model.units import counted, format_duration, format_size
lazy from gpulayer.cli.known_nodes import refresh
lazy from gpulayer.wire.api.node_types import (
    AwayNodeJson,
    NodeDevice,
    NodeFacts,
    NodeFields,
    NodeLiveness,
    NodeReplica,
    NodeStatusJson,
)

NODE_HEADERS = ("NODE", "STATE", "ADDRESS", "CPUS FREE", "MEMORY FREE", "GPUS FREE")

# Notes for an alive node whose record has not arrived. Both states last a fraction of a second.
_PENDING_RECORD_NOTES = {
    "none": "joining: its capacity and replicas are not known yet",
    "earlier": "restarted: this is its report from before the restart",
}
# A prefix such as `GPU-8f2a6c1e` distinguishes thousands of devices.
_UUID_BEGINNING = 12
_DEVICE_WIDTH_MAX = 16


@Help(examples={"List the nodes.": "gpulayer node list"})
def node_list(*, json: Json = False, connection: Connection = LOCAL) -> None:
    """List the nodes with their state, free capacity and problems.

    Any node responds from its own view, even without a leader. A node that accepts no new replicas shows - as its free
    capacity. VERSION is the gpulayer version and, after the slash, the feature level that it supports.
    """
    found = connection.client().nodes()
    refresh(connection, found)
    if json:
        print_json(found)
        return
    team_header = ["TEAM"] if any(node.get("team") for node in found) else []
    rows = []
    for node in found:
        team_cell = [node["team"] or "-"] if team_header else []
        rows.append(Row((*node_cells(node), _version_cell(node), *team_cell), troubles(node)))
    print_table((*NODE_HEADERS, "VERSION", *team_header), rows, names=("NODE", "ADDRESS"))


def _version_cell(node: NodeFields) -> str:
    """Format the version and its feature level as `VERSION/LEVEL`."""
    version = node["gpulayer_version"] or "-"
    level = node["supported_level"]
    return version if level is None else f"{version}/{level}"


@Help(examples={"Show a node.": "gpulayer node status gpu2"})
def node_status(node: NodeName, /, *, json: Json = False, connection: Connection = LOCAL) -> None:
    """Show one node's state, capacity, GPUs and replicas."""
    found = connection.client().node(node)
    if json:
        print_json(found)
        return
    _print_pairs(
        node=found["name"],
        id=found["id"],
        state=_state_and_marks(found).replace(" ", "_"),
        age=None if found["is_self"] else format_duration(round(found["age_seconds"])),
        epoch=found["epoch"] or None,
        voter="yes" if found["voter"] else None,
        version=found["gpulayer_version"],
        supported_level=found["supported_level"],
        team=found.get("team"),
    )
    for trouble in [*troubles(found), *found["warnings"]]:
        print_wrapped(trouble, indent="  ")
    _print_pairs(address=found["address"] or None, api=found["api"], peers=found["peer_address"])
    if gateway := found.get("gateway"):
        _print_pairs(gateway=gateway["url"], domain=gateway["domain"])
    _print_capacity(found)
    _print_equipment(found)
    for disk in found["disks"]:
        print_line()
        print_line(disk_summary(disk))
        print_table(
            ("USED BY", "SIZE", "CAN BE FREED"),
            [Row((e["name"], format_size(e["used_mib"]), format_size(e["freeable_mib"]))) for e in disk["parts"]],
        )
    if gpus_of(found):
        print_line()
        print_devices([found])
    print_line()
    if not found["replicas"]:
        print_line("no replicas")
        return
    print_table(
        ("REPLICA", "STATE", "ENDPOINT", "GPUS", "RESTARTS", "REASON"),
        [_replica_row(replica) for replica in found["replicas"]],
        names=("REPLICA", "ENDPOINT"),
    )


def _print_capacity(found: NodeStatusJson) -> None:
    load = found["load"]
    _print_pairs(
        cpus=f"{found['cpus_free']:g}/{found['cpus']:g}",
        memory=f"{format_size(found['memory_free_mib'])}/{format_size(found['memory_mib'])}",
        disk=f"{format_size(found['disk_free_mib'])}/{format_size(found['disk_usable_mib'])}",
        cpu_load=f"{load['cpu_percent']}%" if load else None,
        memory_load=f"{load['memory_percent']}%" if load else None,
        disk_load=f"{load['disk_percent']}%" if load else None,
    )
    _print_pairs(**{f"numa{near['id']}": f"{near['cpus']}:{format_size(near['memory_mib'])}" for near in found["numa"]})


def _print_equipment(found: NodeStatusJson) -> None:
    """Print what a job can ask for apart from capacity: drivers, labels, volumes, software and a container engine."""
    _print_pairs(**found["drivers"])
    if found["labels"]:
        _print_pairs(labels=",".join(f"{key}={value}" for key, value in found["labels"].items()))
    if found["volumes"]:
        _print_pairs(volumes=",".join(f"{name}={path}" for name, path in found["volumes"].items()))
    if software := found["software"]:
        _print_pairs(software=",".join(f"{name}={version}" if version else name for name, version in software.items()))
    if engine := found["containers"]:
        _print_pairs(engine=engine["engine"], engine_version=engine["version"], engine_error=engine["error"])


def _print_pairs(**fields: object) -> None:
    text = pairs(**fields)
    if text:
        print_wrapped(text, indent="  ", first="")


def _replica_row(replica: NodeReplica) -> Row:
    return Row(
        (
            f"{replica['name']}.{replica['replica']}",
            replica["state"],
            replica["endpoint"] or "-",
            f"{sum(device['share'] for device in replica['devices']):g}",
            replica["restarts"],
            reason_sentence(replica["reason"]) or "-",
        )
    )


# --- shared with `gpulayer status` ------------------------------------------------------------------------------------


def node_cells(node: NodeFields) -> tuple[object, ...]:
    gpus = gpus_of(node)
    free = sum(device["share_free"] for device in gpus)
    is_open = accepts_replicas(node, node["conditions"])
    return (
        node["name"],
        _state_and_marks(node),
        node["address"] or "-",
        free_of(is_open, f"{node['cpus_free']:g}", f"{node['cpus']:g}"),
        free_of(is_open, format_size(node["memory_free_mib"]), format_size(node["memory_mib"])),
        free_of(is_open, f"{free:g}", len(gpus)) if gpus else "-",
    )


def free_of(is_open: bool, free: object, total: object) -> str:
    """Format `free/total`. A node that accepts no new replicas shows `-/total`, because 0 would make it look full."""
    return f"{free if is_open else '-'}/{total}"


def accepts_replicas(node: NodeFacts, conditions: Iterable[str] = ()) -> bool:
    return node["state"] == "alive" and not node["marks"] and set(conditions) <= {"isolated"}


def _state_and_marks(node: NodeFields) -> str:
    if "shut_down" in node["conditions"]:
        return ",".join(["shut down", *(mark for mark in node["marks"] if mark != "lost")])
    return ",".join([state_of(node), *node["marks"], *node["conditions"]])


def state_of(node: NodeLiveness) -> str:
    """Return `alive`, or the state with the time since the node was last seen: `silent 42s`."""
    if node["state"] == "alive":
        return "alive"
    return f"{node['state']} {format_duration(max(1, round(node['age_seconds'])))}"


def troubles(node: NodeFields, *, with_gpus: bool = True) -> list[str]:
    """Describe each of the node's problems."""
    found = [node["reason"]] if node["reason"] else []
    if node["record"] != "current" and node["state"] == "alive" and not node["is_self"]:
        found.append(_PENDING_RECORD_NOTES[node["record"]])
    found += [
        f"{device['index'] if device['index'] is not None else device['uuid']} ({device['model']}) is unhealthy: "
        f"{device['unhealthy']}"
        for device in gpus_of(node)
        if with_gpus and device["unhealthy"]
    ]
    found += [
        block["text"] if block["gpu"] is None else f"{block['gpu']} is {block['text']}" for block in node["blocks"]
    ]
    if gateway := node.get("gateway"):
        found += [f"gateway: {problem}" for problem in gateway["problems"]]
    # Detection notes are irrelevant on a node without GPUs.
    found += node["undetected"] if node["gpu_detect"] == "error" else []
    return found


def is_troubled(node: NodeFields) -> bool:
    return node["state"] != "alive" or bool(node["marks"] or node["conditions"] or troubles(node))


def gpus_of(node: NodeFields) -> list[NodeDevice]:
    """Return a node's devices without those of kind cpu."""
    return [device for device in node["devices"] if device["kind"] != "cpu"]


class DeviceIdentity(TypedDict):
    uuid: str
    index: int | None
    parent: str | None


def short_names(devices: Sequence[DeviceIdentity], node_id: str) -> dict[str, str]:
    """Return a short name for each device by UUID: its index, a UUID prefix, or its id without the node prefix."""
    own = {device["uuid"]: device["uuid"].removeprefix(f"{node_id}-") for device in devices}
    begun_by = Counter(name[:_UUID_BEGINNING] for name in own.values())
    # NVIDIA and AMD GPUs on one host are numbered separately.
    numbered = Counter(device["index"] for device in devices if not device["parent"])
    names = {}
    for device in devices:
        name = own[device["uuid"]]
        beginning = name[:_UUID_BEGINNING]
        if device["index"] is not None and not device["parent"] and numbered[device["index"]] == 1:
            name = str(device["index"])
        elif name.startswith(("GPU-", "MIG-")) and begun_by[beginning] == 1:
            name = beginning
        else:
            name = shortened(name, _DEVICE_WIDTH_MAX)
        names[device["uuid"]] = name
    return names


def print_devices(nodes: Iterable[NodeFields]) -> None:
    print_table(
        ("NODE", "GPU", "MODEL", "MEMORY", "FREE", "HELD BY"),
        [row for node in nodes for row in _device_rows(node)],
        names=("NODE", "GPU", "MODEL"),
    )


def _device_rows(node: NodeFields) -> list[Row]:
    gpus = gpus_of(node)
    names = short_names(gpus, node["id"])
    return [_device_row(node, names[device["uuid"]], device) for device in gpus]


def _device_row(node: NodeFields, name: str, device: NodeDevice) -> Row:
    """Return a GPU's row, with the details of any problem as notes."""
    held = [
        f"{holder['name']}.{holder['replica']}" + ("" if holder["share"] == 1 else f" {holder['share']:g}")
        for holder in device["held_by"]
    ]
    held += [f"reserved for {name}" for name in reserved_names(device)]
    held += ["others"] if device["foreign"] else []
    held[:0] = ["blocked"] if device["blocked"] else []
    held[:0] = ["unhealthy"] if device["unhealthy"] else []
    notes = [f"unhealthy: {device['unhealthy']}"] if device["unhealthy"] else []
    notes += [f"used by others: {device['foreign']}"] if device["foreign"] else []
    free = f"{device['share_free']:g}" if accepts_replicas(node, node["conditions"]) and not device["blocked"] else "-"
    return Row(
        (node["name"], name, device["model"], format_size(device["memory_mib"]), free, ", ".join(held) or "-"), notes
    )


def reserved_names(device: NodeDevice) -> list[str]:
    """Return the names of the waiting jobs that get a GPU next."""
    # An upgrade needs `status` to work with every older daemon.
    return list(dict.fromkeys(each["name"] for each in device.get("reserved_for", ())))


def away_sentences(away: Sequence[AwayNodeJson]) -> list[str]:
    """Describe each node that is not alive."""
    return [
        f"{node['name']} is {state_of(node)}"
        + (f", with {counted(node['gpus'], 'GPU')}" if node["gpus"] else "")
        + (f": {node['reason']}" if node["reason"] else "")
        for node in away
    ]

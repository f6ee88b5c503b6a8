"""gpulayer resources detect and list."""

import gc
import os
import sys
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any, Literal

from gpulayer.cli.commands.nodes import accepts_replicas, away_sentences, free_of, short_names
from gpulayer.cli.connection import LOCAL, Connection
from gpulayer.cli.help.declaration import Help
from gpulayer.cli.jobs.job_options import FLAGS, add_job_options, given_keys, request_from_keys
from gpulayer.cli.options import Json
from gpulayer.cli.render import Row, note, print_json, print_line, print_table, print_wrapped, refusal_lines
from gpulayer.model.errors import InvalidRequest
from gpulayer.model.jobs.limits import REPLICAS_MAX
from gpulayer.model.units import MILLI, counted, format_size, share
from gpulayer.system.host import needs_linux
lazy from gpulayer.cli.jobs.job_file import with_file
lazy from gpulayer.client.sync import Client
lazy from gpulayer.node.config import Config, UpOptions
lazy from gpulayer.node.config_loader import load_config
lazy from gpulayer.runtime.accelerators.declared import declared_drivers
lazy from gpulayer.runtime.accelerators.survey import DriverQuery, Survey, SurveyedDevice, User, survey
lazy from gpulayer.runtime.host.detect import Host, detect_host
lazy from gpulayer.wire.api.node_types import ModelCapacity, NodeCapacity
lazy from gpulayer.wire.api.nodes import accelerator_to_json
lazy from gpulayer.wire.api.responses.explain import NodeRoom

USERS_SHOWN_MAX = 8
_LABEL_WIDTH = 9
_COMMAND_CHARS_MAX = 120


# --- detect -------------------------------------------------------------------------------------------------------


@Help(
    examples={
        "Show this machine's GPUs.": "gpulayer resources detect",
        "Show what a configuration would offer.": "gpulayer resources detect --config gpulayer.toml",
        "Print the report for a script.": "gpulayer resources detect --json",
    }
)
def resources_detect(*, json: Json = False, config: str | None = None, data_dir: str | None = None) -> int:
    """Detect this machine's CPUs, memory, disk, NUMA nodes and GPUs, without a daemon.

    The output shows which GPUs jobs could use, who else uses them, and what could not be detected. Exits with 1 if
    there are signs of a GPU that could not be read.

    Parameters
    ----------
    config
        The configuration file ($GPULAYER_CONFIG). Default: gpulayer.toml in ~/.config/gpulayer, except for root, or
        else in /etc/gpulayer.
    data_dir
        The data directory to report on ($GPULAYER_DATA_DIR).
    """
    if sys.platform != "linux":
        raise needs_linux("gpulayer resources detect")
    gc.enable()
    query = DriverQuery()  # start early, because it takes as long as everything below
    given = load_config(UpOptions(config=config, data_dir=data_dir), os.environ, uid=os.getuid())
    host = detect_host(given.data_dir)
    found = survey(
        query,
        data_dir=given.data_dir,
        declared=given.accelerators,
        excluded=given.devices_excluded,
        foreign_processes=given.foreign_processes,
    )
    if found.has_amd_apu and not given.memory_mib:
        note("warning: the GPU uses the host's memory, all of which jobs may also reserve; lower resources.memory")
    for warning in (*given.warnings, *found.warnings):
        note(f"warning: {warning}")
    if json:
        print_json(_document(host, found, given))
    else:
        _print_host(host, found, given)
        _print_devices(found)
        _print_undetected([*found.undetected, *host.undetected])
    return 1 if found.gpu_detect == "error" else 0


def _drivers(host: Host, found: Survey, given: Config) -> dict[str, str]:
    # The driver's own report overrides the kernel module's, which exists even when the driver fails.
    return dict(sorted({**declared_drivers(given.accelerators), **dict(host.drivers), **dict(found.drivers)}.items()))


def _document(host: Host, found: Survey, given: Config) -> dict[str, object]:
    return {
        "hostname": host.hostname,
        "kernel": host.kernel,
        "cpu_model": host.cpu_model,
        "cpus": share(given.cpus_milli or host.cpus_milli),
        "cpus_all": host.cpus,
        "memory_mib": given.memory_mib or host.memory_beside(found.unified_memory_mib),
        "memory_all_mib": host.memory_all_mib,
        "memory_available_mib": host.memory_available_mib,
        "data_dir": str(given.data_dir),
        "disk_path": host.disk_path,
        "disk_mib": host.disk_mib,
        "disk_free_mib": host.disk_free_mib,
        "numa": [{"id": near.id, "cpus": near.cpus, "memory_mib": near.memory_mib} for near in host.numa],
        "gpu_detect": found.gpu_detect,
        "drivers": _drivers(host, found, given),
        "volumes": dict(given.volumes),
        "devices": [_device_document(each) for each in found.devices],
        "undetected": [*found.undetected, *host.undetected],
    }


def _device_document(found: SurveyedDevice) -> dict[str, object]:
    return {
        **accelerator_to_json(found.device),
        "state": found.state,
        "share_free": share(found.usable_milli),
        "why_not": found.why_not or None,
        "processes": None
        if found.users is None
        else [
            {
                "pid": user.pid,
                "memory_mib": user.memory_mib,
                "user": user.user or None,
                "command": user.command or None,
                "kind": user.kind,
            }
            for user in found.users
        ],
        "process_count": found.user_count,
        "busy_percent": found.usage.busy_percent,
        "memory_used_mib": found.usage.memory_used_mib,
    }


def _print_host(host: Host, found: Survey, given: Config) -> None:
    _print_fact("host", f"{host.hostname}, {host.kernel}")
    cpus_milli = given.cpus_milli or host.cpus_milli
    memory_mib = given.memory_mib or host.memory_beside(found.unified_memory_mib)
    part = f", {cpus_milli / MILLI:g} of them for jobs" if cpus_milli != host.cpus * MILLI else ""
    _print_fact("cpu", f"{host.cpu_model}, {host.cpus} CPUs{part}")
    part = f", {format_size(memory_mib)} of it for jobs" if memory_mib != host.memory_all_mib else ""
    available = host.memory_available_mib
    left = "" if available is None else f", {format_size(available)} available"
    _print_fact("memory", f"{format_size(host.memory_all_mib)}{part}{left}")
    if host.disk_mib:
        free = f"{format_size(host.disk_free_mib)} free"
        _print_fact("disk", f"{format_size(host.disk_mib)}, {free}, at {host.disk_path}")
    gpus_near = _names_by_numa(found)
    for near in host.numa:
        gpus = gpus_near.get(near.id, ())
        parts = [f"CPUs {near.cpus}" if near.cpus else "no CPUs", format_size(near.memory_mib)]
        parts += [f"GPUs {_ranges(gpus)}"] if gpus else []
        _print_fact(f"numa {near.id}", ", ".join(parts))
    drivers = ", ".join(f"{name} {version}" for name, version in _drivers(host, found, given).items())
    if drivers:
        _print_fact("drivers", drivers)
    if given.volumes:
        _print_fact("volumes", ", ".join(f"{name} at {path}" for name, path in given.volumes))
    for group in _links(found):
        _print_fact("nvlink", group)


def _print_fact(label: str, text: str) -> None:
    print_wrapped(text, indent=" " * (_LABEL_WIDTH + 2), first=f"{label:{_LABEL_WIDTH}}  ")


def _print_devices(found: Survey) -> None:
    gpus = [each for each in found.devices if each.device.kind != "cpu"]
    print_line()
    if not gpus:
        print_line("no GPUs")
        return
    names = _short_names(found)
    print_table(
        ("GPU", "MODEL", "MEMORY", "CC", "NUMA", "FOR JOBS"),
        [_device_row(each, names[each.device.uuid]) for each in gpus],
        names=("GPU", "MODEL"),
    )
    print_line()
    print_table(
        ("GPU", "UUID", "PCI BUS ID"),
        [Row((names[each.device.uuid], each.device.uuid, each.device.pci_bus_id or "-")) for each in gpus],
        names=("GPU",),
    )


def _device_row(found: SurveyedDevice, name: str) -> Row:
    device = found.device
    users = found.users or ()
    notes = [found.why_not] if found.why_not and not found.is_explained_by_users else []
    busy_percent, used_mib = found.usage
    usage = [f"{busy_percent}% busy"] if busy_percent is not None else []
    usage += [f"{format_size(used_mib)} used"] if used_mib is not None else []
    notes += [", ".join(usage)] if usage else []
    notes += [_process_text(user) for user in users[:USERS_SHOWN_MAX]]
    more = max(found.user_count, len(users)) - USERS_SHOWN_MAX
    notes += [f"and {counted(more, 'more process', 'more processes')}"] if more > 0 else []
    cells = (
        # Indent a MIG instance below its GPU.
        f" {name}" if device.parent else name,
        device.model or "-",
        format_size(device.memory_mib) if device.memory_mib else "-",
        device.compute_capability or "-",
        "-" if device.numa_node is None else device.numa_node,
        _availability(found),
    )
    return Row(cells, notes)


def _availability(found: SurveyedDevice) -> str:
    if found.usable_milli == MILLI:
        return "yes, declared" if found.device.source == "declared" else "yes"
    part = f"{found.usable_milli / MILLI:g} of it" if found.usable_milli else "no"
    return f"{part}, {_STATES[found.state]}"


_STATES = {"in_use": "in use", "unhealthy": "unhealthy", "excluded": "excluded", "split": "MIG mode", "usable": ""}


def _process_text(user: User) -> str:
    """Describe a process: `pid 4711 of root, 20GiB: python train.py`."""
    whose = f" of {user.user}" if user.user else ""
    size = "" if user.memory_mib is None else f", {format_size(user.memory_mib)}"
    ours = {"managed": " (started by gpulayer)", "gone": " (gone)", "foreign": ""}[user.kind]
    command = user.command if len(user.command) <= _COMMAND_CHARS_MAX else user.command[:_COMMAND_CHARS_MAX] + "…"
    return f"pid {user.pid}{whose}{size}{ours}{command and ': ' + command}"


def _print_undetected(reasons: Sequence[str]) -> None:
    if not reasons:
        return
    print_line()
    print_line("not detected:")
    for reason in reasons:
        print_wrapped(reason, indent="    ", first="  - ")


# --- topology -----------------------------------------------------------------------------------------------------


def _short_names(found: Survey) -> dict[str, str]:
    devices = [each.device for each in found.devices if each.device.kind != "cpu"]
    return short_names(
        [{"uuid": each.uuid, "index": each.index, "parent": each.parent} for each in devices], found.node_id
    )


def _names_by_numa(found: Survey) -> dict[int, list[str]]:
    """Return the GPUs of each NUMA node, without MIG instances."""
    names = _short_names(found)
    near: dict[int, list[str]] = {}
    for each in found.devices:
        if each.device.numa_node is not None and each.device.uuid in names and not each.device.parent:
            near.setdefault(each.device.numa_node, []).append(names[each.device.uuid])
    return near


def _links(found: Survey) -> list[str]:
    """Describe the NVLinks: `0-7, fully connected`, or else one line per GPU with its peers."""
    names = _short_names(found)
    peers = {
        each.device.uuid: sorted({*each.device.nvlink_peers} & names.keys())
        for each in found.devices
        if {*each.device.nvlink_peers} & names.keys()
    }
    lines = []
    left = dict(peers)
    for uuid in peers:
        if uuid not in left:
            continue
        group = {uuid, *peers[uuid]}
        if all({member, *peers.get(member, ())} == group for member in group):
            members = [member for member in peers if member in group]
            lines.append(f"{_ranges([names[member] for member in members])}, fully connected")
            for member in members:
                del left[member]
        else:
            lines.append(f"{names[uuid]} to {_ranges([names[peer] for peer in peers[uuid]])}")
            del left[uuid]
    return lines


def _ranges(names: Sequence[str]) -> str:
    """Compress numbers to ranges such as `0-3,6`, and keep other names."""
    numbers = sorted(int(name) for name in names if name.isdecimal())
    parts: list[list[int]] = []
    for number in numbers:
        if parts and number == parts[-1][-1] + 1:
            parts[-1].append(number)
        else:
            parts.append([number])
    shown = [str(part[0]) if len(part) == 1 else f"{part[0]}-{part[-1]}" for part in parts]
    return ",".join([*shown, *(name for name in names if not name.isdecimal())])


# --- list ---------------------------------------------------------------------------------------------------------


@Help(
    examples={
        "Show the idle capacity.": "gpulayer resources list",
        "Count how many replicas with 2 GPUs could start.": "gpulayer resources list --fits --gpus 2",
        "Do so for a job file.": "gpulayer resources list --fits --file job.toml",
    },
    common_options="--fits --gpus --gpu-model --gpu-memory --json",
)
def resources_list(
    *, fits: bool = False, file: str | None = None, json: Json = False, connection: Connection = LOCAL, **options: Any
) -> None:
    """Show the cluster's idle and total capacity, by GPU model and by node.

    MOST is the largest number of idle GPUs of a model on one node.

    Parameters
    ----------
    fits
        Show how many replicas with the resource and placement options below could start now, and why not on other
        nodes.
    file
        With --fits, read those options from a job file. Options given here override it.
    """
    keys = given_keys(options)
    if fits:
        _print_fits(keys, file, connection, json=json)
        return
    if keys or file is not None:
        name = next(iter(keys), "file").replace("_", "-")
        raise InvalidRequest(f"--{name} applies only with --fits", hint="add --fits")
    found = connection.client().resources()
    if json:
        print_json(found)
        return
    if found["models"]:
        print_table(
            ("MODEL", "MEMORY", "IDLE", "ALL", "MOST", "ON NODE"),
            [_model_row(model) for model in found["models"]],
            names=("MODEL",),
        )
    else:
        print_line("no GPUs")
    print_line()
    print_line("idle/all by node:")
    print_table(
        ("NODE", "CPUS", "MEMORY", "GPUS", "DISK", "DRIVER", "CUDA"),
        [_node_row(node) for node in found["nodes"]],
        names=("NODE",),
    )
    if found["away"]:
        print_line()
        print_line("not alive, and not counted above:")
        for sentence in away_sentences(found["away"]):
            print_wrapped(sentence, indent="    ", first="  ")


# The options that decide on which nodes a replica fits.
_FIT_KEYS = {
    *(key for key, flag in FLAGS.items() if flag.option.part == "requirements" or flag.option.group == "nodes"),
    "priority",
    "preemptible",
}
add_job_options(resources_list, only=_FIT_KEYS)


def _print_fits(keys: Mapping[str, Any], file: str | None, connection: Connection, *, json: bool) -> None:
    if file is not None:
        keys = {key: value for key, value in with_file(file, keys, takes_times=True).items() if key in _FIT_KEYS}
    request = request_from_keys({**keys, "command": ["true"]})
    client = connection.client()
    found = client.fits(request)
    if json:
        print_json(found)
        return
    count = found["replicas"]
    able = [node for node in found["nodes"] if node["replicas"]]
    size = request.spec.nodes or 1
    if size > 1:
        print_line(_fitting_groups_text(client, able, ranks=count, size=size, same=request.spec.same))
    else:
        print_line(_fitting_replicas_text(count, is_one_per_node=request.spec.spread == "node"))
    if able:
        print_line()
        print_table(("NODE", "RANKS" if size > 1 else "REPLICAS"), [_room_row(node) for node in able], names=("NODE",))
    if refusals := [node["refusal"] for node in found["nodes"] if node["refusal"]]:
        print_line()
        for line in refusal_lines(refusals):
            print_line(line)


def _fitting_groups_text(client: Client, able: Sequence[NodeRoom], *, ranks: int, size: int, same: str | None) -> str:
    """Describe how many groups of `size` nodes fit. The nodes of a group share one value of the label `same`."""
    value_of_node = {}
    where = ""
    if same:
        value_of_node = {node["name"]: node["labels"].get(same) for node in client.nodes()}
        where = f" in one {same}"
    nodes_per_value = Counter(value_of_node.get(node["node"]) for node in able)
    groups = min(ranks // size, sum(nodes // size for nodes in nodes_per_value.values()))
    return f"{counted(groups, 'group or gang', 'groups or gangs')} of {size} nodes{where} could start now"


def _fitting_replicas_text(count: int, *, is_one_per_node: bool) -> str:
    if count >= REPLICAS_MAX:
        return "no limit: as many replicas as a job may have could start now"
    text = f"{counted(count, 'replica')} could start now"
    if count and is_one_per_node:
        text += " (one per node; --spread any allows more)"
    return text


def _room_row(node: NodeRoom) -> Row:
    return Row((node["node"], node["replicas"]))


def _model_row(model: ModelCapacity) -> Row:
    """Return a model's row, with a note about the GPUs that are not idle."""
    taken = [f"{model[use]} {label}" for use, label in _USES.items() if model.get(use)]
    taken += [f"{model['share_open']:g} available as shares"] if model["share_open"] else []
    cells = (
        model["model"],
        format_size(model["memory_mib"]),
        model["idle"],
        model["all"],
        model["largest_idle_on_one_node"] or "-",
        model["node"] or "-",
    )
    return Row(cells, [", ".join(taken)] if taken else [])


_USES: Mapping[Literal["held", "reserved", "foreign", "blocked", "unhealthy", "away"], str] = {
    "held": "held",
    "reserved": "reserved for waiting jobs",
    "foreign": "used by others",
    "blocked": "blocked or cordoned",
    "unhealthy": "unhealthy",
    "away": "on nodes that are not alive",
}


def _node_row(node: NodeCapacity) -> Row:
    drivers = dict(node["drivers"])
    cuda = drivers.pop("cuda", "-")
    is_open = accepts_replicas(node)
    remarks = node["marks"] if node["state"] == "alive" else [node["state"]]
    cells = (
        f"{node['name']} ({','.join(remarks)})" if remarks else node["name"],
        free_of(is_open, f"{node['cpus_idle']:g}", f"{node['cpus']:g}"),
        free_of(is_open, format_size(node["memory_idle_mib"]), format_size(node["memory_mib"])),
        free_of(is_open, node["gpus_idle"], node["gpus"]) if node["gpus"] else "-",
        free_of(is_open, format_size(node["disk_idle_mib"]), format_size(node["disk_usable_mib"])),
        drivers.get("nvidia") or ", ".join(drivers.values()) or "-",
        cuda,
    )
    # Detection notes are irrelevant on a node without GPUs.
    reasons = [] if node["gpu_detect"] == "none" else node["undetected"]
    notes = [f"volumes: {', '.join(node['volumes'])}"] if node["volumes"] else []
    if reserved := node.get("gpus_reserved"):  # an upgrade needs `status` to work with every older daemon
        notes.append(f"{counted(reserved, 'GPU')} reserved for waiting jobs")
    if team := node.get("team"):
        notes.append(f"owned by the team {team}; others can start only --preemptible work")
    return Row(cells, [*notes, *(f"not detected: {reason}" for reason in reasons)])

"""sinfo: list the nodes, as the one partition that a cluster has."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any

from gpulayer.runners.slurm_job import daemon
from gpulayer.runners.slurm_job.errors import CommandError
from gpulayer.runners.slurm_job.records import Options, Request, for_reading, formatted

_DEFAULT = "%9P %.5a %.10l %.6D %.6t %N"
_BY_NODE = "%20N %.6D %.9P %6t"
_LONG_STATES = {"mix": "mixed", "alloc": "allocated", "drain": "drained"}
# By the letter for --format: the heading, and a node's value. Nodes share a line if all its values are equal.
_FIELDS: dict[str, tuple[str, Callable[[Any], object]]] = {
    "P": ("PARTITION", lambda node: "gpulayer*"),
    "R": ("PARTITION", lambda node: "gpulayer"),
    "a": ("AVAIL", lambda node: "up"),
    "l": ("TIMELIMIT", lambda node: "infinite"),
    "t": ("STATE", lambda node: _state(node)),
    "T": ("STATE", lambda node: _LONG_STATES.get(_state(node), _state(node))),
    "n": ("HOSTNAMES", lambda node: node["name"]),
    "c": ("CPUS", lambda node: int(node["cpus"])),
    "m": ("MEMORY", lambda node: node["memory_mib"]),
    "G": ("GRES", lambda node: f"gpu:{len(node['devices'])}" if node["devices"] else "(null)"),
}
_HEADINGS = {"D": "NODES", "N": "NODELIST", **{letter: heading for letter, (heading, _) in _FIELDS.items()}}


def sinfo(arguments: list[str], request: Request = daemon.request) -> int:
    parser = Options("sinfo")
    parser.add_flags("-h --noheader", "-N --Node", "-a --all", "-e --exact", "--local")
    parser.add_lists("-p --partition")  # sbatch takes any name for this partition
    parser.add_argument("-o", "--format")
    options = for_reading(parser, arguments)
    template = options.format or (_BY_NODE if options.Node else _DEFAULT)
    letters = re.findall(r"%\.?[0-9]{0,4}([A-Za-z])", template)
    if unknown := [letter for letter in letters if letter not in _HEADINGS]:
        raise CommandError(f"gpulayer has no field %{unknown[0]}")
    compared = [letter for letter in _FIELDS if letter in letters or options.Node]
    groups: dict[tuple[tuple[str, object], ...], list[str]] = {}
    for node in _nodes(request):
        values = tuple((letter, _FIELDS[letter][1](node)) for letter in compared)
        groups.setdefault(values, []).append(node["name"])
    if not options.noheader:
        print(formatted(template, _HEADINGS.get))
    for values, names in groups.items():
        print(formatted(template, dict(values, D=len(names), N=",".join(names)).get))
    return 0


def _nodes(request: Request) -> list[Any]:
    try:
        nodes = request("GET", "/v1/nodes")
    except CommandError as error:  # also Unsupported: a script that only looks at the nodes goes on
        raise CommandError(error) from None
    return sorted((node for node in nodes if node["state"] != "left"), key=lambda node: node["name"])


def _state(node: Any) -> str:
    if node["state"] not in ("alive", "suspect"):
        return "down"
    if node["marks"]:
        return "drain"
    if node["cpus_free"] <= 0:
        return "alloc"
    has_used_gpu = any(device["held_by"] for device in node["devices"])
    return "mix" if has_used_gpu or node["cpus_free"] < node["cpus"] else "idle"

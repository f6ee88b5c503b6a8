"""Present the results of `gpulayer doctor --gpus`: as findings for a terminal, or as JSON without host names."""

from collections.abc import Sequence
from typing import Any

from msgspec.structs import replace

from gpulayer import __version__
from gpulayer.model.nodes.finding import Finding
from gpulayer.optional.doctor.anonymity import anonymizer
from gpulayer.optional.doctor.gpu_test import Result
from gpulayer.wire.api.node_types import NodeDevice, NodeJson


def labelled(result: Result) -> Finding:
    """Return the finding with its node and GPU in the text."""
    place = " ".join(
        filter(None, (result.node, result.gpu and _label(result.gpu), result.engine and f"in {result.engine}"))
    )
    return replace(result.finding, text=f"{place}: {result.finding.text}") if place else result.finding


def _label(gpu: NodeDevice) -> str:
    if gpu["index"] is None:
        return gpu["uuid"]
    return f"GPU {gpu['index']}" + (f" ({gpu['uuid'][:12]})" if gpu["parent"] else "")


def bug_report(
    results: Sequence[Result], tested: Sequence[NodeJson], everyone: Sequence[NodeJson], image: str | None
) -> dict[str, Any]:
    """Nodes are numbered in the order of their names, and GPUs by their place in the node's list."""
    aliases = {
        node["name"]: f"node-{number}" for number, node in enumerate(sorted(everyone, key=lambda n: n["name"]), 1)
    }
    hidden = {each["uuid"]: "[GPU]" for node in everyone for each in node["devices"]}
    if image and "/" in image:
        hidden |= dict.fromkeys((image, image.rpartition(":")[0], image.partition("/")[0]), "[image]")
    hide = anonymizer(hidden | aliases)
    places = {each["uuid"]: at for node in tested for at, each in enumerate(node["devices"])}
    return {
        "gpulayer_version": __version__,
        "nodes": [_node(node, aliases[node["name"]]) for node in tested],
        "findings": [
            {
                "check": each.finding.check,
                "status": each.finding.status,
                "node": aliases.get(each.node or ""),
                "gpu": places.get(each.gpu["uuid"]) if each.gpu else None,
                "engine": each.engine,
                "text": hide(each.finding.text),
                "hint": each.finding.hint and hide(each.finding.hint),
                "copy_bytes_per_second": each.copy_bytes_per_second and round(each.copy_bytes_per_second),
            }
            for each in results
        ],
    }


def _node(node: NodeJson, alias: str) -> dict[str, Any]:
    engine = node.get("containers")
    return {
        "node": alias,
        "gpulayer_version": node["gpulayer_version"],
        "drivers": node["drivers"],
        "engine": f"{engine['engine']} {engine['version']}" if engine else None,
        "gpus": [
            {
                "model": each["model"],
                "memory_mib": each["memory_mib"],
                "compute_capability": each["compute_capability"],
                "source": each["source"],
            }
            for each in node["devices"]
        ],
    }

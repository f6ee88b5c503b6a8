"""Describe what uses a node's disk, for node status and doctor."""

from gpulayer.model.units import format_size
lazy from gpulayer.wire.api.node_types import DiskJson


def disk_summary(disk: DiskJson) -> str:
    freeable_mib = sum(part["freeable_mib"] for part in disk["parts"])
    name = "disk" if disk["name"] == "data" else f"disk of {disk['name']}/"
    free = format_size(disk["free_mib"])
    total = format_size(disk["total_mib"])
    return f"{name}: {free} of {total} free, and {format_size(freeable_mib)} can be freed"


def disk_parts(disk: DiskJson) -> str:
    return ", ".join(f"{part['name']} {format_size(part['used_mib'])}" for part in disk["parts"])

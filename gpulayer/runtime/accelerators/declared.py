"""Parse `[[accelerators]]` in the configuration, which declares devices that no driver reports.

[[accelerators]]
kind = "cuda"
model = "H100"
memory = "80GiB"
count = 2          # optional; the devices are then uuid-0 and uuid-1
uuid = "GPU-…"     # optional; default: derived from the node id, kind, model and position
vendor = "nvidia"  # optional; default: by kind
compute_capability = "9.0"     # optional
driver = "550.54"              # optional; must agree across all entries of a vendor
cuda = "12.4"                  # or rocm; likewise
"""

import re
from collections.abc import Mapping, Sequence
from difflib import get_close_matches
from typing import Any

from gpulayer.model.errors import InvalidRequest
from gpulayer.model.ids import NodeId
from gpulayer.model.nodes.node import ACCELERATOR_KINDS, DRIVER_OF_VENDOR, VENDOR_OF_KIND, Accelerator
from gpulayer.model.units import parse_size

VERSIONS = ("driver", "cuda", "rocm")
KEYS = ("kind", "model", "memory", "uuid", "count", "vendor", "compute_capability", *VERSIONS)
# More than any host has, so a larger count is a typo.
DEVICES_MAX = 1024
TEXT_CHARACTERS_MAX = 128
# A uuid must not contain a comma, the separator in CUDA_VISIBLE_DEVICES.
_VERSION = re.compile(r"[0-9]{1,9}(\.[0-9]{1,9}){0,3}")
_UUID = re.compile(r"[A-Za-z0-9][A-Za-z0-9._:/-]{0,127}")


def declared_accelerators(entries: Sequence[Mapping[str, Any]], *, node_id: NodeId) -> tuple[Accelerator, ...]:
    """Return the declared devices. Raises InvalidRequest, naming the entry (counted from 1) and the key."""
    found: list[Accelerator] = []
    places: dict[str, int] = {}
    for place, entry in enumerate(entries, start=1):
        for device in _devices(entry, place, node_id, len(found)):
            if device.uuid in places:
                raise InvalidRequest(
                    f"accelerators: entry {place} repeats the uuid {device.uuid!r} of entry {places[device.uuid]}",
                    hint="give each device its own uuid, or use one entry with count",
                )
            places[device.uuid] = place
            found.append(device)
    return tuple(found)


def declared_drivers(entries: Sequence[Mapping[str, Any]]) -> dict[str, str]:
    """Return the declared versions for `Capabilities.drivers`. Raises InvalidRequest if two entries disagree."""
    found: dict[str, str] = {}
    for place, entry in enumerate(entries, start=1):
        for key in VERSIONS:
            version = _version(entry, key, f"accelerators: entry {place}")
            vendor = _vendor(entry, f"accelerators: entry {place}")
            name = DRIVER_OF_VENDOR.get(vendor, vendor) if key == "driver" else key
            if version and found.setdefault(name, version) != version:
                raise InvalidRequest(
                    f"accelerators: entry {place} has {key} {version}, but an earlier entry has {found[name]}",
                    hint="use the same version for all devices of a vendor",
                )
    return found


def _version(entry: Mapping[str, Any], key: str, where: str) -> str:
    if key not in entry:
        return ""
    version = _text(entry, key, where)
    if not _VERSION.fullmatch(version):
        raise InvalidRequest(
            f"{where}: {key} {version!r} is not a version", hint=f'use a version such as {key} = "12.4"'
        )
    return version


def _vendor(entry: Mapping[str, Any], where: str) -> str:
    return _text(entry, "vendor", where) if "vendor" in entry else VENDOR_OF_KIND[_text(entry, "kind", where)]


def _devices(entry: Mapping[str, Any], place: int, node: NodeId, before: int) -> list[Accelerator]:
    where = f"accelerators: entry {place}"
    if not isinstance(entry, Mapping):
        raise InvalidRequest(
            f"{where} is not a table", hint='write [[accelerators]], followed by keys such as kind = "cuda"'
        )
    for key in entry:
        if key not in KEYS:
            raise InvalidRequest(f"{where}: unknown key {key!r}", hint=_nearest(str(key), KEYS))
    kind = _text(entry, "kind", where)
    if kind not in ACCELERATOR_KINDS:
        raise InvalidRequest(f"{where}: unknown kind {kind!r}", hint=_nearest(kind, ACCELERATOR_KINDS))
    model = _text(entry, "model", where)
    memory_mib = parse_size(_text(entry, "memory", where), f"{where}: memory")
    count = entry.get("count", 1)
    if type(count) is not int or not 1 <= count <= DEVICES_MAX - before:
        raise InvalidRequest(
            f"{where}: count {count!r} is not a number from 1 to {DEVICES_MAX - before}",
            hint=f"declare at most {DEVICES_MAX} devices per node",
        )
    uuid = _text(entry, "uuid", where) if "uuid" in entry else _default_uuid(node, kind, model, place)
    if not _UUID.fullmatch(uuid):
        raise InvalidRequest(f"{where}: invalid uuid {uuid!r}", hint="use letters, digits and . _ : / -")
    vendor = _vendor(entry, where)
    capability = _version(entry, "compute_capability", where)
    uuids = [uuid] if count == 1 else [f"{uuid}-{number}" for number in range(count)]
    return [
        Accelerator(
            uuid=each, kind=kind, vendor=vendor, model=model, memory_mib=memory_mib, compute_capability=capability
        )
        for each in uuids
    ]


def _nearest(word: str, known: Sequence[str]) -> str:
    near = get_close_matches(word, known, n=1, cutoff=0.6)
    return f"did you mean {near[0]}?" if near else "use one of " + ", ".join(known)


def _text(entry: Mapping[str, Any], key: str, where: str) -> str:
    value = entry.get(key)
    if not isinstance(value, str) or not value.strip() or len(value) > TEXT_CHARACTERS_MAX or not value.isprintable():
        raise InvalidRequest(
            f"{where}: {key} is {'missing' if value is None else repr(value)[:80]}",
            hint='use a string, such as kind = "cuda", model = "H100" or memory = "80GiB"',
        )
    return value.strip()


def _default_uuid(node: NodeId, kind: str, model: str, place: int) -> str:
    """Return a uuid that is unique to this node, and stable while the list is unchanged."""
    name = re.sub(r"[^a-z0-9]+", "-", model.lower()).strip("-")[:40].strip("-")
    return f"{node}-{kind}-{name or 'device'}-{place}"

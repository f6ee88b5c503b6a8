"""Inspect this machine's devices once, without a daemon, for `gpulayer resources detect`.

Uses the same readings, locks and rules as the daemon (devices.py), but has no history, so a device that has just
recovered counts as healthy. Changes nothing and takes no lock.
"""

import json
import os
import pwd
import time
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from threading import Thread
from typing import Any, Literal, TypeAlias

from msgspec import Struct
from msgspec.structs import replace

from gpulayer.core.agent.gpu_health import (
    DevicesRead,
    Elsewhere,
    ExternalLocksChecked,
    Inventory,
    LockFailure,
    SeenProcess,
    facts_of,
)
from gpulayer.core.agent.gpu_mask import masks_of
from gpulayer.model.errors import GpulayerError
from gpulayer.model.ids import NodeId
from gpulayer.model.nodes.inventory import DeviceReading, Reading, ReadingFailed
from gpulayer.model.nodes.node import Accelerator, GpuDetect
from gpulayer.model.units import Instant
from gpulayer.runtime.accelerators.declared import declared_accelerators
from gpulayer.runtime.accelerators.device_users import DeviceUsers, pids_of, without_unusable_pids
from gpulayer.runtime.accelerators.exclude import exclusion_of, is_excluded, pci_bus_id, unmatched_exclusions
from gpulayer.runtime.accelerators.host_root import host_root
from gpulayer.runtime.accelerators.kfd import HANGS, Usage, read_kfd, read_usage
from gpulayer.runtime.accelerators.nvml import NO_DRIVER, PciGpu, driver_is_likely, pci_gpus, read_once
from gpulayer.shim.tree import printable
lazy from gpulayer.runtime.accelerators.device_locks import DeviceLocks, Held, shared_directory

# With startup and exit, the command finishes within 5 s even if the driver hangs.
DRIVER_SECONDS_MAX = 3.5
COMMAND_BYTES_MAX = 4096
_NODE_JSON_BYTES_MAX = 65536
# Replaces the node id in the UUIDs of declared devices until the first daemon start creates one.
_NODE_TO_BE = NodeId("NODE")
_NOT_DETECTED = {
    "amd": "AMD card {}: not listed by the amdgpu compute driver (KFD); check `dmesg`, or declare the card",
    "intel": "Intel card {}: only NVIDIA and AMD GPUs are detected; to use this card, declare it",
}
_SPLIT = "its instances are allocated instead"
_SPLIT_INTO_NOTHING = "it has no instances"


DeviceState: TypeAlias = Literal["usable", "in_use", "unhealthy", "excluded", "split"]
"""`in_use`: wholly or partly, by any process. `split`: divided into MIG instances."""


class User(Struct, frozen=True, kw_only=True):
    """A process on a device. Strings are empty if /proc does not reveal them."""

    pid: int
    memory_mib: int | None
    user: str
    command: str
    kind: Literal["managed", "foreign", "gone"]


class SurveyedDevice(Struct, frozen=True, kw_only=True):
    """The state of one device."""

    device: Accelerator
    state: DeviceState
    usable_milli: int
    """The share that could be allocated."""
    why_not: str = ""
    """Why the device is not fully allocatable; empty if it is."""
    is_explained_by_users: bool = False
    """Whether `why_not` only repeats `users`."""
    users: tuple[User, ...] | None = None
    """None if no driver lists the processes."""
    user_count: int = 0
    """Includes processes omitted from an overlong list."""
    usage: Usage = Usage()
    """Reported for AMD cards only."""
    device_files: tuple[str, ...] = ()


class Survey(Struct, frozen=True, kw_only=True):
    node_id: NodeId
    """The id used in the UUIDs of declared devices."""
    devices: tuple[SurveyedDevice, ...]
    """In the driver's order, each GPU followed by its instances; then the declared devices."""
    gpu_detect: GpuDetect
    drivers: tuple[tuple[str, str], ...]
    undetected: tuple[str, ...]
    warnings: tuple[str, ...]
    """Warnings about the configuration."""
    unified_memory_mib: int = 0
    has_amd_apu: bool = False
    """Its memory is not deducted from the host's. It is often given nearly all, so jobs with --memory would not fit."""


class DriverQuery:
    """A query to NVIDIA's and AMD's drivers that runs in background threads."""

    def __init__(self, *, root: str | None = None) -> None:
        """Start the query if a driver appears to be installed under `root`."""
        self._root = root
        self._answer: Reading | ReadingFailed = NO_DRIVER
        self._thread = Thread(target=self._ask)
        if driver_is_likely(root=root):
            self._thread.start()
        self._amd_answer: Reading | ReadingFailed = HANGS
        self._usage: dict[str, Usage] = {}
        self._deadline = time.monotonic() + DRIVER_SECONDS_MAX
        self._amd_thread = Thread(target=self._ask_amd, daemon=True)
        self._amd_thread.start()

    def _ask_amd(self) -> None:
        root = host_root(self._root)
        self._amd_answer = answer = read_kfd(root)
        for card in dict.fromkeys(each.pci_bus_id for each in answer.devices) if isinstance(answer, Reading) else ():
            self._usage[card] = read_usage(root, card)

    def amd_answer(self) -> tuple[Reading | ReadingFailed, Mapping[str, Usage]]:
        """Wait up to DRIVER_SECONDS_MAX for AMD's GPUs, and for the use of each card by PCI bus id."""
        self._amd_thread.join(max(0.0, self._deadline - time.monotonic()))
        return self._amd_answer, dict(self._usage)

    def _ask(self) -> None:
        self._answer = read_once(DRIVER_SECONDS_MAX, root=self._root)

    def answer(self) -> Reading | ReadingFailed:
        """Wait up to DRIVER_SECONDS_MAX for the result."""
        if self._thread.ident is not None:
            self._thread.join()
        return self._answer


def survey(
    asked: DriverQuery,
    *,
    data_dir: Path,
    declared: Sequence[Mapping[str, Any]],
    excluded: Sequence[str],
    foreign_processes: Literal["skip", "allow"],
    root: str | None = None,
) -> Survey:
    """Wait for the drivers and classify each device.

    Uses the configured values, the file system at `root`, and this process's *_VISIBLE_DEVICES variables.
    """
    node_id = _node_id(data_dir)
    cards = tuple(pci_gpus(root=root))
    nvidia = asked.answer()
    (amd, usage) = asked.amd_answer()
    not_listed = cards_not_listed(nvidia, cards) if isinstance(nvidia, Reading) else []
    inventory = Inventory(
        declared=declared_accelerators(declared, node_id=node_id),
        is_excluded=lambda device: is_excluded(device, excluded),
        masks=masks_of(os.environ),
        foreign_processes=foreign_processes,
    )
    evidence = tuple(f"NVIDIA card {card.bus_id}" for card in cards if card.vendor == "nvidia")
    read: list[DeviceReading] = []
    processes: dict[int, SeenProcess] = {}
    for kind, result, signs in (("cuda", nvidia, evidence), ("rocm", amd, ())):
        if isinstance(result, Reading):
            result, seen = _with_users(result)
            read += result.devices
            processes |= seen
        inventory.step(DevicesRead(result=result, processes=processes, evidence=signs, kind=kind), Instant(0.0))
    _check_locks(inventory, data_dir)
    unmatched: tuple[str, ...] = ()
    if inventory.gpu_detect == "ok":
        unmatched = unmatched_exclusions([*read, *inventory.excluded], excluded)
    devices = _surveyed(inventory, read, processes, excluded, foreign_processes)
    apus = {device.uuid for device in read if device.kind == "rocm" and device.shares_host_memory}
    return Survey(
        node_id=node_id,
        has_amd_apu=any(found.device.uuid in apus and found.state != "excluded" for found in devices),
        devices=tuple(
            replace(
                each,
                usage=usage.get(each.device.pci_bus_id, Usage()),
                device_files=inventory.device_files(each.device.uuid),
            )
            for each in devices
        ),
        unified_memory_mib=inventory.unified_memory_mib,
        gpu_detect=inventory.gpu_detect,
        drivers=inventory.drivers,
        undetected=(*inventory.undetected, *not_listed, *cards_of_other_vendors(cards, inventory)),
        warnings=tuple(f"devices.exclude: {pattern!r} matches no device on this machine" for pattern in unmatched),
    )


def _with_users(reading: Reading) -> tuple[Reading, Mapping[int, SeenProcess]]:
    reading = without_unusable_pids(reading)
    return reading, DeviceUsers().identify(pids_of(reading))


def cards_not_listed(reading: Reading, cards: Iterable[PciGpu]) -> list[str]:
    """Describe the cards that the kernel sees but the driver omits, because they are broken or passed through."""
    listed = {pci_bus_id(device.pci_bus_id) for device in reading.devices}
    return [
        f"NVIDIA card {card.bus_id}: not listed by the driver; check `dmesg`, unless the card is passed through "
        "to a virtual machine or hidden from this container"
        for card in cards
        if card.vendor == "nvidia" and pci_bus_id(card.bus_id) not in listed
    ]


def cards_of_other_vendors(cards: Iterable[PciGpu], inventory: Inventory) -> list[str]:
    """Describe the AMD and Intel cards that are neither detected nor declared."""
    devices = (*inventory.accelerators, *inventory.excluded)
    declared = {device.vendor.casefold() for device in devices if device.source == "declared"}
    detected = {device.pci_bus_id for device in devices}
    return [
        f"{_NOT_DETECTED[card.vendor].format(card.bus_id)} under [[accelerators]] in the configuration"
        for card in cards
        if card.vendor != "nvidia" and card.vendor not in declared and card.bus_id not in detected
    ]


def _check_locks(inventory: Inventory, data_dir: Path) -> None:
    """Feed the state of the device locks to the inventory. This process holds none, so all locks are foreign."""
    if not inventory.accelerators:
        return
    elsewhere: dict[str, Elsewhere] = {}
    troubles: dict[str, str] = {}
    locks: DeviceLocks | None = None
    for device in inventory.accelerators:
        is_declared = device.source == "declared"
        try:
            locks = locks or DeviceLocks(shared_directory(), data_dir)
            milli = locks.held_by_others(device.uuid, (), is_declared=is_declared)
            path = locks.path(device.uuid, is_declared=is_declared)
            parent = ""
            if not milli and device.parent:
                milli = locks.held_by_others(device.uuid, (), parent=device.parent)
                path, parent = locks.path(device.parent), device.parent
        except GpulayerError as error:
            troubles[device.uuid] = error.message
            continue
        if milli:
            elsewhere[device.uuid] = Elsewhere(milli=milli, text=Held(milli_free=0, path=path, parent=parent).text)
    inventory.step(ExternalLocksChecked(elsewhere=elsewhere), Instant(0.0))
    inventory.step(LockFailure(troubles=troubles), Instant(0.0))


def _surveyed(
    inventory: Inventory,
    read: Sequence[DeviceReading],
    processes: Mapping[int, SeenProcess],
    excluded: Sequence[str],
    foreign_processes: Literal["skip", "allow"],
) -> tuple[SurveyedDevice, ...]:
    judged = {device.uuid: device for device in inventory.accelerators}
    put_aside = {device.uuid: device for device in inventory.excluded}
    found = []
    for seen in read:
        users = _users(seen, processes)
        if (device := judged.pop(seen.uuid, None)) is not None:
            one = _classify(device)
            is_foreign = any(user.kind != "managed" for user in users or ()) and foreign_processes == "skip"
            one = replace(one, is_explained_by_users=one.state == "in_use" and is_foreign)
        elif (device := put_aside.get(seen.uuid)) is not None:
            pattern = exclusion_of(device, excluded) or exclusion_of(put_aside.get(device.parent, device), excluded)
            why_not = f"by {pattern!r} in [devices] exclude" if pattern else inventory.why_hidden(device.uuid)
            one = SurveyedDevice(device=device, state="excluded", usable_milli=0, why_not=why_not)
        elif seen.uuid:
            has_instances = any(each.parent == seen.uuid for each in read)
            why_not = _SPLIT if has_instances else _SPLIT_INTO_NOTHING
            one = SurveyedDevice(device=facts_of(seen), state="split", usable_milli=0, why_not=why_not)
        else:
            continue  # it has no UUID; its problems are listed under `undetected`
        found.append(replace(one, users=users, user_count=seen.process_count))
    masked = [
        SurveyedDevice(device=device, state="excluded", usable_milli=0, why_not=inventory.why_hidden(device.uuid))
        for device in inventory.excluded
        if device.source == "declared"
    ]
    return (*found, *(_classify(device) for device in judged.values()), *masked)


def _classify(device: Accelerator) -> SurveyedDevice:
    state: DeviceState = "usable"
    why_not = ""
    if device.unhealthy:
        state = "unhealthy"
        why_not = device.unhealthy
    elif device.foreign:
        state = "in_use"
        why_not = device.foreign
    return SurveyedDevice(device=device, state=state, usable_milli=device.usable_milli, why_not=why_not)


def _users(seen: DeviceReading, processes: Mapping[int, SeenProcess]) -> tuple[User, ...] | None:
    if seen.processes is None:
        return None
    return tuple(
        User(
            pid=process.pid,
            memory_mib=process.memory_mib,
            user=_user_of(process.pid),
            command=_command_of(process.pid),
            kind=processes[process.pid].kind if process.pid in processes else "foreign",
        )
        for process in seen.processes
    )


def _user_of(pid: int) -> str:
    try:
        uid = os.stat(f"/proc/{pid}").st_uid
    except OSError:
        return ""
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:
        return str(uid)


def _command_of(pid: int) -> str:
    """Return the process's printable command line."""
    try:
        with open(f"/proc/{pid}/cmdline", "rb") as file:
            words = file.read(COMMAND_BYTES_MAX).rstrip(b"\0").split(b"\0")
    except OSError:
        return ""
    return printable(" ".join(word.decode("utf-8", "replace") for word in words))


def _node_id(data_dir: Path) -> NodeId:
    try:
        with open(data_dir / "node.json", "rb") as file:
            record = json.loads(file.read(_NODE_JSON_BYTES_MAX))
    except OSError, ValueError, RecursionError:
        return _NODE_TO_BE
    found = record.get("node_id") if isinstance(record, dict) else None
    return NodeId(found) if isinstance(found, str) and found else _NODE_TO_BE

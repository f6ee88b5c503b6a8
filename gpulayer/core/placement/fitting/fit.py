"""Compute a node's free resources, and choose the devices for one replica or explain why it does not fit.

All numbers come from the replicated state. The node's own ledger makes the final check when it starts a replica (P3).

For example, a job asks for half a GPU, which is 500 *milli*. `Free` has what the node's instances have left of each
device, and of its CPUs, memory and disk. `fit` filters the devices step by step, and returns a `Choice` with a share of
the fullest GPU that still has room. If none is left, it returns a *refusal* (refusal.py) that says which step failed.
"""

import re
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase
from functools import lru_cache
from operator import attrgetter
from typing import NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from gpulayer.core.placement.explaining.refusal import (
    BlockedDevices,
    DevicesInUse,
    LimitNotEnforced,
    MissingLabel,
    MissingSoftware,
    MissingVolume,
    MissingWeights,
    NoAccelerators,
    NoAccount,
    NoContainerEngine,
    NodeInUse,
    NodeTaken,
    NoShareFree,
    NotEnoughGpusFree,
    NotFree,
    NotPlaceable,
    NoUnprivilegedContainers,
    Refusal,
    TooFewCpus,
    TooLittleDisk,
    TooLittleGpuMemory,
    TooLittleMemory,
    UnhealthyDevices,
    WrongAcceleratorKind,
    WrongModel,
    WrongVendor,
    WrongVersion,
    is_permanent,
)
from gpulayer.core.placement.explaining.refusal_text import counted
from gpulayer.model.ids import JobId, NodeId
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.limits import NODE_REPLICAS_MAX
from gpulayer.model.jobs.replicas.replica import Assignment, DeviceShare
from gpulayer.model.jobs.requirements import Requirements
from gpulayer.model.nodes.node import DRIVER_OF_VENDOR, Accelerator, Node, excluded_by
from gpulayer.model.nodes.software import parse_software
from gpulayer.model.scheduling.memory_policy import gpu_part_mib, set_aside_mib
from gpulayer.model.state.cluster import ClusterState
from gpulayer.model.trees.weights import key_of
from gpulayer.model.units import MILLI, format_size
from gpulayer.model.versions import accepts, serves_cuda

# Drivers report slightly less than the nominal size: 24,564 MiB for 24 GiB, and 81,559 MiB for 80 GiB.
_MEMORY_PERCENT_NEEDED = 99
# Cards of these sizes may lose a sixteenth to ECC, as the T4, L4, A10, A40 and L40S do.
_NOMINAL_MIB_WITH_ECC = (16 * 1024, 24 * 1024, 48 * 1024)
# With a desktop of up to this size, a card still has the size that users know it by.
_DESKTOP_PERCENT_IGNORED = 5
# A display card is small, and several times smaller than another GPU of its host.
_DISPLAY_MIB_MAX, _DISPLAY_RATIO = 8192, 5
# A model pattern that names MIG, or a profile such as 1g.10gb.
ASKS_FOR_MIG = re.compile(r"mig|[0-9*?\]]g\.", re.IGNORECASE)
_NOT_REPORTED = "no support reported"
# No owner has this name.
_ANY_USER = "*"
# Every instance takes one of its node's seats, and an exclusive one takes all. Exclusion is then one more resource.
SEATS = 2**30
# A node takes no new replica once only this many are left.
_SEATS_KEPT = SEATS - NODE_REPLICAS_MAX


class Free(Struct, frozen=True, kw_only=True):
    """A node's unassigned resources. Negative if the node has shrunk below its assignments."""

    gpu_milli: Mapping[str, int]
    cpus_milli: int
    memory_mib: int
    disk_mib: int = 0
    seats: int = SEATS
    replicas: Mapping[JobId, tuple[int, ...]] = {}
    """The sorted replica indexes on the node, by job."""
    part_mib: int = 0
    """`gpu_part_mib` of the node."""

    def without(self, assignment: Assignment) -> Free:
        """Return what is free after adding the assignment."""
        return self._changed(assignment, -1)

    def given_back(self, assignment: Assignment) -> Free:
        return self._changed(assignment, 1)

    def exchanged(self, *, gone: Iterable[Assignment] = (), added: Iterable[Assignment] = ()) -> Free:
        """Return what is free after several changes. `replicas` is left empty, because it is expensive to update."""
        gpu_milli = dict(self.gpu_milli)
        cpus_milli = self.cpus_milli
        memory_mib = self.memory_mib
        disk_mib = self.disk_mib
        seats = self.seats
        for sign, assignments in ((1, gone), (-1, added)):
            for each in assignments:
                for share in each.devices:
                    if share.uuid in gpu_milli:
                        gpu_milli[share.uuid] += sign * share.milli
                cpus_milli += sign * each.cpus_milli
                memory_mib += sign * _held_mib(each, self.part_mib)
                disk_mib += sign * each.disk_mib
                seats += sign * seats_of(each)
        return Free(
            gpu_milli=gpu_milli,
            cpus_milli=cpus_milli,
            memory_mib=memory_mib,
            disk_mib=disk_mib,
            seats=seats,
            part_mib=self.part_mib,
        )

    def at_most(self, other: Free) -> Free:
        """Return the smaller amount of each resource."""
        return Free(
            gpu_milli={uuid: min(milli, other.gpu_milli[uuid]) for uuid, milli in self.gpu_milli.items()},
            cpus_milli=min(self.cpus_milli, other.cpus_milli),
            memory_mib=min(self.memory_mib, other.memory_mib),
            disk_mib=min(self.disk_mib, other.disk_mib),
            seats=min(self.seats, other.seats),
            part_mib=self.part_mib,
        )

    def emptied(self) -> Free:
        """Return the same node with nothing free, except for a replica that reserves nothing."""
        gpu_milli = dict.fromkeys(self.gpu_milli, 0)
        return replace(self, gpu_milli=gpu_milli, cpus_milli=0, memory_mib=0, disk_mib=0, seats=_SEATS_KEPT + 1)

    def has_seat(self, needs: Requirements) -> bool:
        return self.seats >= SEATS if needs.exclusive else self.seats > _SEATS_KEPT

    @property
    def seating(self) -> tuple[bool, bool, bool]:
        """All that a verdict can tell about `seats`."""
        return self.seats > 0, self.seats > _SEATS_KEPT, self.seats >= SEATS

    def _changed(self, assignment: Assignment, sign: int) -> Free:
        gpu_milli = dict(self.gpu_milli)
        for share in assignment.devices:
            if share.uuid in gpu_milli:  # the device may have vanished
                gpu_milli[share.uuid] += sign * share.milli
        job = assignment.replica.job
        index = assignment.replica.index
        there = {*self.replicas.get(job, ())} - {index} | ({index} if sign < 0 else set())
        replicas = {**self.replicas, job: tuple(sorted(there))}
        if not there:
            del replicas[job]
        return Free(
            gpu_milli=gpu_milli,
            cpus_milli=self.cpus_milli + sign * assignment.cpus_milli,
            memory_mib=self.memory_mib + sign * _held_mib(assignment, self.part_mib),
            disk_mib=self.disk_mib + sign * assignment.disk_mib,
            seats=self.seats + sign * seats_of(assignment),
            replicas=replicas,
            part_mib=self.part_mib,
        )


def _held_mib(assignment: Assignment, part_mib: int) -> int:
    if assignment.counted_limit_mib is None:
        return assignment.memory_mib
    whole_gpus = sum(share.milli // MILLI for share in assignment.devices)
    return set_aside_mib(assignment.memory_mib, assignment.counted_limit_mib, whole_gpus, part_mib)


def _needed_mib(needs: Requirements, part_mib: int) -> int:
    if not needs.counts_memory_limit:
        return needs.memory_mib
    return set_aside_mib(needs.memory_mib, needs.memory_limit_mib or 0, needs.gpus_milli // MILLI, part_mib)


def seats_of(assignment: Assignment) -> int:
    return SEATS if assignment.is_exclusive else 1


def free_of(state: ClusterState) -> dict[NodeId, Free]:
    """Return each node's free resources. An assignment counts until it is released, even if its outcome is known."""
    held: dict[NodeId, list[Assignment]] = {node: [] for node in state.nodes}
    for instance in state.instances():
        if instance.node in held:
            held[instance.node].append(instance)
    return {node_id: left_of(state.nodes[node_id], assignments) for node_id, assignments in held.items()}


def left_of(node: Node, assignments: Iterable[Assignment] = ()) -> Free:
    """Return what the assignments leave free on a node."""
    gpu_milli = {device.uuid: MILLI - device.taken_milli for device in gpus_of(node)}
    has = node.capabilities
    cpus_milli = has.cpus_milli
    memory_mib = has.memory_mib
    disk_mib = has.disk_usable_mib
    there: dict[JobId, list[int]] = {}
    seats = SEATS
    part_mib = gpu_part_mib(has)
    for assignment in assignments:
        seats -= seats_of(assignment)
        cpus_milli -= assignment.cpus_milli
        memory_mib -= _held_mib(assignment, part_mib)
        disk_mib -= assignment.disk_mib
        there.setdefault(assignment.replica.job, []).append(assignment.replica.index)
        for share in assignment.devices:
            if share.uuid in gpu_milli:
                gpu_milli[share.uuid] -= share.milli
    replicas = {job: tuple(sorted(indexes)) for job, indexes in there.items()}
    return Free(
        gpu_milli=gpu_milli,
        cpus_milli=cpus_milli,
        memory_mib=memory_mib,
        disk_mib=disk_mib,
        seats=seats,
        replicas=replicas,
        part_mib=part_mib,
    )


def idle_milli_of(node: Node, free: Free) -> dict[str, int]:
    """Return how much of each device a new replica could get.

    That is zero for an unhealthy or blocked device, for a GPU with a MIG instance in use, and for the reverse.
    """
    devices = node.capabilities.accelerators
    left = {device.uuid: max(0, free.gpu_milli.get(device.uuid, 0)) for device in devices}
    held = {device.uuid for device in devices if left[device.uuid] < MILLI - device.taken_milli}
    split = {device.parent for device in devices if device.parent and device.uuid in held}
    shut = split | {device.uuid for device in devices if device.unhealthy or device.parent in held}
    if node.blocks:
        shut |= {device.uuid for device in devices if node.blocked(device)}
    return {device.uuid: 0 if device.uuid in shut else left[device.uuid] for device in devices}


class Choice(Struct, frozen=True, kw_only=True):
    """The devices that a replica would get on a node where it fits."""

    devices: tuple[DeviceShare, ...]


def fit(needs: Requirements, node: Node, free: Free) -> Choice | Refusal:
    """Return the node's best devices for a replica, or a refusal: a permanent one first, as users can fix it."""
    place = _place_refusal(needs, node)
    seat = None if free.has_seat(needs) else _seat_refusal(needs, node, free)
    devices = _all_gpus(needs, node) if needs.exclusive else _gpus(needs, node, free)
    host = _host(needs, node, free)
    refusals = [found for found in (place, seat, devices, host) if found is not None and not isinstance(found, tuple)]
    if refusals:
        return min(refusals, key=lambda refusal: not is_permanent(refusal))  # min() takes the first of equals
    for reference in needs.weights:
        if key_of(reference) not in node.capabilities.weights:
            return MissingWeights(node=node.name)
    assert isinstance(devices, tuple)
    return Choice(devices=devices)


def _seat_refusal(needs: Requirements, node: Node, free: Free) -> Refusal:
    if free.seats <= 0:
        return NodeTaken(node=node.name)
    if needs.exclusive:
        return NodeInUse(node=node.name)
    return NotPlaceable(node=node.name, reason=f"it has {NODE_REPLICAS_MAX:,} replicas, which is the limit of a node")


def suits(needs: Requirements, node: Node) -> bool:
    """Return whether a replica could ever run on the node."""
    found = fit(needs, node, left_of(node))
    return isinstance(found, Choice) or not is_permanent(found)


def without_weights(spec: JobSpec) -> JobSpec:
    """Return a specification that fits wherever the job would once its weights have been fetched."""
    return replace(spec, requirements=replace(spec.requirements, weights=())) if spec.requirements.weights else spec


def count_fitting(needs: Requirements, node: Node, free: Free, most: int) -> int:
    """Return how many replicas fit on the node one after another, up to `most`."""
    most = min(most, 1 if needs.exclusive else max(0, free.seats - _SEATS_KEPT))
    for needed, there in (
        (needs.cpus_milli, free.cpus_milli),
        (_needed_mib(needs, free.part_mib), free.memory_mib),
        (needs.disk_mib, free.disk_mib),
    ):
        if needed:
            most = min(most, max(0, there) // needed)
    count = 0
    while count < most and isinstance(found := fit(needs, node, free), Choice):
        if not found.devices:
            return most
        # Shares fill one GPU before they use the next, so each round fills its devices.
        times = min(free.gpu_milli[share.uuid] // share.milli for share in found.devices)
        if any(device.desktop_mib or device.notebook_mib for device in node.capabilities.accelerators):
            times = 1  # the last shares may not fit beside it
        left = {share.uuid: free.gpu_milli[share.uuid] - times * share.milli for share in found.devices}
        free = replace(free, gpu_milli={**free.gpu_milli, **left})
        count += times
    return min(count, most)


def _place_refusal(needs: Requirements, node: Node) -> Refusal | None:
    """Check labels, volumes, accounts, limits, the container engine and other software."""
    there = dict(node.capabilities.labels) if needs.labels else {}
    for key, value in needs.labels:
        if there.get(key) != value:
            return MissingLabel(node=node.name, key=key, needed=value, there=there.get(key))
    if needs.volumes:
        names = tuple(name for name, _ in node.capabilities.volumes)
        for volume in needs.volume_names:
            if volume not in names:
                return MissingVolume(node=node.name, needed=volume, there=names)
    if needs.avoids_root and node.capabilities.runs_jobs_as_root:
        return NoAccount(node=node.name, error="", is_root=True)
    if is_confined(needs) and (refusal := _confinement_refusal(needs, node)):
        return refusal
    if needs.image is not None and ((engine := node.capabilities.containers) is None or engine.error):
        return NoContainerEngine(node=node.name, error="" if engine is None else engine.error)
    if needs.software is not None:
        reported = dict(node.capabilities.software or ())
        for each in parse_software(needs.software):
            if not each.is_in(reported):
                return MissingSoftware(node=node.name, needed=str(each), there=reported.get(each.name))
    return None


def _confinement_refusal(needs: Requirements, node: Node) -> Refusal | None:
    has = node.capabilities
    if needs.user is not None:
        if has.accounts is None or has.accounts.error:
            return NoAccount(node=node.name, error=has.accounts.error if has.accounts else _NOT_REPORTED)
        if (error := dict(has.accounts.refused).get(needs.user)) is not None:
            return NoAccount(node=node.name, error=error, user=needs.user)
        if needs.image is not None and has.containers is not None and has.accounts.image_error:
            return NoUnprivilegedContainers(node=node.name, error=has.accounts.image_error)
    for limit in needs.limits:
        if (error := _NOT_REPORTED if has.unenforced is None else dict(has.unenforced).get(limit)) is not None:
            return LimitNotEnforced(node=node.name, limit=limit, error=error)
    return None


def is_confined(needs: Requirements) -> bool:
    """Return whether a replica needs an account or a limit."""
    return (needs.user, needs.memory_limit_mib, needs.cpu_limit_milli, needs.pids_limit) != (None, None, None, None)


@lru_cache(maxsize=4096)
def generalized(needs: Requirements, *, keeps_user: bool = False) -> Requirements:
    """Return requirements with the same verdicts, but without the user's name and the values of the limits.

    The name matters only if some node refuses that user.
    """
    return replace(
        needs,
        user=needs.user if keeps_user or needs.user is None else _ANY_USER,
        memory_limit_mib=needs.counted_limit_mib or (needs.memory_limit_mib and max(1024, needs.memory_mib)),
        cpu_limit_milli=needs.cpu_limit_milli and max(MILLI, needs.cpus_milli),
        pids_limit=needs.pids_limit and 1024,
    )


def _host(needs: Requirements, node: Node, free: Free) -> Refusal | None:
    has = node.capabilities
    if needs.cpus_milli and needs.cpus_milli > free.cpus_milli:
        return TooFewCpus(
            node=node.name, needed_milli=needs.cpus_milli, free_milli=free.cpus_milli, all_milli=has.cpus_milli
        )
    needed_mib = _needed_mib(needs, free.part_mib)
    if needed_mib and needed_mib > free.memory_mib:
        return TooLittleMemory(
            node=node.name,
            needed_mib=needed_mib,
            free_mib=free.memory_mib,
            all_mib=has.memory_mib,
            is_limit=needed_mib != needs.memory_mib,
        )
    if needs.disk_mib and needs.disk_mib > free.disk_mib:
        return TooLittleDisk(
            node=node.name, needed_mib=needs.disk_mib, free_mib=free.disk_mib, all_mib=has.disk_usable_mib
        )
    return None


def _all_gpus(needs: Requirements, node: Node) -> tuple[DeviceShare, ...] | Refusal:
    """Return as many GPUs as one replica could use on the empty node, and at least those that it asks for."""
    empty = left_of(node)
    least = _gpus(needs, node, empty)
    if isinstance(least, tuple) and needs.may_get_gpus:
        for number in range(len(gpus_of(node)), needs.gpus_milli // MILLI, -1):
            if isinstance(found := _gpus(replace(needs, gpus_milli=number * MILLI), node, empty), tuple):
                return found
    return least


def _gpus(needs: Requirements, node: Node, free: Free) -> tuple[DeviceShare, ...] | Refusal:
    if needs.gpus_milli == 0:
        return ()
    matching = _matching(needs, node)
    if not isinstance(matching, list):
        return matching
    # A replica gets devices of one kind, because programs do not mix vendors' runtimes.
    by_kind: dict[str, list[Accelerator]] = {}
    for device in matching:
        by_kind.setdefault(device.kind, []).append(device)
    results = [_of_one_kind(needs, node, free, devices) for _, devices in sorted(by_kind.items())]
    choices = [found for found in results if isinstance(found, tuple)]
    if choices:
        memory = {device.uuid: device.memory_mib for device in matching}
        return min(choices, key=lambda shares: sum(memory[share.uuid] for share in shares))
    refusals = [found for found in results if not isinstance(found, tuple)]
    return min(refusals, key=is_permanent)  # prefer a temporary refusal


class DeviceKind(NamedTuple):
    """The device properties that requirements can select. Devices of the same kind are interchangeable."""

    kind: str
    vendor: str
    model: str
    memory_mib: int
    compute_capability: str
    is_instance: bool = False


def kind_of(device: Accelerator) -> DeviceKind:
    return DeviceKind(
        device.kind, device.vendor, device.model, device.memory_mib, device.compute_capability, device.is_instance
    )


def could_use(needs: Requirements, device: DeviceKind) -> bool:
    """Return whether a replica could run on a free device of this kind. Driver versions are checked per node."""
    return (
        needs.accelerator in (None, device.kind)
        and (needs.vendor is None or needs.vendor.casefold() == device.vendor.casefold())
        and (not needs.gpu_models or is_named(device, needs.gpu_models))
        and _is_combinable(needs, device)
        and _has_memory(needs, device.memory_mib)
        and (not needs.compute_capability or accepts(needs.compute_capability, device.compute_capability))
        and (not needs.cuda or device.kind == "cuda")
        and (not needs.rocm or device.kind == "rocm")
    )


def is_named(device: Accelerator | DeviceKind, patterns: Iterable[str]) -> bool:
    """Return whether a pattern matches the device's model, or an AMD architecture such as gfx942."""
    names = (device.model, device.compute_capability) if device.compute_capability[:3] == "gfx" else (device.model,)
    return any(fnmatchcase(name.casefold(), pattern.casefold()) for pattern in patterns for name in names)


def _is_combinable(needs: Requirements, device: Accelerator | DeviceKind) -> bool:
    """Return False for a MIG instance that a multi-GPU replica did not ask for: a CUDA process sees only one."""
    if needs.gpus_milli <= MILLI or not device.is_instance:
        return True
    return is_named(device, filter(ASKS_FOR_MIG.search, needs.gpu_models))


def gpu_memory_needed(needs: Requirements) -> int:
    """Return the requested MiB, or for the nominal size of a card, the MiB that such a card has."""
    if needs.gpus_milli >= MILLI and needs.gpu_memory_mib in _NOMINAL_MIB_WITH_ECC:
        return needs.gpu_memory_mib * 15 // 16
    return needs.gpu_memory_mib


def _fits_beside_desktop(needs: Requirements, device: Accelerator, free: Free) -> bool:
    others_mib = device.desktop_mib + device.notebook_mib
    if others_mib * 100 <= device.memory_mib * _DESKTOP_PERCENT_IGNORED:
        return True
    # A share keeps its whole size while the desktop fits in the part that no job holds.
    unassigned_mib = device.memory_mib * free.gpu_milli[device.uuid] // MILLI
    if unassigned_mib - others_mib >= needs.gpu_memory_mib:
        return True
    return _has_memory(needs, max(0, device.memory_mib - others_mib))


def _other_users(device: Accelerator) -> str:
    return device.foreign or f"a desktop holds {format_size(device.desktop_mib)} of {format_size(device.memory_mib)}"


def _has_memory(needs: Requirements, memory_mib: int) -> bool:
    """Return whether the requested share of a device has enough memory, in integer arithmetic."""
    return memory_mib * min(needs.gpus_milli, MILLI) * 100 >= gpu_memory_needed(needs) * MILLI * _MEMORY_PERCENT_NEEDED


def _version(what: str, device: Accelerator, drivers: Mapping[str, str]) -> str:
    """Return one of the versions in Requirements.versions, or an empty string if it is unknown or not applicable."""
    match what:
        case "compute-capability":
            return device.compute_capability
        case "driver":
            return drivers.get(DRIVER_OF_VENDOR.get(device.vendor, device.vendor), "")
        case _:
            return drivers.get(what, "") if device.kind == what else ""


def gpus_of(node: Node) -> list[Accelerator]:
    return [device for device in node.capabilities.accelerators if device.kind != "cpu"]


def _matching(needs: Requirements, node: Node) -> list[Accelerator] | Refusal:
    """Return the matching devices, free and healthy or not, or the first test that all of them fail."""
    devices = gpus_of(node)
    if not devices:
        has = node.capabilities
        why = has.undetected if has.gpu_detect == "error" else ()
        return NoAccelerators(node=node.name, needed_milli=needs.gpus_milli, undetected=why, excluded=has.gpus_excluded)
    for select in (_by_kind, _by_vendor, _by_model, _by_versions, _by_memory):
        selected = select(needs, node, devices)
        if not isinstance(selected, list):
            return selected
        devices = selected
    if needs.gpu_models or needs.gpu_memory_mib:
        return devices
    return _without_display_cards(devices, needs)


def _by_kind(needs: Requirements, node: Node, devices: list[Accelerator]) -> list[Accelerator] | Refusal:
    if needs.accelerator is None:
        return devices
    if found := [device for device in devices if device.kind == needs.accelerator]:
        return found
    there = counted(device.kind for device in devices)
    return WrongAcceleratorKind(node=node.name, needed=needs.accelerator, there=there)


def _by_vendor(needs: Requirements, node: Node, devices: list[Accelerator]) -> list[Accelerator] | Refusal:
    if needs.vendor is None:
        return devices
    if found := [device for device in devices if device.vendor.casefold() == needs.vendor.casefold()]:
        return found
    vendors = Counter(device.vendor for device in devices)
    there = tuple(f"{vendor} ({number})" for vendor, number in sorted(vendors.items()))
    return WrongVendor(node=node.name, needed=needs.vendor, there=there)


def _by_model(needs: Requirements, node: Node, devices: list[Accelerator]) -> list[Accelerator] | Refusal:
    if not needs.gpu_models:
        return devices
    if found := [device for device in devices if is_named(device, needs.gpu_models)]:
        return found
    there = tuple(sorted(device.model for device in devices))
    return WrongModel(node=node.name, needed=needs.gpu_models, there=there)


def _by_versions(needs: Requirements, node: Node, devices: list[Accelerator]) -> list[Accelerator] | Refusal:
    for what, wanted in needs.versions:
        drivers = dict(node.capabilities.drivers)
        versions = {device.uuid: _version(what, device, drivers) for device in devices}
        is_in_range = serves_cuda if what == "cuda" else accepts
        # An unresponsive driver reports no version. Let the device match, since that may be temporary.
        found = [
            device
            for device in devices
            if is_in_range(wanted, versions[device.uuid]) or (device.unhealthy and not versions[device.uuid])
        ]
        if not found:
            there = tuple(sorted({version for version in versions.values() if version}))
            return WrongVersion(node=node.name, what=what, needed=wanted, there=there)
        devices = found
    return devices


def _by_memory(needs: Requirements, node: Node, devices: list[Accelerator]) -> list[Accelerator] | Refusal:
    if not needs.gpu_memory_mib:
        return devices
    if found := [device for device in devices if _has_memory(needs, device.memory_mib)]:
        return found
    largest_mib = max(device.memory_mib for device in devices)
    return TooLittleGpuMemory(
        node=node.name,
        needed_mib=needs.gpu_memory_mib,
        largest_mib=largest_mib * min(needs.gpus_milli, MILLI) // MILLI,
        needed_milli=needs.gpus_milli,
    )


def _without_display_cards(devices: list[Accelerator], needs: Requirements) -> list[Accelerator]:
    """Return the devices without the host's display cards, unless the replica needs more GPUs than would remain.

    A job that names no model or size would probably run out of memory on such a card.
    """
    limit_mib = min(_DISPLAY_MIB_MAX, max(device.memory_mib for device in devices) // _DISPLAY_RATIO)
    others = [device for device in devices if not 0 < device.memory_mib <= limit_mib or device.is_instance]
    return others if len(others) * MILLI >= needs.gpus_milli else devices


@dataclass(slots=True)
class _Candidates:
    """The devices that have passed each filter of `_of_one_kind`. Each list is a subset of the one before it."""

    matching: Sequence[Accelerator]
    combinable: list[Accelerator]
    healthy: list[Accelerator]
    unblocked: list[Accelerator]
    undivided: list[Accelerator]
    with_room: list[Accelerator]
    available: Sequence[Accelerator]


def _of_one_kind(
    needs: Requirements, node: Node, free: Free, matching: Sequence[Accelerator]
) -> tuple[DeviceShare, ...] | Refusal:
    """Choose among matching devices of one kind: whole ones, or a share of one."""
    whole = needs.gpus_milli >= MILLI
    number = needs.gpus_milli // MILLI if whole else 1
    milli = MILLI if whole else needs.gpus_milli

    # Each filter's result is kept, because the first that leaves too few is the reason for a refusal.
    combinable = [device for device in matching if _is_combinable(needs, device)]
    healthy = [device for device in combinable if not device.unhealthy]
    unblocked = healthy
    if node.blocks:
        unblocked = [device for device in healthy if not node.blocked(device)]
    undivided = unblocked
    if any(device.parent for device in node.capabilities.accelerators):
        undivided = [device for device in unblocked if _is_undivided(device, node, free)]
    with_room = _with_room(needs, free, undivided, milli)
    available = _side_by_side(with_room) if number > 1 else with_room

    if len(available) < number:
        candidates = _Candidates(matching, combinable, healthy, unblocked, undivided, with_room, available)
        return _why_too_few(needs, node, free, candidates, number, milli)
    chosen = _smallest(available, number) if whole else [_fullest(available, free)]
    return tuple(DeviceShare(uuid=device.uuid, milli=milli) for device in chosen)


def _with_room(needs: Requirements, free: Free, devices: list[Accelerator], milli: int) -> list[Accelerator]:
    """Return the devices on which `milli` thousandths are free, and where no notebook or desktop is in the way."""
    # Select by free share, so that a shared GPU is never assigned whole, nor a whole one shared.
    with_room = [device for device in devices if free.gpu_milli.get(device.uuid, 0) >= milli]
    if not needs.may_join_notebook:
        with_room = [device for device in with_room if not device.notebook_mib]
    if needs.gpu_memory_mib:
        with_room = [device for device in with_room if _fits_beside_desktop(needs, device, free)]
    return with_room


def _why_too_few(
    needs: Requirements, node: Node, free: Free, candidates: _Candidates, number: int, milli: int
) -> Refusal:
    """Return why the node does not have `number` devices with `milli` free on each."""
    # These would have room but for unmanaged processes.
    in_use = [
        device
        for device in candidates.undivided
        if device.foreign or device.desktop_mib
        if device not in candidates.with_room and _without_others(device, free) >= milli
    ]
    others = _not_free(node, candidates, in_use)
    available = len(candidates.available)
    total = len(candidates.combinable)
    has_enough = total >= number
    if has_enough and len(candidates.healthy) < number:
        return UnhealthyDevices(node=node.name, needed_milli=needs.gpus_milli, free=available, all=total, others=others)
    if has_enough and len(candidates.unblocked) < number:
        return BlockedDevices(node=node.name, needed_milli=needs.gpus_milli, free=available, all=total, others=others)
    if available + len(in_use) >= number:
        return DevicesInUse(node=node.name, needed_milli=needs.gpus_milli, free=available, all=total, others=others)
    if milli < MILLI:
        largest = max((free.gpu_milli.get(device.uuid, 0) for device in candidates.undivided), default=0)
        return NoShareFree(
            node=node.name, needed_milli=milli, largest_free_milli=max(0, largest), all=total, others=others
        )
    return NotEnoughGpusFree(
        node=node.name,
        needed=number,
        free=available,
        all=total,
        others=others,
        excluded=0 if has_enough else node.capabilities.gpus_excluded,
        instances=0 if has_enough else len(candidates.matching) - total,
    )


def _not_free(node: Node, candidates: _Candidates, in_use: Sequence[Accelerator]) -> NotFree:
    held = len(candidates.unblocked) - len(candidates.with_room) - len(in_use)
    if not in_use and len(candidates.unblocked) == len(candidates.combinable):
        return NotFree(held=held)  # the usual case in a full cluster: there is no device to name
    unhealthy = [device for device in candidates.combinable if device.unhealthy]
    return NotFree(
        in_use=_grouped_by_text((device, f"in use: {_other_users(device)}") for device in in_use),
        unhealthy=_grouped_by_text((device, f"unhealthy: {device.unhealthy}") for device in unhealthy),
        blocked=_grouped_by_text((device, text) for device in candidates.healthy if (text := node.blocked(device))),
        held=held,
    )


def _is_undivided(device: Accelerator, node: Node, free: Free) -> bool:
    """Return whether no conflicting MIG instance or parent GPU is in use."""
    if not device.parent and not any(each.parent == device.uuid for each in node.capabilities.accelerators):
        return True
    by_uuid = {each.uuid: each for each in node.capabilities.accelerators}
    return all(
        free.gpu_milli.get(uuid, 0) >= MILLI - by_uuid[uuid].taken_milli
        for uuid in excluded_by(device.uuid, node.capabilities.accelerators)
    )


def _side_by_side(devices: Sequence[Accelerator]) -> list[Accelerator]:
    """Return devices that can be used together, smallest first: never both a GPU and its MIG instances."""
    chosen: list[Accelerator] = []
    for device in sorted(devices, key=lambda device: (device.memory_mib, device.uuid)):
        if not excluded_by(device.uuid, [*chosen, device]):
            chosen.append(device)
    return chosen


def _without_others(device: Accelerator, free: Free) -> int:
    """Return the device's free share, ignoring use by unmanaged processes."""
    return free.gpu_milli.get(device.uuid, 0) + device.taken_milli


# Sorts devices of one kind, smallest first.
_in_order = attrgetter("memory_mib", "model", "vendor", "compute_capability", "notebook_mib", "desktop_mib", "uuid")


def _smallest(devices: Sequence[Accelerator], number: int) -> list[Accelerator]:
    """Choose whole GPUs: one model if possible, then the least memory, then the best connected."""
    of_model = Counter((device.memory_mib, device.model) for device in devices)
    enough = sorted(key for key, count in of_model.items() if count >= number)
    ordered = sorted(devices, key=_in_order)
    if enough:
        return _connected([device for device in ordered if (device.memory_mib, device.model) == enough[0]], number)
    return ordered[:number]


def _connected(devices: Sequence[Accelerator], number: int) -> list[Accelerator]:
    """Choose identical devices with the most NVLinks between them, then on the fewest NUMA nodes.

    The search is greedy from each starting device, so it is fast but not always optimal.
    """
    if number in (1, len(devices)) or not any(d.nvlink_peers or d.numa_node is not None for d in devices):
        return list(devices[:number])
    sets = []
    for first in devices:
        chosen = [first]
        while len(chosen) < number:
            rest = [device for device in devices if device not in chosen]
            chosen.append(min(rest, key=lambda device: _distance([*chosen, device])))
        sets.append(chosen)
    best = min(sets, key=_distance)
    return [device for device in devices if device in best]


def _distance(devices: Sequence[Accelerator]) -> tuple[int, int]:
    uuids = {device.uuid for device in devices}
    links = sum(len(uuids.intersection(device.nvlink_peers)) for device in devices)
    return -links, len({device.numa_node for device in devices})


def _fullest(devices: Sequence[Accelerator], free: Free) -> Accelerator:
    """Choose the fullest GPU that has room for a share, so that whole GPUs stay free."""
    return min(devices, key=lambda device: (free.gpu_milli[device.uuid], _in_order(device)))


def _grouped_by_text(findings: Iterable[tuple[Accelerator, str]]) -> tuple[str, ...]:
    """Group devices with the same text: `GPU 0 (GPU-ecdd1234) unhealthy: hot`, or `2 unhealthy: hot`."""
    labels: dict[str, list[str]] = {}
    for device, text in sorted(findings, key=lambda each: (each[0].index is None, each[0].index or 0, each[0].uuid)):
        labels.setdefault(text, []).append(device.label)
    return tuple(f"{named[0] if len(named) == 1 else len(named)} {text}" for text, named in labels.items())

"""Maintain this node's device inventory and health from successive driver readings. Pure.

- A faulty device becomes unhealthy at once, and recovers after three good readings in a row. Other devices are
  unaffected.
- A device that the driver stops reporting stays listed as unhealthy, so a GPU never disappears silently. Only a MIG
  change or `forgets_missing` drops a device from the list, once no replica holds it.
- Use by others (`foreign`) is tracked separately from health, because it needs a different remedy.
- NVIDIA's and AMD's drivers are read separately, and a failure of one does not affect the other's devices.

For example, someone starts a program on GPU 0 outside gpulayer. The next `DevicesRead` lists its pid, which belongs to
no replica, so GPU 0 gets a `foreign` text that names the process. A device is *held* if a replica of this node has it.

node/worker/replica_host.py creates the daemon's `Inventory`, whose `accelerators` are the node's assignable devices. A
device is *detected* (`_found`) if a driver has reported it, and *declared* if the configuration lists it. A *mask* is a
variable such as CUDA_VISIBLE_DEVICES (gpu_mask.py). A *notebook* is a set of idle foreign processes of the daemon's own
user that hold GPU memory.
"""

import re
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Literal, assert_never

from msgspec import Struct
from msgspec.structs import replace

from gpulayer.core.agent.gpu_mask import Masks, hidden_by
from gpulayer.core.agent.notebooks import NotebookWatch
from gpulayer.core.agent.self_tests import SelfTests
from gpulayer.core.agent.shared_memory import DesktopReserve
from gpulayer.model.nodes.inventory import CONFIRM_SECONDS, DeviceProcess, DeviceReading, Reading, ReadingFailed
from gpulayer.model.nodes.node import VENDOR_OF_KIND, Accelerator, Fault, GpuDetect
from gpulayer.model.units import MILLI, Instant, format_size

SOURCE_OF_KIND = {"cuda": "nvml", "rocm": "kfd"}
GOOD_READINGS_NEEDED = 3
PROCESSES_NAMED = 3
NOT_CONFIRMED = "not confirmed free"
# Ignore changes in a foreign process's memory below this share of the device, because each change is a log entry.
NEWS_PART = 0.1
_FILLED = "a process that the driver does not list holds most of its memory"
# On these, the host's page cache can fill the GPU's memory, and counts as used.
_COHERENT = re.compile(r"\bG[HB][0-9]{3}\b")
_INTEGRATED = "as an integrated GPU; to use it, declare it under [[accelerators]] with its uuid"
# The names of Ryzen's GPUs, such as 780M and Vega 8. The 6800M and the Vega 64 are cards.
_INTEGRATED_MODEL = re.compile(r"\b([0-9]{3}M|Vega 1?[0-9])\b", re.IGNORECASE)
# What ROCR_VISIBLE_DEVICES accepts: an index, or a UUID or a prefix of one.
_ROCM_ID = re.compile(r"[0-9]+|GPU-[0-9a-f]{1,16}", re.IGNORECASE)


class SeenProcess(Struct, frozen=True, kw_only=True):
    """What /proc shows for a pid that the driver listed."""

    kind: Literal["managed", "foreign", "gone"]
    """`managed`: a descendant of any daemon's shim. `gone`: the process does not exist."""
    name: str = ""
    """For display: `python of user anna`."""
    shim_pid: int | None = None
    """The nearest shim above a managed process."""
    is_own: bool = False
    """It belongs to the daemon's user, and works for nobody else."""


class GpuProcess(Struct, frozen=True, kw_only=True):
    """A process that the driver lists on a device."""

    device: Accelerator
    pid: int
    shim_pid: int | None
    memory_mib: int | None = None


class Elsewhere(Struct, frozen=True, kw_only=True):
    """The share of a device that another daemon or a local run holds, according to the host-wide lock."""

    milli: int
    text: str = "held by another gpulayer on this host"


class DevicesRead(Struct, frozen=True, kw_only=True):
    """The result of a driver query. `evidence` lists hardware found without a driver (`NVIDIA card 0000:3b:00.0`)."""

    result: Reading | ReadingFailed
    processes: Mapping[int, SeenProcess] = {}
    held: frozenset[str] = frozenset()
    """The UUIDs of the devices in this node's assignments."""
    evidence: tuple[str, ...] = ()
    kind: str = "cuda"
    """The kind of device that the queried driver serves."""


class ExternalLocksChecked(Struct, frozen=True, kw_only=True):
    """The result of checking the locks of all devices, or of those in `only`."""

    elsewhere: Mapping[str, Elsewhere]
    only: frozenset[str] | None = None


class LockFailure(Struct, frozen=True, kw_only=True):
    """Why the locks of these devices cannot be taken. All other locks work."""

    troubles: Mapping[str, str]


class NotConfirmed(Struct, frozen=True, kw_only=True):
    """The driver did not confirm in time that an ended replica has released this device."""

    uuid: str
    why: str


type InventoryEvent = DevicesRead | ExternalLocksChecked | LockFailure | NotConfirmed


@dataclass(slots=True, kw_only=True)
class _Device:
    """One device's state. `facts` excludes health and foreign use, which `accelerator` adds."""

    facts: Accelerator
    unhealthy: str = ""
    fault: Fault = ""
    is_unconfirmed: bool = False
    """It is unhealthy because the driver has not confirmed that it is free."""
    good_readings: int = GOOD_READINGS_NEEDED
    foreign: str = ""
    """A description of the foreign processes."""
    reported_mib: dict[int, int | None] = field(default_factory=dict)
    """The memory of each foreign pid, as stated in `foreign`."""
    gone_since: dict[int, Instant] = field(default_factory=dict)
    """Since when the driver has listed each dead pid. Per pid, because under churn there is always one."""
    elsewhere: Elsewhere | None = None
    lock_trouble: str = ""
    desktop: DesktopReserve = field(default_factory=DesktopReserve)
    notebook: NotebookWatch = field(default_factory=NotebookWatch)

    def accelerator(self, tests: SelfTests | None = None) -> Accelerator:
        if self.foreign:
            foreign = self.foreign
            milli = MILLI
        elif self.elsewhere is not None and self.elsewhere.milli > 0:
            foreign = self.elsewhere.text
            milli = min(self.elsewhere.milli, MILLI)
        else:
            foreign = ""
            milli = 0
        unhealthy = self.unhealthy or self.lock_trouble or (tests.obstacle(self.facts.uuid) if tests else "")
        fault: Fault = self.fault or ("errors" if tests and tests.has_fault(self.facts.uuid) else "")
        return replace(
            self.facts,
            unhealthy=unhealthy,
            fault=fault,
            foreign=foreign,
            foreign_milli=milli,
            desktop_mib=self.desktop.mib,
            notebook_mib=self.notebook.idle_mib if self.elsewhere is None else 0,
        )


@dataclass(slots=True, kw_only=True)
class _Driver:
    """The result of the latest query of one driver."""

    detect: GpuDetect = "none"
    failure: ReadingFailed | None = None
    notes: tuple[str, ...] = ()
    versions: tuple[tuple[str, str], ...] = ()
    gpus: tuple[DeviceReading, ...] = ()
    """Every physical GPU, including excluded and unreadable ones."""
    processes: tuple[GpuProcess, ...] = ()
    excluded: tuple[Accelerator, ...] = ()


class Inventory:
    """The declared and detected devices.

    `known` is this node's devices according to the log, and `is_excluded` selects those that the configuration
    disables. `masks` hides further devices. `foreign_processes` says whether a device with a foreign process may be
    used. With `forgets_missing`, a known device that the driver never reports is dropped once no replica holds it.
    `self_tests` can make a detected device unhealthy until it has passed its test.
    """

    def __init__(
        self,
        *,
        declared: Iterable[Accelerator] = (),
        known: Iterable[Accelerator] = (),
        is_excluded: Callable[[Accelerator], bool] = lambda _: False,
        masks: Masks = (),
        foreign_processes: Literal["skip", "allow"] = "skip",
        forgets_missing: bool = False,
        self_tests: SelfTests | None = None,
    ) -> None:
        self._self_tests = self_tests
        self._declared = {device.uuid: _Device(facts=device) for device in declared}
        self._is_excluded = is_excluded
        self._foreign_processes = foreign_processes
        self._found: dict[str, _Device] = {
            device.uuid: _Device(
                facts=_bare(device),
                desktop=DesktopReserve(device.desktop_mib),
                unhealthy=device.unhealthy or "the driver has not reported it yet",
                # The log has no code for this cause, so assume it for any unhealthy device without a fault.
                is_unconfirmed=bool(device.unhealthy) and not device.fault,
                good_readings=0 if device.unhealthy else GOOD_READINGS_NEEDED - 1,
            )
            for device in known
            if device.source in SOURCE_OF_KIND.values() and not is_excluded(device)
        }
        self._forgettable = set(self._found) if forgets_missing else set()
        self._overruled = set(self._declared.keys() & self._found.keys())
        """Declared devices that the driver has also reported. The driver takes precedence, even after a MIG split."""
        self._seen: dict[str, DeviceReading] = {}
        """The latest readings by UUID; empty while the driver is unresponsive."""
        self._drivers = {kind: _Driver(detect="error" if self._found_of(kind) else "none") for kind in SOURCE_OF_KIND}
        self._declarations: dict[str, Accelerator] = {}
        """The declaration that describes each detected device, by the device's UUID."""
        self._completing: set[str] = set()
        """Declarations that supply what the driver cannot report."""
        self._has_detected_rocm = bool(self._found_of("rocm"))
        self._unified: set[str] = set()
        self._masks = masks
        self._hidden: dict[str, str] = {}
        """Why each detected device is masked, or "". Decided once, because indices shift when a GPU disappears."""
        self._hidden_declared: dict[str, str] = {}
        for kind in SOURCE_OF_KIND:
            self._hidden_declared |= hidden_by(masks, kind, self._declared_of(kind), {})

    # --- queries ----------------------------------------------------------------------------------------------------

    @property
    def accelerators(self) -> tuple[Accelerator, ...]:
        """All assignable devices, healthy or not: detected ones in the driver's order, then declared ones."""
        found = [device.accelerator(self._self_tests) for device in self._found.values()]
        found.sort(key=lambda device: (device.kind, device.index is None, device.index or 0, device.uuid))
        declared = [device.accelerator() for uuid, device in self._declared.items() if self._is_offered(uuid)]
        return (*found, *declared)

    @property
    def excluded(self) -> tuple[Accelerator, ...]:
        """Devices that the configuration excludes or a mask hides, and undeclared integrated GPUs."""
        declared = (self._declared[uuid].facts for uuid in self._hidden_declared if not self._is_replaced(uuid))
        return (*(device for driver in self._drivers.values() for device in driver.excluded), *declared)

    def why_hidden(self, uuid: str) -> str:
        """Return why a device is in `excluded`, or "" if only the configuration excludes it."""
        if uuid in self._declared and not self._is_replaced(uuid):
            return self._hidden_declared.get(uuid, "")
        is_integrated = any(gpu.uuid == uuid and gpu.needs_declaration for gpu in self._drivers["rocm"].gpus)
        return self._hidden.get(uuid) or (_INTEGRATED if is_integrated else "")

    @property
    def gpu_detect(self) -> GpuDetect:
        states = {driver.detect for driver in self._drivers.values()}
        if "error" in states:
            return "error"
        return "ok" if "ok" in states else "none"

    @property
    def drivers(self) -> tuple[tuple[str, str], ...]:
        return self._drivers["cuda"].versions

    @property
    def undetected(self) -> tuple[str, ...]:
        """Notes on what could not be detected, and why."""
        doubled = [
            f"{uuid} is both declared in the configuration and detected; using the driver's data"
            for uuid in sorted(self._overruled - self._completing)
        ]
        paired = {declaration.uuid for declaration in self._declarations.values()}
        surplus = [
            f"{uuid} is declared in the configuration, but AMD's driver reports no GPU for it"
            for uuid in self._declared_of("rocm")
            if self._drivers["rocm"].gpus and uuid not in paired
        ]
        nvidia = self._drivers["cuda"]
        amd = self._drivers["rocm"]
        # An AMD host does not need NVIDIA's driver.
        notes = () if nvidia.detect == "none" and amd.detect != "none" else nvidia.notes
        return (*notes, *amd.notes, *doubled, *surplus)

    @property
    def failure(self) -> ReadingFailed | None:
        """Why the last query of NVIDIA's driver failed."""
        return self._drivers["cuda"].failure

    def busy_percent(self, uuid: str) -> int | None:
        """Return a device's utilization in the latest reading, or None if it is unknown."""
        seen = self._seen.get(uuid)
        return None if seen is None else seen.busy_percent

    def memory_used_mib(self, uuid: str) -> int | None:
        """Return a device's used memory: the driver's figure, or else the sum over its processes; None if unknown."""
        seen = self._seen.get(uuid)
        if seen is None or seen.memory_used_mib is not None:
            return seen.memory_used_mib if seen is not None else None
        return _known_sum(each.memory_mib for each in seen.processes or ()) if self._lists_all(uuid) else None

    def memory_of_shim_mib(self, uuid: str, shim_pid: int | None) -> int | None:
        """Return the memory that a shim's descendants use on a device, or None if it is unknown."""
        if shim_pid is None or not self._lists_all(uuid):
            return None
        there = [each for each in self.processes if each.device.uuid == uuid]
        own = [each.memory_mib for each in there if each.shim_pid == shim_pid]
        # A process without a known shim may still be the replica's, for example in another pid namespace.
        return _known_sum(own) if own or all(each.shim_pid is not None for each in there) else None

    def _lists_all(self, uuid: str) -> bool:
        seen = self._seen.get(uuid)
        return seen is not None and seen.processes is not None and len(seen.processes) == seen.process_count

    @property
    def unified_memory_mib(self) -> int:
        """The part of the host's memory that NVIDIA GPUs without their own are listed with."""
        return sum(self._found[uuid].facts.memory_mib for uuid in self._unified if uuid in self._found)

    @property
    def has_readings(self) -> bool:
        """Whether a driver currently reports any assignable device."""
        return bool(self._seen)

    @property
    def uuids(self) -> list[str]:
        """The UUIDs of `accelerators`, in any order."""
        return [*self._found, *(uuid for uuid in self._declared if self._is_offered(uuid))]

    def failure_of(self, uuid: str) -> ReadingFailed | None:
        """Return why the last query of a detected device's driver failed."""
        return self._drivers[self._found[uuid].facts.kind].failure if uuid in self._found else None

    @property
    def processes(self) -> tuple[GpuProcess, ...]:
        """The processes in the latest reading, including those on excluded devices."""
        return tuple(process for driver in self._drivers.values() for process in driver.processes)

    def rocm_id(self, uuid: str) -> str:
        """Return a ROCm device's entry for ROCR_VISIBLE_DEVICES: its UUID if ROCm knows it, otherwise its index.

        The index of a declared device is its position among the declared ROCm devices.
        """
        if _ROCM_ID.fullmatch(uuid):
            return uuid
        if uuid in self._found:
            return str(self._found[uuid].facts.index)
        return str(self._declared_of("rocm").index(uuid)) if uuid in self._declared else uuid

    def device_files(self, uuid: str) -> tuple[str, ...]:
        return self._seen[uuid].device_files if uuid in self._seen else ()

    def cuda_index(self, uuid: str) -> int | str:
        """Return a device's CUDA index under CUDA_DEVICE_ORDER=PCI_BUS_ID, or the reason why it cannot be proven.

        The index is the GPU's rank by PCI address among the GPUs that CUDA enumerates, which need not be NVML's index.
        Excluded GPUs count. CUDA may or may not enumerate a failed GPU, so every GPU after one has no provable index.
        """
        if uuid not in self._found:
            return f"{uuid} is declared in the configuration, not detected by NVIDIA's driver"
        if uuid not in self._seen:
            return f"the driver does not report {uuid}"
        gpus = self._drivers["cuda"].gpus
        if problem := _why_order_is_unknown(gpus):
            return problem
        address = _pci_address(self._seen[uuid].pci_bus_id)
        earlier = [gpu for gpu in gpus if gpu.uuid != uuid and _pci_address(gpu.pci_bus_id) <= address]
        for gpu in earlier:
            if gpu.is_lost or _is_unreadable(gpu):
                return f"GPU {gpu.index} is lost or unreadable, so CUDA may skip it"
            if _pci_address(gpu.pci_bus_id) == address:
                return f"GPU {gpu.index} reports the same PCI address as {uuid}"
        for missing in self._disappeared_cuda_gpus():
            if _pci_address(missing.pci_bus_id) <= address:
                return f"{missing.uuid} has disappeared from the driver (add it to devices.exclude if it was removed)"
        return len(earlier)

    def _disappeared_cuda_gpus(self) -> list[Accelerator]:
        """Return the physical GPUs that NVIDIA's driver should still report, but does not."""
        accounted_for = {gpu.uuid for gpu in self._drivers["cuda"].gpus} | self._forgettable
        missing = (self._found[uuid].facts for uuid in self._found_of("cuda") if uuid not in accounted_for)
        return [device for device in missing if not device.is_instance]

    def device(self, uuid: str) -> Accelerator | None:
        if uuid in self._found:
            return self._found[uuid].accelerator(self._self_tests)
        return self._declared[uuid].accelerator() if uuid in self._declared and self._is_offered(uuid) else None

    def reading(self, uuid: str) -> DeviceReading | None:
        return self._seen.get(uuid)

    def readings(self, uuids: Iterable[str]) -> list[DeviceReading]:
        return [self._seen[uuid] for uuid in uuids if uuid in self._seen]

    def readings_with_notebooks(self, uuids: Iterable[str]) -> list[DeviceReading]:
        return [replace(seen, notebook_mib=self._found[seen.uuid].notebook.idle_mib) for seen in self.readings(uuids)]

    def users_of(self, uuid: str) -> str:
        """Describe the foreign processes on a device, or return an empty string."""
        device = self._found.get(uuid)
        return device.foreign if device is not None else ""

    def pids_on(self, uuid: str) -> frozenset[int]:
        """Return every pid that the driver lists on a device."""
        seen = self._seen.get(uuid)
        return frozenset(process.pid for process in seen.processes or ()) if seen is not None else frozenset()

    def gone_on(self, uuid: str) -> frozenset[int] | None:
        """Return the dead pids that the driver still lists on a device, or None if it cannot tell now."""
        if uuid not in self._seen or self._seen[uuid].processes is None:
            return None
        return frozenset(self._found[uuid].gone_since) if uuid in self._found else None

    def lists_processes(self, uuid: str) -> bool:
        """Return whether the driver can list a device's processes. It cannot for a declared device."""
        if uuid not in self._found:
            return False
        seen = self._seen.get(uuid)
        return seen is None or seen.processes is not None or bool(seen.problems)

    # --- events -----------------------------------------------------------------------------------------------------

    def step(self, event: InventoryEvent, now: Instant) -> None:
        match event:
            case DevicesRead(result=result):
                if isinstance(result, Reading):
                    self._read(result, event, now)
                else:
                    self._failed(result, event)
                for uuid, device in self._found.items():
                    if device.fault and self._self_tests is not None:
                        self._self_tests.saw_fault(uuid)
            case ExternalLocksChecked(elsewhere=elsewhere, only=only):
                for uuid, device in self._all():
                    if only is None or uuid in only:
                        device.elsewhere = elsewhere.get(uuid)
            case LockFailure(troubles=troubles):
                for uuid, device in self._all():
                    device.lock_trouble = troubles.get(uuid, "")
            case NotConfirmed(uuid=uuid, why=why):
                found = self._found.get(uuid)
                if found is not None:
                    _mark_unhealthy(found, f"{NOT_CONFIRMED}: {why}", is_unconfirmed=True)
            case _:
                assert_never(event)

    def _all(self) -> list[tuple[str, _Device]]:
        return [*self._found.items(), *self._declared.items()]

    def _found_of(self, kind: str) -> list[str]:
        return [uuid for uuid, device in self._found.items() if device.facts.kind == kind]

    def _declared_of(self, kind: str) -> list[str]:
        return [uuid for uuid, device in self._declared.items() if device.facts.kind == kind]

    def _is_replaced(self, uuid: str) -> bool:
        """Return whether a detected device stands for a declared one. AMD's driver lists all usable AMD GPUs."""
        return uuid in self._overruled or (self._has_detected_rocm and self._declared[uuid].facts.kind == "rocm")

    def _is_offered(self, uuid: str) -> bool:
        return not self._is_replaced(uuid) and uuid not in self._hidden_declared

    def _failed(self, failure: ReadingFailed, event: DevicesRead) -> None:
        driver = self._drivers[event.kind]
        evidence = event.evidence
        found = self._found_of(event.kind)
        self._seen = {uuid: seen for uuid, seen in self._seen.items() if seen.kind != event.kind}
        driver.failure = failure
        driver.gpus = ()
        driver.processes = ()
        is_error = failure.code != "no_driver" or bool(evidence) or bool(found)
        driver.detect = "error" if is_error else "none"
        there = f" (found {', '.join(evidence)})" if evidence else ""
        hint = f": {failure.hint}" if failure.hint and is_error else ""
        note = f"{VENDOR_OF_KIND[event.kind].upper()} GPUs: {failure.text}{there}{hint}"
        driver.notes = (note,) if is_error or event.kind == "cuda" else ()
        for uuid in found:
            _mark_unhealthy(self._found[uuid], failure.text)

    def _pair_declarations(self, devices: Sequence[DeviceReading]) -> None:
        """Match declarations to devices by UUID. Other ROCm declarations take the device that is most like them."""
        declared = {uuid.casefold(): device.facts for uuid, device in self._declared.items()}
        for device in devices:
            if device.uuid.casefold() in declared:
                self._declarations[device.uuid] = declared[device.uuid.casefold()]
        paired = {declaration.uuid for declaration in self._declarations.values()}
        for declaration in (each for each in declared.values() if each.kind == "rocm" and each.uuid not in paired):
            unpaired = [each for each in devices if each.kind == "rocm" and each.uuid not in self._declarations]
            if unpaired:
                self._declarations[_most_like(declaration, unpaired).uuid] = declaration

    def _completed(self, device: DeviceReading) -> DeviceReading:
        """Fill in from a device's declaration what its driver cannot report."""
        declared = self._declarations.get(device.uuid)
        if declared is None or (device.problems and not device.memory_mib):
            return device
        completed = replace(
            device,
            # An AMD card's name depends on which packages are installed, and jobs already request the declared one.
            model=device.model if device.model and device.kind == "cuda" else declared.model,
            memory_mib=(not device.shares_host_memory and device.memory_mib) or declared.memory_mib,
            compute_capability=device.compute_capability or declared.compute_capability,
            needs_declaration=False,
        )
        if completed != device:
            self._completing.add(declared.uuid)
        return completed

    def _read(self, reading: Reading, event: DevicesRead, now: Instant) -> None:
        """Apply a successful query of one driver."""
        kind = event.kind
        devices = sorted(reading.devices, key=lambda device: (device.index, device.uuid))
        if self._declared:
            self._pair_declarations(devices)
            devices = [self._completed(device) for device in devices]
        named = _named_once(devices)

        # 1. What the driver reports.
        driver = self._drivers[kind]
        driver.failure = None
        driver.detect = "ok" if devices or kind == "cuda" else "none"
        driver.versions = _versions_of(reading)
        driver.gpus = tuple(device for device in devices if not device.parent)
        driver.processes = _processes_on(named.values(), event.processes)
        if kind == "rocm" and devices:
            self._has_detected_rocm = True

        # 2. The devices that this node must not use.
        self._apply_masks(kind, named)
        excluded = self._excluded_among(named)
        driver.excluded = tuple(facts_of(device) for uuid, device in named.items() if uuid in excluded)
        for uuid in excluded:
            self._found.pop(uuid, None)

        # 3. The health of the others.
        self._overruled |= self._declared.keys() & named.keys()
        self._forgettable -= named.keys()
        included = [device for uuid, device in named.items() if uuid not in excluded]
        usable = {device.uuid: device for device in included if not device.is_split}
        self._read_usable(usable, event, now)

        # 4. Known devices that are missing, and reported ones that cannot be used.
        nameless = [device for device in devices if not device.uuid]
        unexplained = self._account_for_missing(usable, named, nameless, event)
        # A device without a UUID that matches no known device can be named only by its index.
        numbered = [f"GPU {device.index}: {_without_a_name(device)}" for device in unexplained]
        driver.notes = (*reading.notes, *numbered, *_notes_on_empty_mig(included, devices))

    def _apply_masks(self, kind: str, named: Mapping[str, DeviceReading]) -> None:
        """Record which devices the masks hide. The first decision about a device is final."""
        if not self._masks:
            return
        gpus = [gpu.uuid for gpu in self._drivers[kind].gpus]
        parents = {uuid: device.parent for uuid, device in named.items() if device.parent}
        hidden = hidden_by(self._masks, kind, gpus, parents)
        self._hidden = {uuid: hidden.get(uuid, "") for uuid in named} | self._hidden

    def _excluded_among(self, named: Mapping[str, DeviceReading]) -> set[str]:
        excluded = {
            uuid
            for uuid, device in named.items()
            if self._hidden.get(uuid) or device.needs_declaration or self._is_excluded(facts_of(device))
        }
        their_instances = {uuid for uuid, device in named.items() if device.parent in excluded}
        return excluded | their_instances

    def _read_usable(self, usable: dict[str, DeviceReading], event: DevicesRead, now: Instant) -> None:
        of_other_drivers = {uuid: seen for uuid, seen in self._seen.items() if seen.kind != event.kind}
        self._seen = of_other_drivers | usable
        if event.kind == "cuda":
            self._unified |= {uuid for uuid, device in usable.items() if device.shares_host_memory}
        for device in usable.values():
            self._read_device(device, event, now)

    def _account_for_missing(
        self,
        usable: Mapping[str, DeviceReading],
        named: Mapping[str, DeviceReading],
        nameless: list[DeviceReading],
        event: DevicesRead,
    ) -> list[DeviceReading]:
        """Handle the known devices that are no longer usable. Return the nameless devices that match none of them."""
        unexplained = nameless
        for uuid in self._found_of(event.kind):
            if uuid in usable:
                continue
            instead = _instead_of(self._found[uuid].facts, named, nameless)
            unexplained = [device for device in unexplained if device is not instead]
            self._not_reported(uuid, named, instead, is_held=uuid in event.held)
        return unexplained

    def _read_device(self, seen: DeviceReading, event: DevicesRead, now: Instant) -> None:
        facts = facts_of(seen)
        device = self._found.get(seen.uuid)
        if device is None:
            device = self._found[seen.uuid] = _Device(facts=facts)
            if (declared := self._declared.get(seen.uuid)) is not None:
                device.elsewhere, device.lock_trouble = declared.elsewhere, declared.lock_trouble
        elif facts.memory_mib and facts.model:  # otherwise keep the earlier, more complete facts
            device.facts = facts
        self._check_processes(device, seen, event, now)
        problems = list(seen.problems)
        if seen.memory_mib < 0:
            problems.append(f"the driver reports {seen.memory_mib} MiB of memory")
        stuck = [pid for pid, since in device.gone_since.items() if now - since >= CONFIRM_SECONDS]
        if stuck:
            listed = [process for process in _listed(seen) if process.pid in stuck]
            described = ", ".join(_describe(process, event.processes) for process in listed[:PROCESSES_NAMED])
            problems.append(f"{NOT_CONFIRMED}: the driver still reports {described}")
        if problems:
            fault: Fault = ""  # a stuck process alone is no fault of the GPU
            if seen.is_lost:
                fault = "lost"
            elif seen.problems:
                fault = "errors"
            _mark_unhealthy(device, "; ".join(problems), fault, is_unconfirmed=bool(stuck))
        elif device.gone_since and device.is_unconfirmed:
            device.good_readings = 0  # this reading does not confirm it either
        else:
            _count_good_reading(device)

    def _check_processes(self, device: _Device, seen: DeviceReading, event: DevicesRead, now: Instant) -> None:
        """Note who else uses the device. The driver may still list a process that is `gone` from the host."""
        processes = event.processes
        listed = _listed(seen)
        is_held = seen.uuid in event.held
        gone = [process for process in listed if _kind_of(processes, process.pid) == "gone"]
        device.gone_since = {process.pid: device.gone_since.get(process.pid, now) for process in gone}
        if self._foreign_processes == "allow":
            device.desktop = DesktopReserve()
            return
        if not is_held:  # otherwise a job that renders would pass for a desktop
            device.desktop = device.desktop.after(seen.desktop_mib, now)
        if seen.processes is not None and seen.process_count > len(seen.processes):
            # Omit the exact count, which would change the text every second.
            device.foreign = f"more than {len(seen.processes)} processes"
            device.reported_mib = {}
            device.notebook = NotebookWatch()
            return
        others = [process for process in listed if _kind_of(processes, process.pid) == "foreign"]
        if not is_held:  # otherwise dead pids belong to a replica that has just ended
            others += gone
        self._note_others(device, seen, others, event, now)

    def _note_others(
        self, device: _Device, seen: DeviceReading, others: list[DeviceProcess], event: DevicesRead, now: Instant
    ) -> None:
        """Describe the device's foreign use, if that has changed enough to report it again."""
        processes = event.processes
        is_held = seen.uuid in event.held
        now_mib = {process.pid: process.memory_mib for process in others}
        are_own = all(pid in processes and processes[pid].is_own for pid in now_mib)
        device.notebook.observe(seen, now_mib if are_own else {}, now, is_held=is_held)
        if not now_mib:
            is_filled = not _listed(seen) and not is_held and _is_filled(seen)
            device.foreign = _FILLED if is_filled else ""
            device.reported_mib = {}
        elif _has_changed(device.reported_mib, now_mib, device.facts.memory_mib):
            described = [_describe(process, processes) for process in others[:PROCESSES_NAMED]]
            more = f" and {len(others) - PROCESSES_NAMED} more" if len(others) > PROCESSES_NAMED else ""
            device.foreign = ", ".join(described) + more
            device.reported_mib = now_mib

    def _not_reported(
        self, uuid: str, named: Mapping[str, DeviceReading], instead: DeviceReading | None, *, is_held: bool
    ) -> None:
        """Handle a device that is missing from a reading or was split. `instead` is a nameless device at its index."""
        is_loss = False
        if uuid in named:
            why = "MIG mode was enabled, which splits this GPU"
        elif instead is not None:
            why = _without_a_name(instead)
            is_loss = True
        elif self._found[uuid].facts.parent in named:
            why = "this MIG instance no longer exists"
        elif uuid in self._forgettable:
            why = "no longer assigned to this node"
        else:
            why = "no longer reported by the driver (it fell off the bus or was removed)"
            is_loss = True
        if is_loss or is_held:
            _mark_unhealthy(self._found[uuid], why, "lost")
        else:
            del self._found[uuid]


# --- helpers ------------------------------------------------------------------------------------------------------


def _mark_unhealthy(device: _Device, why: str, fault: Fault = "", *, is_unconfirmed: bool = False) -> None:
    device.is_unconfirmed = is_unconfirmed
    device.unhealthy = why
    device.fault = fault
    device.good_readings = 0


def _is_filled(seen: DeviceReading) -> bool:
    has_own_memory = seen.kind == "cuda" and not _COHERENT.search(seen.model)
    return has_own_memory and 0 < seen.memory_mib < 2 * (seen.memory_used_mib or 0)


def _count_good_reading(device: _Device) -> None:
    if device.unhealthy:
        device.good_readings += 1
        if device.good_readings >= GOOD_READINGS_NEEDED:
            device.unhealthy = ""
            device.fault = ""
            device.is_unconfirmed = False


def facts_of(device: DeviceReading) -> Accelerator:
    """Return the static properties of a device that has a UUID."""
    return Accelerator(
        uuid=device.uuid,
        kind=device.kind,
        vendor=VENDOR_OF_KIND[device.kind],
        model=device.model,
        memory_mib=max(0, device.memory_mib),
        source=SOURCE_OF_KIND[device.kind],
        index=device.index,
        compute_capability=device.compute_capability,
        pci_bus_id=device.pci_bus_id,
        numa_node=device.numa_node,
        nvlink_peers=tuple(sorted(device.nvlink_peers)),
        parent=device.parent if device.parent != device.uuid else "",
    )


def _known_sum(values: Iterable[int | None]) -> int | None:
    total = 0
    for value in values:
        if value is None:
            return None
        total += value
    return total


def _pci_address(bus_id: str) -> tuple[int, str]:
    """Return a sort key for a lower-case bus id. Its domain has four or more digits; the other parts have one width."""
    return len(bus_id), bus_id


def _processes_on(devices: Iterable[DeviceReading], seen: Mapping[int, SeenProcess]) -> tuple[GpuProcess, ...]:
    return tuple(
        GpuProcess(
            device=facts_of(device),
            pid=each.pid,
            shim_pid=seen[each.pid].shim_pid if each.pid in seen else None,
            memory_mib=each.memory_mib,
        )
        for device in devices
        if not device.is_split  # a GPU in MIG mode also lists the processes of its instances
        for each in _listed(device)
    )


def _most_like(declaration: Accelerator, devices: Sequence[DeviceReading]) -> DeviceReading:
    """Prefer an integrated GPU or a card, as the declared model says, and then the closest in memory."""
    names_integrated_gpu = _INTEGRATED_MODEL.search(declaration.model) is not None
    of_that_type = [each for each in devices if each.needs_declaration == names_integrated_gpu]
    return min(of_that_type or devices, key=lambda each: abs(each.memory_mib - declaration.memory_mib))


def _named_once(devices: Sequence[DeviceReading]) -> dict[str, DeviceReading]:
    """Index devices by UUID. A duplicate UUID is unhealthy, because a replica cannot be confined to it."""
    times = Counter(device.uuid for device in devices)
    named: dict[str, DeviceReading] = {}
    for device in devices:
        if device.uuid and device.uuid not in named:
            twins = (f"the driver reports its UUID {times[device.uuid]} times",) if times[device.uuid] > 1 else ()
            named[device.uuid] = replace(device, problems=(*device.problems, *twins))
    return named


def _instead_of(
    missing: Accelerator, named: Mapping[str, DeviceReading], nameless: Sequence[DeviceReading]
) -> DeviceReading | None:
    """Return the device without a UUID at the missing one's index: the device itself, or its parent GPU."""
    parents = {missing.parent} if missing.parent in named else {missing.parent, ""}
    return next((each for each in nameless if each.index == missing.index and each.parent in parents), None)


def _versions_of(reading: Reading) -> tuple[tuple[str, str], ...]:
    versions = {"cuda": reading.cuda_version, "nvidia": reading.driver_version}
    return tuple((name, version) for name, version in versions.items() if version)


def _notes_on_empty_mig(included: Iterable[DeviceReading], devices: Iterable[DeviceReading]) -> list[str]:
    parents = {device.parent for device in devices}
    return [
        f"{gpu.uuid} is unusable: it is in MIG mode and has no instances"
        for gpu in included
        if gpu.is_split and gpu.uuid not in parents
    ]


def _why_order_is_unknown(gpus: Sequence[DeviceReading]) -> str:
    """Return why none of these GPUs has a provable CUDA index, or an empty string."""
    for gpu in gpus:
        if gpu.is_split:
            return f"GPU {gpu.index} is in MIG mode, which changes how CUDA numbers devices"
    for index, gpu in enumerate(gpus):
        if gpu.index != index:
            return f"the daemon has no permission to read GPU {index}"
        if not gpu.pci_bus_id:
            return f"the driver does not report the PCI address of GPU {index}"
    return ""


def _is_unreadable(gpu: DeviceReading) -> bool:
    if not gpu.uuid:
        return True
    return bool(gpu.problems) and not gpu.memory_mib


def _without_a_name(device: DeviceReading) -> str:
    return "; ".join(device.problems) or "the driver does not report its UUID"


def _listed(device: DeviceReading) -> list[DeviceProcess]:
    """Return a device's processes without duplicates. The driver lists compute and graphics processes separately."""
    return list({process.pid: process for process in device.processes or ()}.values())


def _bare(device: Accelerator) -> Accelerator:
    return replace(device, unhealthy="", fault="", foreign="", foreign_milli=0, desktop_mib=0, notebook_mib=0)


def _kind_of(processes: Mapping[int, SeenProcess], pid: int) -> str:
    """Return a pid's kind. A pid that was not looked up counts as foreign."""
    return processes[pid].kind if pid in processes else "foreign"


def _describe(process: DeviceProcess, processes: Mapping[int, SeenProcess]) -> str:
    """Describe a process: `pid 4711 (python of user anna) holds 20 GiB`."""
    seen = processes.get(process.pid)
    who = ""
    if seen is not None:
        who = "gone" if seen.kind == "gone" else seen.name
    named = f"pid {process.pid}" + (f" ({who})" if who else "")
    return named if process.memory_mib is None else f"{named} holds {format_size(process.memory_mib)}"


def _has_changed(described: Mapping[int, int | None], now: Mapping[int, int | None], memory_mib: int) -> bool:
    if described.keys() != now.keys():
        return True
    return any(abs((described[pid] or 0) - (mib or 0)) > memory_mib * NEWS_PART for pid, mib in now.items())

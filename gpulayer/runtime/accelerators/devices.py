"""Poll the GPU driver every second, hold the host-wide device locks, and confirm that devices are free after a run.

This is the I/O shell around core/agent/gpu_health.py, which interprets the readings.

An *attempt* is one placement of a replica on this node, and its *share* of a GPU is in thousandths (milli). A *hold* is
its lock on that share (device_locks.py). The attempt's parent process, the *shim*, gets duplicates of the descriptors,
so the lock outlives the daemon. *Elsewhere* means locked by another gpulayer process on the host.

For example, `take` locks a GPU before a run starts. After a restart of the daemon, `adopt_locks` gets the lock back
from the shim, or `relock` takes it again if the shim has died. When the run has ended, `wait_clear` waits until the
driver no longer lists its processes, and `release` frees the GPU.
"""

import math
import os
import subprocess
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager

import structlog
import trio
from msgspec import Struct
from msgspec.structs import replace

from gpulayer.core.agent.gpu_health import (
    PROCESSES_NAMED,
    DevicesRead,
    Elsewhere,
    ExternalLocksChecked,
    GpuProcess,
    Inventory,
    LockFailure,
    NotConfirmed,
    SeenProcess,
)
from gpulayer.model.errors import GpulayerError
from gpulayer.model.ids import AttemptId
from gpulayer.model.jobs.replicas.replica import DeviceShare
from gpulayer.model.nodes.inventory import CONFIRM_SECONDS, Reading, ReadingFailed
from gpulayer.model.nodes.node import Accelerator, GpuDetect, without_desktops
from gpulayer.model.reasons.gpus import DEVICE_UNAVAILABLE
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.units import MILLI, Instant, format_gpus
from gpulayer.runtime.accelerators.device_files import create_uvm, lacks_uvm
from gpulayer.runtime.accelerators.device_locks import DeviceLocks, Held, Hold
from gpulayer.runtime.accelerators.device_users import DeviceUsers, pids_of, without_unusable_pids
from gpulayer.runtime.accelerators.host_root import host_root
from gpulayer.runtime.accelerators.kfd import KfdReader
from gpulayer.runtime.accelerators.nvml import NO_DRIVER, NvmlChild, PciGpu, driver_is_likely
from gpulayer.runtime.accelerators.survey import cards_not_listed
from gpulayer.runtime.ticks import next_tick_at

log = structlog.get_logger()

POLL_SECONDS = 1.0
# How often to check whether a missing driver has been installed; each check is a few stat() calls.
ABSENT_POLL_SECONDS = 5.0
# An assignment is accepted or refused within five seconds, so that the replica can soon be placed elsewhere.
ACQUIRE_SECONDS_MAX = 4.0
# A replica that has just exited may still be releasing its lock.
RELEASE_SECONDS_MAX = 2.0
ACQUIRE_PAUSE_SECONDS = 0.005
# How long to wait for the driver's first reading.
FIRST_READING_SECONDS_MAX = 3.5
# How long a device is skipped after its lock file proved unusable.
TROUBLE_SECONDS = 60.0
CONFIRM_PAUSE_SECONDS = (0.05, 1.0)
# Inspecting more processes than this is done in a thread.
PROCESSES_AT_ONCE_MAX = 64
# Node warnings are gossiped. Each affected replica has its own warning in any case.
MISUSE_WARNINGS_MAX = 8

type TestSuspects = Callable[[Sequence[DeviceShare], bool], Awaitable[Accelerator | None]]
"""See SelfTestRunner.test_suspects."""


class AcquireFailure(Struct, frozen=True):
    """Why the devices cannot be acquired, and their observed state."""

    reason: Reason
    observed: tuple[Accelerator, ...]


class _Lingering(Struct, frozen=True):
    """Processes that remain on a device after its lock was released."""

    pids: frozenset[int]
    text: str


class Devices:
    """This node's devices and their locks.

    `assigned` returns the device shares of the node's assignments. `changed` is called when `inventory` changes.
    `cards` lists the GPUs that the kernel sees, with or without a driver.
    """

    def __init__(
        self,
        *,
        inventory: Inventory,
        locks: DeviceLocks,
        assigned: Callable[[], Mapping[AttemptId, Sequence[DeviceShare]]],
        changed: Callable[[], None],
        cards: Sequence[PciGpu] = (),
        attempts_found: trio.Event | None = None,
    ) -> None:
        """`attempts_found` is set once the running attempts are adopted; lock owners are unknown until then."""
        self.inventory = inventory
        self._attempts_found = attempts_found
        self._locks = locks
        self._assigned = assigned
        self._changed = changed
        self._cards = cards
        self._child = NvmlChild()
        self._root = host_root()
        self._kfd = KfdReader(self._root)
        self._uvm_retry_at = -math.inf
        self._users = {"cuda": DeviceUsers(), "rocm": DeviceUsers()}
        self._holds: dict[AttemptId, tuple[Hold, ...]] = {}
        self._borrowed: list[Hold] = []
        self._unlocked: dict[AttemptId, Sequence[DeviceShare]] = {}
        """Running attempts whose lock was lost while the daemon was down, and is now held by another process."""
        self._awaited: set[AttemptId] = set()
        """Attempts whose live shim has not yet sent copies of its locks."""
        self._elsewhere: dict[str, Elsewhere] = {}
        self._lingering: dict[str, _Lingering] = {}
        """Devices with processes that outlived their lock."""
        self._released_at: dict[str, float] = {}
        """When each device was released; its shim may hold the lock slightly longer."""
        self.renewed: Callable[[AttemptId], None] = lambda _: None
        """Called when an attempt's locks have new descriptors, which its shim must receive."""
        self.find_misuse: Callable[[Sequence[GpuProcess]], Sequence[str]] = lambda _: ()
        """Called after each poll. Returns a warning for each replica that uses a GPU that it does not hold."""
        self.test_suspects: TestSuspects | None = None
        self.probe_pids: set[int] = set()
        """The running self-tests, which are not foreign."""
        self._misuse: Sequence[str] = ()
        self._lock_errors: dict[str, tuple[float, str]] = {}
        """For each device with an unusable lock file: when to retry, and the error."""
        self._lost_locks: dict[AttemptId, str] = {}
        """Running attempts whose lock file was removed and could not be locked again, and the error."""
        self._listed: tuple[tuple[str, ...], tuple[str, ...]] | None = None
        self._has_driver = False
        self._has_kfd = False
        self._absent_until = -1.0
        self._polls_done = 0
        self._polls_begun = 0
        self._poll_wanted = trio.Event()
        self._polled = trio.lowlevel.ParkingLot()
        self._published: object = None
        self._logged: dict[str, Accelerator] = {}
        self._logged_detect: GpuDetect | None = None

    # --- polling ---

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Poll until cancelled. The locks are released only when the process exits."""
        task_status.started()
        try:
            while True:
                self._poll_wanted = trio.Event()
                next_at = next_tick_at(POLL_SECONDS)
                await self._poll()
                with trio.move_on_at(next_at):
                    await self._poll_wanted.wait()
        finally:
            with trio.CancelScope(shield=True):
                await self._child.aclose()

    async def poll_now(self) -> None:
        """Trigger a new poll and wait for it to finish."""
        wanted = self._polls_begun + 1
        self._poll_wanted.set()
        while self._polls_done < wanted:
            await self._polled.park()

    async def wait_for_first_poll(self) -> bool:
        """Wait a bounded time for the first poll, and return whether it has finished."""
        with trio.move_on_after(FIRST_READING_SECONDS_MAX):
            while self._polls_done == 0:
                await self._polled.park()
        return self._polls_done > 0

    async def nvidia_uuids(self) -> list[str]:
        await self.wait_for_first_poll()
        return [device.uuid for device in self.inventory.accelerators if device.source == "nvml"]

    async def _poll(self) -> None:
        self._polls_begun += 1
        begun = self._polls_begun
        now = trio.current_time()
        checks_absent = now >= self._absent_until
        if checks_absent:
            self._absent_until = now + ABSENT_POLL_SECONDS - POLL_SECONDS / 2
        if self._has_kfd or checks_absent:
            await self._read_kfd()
        if self._has_driver or checks_absent:
            await self._read_driver()
        if self._attempts_found is not None:
            with trio.move_on_after(FIRST_READING_SECONDS_MAX):
                await self._attempts_found.wait()
        self._keep_locks()
        self._check_locks()
        await self._name_holders()
        self._misuse = self.find_misuse(self.inventory.processes)
        self._polls_done = begun
        self._polled.unpark_all()
        self._publish_changes()

    def _publish_changes(self) -> None:
        """Call `changed` if the state has changed. All notifications must go through here, or a recovery is missed."""
        state = (
            self.inventory.accelerators,
            self.inventory.undetected,
            self.inventory.gpu_detect,
            self.inventory.drivers,
            self.warnings,
        )
        if state != self._published:
            self._published = state
            self._log_changes()
            self._changed()

    def _log_changes(self) -> None:
        """Log one line for each change to a device."""
        inventory = self.inventory
        if inventory.gpu_detect != self._logged_detect:
            self._logged_detect = inventory.gpu_detect
            if inventory.gpu_detect == "error":
                log.warning("devices.not_detected", reasons=list(inventory.undetected))
            else:
                count = len(inventory.accelerators)
                excluded = len(inventory.excluded)
                log.info("devices.detected", count=count, excluded=excluded, drivers=dict(inventory.drivers))
        now = {device.uuid: device for device in inventory.accelerators}
        for uuid, device in now.items():
            before = self._logged.get(uuid)
            if device.unhealthy != (before.unhealthy if before is not None else ""):
                if device.unhealthy:
                    log.warning("device.unhealthy", device=uuid, index=device.index, reason=device.unhealthy)
                else:
                    log.info("device.well", device=uuid, index=device.index)
            if device.foreign != (before.foreign if before is not None else ""):
                event = "device.used_by_others" if device.foreign else "device.free_of_others"
                log.info(event, device=uuid, index=device.index, who=device.foreign or None)
        for uuid in self._logged.keys() - now.keys():
            log.info("device.gone", device=uuid)
        self._logged = now

    async def _read_driver(self) -> None:
        result: Reading | ReadingFailed
        if self._has_driver or driver_is_likely():
            result = await self._child.read()
        else:
            result = NO_DRIVER
        has_driver = not isinstance(result, ReadingFailed) or result.code != "no_driver"
        if not has_driver:
            await self._child.aclose()
        self._has_driver = has_driver
        evidence: tuple[str, ...] = ()
        if isinstance(result, ReadingFailed):
            evidence = tuple(f"NVIDIA card {card.bus_id}" for card in self._cards if card.vendor == "nvidia")
        else:
            result = replace(result, notes=(*result.notes, *self._not_listed(result)))
            await self._provide_uvm()
        await self._record("cuda", result, evidence)

    async def _provide_uvm(self) -> None:
        if trio.current_time() < self._uvm_retry_at or os.geteuid() or not lacks_uvm(self._root):
            return
        try:
            await trio.to_thread.run_sync(create_uvm, self._root, abandon_on_cancel=True)
            log.info("devices.uvm_created")
        except (OSError, subprocess.SubprocessError) as error:
            self._uvm_retry_at = trio.current_time() + TROUBLE_SECONDS
            log.warning("devices.uvm_not_created", reason=str(error))

    async def _read_kfd(self) -> None:
        result = await self._kfd.read()
        self._has_kfd = not isinstance(result, ReadingFailed) or result.code != "no_driver"
        await self._record("rocm", result)

    async def _record(self, kind: str, result: Reading | ReadingFailed, evidence: tuple[str, ...] = ()) -> None:
        held = frozenset(share.uuid for shares in self._assigned().values() for share in shares)
        processes: Mapping[int, SeenProcess] = {}
        if isinstance(result, Reading):
            result, processes = await self._with_users(result, self._users[kind])
            processes = {**processes, **dict.fromkeys(self.probe_pids, SeenProcess(kind="managed", name="self-test"))}
        event = DevicesRead(result=result, processes=processes, held=held, evidence=evidence, kind=kind)
        self.inventory.step(event, Instant(trio.current_time()))

    def _not_listed(self, reading: Reading) -> tuple[str, ...]:
        """Return notes on cards that the kernel sees but the driver omits. Cached until the driver's list changes."""
        listed = tuple(device.pci_bus_id for device in reading.devices)
        if self._listed is None or self._listed[0] != listed:
            self._listed = listed, tuple(cards_not_listed(reading, self._cards))
        return self._listed[1]

    async def _with_users(self, reading: Reading, users: DeviceUsers) -> tuple[Reading, Mapping[int, SeenProcess]]:
        reading = without_unusable_pids(reading)
        pids = pids_of(reading)
        if len(pids) > PROCESSES_AT_ONCE_MAX or not users.knows(pids):
            return reading, await trio.to_thread.run_sync(users.identify, pids)
        return reading, users.identify(pids)

    # --- locks ---

    def _keep_locks(self) -> None:
        """Retake locks whose file was removed, or that could not be recovered at startup."""
        for attempt, holds in list(self._holds.items()):
            for hold in holds:
                if not hold.is_in_place():
                    self._renew(attempt, hold)
        for attempt, shares in list(self._unlocked.items()):
            self.relock(attempt, shares)
            if attempt not in self._unlocked:
                self.renewed(attempt)

    def _check_locks(self) -> None:
        elsewhere: dict[str, Elsewhere] = {}
        troubles = {uuid: why for uuid, (until, why) in self._lock_errors.items() if trio.current_time() < until}
        for device in self.inventory.accelerators:
            try:
                milli = self._milli_elsewhere(device.uuid)
            except GpulayerError as error:
                troubles[device.uuid] = error.message
                continue
            before = self._elsewhere.get(device.uuid)
            left = self._lingering.get(device.uuid)
            if left is not None and left.pids & self.inventory.pids_on(device.uuid):
                elsewhere[device.uuid] = Elsewhere(milli=MILLI, text=left.text)
            elif milli > 0 and (before is not None or not self._was_just_released(device.uuid)):
                is_as_before = before is not None and before.milli == milli
                elsewhere[device.uuid] = before if before is not None and is_as_before else Elsewhere(milli=milli)
        self._lingering = {uuid: left for uuid, left in self._lingering.items() if uuid in elsewhere}
        self._elsewhere = elsewhere
        now = Instant(trio.current_time())
        self.inventory.step(ExternalLocksChecked(elsewhere=elsewhere), now)
        self.inventory.step(LockFailure(troubles=troubles), now)

    def _was_just_released(self, uuid: str) -> bool:
        """Return whether a lock on the device may be the copy of a shim that is leaving."""
        return trio.current_time() < self._released_at.get(uuid, -math.inf) + RELEASE_SECONDS_MAX

    def _milli_elsewhere(self, uuid: str) -> int:
        """Return the milli-GPUs of the device that other processes have locked. Raises StorageFailed."""
        device = self.inventory.device(uuid)
        if device is None:
            return 0
        own = [hold for holds in (*self._holds.values(), self._borrowed) for hold in holds]
        milli = self._locks.held_by_others(uuid, own, parent=device.parent, is_declared=device.source == "declared")
        # These locks are ours too, although their shim has not sent copies yet.
        for attempt in self._awaited - self._holds.keys():
            milli -= sum(share.milli for share in self.assigned(attempt) if share.uuid == uuid)
        return max(milli, 0)

    async def _name_holders(self) -> None:
        """Identify the holders of newly seen foreign locks, by scanning /proc in a thread."""
        unnamed = [uuid for uuid, each in self._elsewhere.items() if each.text == Elsewhere(milli=1).text]
        for uuid in unnamed:
            device = self.inventory.device(uuid)
            path = self._locks.path(uuid, is_declared=device is not None and device.source == "declared")
            text = await trio.to_thread.run_sync(_text_of, Held(milli_free=0, path=path))
            if uuid in self._elsewhere:  # unless it was released meanwhile
                self._elsewhere[uuid] = replace(self._elsewhere[uuid], text=text)
        if unnamed:
            self.inventory.step(ExternalLocksChecked(elsewhere=self._elsewhere), Instant(trio.current_time()))

    def _renew(self, attempt: AttemptId, hold: Hold) -> None:
        """Retake a lock whose file was removed. If another process has locked the new file, both use the device."""
        try:
            held = hold.renew()
        except GpulayerError as error:
            if attempt not in self._lost_locks:
                log.error("device.lock_lost", attempt=str(attempt), device=hold.uuid, reason=error.message)
            self._lost_locks[attempt] = error.message
            return
        if held is None:
            self._lost_locks.pop(attempt, None)
            log.warning("device.lock_renewed", attempt=str(attempt), device=hold.uuid)
            self.renewed(attempt)
        elif attempt not in self._lost_locks:
            self._lost_locks[attempt] = f"{hold.uuid} is held by another gpulayer process"
            log.error("device.lock_lost", attempt=str(attempt), device=hold.uuid, reason=self._lost_locks[attempt])

    @property
    def warnings(self) -> tuple[str, ...]:
        removed = [f"a device lock of {attempt} was removed: {why}" for attempt, why in self._lost_locks.items()]
        gone = [f"cannot lock the devices of {attempt}: another process holds them" for attempt in self._unlocked]
        return (*sorted(removed), *sorted(gone), *sorted(self._misuse)[:MISUSE_WARNINGS_MAX])

    async def take(
        self, attempt: AttemptId, shares: Sequence[DeviceShare], may_join_notebook: bool = False
    ) -> AcquireFailure | None:
        """Lock the devices for the attempt, and return None on success.

        The node has the final say: it refuses a device that is unhealthy or used by others, whatever the assignment.
        With `may_join_notebook`, an idle notebook's process on the device is no obstacle.
        """
        # Also check before a restart: a lock may have been lost while the daemon was down, or its file removed.
        missing = self._missing(attempt, shares)
        if not missing:
            # Do not restart on a device that failed during the previous run.
            unhealthy = [
                device for share in shares if (device := self.inventory.device(share.uuid)) and device.unhealthy
            ]
            # Nor on one that is now excluded, or was declared and is now detected under another id.
            gone = [share for share in shares if self._polls_done and self.inventory.device(share.uuid) is None]
            if not unhealthy and not gone:
                return None
            self.release(attempt)
            if gone:
                return self._failure(shares, self._obstacle(gone))
            return self._failure(shares, f"{unhealthy[0].label} is unhealthy: {unhealthy[0].unhealthy}")
        with trio.move_on_after(ACQUIRE_SECONDS_MAX):
            return await self._take(attempt, shares, missing, may_join_notebook)
        self.release(attempt)
        return self._failure(shares, f"timed out after {ACQUIRE_SECONDS_MAX:g} s")

    async def _take(
        self, attempt: AttemptId, shares: Sequence[DeviceShare], missing: Sequence[DeviceShare], may_join_notebook: bool
    ) -> AcquireFailure | None:
        if not await self.wait_for_first_poll():
            return self._failure(shares, "the driver has not responded yet")
        if obstacle := self._obstacle(missing, may_join_notebook):
            return self._failure(shares, obstacle)
        failure = await self._lock(attempt, missing)
        if failure is not None or not self.lists_processes(missing):
            return failure
        # Poll again under the locks: the last reading may be a second old, and a process may outlive its lock.
        await self.poll_now()
        if obstacle := self._obstacle(missing, may_join_notebook) or self._leftover(missing):
            self.release(attempt)
            return self._failure(shares, obstacle)
        return None

    def _missing(self, attempt: AttemptId, shares: Iterable[DeviceShare]) -> list[DeviceShare]:
        """Return the shares for which the attempt has no lock, or only a lock on a removed file."""
        there = {hold.uuid for hold in self._holds.get(attempt, ()) if hold.is_in_place()}
        return [share for share in shares if share.uuid not in there]

    async def _lock(self, attempt: AttemptId, shares: Sequence[DeviceShare]) -> AcquireFailure | None:
        deadline = trio.current_time() + RELEASE_SECONDS_MAX
        while True:
            found = self._try_to_take(shares)
            if isinstance(found, list):
                before = self._holds.get(attempt, ())
                replaced = {hold.uuid for hold in found}
                _close(hold for hold in before if hold.uuid in replaced)
                self._holds[attempt] = (*(hold for hold in before if hold.uuid not in replaced), *found)
                self._lost_locks.pop(attempt, None)
                return None
            if isinstance(found, str):
                return self._failure(shares, found)
            share, held = found
            now = trio.current_time()
            try:
                milli = self._milli_elsewhere(share.uuid)
            except GpulayerError as error:
                return self._failure(shares, error.message)
            if now >= deadline or (milli and not self._was_just_released(share.uuid)):
                text = await trio.to_thread.run_sync(_text_of, held)  # scans /proc
                seen = {share.uuid: Elsewhere(milli=milli, text=text)} if milli else {}
                self.inventory.step(ExternalLocksChecked(elsewhere=seen, only=frozenset((share.uuid,))), Instant(now))
                return self._failure(shares, f"{self._label(share.uuid)} is {text}")
            await trio.sleep(ACQUIRE_PAUSE_SECONDS)

    def _leftover(self, shares: Iterable[DeviceShare]) -> str:
        """Describe any process of an earlier replica that is still on a device that has just been locked in full."""
        for share in shares:
            pids = sorted(self.inventory.pids_on(share.uuid)) if share.milli == MILLI else []
            found = DeviceUsers().identify(pids)
            left = [f"pid {pid} ({who.name})" for pid, who in found.items() if who.kind == "managed"]
            if left:
                text = f"still used by {', '.join(left[:PROCESSES_NAMED])}"
                self._lingering[share.uuid] = _Lingering(frozenset(pids), text)
                self._check_locks()
                return f"{self._label(share.uuid)} is {text}"
        return ""

    def _try_to_take(self, shares: Sequence[DeviceShare]) -> list[Hold] | tuple[DeviceShare, Held] | str:
        taken: list[Hold] = []
        for share in shares:
            device = self.inventory.device(share.uuid)
            if device is None:
                _close(taken)
                return f"{share.uuid} is no longer a device of this node"
            try:
                found = self._locks.acquire(
                    share.uuid, share.milli, parent=device.parent, is_declared=device.source == "declared"
                )
            except GpulayerError as error:
                _close(taken)
                self._lock_errors[share.uuid] = trio.current_time() + TROUBLE_SECONDS, error.message
                self._check_locks()
                return error.message
            if isinstance(found, Held):
                _close(taken)
                return share, found
            taken.append(found)
        return taken

    def _obstacle(self, shares: Iterable[DeviceShare], may_join_notebook: bool = False) -> str:
        for share in shares:
            device = self.inventory.device(share.uuid)
            if device is None:
                return f"{share.uuid} is no longer a device of this node"
            if device.unhealthy:
                return f"{device.label} is unhealthy: {device.unhealthy}"
            users = self.inventory.users_of(share.uuid)
            if users and not (may_join_notebook and device.notebook_mib):
                return f"{device.label} is used by other processes: {users}"
        return ""

    def _failure(self, shares: Sequence[DeviceShare], why: str) -> AcquireFailure:
        observed = [self.inventory.device(share.uuid) for share in shares]
        wanted = format_gpus(sum(share.milli for share in shares))
        reason = DEVICE_UNAVAILABLE.reason(
            f"cannot acquire the assigned {wanted} GPU: {why}",
            hint="the replica is queued again; run `gpulayer status` to see what holds the GPUs",
        )
        self._publish_changes()
        return AcquireFailure(reason, without_desktops(device for device in observed if device is not None))

    def in_use(self) -> set[str]:
        """Return the devices that a live attempt or a self-test of this daemon uses."""
        locked = (hold.uuid for holds in (*self._holds.values(), self._borrowed) for hold in holds)
        return {
            *locked,
            *(share.uuid for attempt in (*self._awaited, *self._unlocked) for share in self.assigned(attempt)),
        }

    def unused(self) -> set[str]:
        """Return the devices on which an attempt that holds them has no process."""
        holders = Counter(hold.uuid for holds in self._holds.values() for hold in holds)
        users = {(process.device.uuid, process.shim_pid) for process in self.inventory.processes if process.shim_pid}
        return set(holders - Counter(uuid for uuid, _ in users))

    def is_occupied(self, share: DeviceShare) -> bool:
        """Return whether a process may be using the device, although the holder of this share has exited."""
        gone = self.inventory.gone_on(share.uuid)
        return share.milli < MILLI if gone is None else bool(self.inventory.pids_on(share.uuid) - gone)

    @contextmanager
    def borrowed(self, device: Accelerator) -> Iterator[list[int] | None]:
        """Lock a whole device for a self-test. Provide the lock's descriptors, or None if it cannot be taken now."""
        taken = self._try_to_take([DeviceShare(uuid=device.uuid, milli=MILLI)])
        if not isinstance(taken, list):
            yield None
            return
        self._borrowed += taken
        try:
            yield [fd for hold in taken for fd in hold.fds.values()]
        finally:
            self._borrowed = [hold for hold in self._borrowed if hold.uuid != device.uuid]
            _close(taken)

    def assigned(self, attempt: AttemptId) -> tuple[DeviceShare, ...]:
        """Return the device shares of the attempt's assignment, if it has one."""
        return tuple(self._assigned().get(attempt, ()))

    def shared_fds(self, attempt: AttemptId) -> dict[str, int]:
        """Return the attempt's lock descriptors by name, for sharing with its shim."""
        return {name: fd for hold in self._holds.get(attempt, ()) for name, fd in hold.fds.items()}

    def kinds(self, shares: Iterable[DeviceShare]) -> frozenset[str]:
        """Return the accelerator kinds of these shares, such as `cuda`."""
        found = (self.inventory.device(share.uuid) for share in shares)
        return frozenset(device.kind for device in found if device is not None)

    def lists_processes(self, shares: Iterable[DeviceShare]) -> bool:
        """Return whether a driver lists the processes on any of these devices."""
        return any(self.inventory.lists_processes(share.uuid) for share in shares)

    def adopt_locks(self, attempt: AttemptId, fds: Mapping[str, int]) -> None:
        """Adopt the locks that the attempt's shim held while the daemon was down. Takes ownership of all `fds`."""
        self._awaited.discard(attempt)
        found = self._locks.adopt(fds)
        if attempt in self._holds:
            _close(found)
        else:
            self._holds[attempt] = tuple(found)

    def await_locks(self, attempt: AttemptId) -> None:
        """Record that the attempt has a live shim that has not yet reported its locks."""
        self._awaited.add(attempt)

    def relock(self, attempt: AttemptId, shares: Sequence[DeviceShare]) -> None:
        """Immediately relock the devices of a run whose locks died with its shim. Failures are retried every second."""
        self._awaited.discard(attempt)
        is_new = attempt not in self._unlocked
        self._unlocked.pop(attempt, None)
        taken = list(self._holds.get(attempt, ()))
        there = {hold.uuid for hold in taken}
        for share in shares:
            if share.uuid in there:
                continue
            device = self.inventory.device(share.uuid)
            try:
                found = self._locks.acquire(
                    share.uuid,
                    share.milli,
                    parent=device.parent if device is not None else "",
                    is_declared=device is not None and device.source == "declared",
                )
            except GpulayerError as error:
                found, why = None, error.message
            else:
                why = "another process holds it"
            if isinstance(found, Hold):
                taken.append(found)
                continue
            self._unlocked[attempt] = shares
            if is_new:
                log.error("device.not_locked_again", attempt=str(attempt), device=share.uuid, reason=why)
        self._holds[attempt] = tuple(taken)

    def release(self, attempt: AttemptId) -> None:
        """Release the attempt's locks. The shim's copies close when it exits."""
        for hold in self._holds.pop(attempt, ()):
            hold.close()
            self._released_at[hold.uuid] = trio.current_time()
        self._lost_locks.pop(attempt, None)
        self._unlocked.pop(attempt, None)
        self._awaited.discard(attempt)

    async def wait_clear(self, shares: Iterable[DeviceShare], report: Callable[[str], None]) -> None:
        """Wait until the driver no longer lists a finished run's processes. On timeout, mark the device unhealthy.

        `report` receives a description of what is being waited for.
        """
        left = [share.uuid for share in shares if self.inventory.lists_processes(share.uuid)]
        # Wait only for the pids that are dead at the first poll; later ones belong to other users of a shared device.
        ours: dict[str, frozenset[int]] = {}
        deadline = trio.current_time() + CONFIRM_SECONDS
        pause = CONFIRM_PAUSE_SECONDS[0]
        while left:
            await self.poll_now()
            for uuid in list(left):
                gone = self.inventory.gone_on(uuid)
                if gone is not None:
                    gone = frozenset(
                        pid for pid in gone if not any(users.was_foreign(pid) for users in self._users.values())
                    )
                    ours[uuid] = ours[uuid] & gone if uuid in ours else gone
                if not self.inventory.lists_processes(uuid) or (gone is not None and not ours[uuid]):
                    left.remove(uuid)
            if not left:
                return
            whys = {uuid: self._why_not_clear(uuid) for uuid in left}
            if trio.current_time() >= deadline:
                for uuid, why in whys.items():
                    self.inventory.step(NotConfirmed(uuid=uuid, why=why), Instant(trio.current_time()))
                    log.error("device.not_confirmed_free", device=uuid, reason=why)
                self._publish_changes()
                return
            if pause >= CONFIRM_PAUSE_SECONDS[1]:
                report("; ".join(whys.values()))
            await trio.sleep(pause)
            pause = min(pause * 2, CONFIRM_PAUSE_SECONDS[1])

    def _label(self, uuid: str) -> str:
        """Return the device's display name, such as `GPU 2 (GPU-ecdd1234)`."""
        device = self.inventory.device(uuid)
        return device.label if device is not None else uuid

    def _why_not_clear(self, uuid: str) -> str:
        failure = self.inventory.failure_of(uuid)
        if failure is not None:
            return f"cannot confirm that {uuid} is free: {failure.text}"
        if self.inventory.gone_on(uuid) is None:
            device = self.inventory.device(uuid)
            why = f": {device.unhealthy}" if device is not None and device.unhealthy else ""
            return f"the driver does not list the processes on {uuid}{why}"
        return f"the driver still lists an exited process on {uuid}"


def _text_of(held: Held) -> str:
    return held.text


def _close(holds: Iterable[Hold]) -> None:
    for hold in holds:
        hold.close()

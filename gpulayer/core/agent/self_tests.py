"""Decide which GPUs must pass a self-test before they take work. Pure.

A GPU is tested after a run has failed on it. With `devices.self_test`, it also needs the test once after each boot of
its host, and again after each hardware fault. It is tested when it is otherwise healthy and nobody uses it. A failed
test is repeated every RETRY_SECONDS.

A script that falls back to the CPU does not fail. So while a job holds a GPU without using it, the GPU gets a *driver
check*: only the test's first step, which takes nothing from the job. A failed check keeps new work away, but is no
fault, because a fault would move a service that may be working.
"""

from collections.abc import Collection, Iterable
from typing import NamedTuple

from gpulayer.model.nodes.node import SELF_TEST_FAILED, Accelerator
from gpulayer.model.units import Instant

WAITING = "waiting for its self-test"
# A sweep that fails by its own fault does not cause a test for each task.
PASS_SECONDS = 60.0
RETRY_SECONDS = 30.0
# Most programs have opened their GPU by then.
FIRST_CHECK_SECONDS = 20.0
CHECK_SECONDS = 60.0


class _Failure(NamedTuple):
    problem: str
    retry_at: Instant
    is_fault: bool
    """False if only a driver check has failed."""


class SelfTests:
    """`passed` has the GPUs that have passed since the boot. The caller stores it.

    Without `is_required`, a GPU takes work until it fails a test.
    """

    def __init__(self, passed: Iterable[str] = (), *, is_required: bool = True) -> None:
        self.passed = set(passed)
        self.is_required = is_required
        self._suspected: dict[str, tuple[Instant, bool]] = {}
        """When a failed run last caused each GPU's test, and whether that run had a driver error."""
        self._faulted: set[str] = set()
        self._failures: dict[str, _Failure] = {}
        self._check_at: dict[str, Instant] = {}

    def obstacle(self, uuid: str) -> str:
        """Return why the GPU may not take work, or ""."""
        if self.has_failed(uuid):
            return f"{SELF_TEST_FAILED}: {self._failures[uuid].problem}"
        return WAITING if self.is_required and uuid not in self.passed else ""

    def has_failed(self, uuid: str) -> bool:
        return uuid in self._failures

    def has_fault(self, uuid: str) -> bool:
        return self.has_failed(uuid) and self._failures[uuid].is_fault

    def recall(self, known: Iterable[Accelerator]) -> None:
        """Keep the failures that the previous daemon has reported. Their tests are due at once."""
        for device in known:
            if device.unhealthy.startswith(SELF_TEST_FAILED):
                problem = device.unhealthy.removeprefix(f"{SELF_TEST_FAILED}: ")
                self._failures[device.uuid] = _Failure(problem, Instant(0.0), is_fault=bool(device.fault))

    def suspect(self, uuid: str, now: Instant, *, has_driver_error: bool) -> bool:
        """Note that a run has failed on a GPU, and return whether to test it."""
        if uuid in self._suspected:
            at, had_driver_error = self._suspected[uuid]
            has_new_evidence = has_driver_error and not had_driver_error
            if now < at + PASS_SECONDS and not has_new_evidence:
                return False
        self._suspected[uuid] = now, has_driver_error
        return True

    def saw_fault(self, uuid: str) -> None:
        self.passed.discard(uuid)
        self._faulted.add(uuid)
        self._suspected.pop(uuid, None)
        if self.is_required:
            self._failures.pop(uuid, None)  # it waits for a new test in any case

    def found_in_use(self, uuids: Iterable[str]) -> None:
        """Trust the GPUs of the replicas that a starting daemon has adopted: the setting is newer than the boot."""
        self.passed |= set(uuids) - self._faulted

    def due(self, devices: Iterable[Accelerator], busy: Collection[str], now: Instant) -> list[Accelerator]:
        return [
            device
            for device in devices
            if device.unhealthy
            and device.unhealthy == self.obstacle(device.uuid)
            and not (device.foreign or device.uuid in busy)
            and (device.uuid not in self._failures or now >= self._failures[device.uuid].retry_at)
        ]

    def claim_check(self, device: Accelerator, now: Instant, *, is_unused: bool) -> bool:
        """Return whether the driver check of a GPU that a job holds is due, and if so schedule the next one."""
        uuid = device.uuid
        is_otherwise_healthy = not device.fault and device.unhealthy == self.obstacle(uuid)
        if device.source == "declared" or not is_otherwise_healthy:
            return False
        if not is_unused and not self.has_failed(uuid):
            self._check_at.pop(uuid, None)
            return False
        if now < self._check_at.setdefault(uuid, Instant(now + FIRST_CHECK_SECONDS)):
            return False
        self._check_at[uuid] = Instant(now + CHECK_SECONDS)
        return True

    def checked(self, uuid: str, problem: str, now: Instant) -> None:
        """Record the result of a driver check, which never overrules a whole test."""
        if self.has_fault(uuid):
            return
        if not problem:
            self._failures.pop(uuid, None)
            return
        self._failures[uuid] = _Failure(problem, now, is_fault=False)

    def began(self, uuid: str) -> None:
        self._faulted.discard(uuid)

    def ended(self, uuid: str, problem: str, now: Instant) -> None:
        if uuid in self._faulted:
            return  # a fault during the test voids its result
        if problem:
            self._failures[uuid] = _Failure(problem, Instant(now + RETRY_SECONDS), is_fault=True)
            self.passed.discard(uuid)
            self._suspected.pop(uuid, None)
        else:
            self.passed.add(uuid)
            self._failures.pop(uuid, None)

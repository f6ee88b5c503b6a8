"""Decide which GPUs must pass a self-test before they take work. Pure.

A GPU is tested after a run has failed on it. With `devices.self_test`, it also needs the test once after each boot of
its host, and again after each hardware fault. It is tested when it is otherwise healthy and nobody uses it. A failed
test is repeated with a growing delay.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable

from gpulayer.model.nodes.node import SELF_TEST_FAILED, Accelerator
from gpulayer.model.units import Instant

WAITING = "waiting for its self-test"
# A sweep that fails by its own fault does not cause a test for each task.
PASS_SECONDS = 60.0
RETRY_SECONDS = 30.0
RETRY_SECONDS_MAX = 3600.0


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
        self._failures: dict[str, tuple[str, float, Instant]] = {}
        """For each GPU whose last test failed: the cause, the delay before the next test, and its time."""

    def obstacle(self, uuid: str) -> str:
        """Return why the GPU may not take work, or ""."""
        if self.has_failed(uuid):
            return f"{SELF_TEST_FAILED}: {self._failures[uuid][0]}"
        return WAITING if self.is_required and uuid not in self.passed else ""

    def has_failed(self, uuid: str) -> bool:
        return uuid in self._failures

    def recall(self, known: Iterable[Accelerator]) -> None:
        """Keep the failures that the previous daemon has reported. Their tests are due at once."""
        for device in known:
            if device.unhealthy.startswith(SELF_TEST_FAILED):
                problem = device.unhealthy.removeprefix(f"{SELF_TEST_FAILED}: ")
                self._failures[device.uuid] = problem, RETRY_SECONDS / 2, Instant(0.0)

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
            and (device.uuid not in self._failures or now >= self._failures[device.uuid][2])
        ]

    def began(self, uuid: str) -> None:
        self._faulted.discard(uuid)

    def ended(self, uuid: str, problem: str, now: Instant) -> None:
        if uuid in self._faulted:
            return  # a fault during the test voids its result
        if problem:
            delay = min(2 * self._failures[uuid][1], RETRY_SECONDS_MAX) if uuid in self._failures else RETRY_SECONDS
            self._failures[uuid] = problem, delay, Instant(now + delay)
            self.passed.discard(uuid)
            self._suspected.pop(uuid, None)
        else:
            self.passed.add(uuid)
            self._failures.pop(uuid, None)

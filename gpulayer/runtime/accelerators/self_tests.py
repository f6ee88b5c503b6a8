"""Run the self-tests that core/agent/self_tests.py asks for, and remember the results until the next boot.

The test is probes/gpu.py in a child of the daemon. It cannot be a job, because the GPU takes no work until it passes.
"""

import json
import os
import subprocess
import sys
from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

import structlog
import trio

import gpulayer
from gpulayer.core.agent.self_tests import SelfTests
from gpulayer.core.diagnosis import comparison
from gpulayer.core.diagnosis.facts import read_facts
from gpulayer.core.diagnosis.gpu import GpuFacts, failure_of, proves_fault
from gpulayer.core.replica.gpu_ids import cuda_uuid
from gpulayer.files.atomic import atomic_write
from gpulayer.model.jobs.replicas.replica import DeviceShare
from gpulayer.model.nodes.finding import Finding
from gpulayer.model.nodes.inventory import DeviceReading
from gpulayer.model.nodes.node import Accelerator
from gpulayer.runtime.accelerators.devices import POLL_SECONDS, Devices
from gpulayer.runtime.drive import now
from gpulayer.runtime.ticks import next_tick
from gpulayer.shim import linux

log = structlog.get_logger()

FILE_NAME = "self-tests.json"
PROBE = Path(gpulayer.__file__).parent / "probes" / "gpu.py"
TEST_SECONDS_MAX = 60.0
KILL_SECONDS_MAX = 2.0
OUTPUT_BYTES_MAX = 64 * 1024
TEXT_CHARS_MAX = 300
SIBLINGS_TESTED_MAX = 2
REPEAT_PAUSE_SECONDS = 1.0
_UNKILLABLE = "it cannot be killed"


def stored_self_tests(data_dir: Path) -> SelfTests:
    """A missing or damaged file means that no GPU has passed."""
    with suppress(OSError, ValueError, LookupError, TypeError, RecursionError):
        stored = json.loads((data_dir / FILE_NAME).read_bytes())
        if stored["boot_id"] == linux.boot_id():
            return SelfTests(map(str, stored["passed"]))
    return SelfTests()


class SelfTestRunner:
    """`env` has the node's variables for replicas."""

    def __init__(self, tests: SelfTests, devices: Devices, data_dir: Path, env: Mapping[str, str]) -> None:
        self._tests = tests
        self._devices = devices
        self._path = data_dir / FILE_NAME
        self._env = {key: os.environ[key] for key in ("PATH", "LD_LIBRARY_PATH") if key in os.environ} | dict(env)
        self._stored, self._is_first_use = set(tests.passed), not os.path.exists(self._path)
        self._turns: dict[str, trio.Lock] = defaultdict(trio.Lock)
        self._proven: set[str] = set()
        """The GPUs on which a whole test has worked. `SelfTests.passed` also has those whose test was skipped."""
        self._stuck: set[str] = set()
        """The GPUs whose last probe could not be killed. Further driver checks would pile up."""
        self._logged_problems: dict[str, str] = {}

    async def run(self) -> None:
        """Call this once the running replicas are adopted."""
        if self._is_first_use:
            self._tests.found_in_use(self._devices.in_use())
        async with trio.open_nursery() as nursery:
            while True:
                for device in self._tests.due(self._devices.inventory.accelerators, self._devices.in_use(), now()):
                    await nursery.start(self._test_if_free, device)
                for device in self._claim_checks():
                    nursery.start_soon(self._check_driver, device)
                if self._tests.is_required:
                    await self._store()
                await next_tick(POLL_SECONDS)

    async def test_suspects(self, shares: Sequence[DeviceShare], has_driver_error: bool) -> Accelerator | None:
        """Test the GPUs of a failed run, whose attempt still holds them. Return one that is broken, if any."""
        await self._devices.poll_now()
        async with trio.open_nursery() as nursery:
            for share in shares:
                nursery.start_soon(self._test_suspect, share, has_driver_error)
        broken = (share.uuid for share in shares if self._tests.has_failed(share.uuid))
        return next(map(self._devices.inventory.device, broken), None)

    async def _test_suspect(self, share: DeviceShare, has_driver_error: bool) -> None:
        async with self._turns[share.uuid]:  # runs that share a GPU also share the result
            device = self._devices.inventory.device(share.uuid)
            if device is None or device.source == "declared" or device.unhealthy or self._devices.is_occupied(share):
                return
            if self._tests.suspect(share.uuid, now(), has_driver_error=has_driver_error):
                await self._test(device, [], needs_proof=True)

    async def _test_if_free(self, device: Accelerator, task_status: trio.TaskStatus[None]) -> None:
        with self._devices.borrowed(device) as locks:
            task_status.started()
            if locks is not None:
                await self._test(device, locks, needs_proof=not self._tests.is_required)
        await self._devices.poll_now()

    def _claim_checks(self) -> list[Accelerator]:
        held = map(self._devices.inventory.device, self._devices.in_use() - self._stuck)
        unused = self._devices.unused()
        return [gpu for gpu in held if gpu and self._tests.claim_check(gpu, now(), is_unused=gpu.uuid in unused)]

    async def _check_driver(self, device: Accelerator) -> None:
        facts, failure = await self._examine(device, [], only_init=True)
        problem = ""
        # Only an error makes a program fall back to the CPU. A busy host may merely be slow.
        if failure is not None and facts.code and await self._is_fault(device, facts, [], only_init=True):
            problem = _problem_of(failure)
        self._tests.checked(device.uuid, problem, now())

    async def _test(self, device: Accelerator, locks: list[int], *, needs_proof: bool) -> None:
        self._tests.began(device.uuid)
        facts, failure = await self._examine(device, locks)
        problem = ""
        if failure is not None and failure.status == "error":
            counts = not needs_proof or await self._is_fault(device, facts, locks)
            problem = _problem_of(failure) if counts else ""
        self._tests.ended(device.uuid, problem, now())
        if failure is None:
            log.info("device.self_test_passed", device=device.uuid)
        elif not problem:
            log.warning("device.self_test_skipped", device=device.uuid, reason=failure.text)
        elif problem != self._logged_problems.get(device.uuid):
            log.warning("device.self_test_failed", device=device.uuid, reason=failure.text)
        self._logged_problems[device.uuid] = problem

    async def _is_fault(
        self, device: Accelerator, facts: GpuFacts, locks: list[int], *, only_init: bool = False
    ) -> bool:
        """Return whether a failure is the GPU's, by proof or by comparison (core/diagnosis/comparison.py)."""
        if proves_fault(facts):
            return True
        gpu = self._devices.inventory.reading(device.uuid)
        if gpu is None or not comparison.is_unexcused_error(facts, gpu):
            return False
        if self._tests.has_failed(device.uuid):
            return True  # this test was the repetition
        await trio.sleep(REPEAT_PAUSE_SECONDS)
        repeated, _ = await self._examine(device, locks, only_init=only_init)
        return comparison.is_same_error(facts, repeated) and await self._works_elsewhere(gpu, facts, only_init)

    async def _works_elsewhere(self, gpu: DeviceReading, facts: GpuFacts, only_init: bool) -> bool:
        """Return whether this GPU or a sibling has passed. If none has yet, test siblings."""
        if gpu.uuid in self._proven:
            return True
        inventory = self._devices.inventory
        others = inventory.readings(uuid for uuid in inventory.uuids if uuid != gpu.uuid)
        siblings = [other for other in others if comparison.is_comparable(gpu, other)]
        if any(other.uuid in self._proven or comparison.has_passed_by_use(facts, other) for other in siblings):
            return True
        quiet = (inventory.device(other.uuid) for other in siblings if comparison.may_test_sibling(other))
        usable = [device for device in quiet if device and not device.unhealthy and not device.foreign]
        for device in usable[:SIBLINGS_TESTED_MAX]:
            _, failure = await self._examine(device, [], only_init=only_init)
            if failure is None:
                return True
        return False

    async def _examine(
        self, device: Accelerator, locks: list[int], *, only_init: bool = False
    ) -> tuple[GpuFacts, Finding | None]:
        """Run the probe once, and return its facts and its failure."""
        try:
            output, ending = await self._probe(device, locks, only_init)
        except OSError as error:
            output, ending = b"", str(error)
        if ending == _UNKILLABLE:
            self._stuck.add(device.uuid)
        else:
            self._stuck.discard(device.uuid)
        await self._devices.poll_now()  # so that the test's process is no longer listed
        facts = read_facts(GpuFacts, output.splitlines())
        failure = failure_of(facts, kind=device.kind, uuid=device.uuid, ending=ending)
        if failure is None and not only_init:
            self._proven.add(device.uuid)
        return facts, failure

    async def _probe(self, device: Accelerator, locks: list[int], only_init: bool) -> tuple[bytes, str]:
        """Return the probe's output and how it ended. It inherits the locks, in case it outlives the daemon."""
        if device.kind == "rocm":
            visible = {"ROCR_VISIBLE_DEVICES": self._devices.inventory.rocm_id(device.uuid)}
        else:
            visible = {"CUDA_VISIBLE_DEVICES": cuda_uuid(device.uuid)}
        argv = [sys.executable, "-I", "-S", str(PROBE), device.kind, str(TEST_SECONDS_MAX)]
        env = self._env | visible
        if only_init:
            argv.append("init")
            # MPS serves one user at a time, so a check must not join its queue ahead of the job.
            env["CUDA_MPS_PIPE_DIRECTORY"] = "/nonexistent"
        process = await trio.lowlevel.open_process(
            argv,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            env=env,
            cwd="/",
            pass_fds=locks,
            start_new_session=True,
        )
        assert process.stdout is not None
        self._devices.probe_pids.add(process.pid)
        output = b""
        try:
            with trio.move_on_after(TEST_SECONDS_MAX + KILL_SECONDS_MAX):
                async for data in process.stdout:
                    output = (output + data)[-OUTPUT_BYTES_MAX:]
                await process.wait()
        finally:
            process.kill()
            with trio.move_on_after(KILL_SECONDS_MAX, shield=True):
                await process.stdout.aclose()
                await process.wait()
            self._devices.probe_pids.discard(process.pid)
        code = process.returncode
        if code is None:
            return output, _UNKILLABLE
        if code < 0:
            return output, f"signal {-code}"
        return output, f"exit code {code}"

    async def _store(self) -> None:
        if (passed := set(self._tests.passed)) != self._stored:
            content = json.dumps({"boot_id": linux.boot_id(), "passed": sorted(passed)}).encode()
            try:
                await trio.to_thread.run_sync(atomic_write, self._path, content, abandon_on_cancel=True)
            except OSError as error:
                log.warning("self_tests.not_stored", path=str(self._path), reason=error.strerror or str(error))
            self._stored = passed


def _problem_of(failure: Finding) -> str:
    return "".join(filter(str.isprintable, f"{failure.text}; {failure.hint}"))[:TEXT_CHARS_MAX]

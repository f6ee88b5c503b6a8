"""A supervisor with real shims."""

import json
import os
import random
import signal
import string
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import trio
import trio.testing

from gpulayer.core.agent.gpu_health import Inventory
from gpulayer.core.replica.messages import (
    AttemptEffect,
    AttemptEvent,
    FoundAttempt,
    ListenerFound,
    ListenerMissing,
    Order,
    ReplicaEffect,
    ReplicaEvent,
    RunExited,
    RunStarted,
    ShimDied,
    StartFailed,
    StartRun,
    StopRun,
)
from gpulayer.model.ids import JobId, NodeId, ReplicaId
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.replicas.replica import Assignment, DeviceShare
from gpulayer.model.nodes.node import Accelerator
from gpulayer.runtime.accelerators.device_locks import DeviceLocks, shared_directory
from gpulayer.runtime.accelerators.devices import Devices
from gpulayer.runtime.process import orphans
from gpulayer.runtime.process.shim_link import living_shim
from gpulayer.runtime.process.supervisor import Supervisor
from gpulayer.runtime.watch import Watch
from gpulayer.shim import tree

# A supervisor kills its node's shims in other data directories, so each test process needs its own id.
NODE = NodeId(f"n-{os.getpid():016x}")
BOOT = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
SECONDS_MAX = 60.0
"""The timeout of every wait; generous, for a busy machine."""


def gpu(uuid: str) -> Accelerator:
    return Accelerator(uuid=uuid, kind="cuda", vendor="nvidia", model="H100", memory_mib=81920)


class Daemon:
    """A supervisor and its events, standing for one daemon run. Its shims outlive it."""

    def __init__(self, data_dir: Path, **options: Any) -> None:
        self.told: Watch[tuple[AttemptEvent, ...]] = Watch(())
        self.devices = Devices(
            inventory=Inventory(declared=[gpu("GPU-1"), gpu("GPU-2")]),
            locks=DeviceLocks(shared_directory(), data_dir),
            assigned=dict,
            changed=lambda: None,
        )
        self.supervisor = Supervisor(
            data_dir=data_dir,
            node_id=NODE,
            node_name="n1",
            advertise="127.0.0.1",
            emit=lambda event: self.told.set((*self.told.value, event)),
            base_env=options.pop("base_env", os.environ),
            devices=self.devices,
            ports=options.pop("ports", (27000, 29999)),
            **options,
        )
        self.found: tuple[FoundAttempt, ...] = ()
        self._scope = trio.CancelScope()

    async def start(self, nursery: trio.Nursery, *, skip_finished: bool = False) -> None:
        async def run(task_status: trio.TaskStatus[None]) -> None:
            with self._scope:
                async with trio.open_nursery() as beside:
                    await beside.start(self.devices.run)
                    await self.supervisor.run(task_status)
                    beside.cancel_scope.cancel()

        await nursery.start(run)
        self.found = await self.supervisor.find_attempts(skip_finished=skip_finished)
        self.supervisor.start_events()

    def end(self) -> None:
        self._scope.cancel()

    def do(self, order: Order, effect: ReplicaEffect) -> None:
        self.supervisor.perform(AttemptEffect(attempt=order.assignment.id, order=order, effect=effect))

    def start_run(self, order: Order, run: int = 1, *, restarts: int = 0, failures: int = 0) -> None:
        self.do(order, StartRun(run=run, cause="test", restarts=restarts, failures=failures, restart_serial=0))

    def stop_run(self, order: Order, run: int = 1, *, grace_seconds: float = 5.0) -> None:
        self.do(order, StopRun(run=run, signal="TERM", grace_seconds=grace_seconds, why="test"))

    async def event[E](self, order: Order, kind: type[E], run: int = 1) -> E:
        """Wait for the run's first event of this kind."""

        def those(told: tuple[AttemptEvent, ...]) -> list[E]:
            mine = [each.event for each in told if each.attempt == order.assignment.id]
            return [each for each in mine if isinstance(each, kind) and run_of(each) == run]

        try:
            with trio.fail_after(SECONDS_MAX):
                return those(await self.told.wait_for(lambda told: bool(those(told))))[0]
        except trio.TooSlowError:
            pytest.fail(f"no {kind.__name__} of run {run}; told: {self.told.value}")

    def reasons(self, order: Order) -> dict[str, str]:
        """Return the reasons for a missing listener, by code."""
        mine = [each.event for each in self.told.value if each.attempt == order.assignment.id]
        return {each.reason.code: each.reason.text for each in mine if isinstance(each, ListenerMissing)}

    def answers(self, order: Order, run: int) -> list[str]:
        """Return the outcomes of a start."""
        mine = [each.event for each in self.told.value if each.attempt == order.assignment.id]
        return [
            type(each).__name__
            for each in mine
            if isinstance(each, RunStarted | StartFailed | ShimDied) and each.run == run
        ]

    def kinds(self, order: Order) -> list[str]:
        """Return the attempt's event types, except those about its port."""
        mine = [each.event for each in self.told.value if each.attempt == order.assignment.id]
        return [type(each).__name__ for each in mine if not isinstance(each, ListenerFound | ListenerMissing)]


def run_of(event: ReplicaEvent) -> int:
    return event.exit.run if isinstance(event, RunExited) else getattr(event, "run", 0)


def an_order(*argv: str, kind: Any = "batch", port: bool = False, devices: tuple[str, ...] = (), **spec: Any) -> Order:
    job = JobId("j-" + "".join(random.choices(string.ascii_lowercase, k=10)))
    assignment = Assignment(
        replica=ReplicaId(job, 0),
        attempt=1,
        node=NODE,
        revision=1,
        devices=tuple(DeviceShare(uuid=uuid, milli=1000) for uuid in devices),
    )
    return Order(
        assignment=assignment,
        spec=JobSpec(
            kind=kind, name="test", argv=argv, port=port, restart="always" if kind == "service" else "never", **spec
        ),
        job_name="test",
    )


async def until(holds: Callable[[], bool]) -> None:
    with trio.fail_after(SECONDS_MAX):
        while not holds():  # noqa: ASYNC110 - processes and files have no event
            await trio.sleep(0.01)


@pytest.fixture
def data_dir(tmp_path: Path) -> Iterator[Path]:
    yield tmp_path
    _clean_up(tmp_path)


def _clean_up(data_dir: Path) -> None:
    """Kill the test's leftover shims, and all processes with its attempts' run ids."""
    names, cgroups = set(), set()
    for sandbox in (data_dir / "sandboxes").glob("j-*"):
        names.add(sandbox.name)
        try:
            cgroups.add(json.loads((sandbox / "attempt.json").read_text()).get("cgroup"))
            shim = living_shim(json.loads((sandbox / "shim.json").read_text()), BOOT)
        except OSError, ValueError:
            continue
        if shim is not None and (stat := tree.process_stat(shim.pid)) is not None and stat.comm.startswith("gpulayer"):
            tree.signal_process(stat, signal.SIGKILL)
    for run_id, members in orphans.run_ids().items():
        if run_id.rpartition(".")[0] in names:
            for stat in members:
                tree.signal_process(stat, signal.SIGKILL)
    for cgroup in cgroups - {None}:
        tree.kill_all(lambda: (), cgroup=cgroup)
        tree.remove_cgroup(cgroup)
        tree.remove_cgroup(str(Path(cgroup).parent))


@pytest.fixture
async def daemon(data_dir: Path, nursery: trio.Nursery) -> Daemon:
    made = Daemon(data_dir)
    await made.start(nursery)
    return made

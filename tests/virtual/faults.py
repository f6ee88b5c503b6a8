"""The faults. Each begins before its `yield`, and has passed after it."""

from collections.abc import Callable
from contextlib import asynccontextmanager
from typing import NamedTuple

from tests.virtual import edges

HOUR = 3600


@asynccontextmanager
async def reboot(host):
    await host.shut_down()
    yield
    await host.boot()


@asynccontextmanager
async def lab_reboot(host):
    """All hosts are switched off. This one is the last, so no leader learns of it, and it is switched on late."""
    others = [each for each in edges.HOSTS.values() if each is not host]
    for each in (*others, host):
        await each.shut_down()
    edges.CLOCK.jump(HOUR / 2)
    for each in others:
        await each.boot()
    yield
    await host.boot()


@asynccontextmanager
async def power_cut(host):
    await host.cut_power()
    yield
    await host.boot()


@asynccontextmanager
async def cut(host):
    host.set_cable(is_plugged=False)
    yield
    host.set_cable(is_plugged=True)


@asynccontextmanager
async def boot_alone(host):
    async with cut(host):
        await host.cut_power()
        await host.boot()
        yield


@asynccontextmanager
async def daemon_restart(host):
    await host.stop_daemon()
    yield
    await host.start_daemon()


@asynccontextmanager
async def wrong_clock(host):
    host.clock_error = -5 * HOUR
    yield
    host.clock_error = 0


class Fault(NamedTuple):
    begin: Callable
    seconds: tuple[int, ...]
    """How long it lasts: less and more than each waiting time."""
    service_waits: float
    """For how long a service with files stays on its host."""
    ends_processes: bool = False
    keeps_leader: bool = False
    """Also in a cluster of two."""
    hits_all: bool = False
    host_answers: bool = False


FAULTS = {
    "reboot": Fault(reboot, (30, 90, 90, 540, 660), 600, ends_processes=True, keeps_leader=True),
    "lab-reboot": Fault(lab_reboot, (30, 90), 600, ends_processes=True, hits_all=True),
    "power-cut": Fault(power_cut, (30, 30, 330), 0, ends_processes=True),
    "cut": Fault(cut, (1, 30, 45, 270, 330, 330), 2),
    "boot-alone": Fault(boot_alone, (30, 90, 90), 0, ends_processes=True),
    "daemon-restart": Fault(daemon_restart, (1, 40, 90, 360, 360), 60, host_answers=True),
    "wrong-clock": Fault(wrong_clock, (10, 45, 45, 660), float("inf"), keeps_leader=True),
}

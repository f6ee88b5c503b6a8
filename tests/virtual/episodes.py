"""Draw one event: a fault that strikes (outages.py), or a chore that a person does (chores.py and others)."""

from typing import NamedTuple

from tests.virtual import chores
from tests.virtual.faults import FAULTS
from tests.virtual.outages import Outage
from tests.virtual.restores import Restore
from tests.virtual.saves import Cancel, LostDirectory, Resume, SaveAndLoad

CHORES = {
    "drain": chores.Drain,
    "kernel-updates": chores.KernelUpdates,
    "window": chores.Window,
    "update": chores.Update,
    "move": chores.Move,
    "leave": chores.Leave,
    "full-disk": chores.FullDisk,
    "large-input": chores.LargeInput,
    "save-and-load": SaveAndLoad,
    "cancel": Cancel,
    "restore": Restore,
    "resume": Resume,
    "lost-directory": LostDirectory,
}
ROLES = ["notebook", "notebook", "notebook", "stateful", "stateful", "leader", "follower"]


class Plan(NamedTuple):
    fault: str
    """A key of FAULTS or of CHORES."""
    seconds: int = 0
    victim: str = "notebook"
    """The host of the `notebook`, the `stateful` one, the `leader` or a `follower`."""
    drained: str = ""
    """Like `victim`. The drain comes first, and its deadline is hours away."""
    trainings: str = "plain"
    finishing: str = ""
    """The trainings that succeed early in the fault: that of the `victim`, the `others` or `all`."""
    writes: bool = False
    """The user writes to whichever notebook answers at the end of the fault."""


def draw(rng):
    victim = rng.choice(ROLES)
    if rng.random() < 0.45:
        return Plan(fault=rng.choice(list(CHORES)), victim=victim)
    fault = rng.choice([*FAULTS, "reboot", "cut", "cut", "daemon-restart"])
    trainings = rng.choice(["plain", "retries", "retries", "timeout", "workdir", "workdir", "run", "run"])
    return Plan(
        fault=fault,
        seconds=rng.choice(FAULTS[fault].seconds),
        victim=victim,
        drained=rng.choice([*[""] * 6, "leader", "leader", "follower"]),
        trainings=trainings,
        # A shim counts its timeout in real time, so these must end by themselves.
        finishing="all" if trainings == "timeout" else rng.choice(["", "victim", "others", "others", "all", "all"]),
        writes=rng.random() < 0.6,
    )


def episode_of(lab, plan):
    return Outage(lab, plan) if plan.fault in FAULTS else CHORES[plan.fault](lab, plan)

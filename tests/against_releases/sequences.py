"""Draw what one person does on one host in a few days: commands, and events such as a reboot or a full disk.

A step is a method of `User` with its arguments. It never depends on what an earlier step has returned, so every release
gets the same steps.
"""

import random
from dataclasses import dataclass, field

STEPS = 18
VENV_MIB = 9
SERVICES = ("web", "api")
TRAININGS = ("train", "tune", "long")
WEIGHTS = {
    "serve": 2,
    "update": 3,
    "roll_back": 1,
    "restart": 1,
    "stop": 1,
    "cancel": 0.5,
    "train": 3,
    "begin": 1,
    "finish": 1,
    "evaluate": 1.5,
    "copy": 3,
    "follow": 2,
    "keep": 0.5,
    "prune": 1,
    "restart_daemon": 0.5,
    "reboot": 0.5,
    "cut_power": 0.5,
    "maintain": 1.5,
    "fill_disk": 2,
}
# Most faults need several actions on one subject, which even draws seldom bring together. Each sequence prefers one.
SUBJECTS = (
    ("serve", "update", "train", "fill_disk"),
    ("train", "keep", "follow", "prune", "fill_disk"),
    ("train", "evaluate", "copy", "follow"),
    ("serve", "stop", "maintain", "begin", "reboot"),
    ("train", "begin", "follow", "prune", "maintain"),
)
PREFERENCE = 6
# Every third seed is about services that fail or end. The other seeds draw none of these actions, and so a seed that a
# test has chosen keeps its steps.
MISHAP_WEIGHTS = {"cancel": 1.5, "bring_back": 3, "fail_update": 2, "expose": 0.7}
MISHAP_SUBJECTS = (
    ("serve", "cancel", "bring_back", "train", "fill_disk"),
    ("serve", "cancel", "bring_back", "fail_update", "prune"),
    ("serve", "fail_update", "expose", "update", "roll_back"),
)


@dataclass
class Drawer:
    """Each method returns the arguments of its action, or None if a person would not do that now."""

    rng: random.Random
    has_mishaps: bool
    services: dict = field(default_factory=dict)
    """By name, its setup."""
    stateful: set = field(default_factory=set)
    cancelled: dict = field(default_factory=dict)
    """By name, the setup of each stateful service that has ended."""
    changed: set = field(default_factory=set)
    """The services that have a revision to roll back to."""
    spare_mib: int = 0
    """About how much a node could delete."""
    results: dict = field(default_factory=dict)
    """By name, how the ended training was started."""
    is_training: bool = False
    has_queued: bool = False

    def pick(self, *choices):
        return self.rng.choice(choices)

    def service(self):
        return {"name": self.pick(*self.services)} if self.services else None

    def result(self):
        return {"name": self.pick(*self.results)} if self.results else None

    def serve(self):
        name = self.pick(*SERVICES)
        if name in self.services:
            return None
        is_stateful = self.rng.random() < (0.7 if self.has_mishaps else 0.2)
        # A stateful service has been written to start again in its own directory.
        setup = self.pick("", "venv", "venv", "venv", "download", *([] if is_stateful else ["shm", "tmp"]))
        self.services[name] = setup
        self.changed.discard(name)
        self.cancelled.pop(name, None)
        self.stateful = self.stateful | {name} if is_stateful else self.stateful - {name}
        has_lock = not is_stateful and self.rng.random() < 0.2
        writes = self.rng.random() < 0.9
        return {"name": name, "setup": setup, "writes": writes, "has_lock": has_lock, "is_stateful": is_stateful}

    def update(self):
        if (service := self.service()) is None:
            return None
        what = self.pick("code", "code", "variable", "nothing")
        if what != "nothing":
            self.changed.add(service["name"])
        self.spare_mib += VENV_MIB if self.services[service["name"]] == "venv" else 0
        return service | {"what": what}

    def fail_update(self):
        if (service := self.service()) is None:
            return None
        self.changed.discard(service["name"])  # a plain rollback would now mean the broken revision
        return service | {"what": self.pick("code", "variable", "setup", "port")}

    def expose(self):
        if service := self.service():
            self.changed.discard(service["name"])  # a plain rollback would now only close the port
        return service

    def roll_back(self):
        service = self.service()
        return service if service and service["name"] in self.changed else None

    restart = service

    def stop(self):
        service = self.service()
        return service and service | {"has_crashed": self.rng.random() < 0.5}

    def cancel(self):
        if (service := self.service()) is None:
            return None
        setup = self.services.pop(service["name"])
        if service["name"] in self.stateful:
            self.cancelled[service["name"]] = setup
            self.spare_mib += VENV_MIB if setup == "venv" and self.has_mishaps else 0
        return service

    def bring_back(self):
        if not self.cancelled:
            return None
        name = self.pick(*self.cancelled)
        self.services[name] = self.cancelled.pop(name)
        self.changed.discard(name)
        return {"name": name, "how": self.pick("empty", "load", "resume", "resume")}

    def train(self):
        name = self.pick(*TRAININGS[:2])
        how = self.results[name] = self.pick("submit", "submit", "submit", "run", "run", "workdir")
        mib = self.pick(1, 8, 8, 20)
        has_venv = self.rng.random() < 0.25
        self.spare_mib += mib + has_venv * VENV_MIB if how == "submit" else 0
        return {"name": name, "how": how, "mib": mib, "has_venv": has_venv, "fails": self.rng.random() < 0.1}

    def begin(self):
        if self.is_training:
            return None
        self.is_training = True
        self.results.pop("long", None)
        return {"how": self.pick("submit", "run"), "option": self.pick("", "retries", "checkpoint")}

    def finish(self):
        if not self.is_training:
            return None
        self.is_training = self.has_queued = False
        self.results["long"] = "submit"
        return {}

    def evaluate(self):
        in_project = [name for name, how in self.results.items() if how != "submit"]
        return {"name": self.pick(*in_project), "how": self.pick("run", "run", "editor")} if in_project else None

    def copy(self):
        result = self.result()
        onto = self.pick("nothing", "file", "link to a file", "directory", "link to a directory")
        is_whole = "file" not in onto and self.rng.random() < 0.7
        return result and result | {"onto": onto, "path": "out" if is_whole else "out/model.pt"}

    def follow(self):
        if (result := self.result()) is None:
            return None
        may_wait = self.is_training and not self.has_queued
        self.has_queued |= may_wait
        path = self.pick("out", "out", "out/model.pt")
        return result | {"path": path, "waits": self.pick("in the queue", "running") if may_wait else ""}

    keep = result

    def prune(self):
        if (result := self.result()) is None:
            return None
        name = result["name"] if self.rng.random() < 0.7 else ""
        self.results = {other: how for other, how in self.results.items() if name and other != name}
        return {"name": name, "frees": self.rng.random() < 0.5}

    def event(self):
        return {} if self.services or self.is_training or self.results else None

    restart_daemon = reboot = cut_power = event

    def maintain(self):
        return {"reboots": self.rng.random() < 0.7} if self.services or self.is_training else None

    def fill_disk(self):
        lacking_mib = self.pick(3, 6, 14)
        if lacking_mib > self.spare_mib:
            return None
        self.spare_mib -= max(lacking_mib, VENV_MIB)
        return {"lacking_mib": lacking_mib}


def draw(seed, length=STEPS):
    rng = random.Random(seed)
    has_mishaps = seed % 3 == 1
    drawer = Drawer(rng, has_mishaps)
    subject = rng.choice(MISHAP_SUBJECTS if has_mishaps else SUBJECTS)
    actions = WEIGHTS | MISHAP_WEIGHTS if has_mishaps else WEIGHTS
    weights = [weight * (PREFERENCE if action in subject else 1) for action, weight in actions.items()]
    steps = []
    while len(steps) < length:
        (action,) = rng.choices(list(actions), weights)
        if (arguments := getattr(drawer, action)()) is not None:
            steps.append([action, arguments])
    return [*steps, ["finish", {}]] if drawer.is_training else steps

"""Start many daemons of gpulayer or Serf on loopback, and measure their CPU time."""

import json
import os
import re
import signal
import subprocess
import sys
import time
from contextlib import suppress
from functools import cached_property
from pathlib import Path

import gpulayer
from tests.bench.fleet import GOSSIP_KEY
from tests.compat import release
from tests.integration.daemon import read

AT_ONCE = 6
GPUS = '[[accelerators]]\nkind = "cuda"\nmodel = "H100"\nmemory = "80GiB"\ncount = 8\n'
CONFIG = '[containers]\nengine = "off"\n'


def until(is_so, seconds, pause=0.5):
    """Return the seconds until `is_so()`, or None."""
    began = time.monotonic()
    while time.monotonic() - began < seconds:
        with suppress(gpulayer.GpulayerError, subprocess.SubprocessError):
            if is_so():
                return time.monotonic() - began
        time.sleep(pause)
    return None


def retried(call):
    """Return the result of a call that may find no leader while the nodes share too few cores."""
    results = []
    if until(lambda: results.append(call()) or True, 180) is None:
        raise SystemExit("the cluster did not answer for 180 s")
    return results[0]


def shown(seconds):
    return "NEVER" if seconds is None else f"{seconds:.1f} s"


def cpu_seconds(pid):
    """Read Linux's CPU clock of a process, which includes the threads that have ended."""
    return time.clock_gettime(~pid << 3 | 2)


class Nodes:
    first_port = 12000
    voter_nice = 0
    asked = None
    """The node through which a client writes."""

    def __init__(self, home):
        self.home, self.processes = home, []

    def start(self, number):
        self.processes.append(self._spawn(number))

    def restart(self, number):
        self.processes[number].kill()
        self.processes[number].wait()
        self.processes[number] = self._spawn(number)

    def _spawn(self, number):
        with open(self.home / f"{number}.log", "ab") as log:
            # In the repository, a release would import the present source.
            return subprocess.Popen(self.command(number), cwd=self.home, stdout=log, stderr=log, start_new_session=True)

    def prioritize_voters(self):
        """Give `asked` and the nodes with the log the priority `voter_nice`. With autogroups, the session's decides."""
        for number, process in enumerate(self.processes if self.voter_nice else ()):
            if number == self.asked or b'"voter.recovered"' in read(str(self.home / f"{number}.log")):
                os.setpriority(os.PRIO_PGRP, process.pid, self.voter_nice)
                Path(f"/proc/{process.pid}/autogroup").write_text(str(self.voter_nice))

    def count(self, pattern):
        return sum(len(re.findall(pattern, path.read_bytes())) for path in self.home.glob("*.log"))

    def accusations(self):
        return self.count(self.suspicion), self.count(self.death)

    def cores(self, seconds):
        """Return the cores that each node uses over the next seconds."""
        before = [cpu_seconds(each.pid) for each in self.processes]
        time.sleep(seconds)
        return [(cpu_seconds(each.pid) - was) / seconds for each, was in zip(self.processes, before, strict=True)]

    def end(self):
        for each in self.processes:
            each.kill()
        for each in self.processes:
            each.wait()


class Gpulayer(Nodes):
    ready, suspicion, death = rb'"daemon.ready"', rb'"member.suspect"', rb'"member.dead"'

    program = (sys.executable, "-m", "gpulayer")
    without_gpus = 0
    """How many of the first nodes have no GPUs."""

    def client(self, number):
        return gpulayer.connect(data_dir=str(self.home / str(number)))

    def command(self, number):
        config = self.home / f"{number}.toml"
        config.write_text(CONFIG if number < self.without_gpus else GPUS + CONFIG)
        words = [*self.program, "up", "--data-dir", self.home / str(number), "--config", config]
        words += ["--name", f"n{number}", "--api-port", "0", "--peer-port", str(self.first_port + number)]
        if number and not (self.home / "token").exists():
            token = self.client(0).create_join_token(uses=1000, advertise="127.0.0.1")["token"]
            (self.home / "token").write_text(token)
        joining = ["--join", f"127.0.0.1:{self.first_port}", "--token-file", self.home / "token"] if number else []
        return [*words, "--log-format", "json", *joining]

    def alive_at(self, number):
        return sum(node["state"] == "alive" for node in self.client(number).nodes())

    def leader(self):
        return int(self.client(len(self.processes) - 1).cluster()["leader"][1:])

    def end(self):
        super().end()
        # The shims outlive their daemons, and stop their replicas at SIGTERM.
        for path in self.home.glob("*/sandboxes/*/shim.json"):
            with suppress(OSError, ValueError):
                pid = json.loads(path.read_text())["pid"]
                if b"shim" in read(f"/proc/{pid}/cmdline"):
                    os.kill(pid, signal.SIGTERM)
        time.sleep(3)


class Release(Gpulayer):
    @cached_property
    def program(self):
        return release.extract(release.LATEST).command


class Serf(Nodes):
    ready, suspicion, death = rb"Serf agent running", rb"memberlist: Suspect", rb"EventMemberFailed"

    def command(self, number):
        words = ["serf", "agent", f"-node=n{number}", f"-bind=127.0.0.1:{self.first_port + number}", self._rpc(number)]
        return [*words, f"-encrypt={GOSSIP_KEY}", *([f"-retry-join=127.0.0.1:{self.first_port}"] if number else [])]

    def _rpc(self, number):
        return f"-rpc-addr=127.0.0.1:{self.first_port + 1000 + number}"

    def alive_at(self, number):
        listed = subprocess.check_output(["serf", "members", "-status=alive", self._rpc(number)], timeout=30)
        return len(listed.splitlines())


def all_alive(nodes, everyone=False):
    count = len(nodes.processes)
    return all(nodes.alive_at(number) == count for number in range(0, count, 1 if everyone else max(1, count // 3)))


def join(nodes, count):
    began = time.monotonic()
    for wave in ([0], *(range(first, min(first + AT_ONCE, count)) for first in range(1, count, AT_ONCE))):
        for number in wave:
            nodes.start(number)
        logs = [str(nodes.home / f"{number}.log") for number in wave]
        if until(lambda logs=logs: all(nodes.ready in read(path) for path in logs), 90, 0.2) is None:
            raise SystemExit(f"no node joined after number {wave[0]}; suspicions, deaths: {nodes.accusations()}")
        nodes.prioritize_voters()
    agreed = until(lambda: all_alive(nodes), 120)
    print(f"  joined in {time.monotonic() - began:.0f} s, of which agreeing took {shown(agreed)}")

"""Run many real daemons on loopback with default settings, beside Serf: joining, idling, an overload and failover.

    python -m tests.bench.bench_scale --nodes 100 [--systems gpulayer,serf]

Nodes join six at a time. After an idle period, gpulayer places `--replicas` services' replicas. Busy processes then
starve the nodes for a minute, and the recovery is timed. At last the leader is killed.
"""

import argparse
import json
import os
import re
import resource
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack, suppress
from pathlib import Path

import gpulayer
from tests.bench.fleet import GOSSIP_KEY
from tests.integration.daemon import read

AT_ONCE = 6
FIRST_PORT = 12000
CONFIG = '[[accelerators]]\nkind = "cuda"\nmodel = "H100"\nmemory = "80GiB"\ncount = 8\n[containers]\nengine = "off"\n'
WINDOW_SECONDS = 5.0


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
    return (
        sum(int(read(path).split()[0] or 0) for path in map(str, Path(f"/proc/{pid}/task").glob("*/schedstat"))) / 1e9
    )


class Nodes:
    def __init__(self, home):
        self.home, self.processes = home, []

    def start(self, number):
        with open(self.home / f"{number}.log", "ab") as log:
            self.processes.append(
                subprocess.Popen(self.command(number), stdout=log, stderr=log, start_new_session=True)
            )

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

    def client(self, number):
        return gpulayer.connect(data_dir=str(self.home / str(number)))

    def command(self, number):
        (config := self.home / "config.toml").write_text(CONFIG)
        words = [sys.executable, "-m", "gpulayer", "up", "--data-dir", self.home / str(number), "--config", config]
        words += ["--name", f"n{number}", "--api-port", "0", "--peer-port", str(FIRST_PORT + number)]
        if number == 1:
            token = self.client(0).create_join_token(uses=1000, advertise="127.0.0.1")["token"]
            (self.home / "token").write_text(token)
        joining = ["--join", f"127.0.0.1:{FIRST_PORT}", "--token-file", self.home / "token"] if number else []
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


class Serf(Nodes):
    ready, suspicion, death = rb"Serf agent running", rb"memberlist: Suspect", rb"EventMemberFailed"

    def command(self, number):
        words = ["serf", "agent", f"-node=n{number}", f"-bind=127.0.0.1:{FIRST_PORT + number}", self._rpc(number)]
        return [*words, f"-encrypt={GOSSIP_KEY}", *([f"-retry-join=127.0.0.1:{FIRST_PORT}"] if number else [])]

    def _rpc(self, number):
        return f"-rpc-addr=127.0.0.1:{FIRST_PORT + 1000 + number}"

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
    agreed = until(lambda: all_alive(nodes), 120)
    print(f"  joined in {time.monotonic() - began:.0f} s, of which agreeing took {shown(agreed)}")


def idle(nodes, what, seconds):
    cores = nodes.cores(seconds)
    print(f"  {what}: {sum(cores):.2f} cores in all, the busiest node {max(cores):.1%}")
    print(f"  suspicions and deaths that were logged so far: {nodes.accusations()}")
    return sum(cores)


def place(nodes, count):
    """Return a function that lists where the replicas run."""
    client, began = nodes.client(leader := retried(nodes.leader)), time.monotonic()
    before, elections = cpu_seconds(pid := nodes.processes[leader].pid), nodes.count(rb'"leader.begun"')
    request = gpulayer.service(["sleep", "3600"], gpus=1, replicas=count // 8, port=False)
    jobs = [retried(lambda key=key: client.submit(request, f"service-{key}").id) for key in range(8)]

    def replicas():
        return [replica for job in jobs for replica in client.job(job).status()["replicas"]]

    until(lambda: all(each["node"] for each in replicas()), 400, 1.0)
    placed = time.monotonic() - began
    until(lambda: all(each["state"] == "ready" for each in replicas()), 180, 1.0)
    memory = int(re.search(rb"Pss: +(\d+)", read(f"/proc/{pid}/smaps_rollup"))[1]) / 1024
    print(f"  {count} replicas: placed after {placed:.1f} s, all ready after {time.monotonic() - began:.1f} s")
    print(f"  the leader used {cpu_seconds(pid) - before:.1f} s of CPU, and has {memory:.0f} MiB PSS")
    print(f"  changes of the leader meanwhile: {nodes.count(rb'leader.begun') - elections}")
    return lambda: retried(lambda: {(each["node"], each["pid"]) for each in replicas()})


def starve(nodes, options, usual):
    before = nodes.accusations()
    # With the scheduler's autogroups, the priority of a process's session decides.
    busy = [
        "nice",
        "-n",
        str(options.nice),
        "sh",
        "-c",
        f"echo {options.nice} >/proc/self/autogroup; while :; do :; done",
    ]
    with ExitStack() as stack:
        for _ in range(options.burners):
            stack.callback(stack.enter_context(subprocess.Popen(busy, start_new_session=True)).kill)
        time.sleep(options.starve - WINDOW_SECONDS)
        left = sum(nodes.cores(WINDOW_SECONDS))
    calm = until(lambda: sum(nodes.cores(WINDOW_SECONDS)) < max(1.25 * usual, 0.1) and all_alive(nodes), 150, 0)
    logged = [now - was for now, was in zip(nodes.accusations(), before, strict=True)]
    print(f"  starved to {left:.2f} cores for {options.starve:g} s: all alive and idle again after {shown(calm)}")
    print(f"  suspicions and deaths that were logged meanwhile: {logged}; all agree: {all_alive(nodes, everyone=True)}")


def fail_over(nodes):
    other = len(nodes.processes) - 1
    nodes.processes[leader := retried(nodes.leader)].kill()
    asked = other if leader != other else 0
    seconds = until(lambda: nodes.client(asked).set_quota("nobody", 1), 60, 0.02)
    print(f"  kill -9 of the leader, until the next write: {seconds and round(seconds, 2)} s")


def measure(nodes, options):
    join(nodes, options.nodes)
    time.sleep(options.settle)
    usual = idle(nodes, "idle", options.idle)
    if has_replicas := isinstance(nodes, Gpulayer) and options.replicas:
        running = place(nodes, options.replicas)
        time.sleep(options.settle)
        usual, before = idle(nodes, "idle with the replicas", options.idle), running()
    if options.starve:
        starve(nodes, options, usual)
    if has_replicas:
        print(f"  replicas that moved or restarted: {len(before - running())}")
    if isinstance(nodes, Gpulayer):
        fail_over(nodes)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    numbers = {"nodes": 100, "replicas": 400, "burners": 16, "nice": -15, "settle": 60, "idle": 30, "starve": 60}
    for name, default in numbers.items():
        parser.add_argument(f"--{name}", type=int, default=default)
    parser.add_argument("--systems", default="gpulayer,serf")
    parser.add_argument("--logs", type=Path, help="a directory that keeps the nodes' logs")
    options = parser.parse_args()
    sys.stdout.reconfigure(line_buffering=True)
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    for name in options.systems.split(","):
        print(f"{name}, {options.nodes} nodes on {os.cpu_count()} cores")
        with tempfile.TemporaryDirectory(prefix="scale", ignore_cleanup_errors=True) as home:
            nodes = {"gpulayer": Gpulayer, "serf": Serf}[name](Path(home))
            try:
                measure(nodes, options)
            finally:
                nodes.end()
                for path in nodes.home.glob("*.log") if options.logs else ():
                    shutil.copy(path, options.logs / f"{name}-{path.name}")


if __name__ == "__main__":
    main()

"""Measure the cost of consensus through the API, and the outage after a leader fails.

    python -m tests.bench.bench_cluster_api latency|throughput|kill|power|handover|hang|idle [--nodes 3] [--turns 20]
    python -m tests.bench.bench_cluster_api submits [--release] [--turns 5]

Needs root: each daemon runs in its own network namespace, and all share one disk. The last line of output is JSON, in
seconds unless a key names another unit. Write measurements are interleaved with a bare fsync as a baseline. If etcd is
installed, latency and idle also measure it on the same hosts. `submits --release` alternates between the current code
and the release in tests/compat, with a new cluster for each turn.
"""

import argparse
import json
import os
import selectors
import socket
import statistics
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from http.client import HTTPException
from pathlib import Path

from gpulayer.client.connecting.http_common import connectable
from tests.bench import etcd
from tests.bench.bench_log_commit import bare_fsync
from tests.bench.etcd import read_answer
from tests.compat.release import LATEST, extract
from tests.hosts.chaos import wait_until_all_vote
from tests.hosts.hosts import Cluster, Node
from tests.integration.daemon import GPULAYER, Daemon, wait_for

CLIENTS = 64
SUBMITS_SECONDS = 4.0
# 200: the previous leader committed the request, but its response was lost.
DONE = (200, 201)
JOB = b'{"kind": "batch", "command": ["true"], "cpus": 100000}'
"""A job that fits on no node, so that running it does not affect the measurement."""


@contextmanager
def cluster_of(nodes: int, command: Sequence[str] = GPULAYER) -> Iterator[Cluster]:
    with tempfile.TemporaryDirectory(dir=os.environ.get("BENCH_DIRECTORY")) as directory:
        cluster = Cluster(Path(directory), nodes)
        for node in cluster.nodes:
            node.command = list(node.host.inside(*command))
        try:
            cluster.start()
            wait_until_all_vote(cluster)
            yield cluster
        finally:
            cluster.close()


def leader_of(cluster: Cluster, *, but: Node | None = None) -> Node:
    def found() -> Node | None:
        for node in cluster.running():
            if node is not but:
                name = node.call("GET", "/v1/cluster")["leader"]
                return next((each for each in cluster.nodes if each.name == name and each is not but), None)
        return None

    return wait_for(found, 20)


class Caller:
    """A minimal HTTP client on one persistent connection, so that the daemon dominates the measurement."""

    def __init__(self, node: Daemon) -> None:
        self.socket = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        self.socket.settimeout(30)
        with connectable(str(node.socket)) as path:
            self.socket.connect(path)
        self.last = ""

    def submit(self, key: str = "") -> int:
        self.send("/v1/jobs", JOB, key)
        return self.receive()

    def cancel_last(self) -> None:
        """Cancel the last job, so that the queue stays short."""
        self.send(f"/v1/jobs/{self.last}/cancel", b"{}")
        self.receive()

    def receive(self) -> int:
        status, answer = read_answer(self.socket)
        if status == 201:
            self.last = answer.partition(b'"id":')[2].split(b'"')[1].decode()
        return status

    def send(self, path: str, body: bytes, key: str = "") -> None:
        more = f"Idempotency-Key: {key}\r\n" if key else ""
        head = (
            f"POST {path} HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n"
            f"{more}Content-Length: {len(body)}\r\n\r\n"
        )
        self.socket.sendall(head.encode() + body)


def spread(seconds: list[float]) -> dict[str, float]:
    ordered = sorted(seconds)
    return {
        "n": len(ordered),
        "p50": round(statistics.median(ordered), 5),
        "p99": round(ordered[min(len(ordered) - 1, int(0.99 * len(ordered)))], 5),
        "max": round(ordered[-1], 5),
    }


def yardstick_of(cluster: Cluster) -> etcd.Etcd | None:
    return etcd.Etcd(cluster.directory, cluster.lan.hosts) if etcd.is_here() else None


def latency(cluster: Cluster, turns: int) -> dict[str, object]:
    """Measure one client at the leader, at a follower and at etcd: back to back, then with pauses that cool CPU
    caches."""
    leader = leader_of(cluster)
    other = next(node for node in cluster.nodes if node is not leader)
    callers = {"at_leader": Caller(leader), "at_another": Caller(other)}
    fsync, yardstick, count = bare_fsync(cluster.directory), yardstick_of(cluster), 5 * turns
    found: dict[str, list[float]] = {}

    def measure(name: str, pause: float, act: Callable[[], object], after: Callable[[], object]) -> None:
        for turn in range(count + 5):
            began = time.perf_counter()
            act()
            if turn >= 5:
                found.setdefault(name, []).append(time.perf_counter() - began)
            after()
            time.sleep(pause)

    for _ in range(5):
        for kind, pause in (("in_a_row", 0.0), ("paused", 0.02)):
            measure(f"fsync_{kind}", pause, fsync, lambda: None)
            for name, caller in callers.items():
                measure(f"{name}_{kind}", pause, caller.submit, caller.cancel_last)
            if yardstick is not None:
                found.setdefault(f"etcd_{kind}", []).extend(yardstick.puts(count, pause))
    if yardstick is not None:
        yardstick.close()
    return {name: spread(seconds) for name, seconds in found.items()}


def throughput(cluster: Cluster, turns: int) -> dict[str, object]:
    """Measure concurrent clients at the leader, each submitting and cancelling jobs in a loop."""
    leader, until = leader_of(cluster), time.perf_counter() + turns
    counts = [0] * CLIENTS

    def work(number: int) -> None:
        caller = Caller(leader)
        while time.perf_counter() < until:
            assert caller.submit() == 201
            caller.cancel_last()
            counts[number] += 2

    threads = [threading.Thread(target=work, args=(number,)) for number in range(CLIENTS)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    return {"clients": CLIENTS, "seconds": turns, "writes_per_second": round(sum(counts) / turns)}


def load(cluster: Cluster, seconds: float, *, cancels: bool) -> dict[str, float]:
    """Keep CLIENTS requests in flight at the leader, from one thread. With `cancels`, every job is cancelled again."""
    leader = leader_of(cluster)
    before = {node.name: cpu_seconds(node.pid) for node in cluster.nodes}
    began, writes = time.perf_counter(), 0
    with selectors.DefaultSelector() as waiting:
        for _ in range(CLIENTS):
            caller = Caller(leader)
            caller.send("/v1/jobs", JOB)
            waiting.register(caller.socket, selectors.EVENT_READ, caller)
        while waiting.get_map():
            for ready, _ in waiting.select():
                caller = ready.data
                status = caller.receive()
                assert status in (200, 201, 202), status
                writes += 1
                if cancels and status == 201:
                    caller.send(f"/v1/jobs/{caller.last}/cancel", b"{}")
                elif time.perf_counter() < began + seconds:
                    caller.send("/v1/jobs", JOB)
                else:
                    waiting.unregister(caller.socket)
                    caller.socket.close()
    elapsed = time.perf_counter() - began
    time.sleep(0.5)  # the followers finish applying
    cpu = {node.name: 1000 * (cpu_seconds(node.pid) - before[node.name]) / writes for node in cluster.nodes}
    return {"per_second": writes / elapsed, "leader_cpu_ms": cpu[leader.name], "all_cpu_ms": sum(cpu.values())}


def submits(nodes: int, turns: int, *, with_release: bool) -> dict[str, object]:
    """Measure writes per second and CPU per write: with a short queue (`submit_and_cancel`), then with a growing one.

    The figures are medians of the turns, and `ratio` is the median of each turn's ratio to the release.
    """
    found: dict[str, dict[str, list[dict[str, float]]]] = {"submit_and_cancel": {}, "submit": {}}
    with tempfile.TemporaryDirectory() as directory:
        commands = {"current": GPULAYER} | (
            {"release": extract(LATEST, Path(directory)).command} if with_release else {}
        )
        for turn in range(turns):
            for version in sorted(commands, reverse=turn % 2 == 1):
                with cluster_of(nodes, commands[version]) as cluster:
                    load(cluster, 0.5, cancels=True)
                    for kind, versions in found.items():
                        figures = load(cluster, SUBMITS_SECONDS, cancels=kind == "submit_and_cancel")
                        versions.setdefault(version, []).append(figures)
                        print(f"turn {turn}: {version} {kind} {_medians([figures])}", file=sys.stderr)
    result: dict[str, object] = {"clients": CLIENTS}
    for kind, versions in found.items():
        row: dict[str, object] = {version: _medians(each) for version, each in versions.items()}
        if with_release:
            pairs = zip(versions["current"], versions["release"], strict=True)
            row["ratio"] = round(statistics.median(new["per_second"] / old["per_second"] for new, old in pairs), 2)
        result[kind] = row
    return result


def _medians(turns: list[dict[str, float]]) -> dict[str, float]:
    return {key: round(statistics.median(each[key] for each in turns), 3) for key in turns[0]}


def outages(cluster: Cluster, turns: int, end: Callable[[Node], None]) -> dict[str, object]:
    """Measure the time from the leader's failure to the next acknowledged idempotent write at another node."""
    found, failed = [], 0
    for turn in range(turns):
        leader = leader_of(cluster)
        other = next(node for node in cluster.nodes if node is not leader)
        time.sleep(1.0)
        ended = threading.Thread(target=end, args=(leader,))
        began = time.perf_counter()
        ended.start()
        while True:
            try:
                if Caller(other).submit(f"turn-{turn}") in DONE:
                    break
            except OSError, HTTPException:
                pass
            failed += 1
            time.sleep(0.005)
        found.append(time.perf_counter() - began)
        print(f"turn {turn}: {found[-1]:.3f} s without {leader.name}", file=sys.stderr)
        ended.join()
        if leader.is_running:
            leader.kill9()
        if not leader.host.is_on:
            leader.host.power_on()
        leader.up()
        leader.wait_until_ready()
        cluster.wait_for_one_view()
        wait_until_all_vote(cluster)
        time.sleep(2.0)
    return {"next_write": spread(found), "refused": failed}


def kill(node: Node) -> None:
    node.kill9()


def power(node: Node) -> None:
    node.host.power_off()
    node.kill9()


def handover(cluster: Cluster, turns: int) -> dict[str, object]:
    """Stop the leader's daemon gracefully while a client keeps writing at another node."""
    slowest, failed, requests = [], 0, 0
    for turn in range(turns):
        leader = leader_of(cluster)
        other = next(node for node in cluster.nodes if node is not leader)
        caller, seconds = Caller(other), []
        assert leader.process is not None
        end = time.perf_counter() + 3.0
        told = False
        while time.perf_counter() < end:
            if not told and time.perf_counter() > end - 2.0:
                leader.process.terminate()
                told = True
            began = time.perf_counter()
            failed += caller.submit(f"turn-{turn}-{requests}") not in DONE
            seconds.append(time.perf_counter() - began)
            requests += 1
        slowest.append(max(seconds))
        leader.process.wait(20)
        leader.up()
        leader.wait_until_ready()
        cluster.wait_for_one_view()
        time.sleep(2.0)
    return {"slowest_write": spread(slowest), "requests": requests, "failed": failed}


def hang(cluster: Cluster, turns: int) -> dict[str, object]:
    """Hang the leader's disk at its fortieth write."""
    for node in cluster.nodes:
        node.env["GPULAYER_FAILPOINTS"] = ""
    found = []
    for turn in range(turns):
        leader = leader_of(cluster)
        others = [node for node in cluster.nodes if node is not leader]
        # Restart it with a disk that will hang, then restart the others until it is the leader again.
        leader.kill9()
        leader.env["GPULAYER_FAILPOINTS"] = "log.before_commit=hang:40"
        leader.up()
        leader.wait_until_ready()
        leader.env["GPULAYER_FAILPOINTS"] = ""
        time.sleep(1.0)
        for _ in range(20):
            led = leader_of(cluster)
            if led is leader:
                break
            assert led.process is not None
            led.stop()
            led.up()
            led.wait_until_ready()
            cluster.wait_for_one_view()
            time.sleep(0.5)
        else:
            raise SystemExit(f"{leader.name} was not elected")
        last, count = time.perf_counter(), 0
        while True:
            try:
                if Caller(others[0]).submit(f"turn-{turn}-{count}") in DONE:
                    now = time.perf_counter()
                    if now - last > 0.4:
                        found.append(now - last)
                        break
                    last, count = now, count + 1
            except OSError, HTTPException:
                time.sleep(0.01)
        leader.kill9()
        leader.up()
        leader.wait_until_ready()
        cluster.wait_for_one_view()
        time.sleep(2.0)
    return {"next_write": spread(found)}


def idle(cluster: Cluster, turns: int) -> dict[str, object]:
    """Measure each voter's idle CPU use, then its memory with a history of 10,000 jobs."""
    leader, yardstick = leader_of(cluster), yardstick_of(cluster)
    time.sleep(10.0)
    pids = {node.name: node.pid for node in cluster.nodes}
    pids |= {f"etcd-{number}": each.pid for number, each in enumerate(yardstick.processes if yardstick else (), 1)}
    before = {name: cpu_seconds(pid) for name, pid in pids.items()}
    time.sleep(3 * turns)
    cpu = {name: round(100 * (cpu_seconds(pid) - before[name]) / (3 * turns), 2) for name, pid in pids.items()}
    if yardstick is not None:
        yardstick.close()

    def work() -> None:
        caller = Caller(leader)
        for _ in range(10_000 // 16):
            assert caller.submit() == 201
            caller.cancel_last()

    threads = [threading.Thread(target=work) for _ in range(16)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    time.sleep(10.0)
    return {
        "leader": leader.name,
        "cpu_percent": cpu,
        "rss_mib": {node.name: round(_rss_mib(node.pid), 1) for node in cluster.nodes},
    }


def cpu_seconds(pid: int) -> float:
    """Return the CPU time of all threads of a process, from the clock that clock_getcpuclockid(3) names."""
    return time.clock_gettime(~pid << 3 | 2)


def _rss_mib(pid: int) -> float:
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    return next(int(line.split()[1]) / 1024 for line in lines if line.startswith("VmRSS"))


MEASURES: dict[str, Callable[[Cluster, int], dict[str, object]]] = {
    "latency": latency,
    "throughput": throughput,
    "kill": lambda cluster, turns: outages(cluster, turns, kill),
    "power": lambda cluster, turns: outages(cluster, turns, power),
    "handover": handover,
    "hang": hang,
    "idle": idle,
}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("what", choices=sorted([*MEASURES, "submits"]))
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--turns", type=int, help="default: 20, or 5 for submits")
    parser.add_argument("--release", action="store_true", help="for submits: also measure the release")
    given = parser.parse_args()
    if given.what == "submits":
        found = submits(given.nodes, given.turns or 5, with_release=given.release)
    else:
        with cluster_of(given.nodes) as cluster:
            found = MEASURES[given.what](cluster, given.turns or 20)
    print(json.dumps({"what": given.what, "nodes": given.nodes} | found))
    return 0


if __name__ == "__main__":
    sys.exit(main())

"""Measure failover after a host fails, and check that brief faults move nothing.

    python -m tests.bench.bench_loss [SCENARIO …]

Needs root: real daemons run in network namespaces. Every node has one replica of three jobs: a service with a port, a
service without one, and a batch job that is retried after 10 s. Each scenario runs --runs times:

- off: a host loses power; time until each of its replicas runs elsewhere, and how many others moved
- killed: a daemon is killed and restarts 20 s later
- paused: all processes of a host pause for 2 s
- leader: the leader pauses until another is elected, five times in a minute
- stuck (once, last): 1,000 queued jobs fit nowhere; latency of `status`, and whether the leader changes

In killed, paused and leader, no replica may move and no endpoint may disappear from another node's list. All hosts
share one clock, so process start times compare directly with the time of the fault. The last line of output is JSON.
"""

import argparse
import json
import math
import os
import signal
import statistics
import sys
import tempfile
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from random import Random

from tests.hosts.hosts import Cluster, Node
from tests.hosts.network import missing
from tests.integration.daemon import Answered, Json
from tests.integration.programs import serve

REPLACED_SECONDS_MAX = 90.0
VOTERS_SECONDS_MAX = 60.0
AWAY_SECONDS = 20.0
PAUSED_SECONDS = 2.0
LEADERS, LEADERS_SECONDS = 5, 60.0
STUCK_JOBS = 1000
POLL_SECONDS = 0.1
KINDS = ("port", "no port", "batch")

Found = dict[str, list[float]]


class Work:
    """The three jobs, each with a replica on every node."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._number = 0
        self.jobs: dict[str, str] = {}

    def renew(self) -> None:
        asked, count = self._cluster[1], len(self._cluster.nodes)
        for job in self.jobs.values():
            asked.cancel(job)
        for job in self.jobs.values():
            asked.wait_ended(job)
        self._number += 1
        sleep, more = ["sleep", "100000"], {"replicas": count, "spread": "any"}
        self.jobs = {
            "port": asked.submit(serve(), name=f"port-{self._number}", **more),
            "no port": asked.submit(sleep, name=f"plain-{self._number}", port=False, **more),
            "batch": asked.batch(
                sleep, name=f"batch-{self._number}", retry_max_attempts=100, lost_after_seconds=10, **more
            ),
        }
        for job in self.jobs.values():
            asked.wait_job(job, lambda status: status["state"] == "running")

    def told(self, asked: Node) -> dict[str, list[Json]]:
        return {kind: asked.job(job)["replicas"] for kind, job in self.jobs.items()}

    def on_all_three(self) -> list[Node]:
        """Return the nodes that have a replica of each job."""
        told = self.told(self._cluster[1]).values()
        names = set.intersection(*({replica["node"] for replica in replicas} for replicas in told))
        return [node for node in self._cluster.nodes if node.name in names]


def beside(cluster: Cluster, node: Node) -> Node:
    return next(other for other in cluster.nodes if other is not node)


@contextmanager
def unmoved(cluster: Cluster, work: Work, asked: Node, found: Found) -> Iterator[None]:
    """Record how many replicas moved during the block, and the most endpoints that were missing at once."""
    before = work.told(asked)
    least, is_over = [len(before["port"])], threading.Event()

    def look() -> None:
        while not is_over.wait(POLL_SECONDS):
            with suppress(Answered, OSError):
                least[0] = min(least[0], len(asked.endpoints(work.jobs["port"])))

    looking = threading.Thread(target=look)
    looking.start()
    try:
        yield
        cluster.wait_for_one_view()
    finally:
        is_over.set()
        looking.join()
    after = work.told(asked)
    moved = sum(
        old["attempt"] != new["attempt"] for kind in KINDS for old, new in zip(before[kind], after[kind], strict=True)
    )
    found["replicas moved"].append(moved)
    found["endpoints missing"].append(len(before["port"]) - least[0])


# Scenarios


def off(cluster: Cluster, work: Work, chance: Random, found: Found) -> None:
    victims = work.on_all_three()
    if not victims:
        work.renew()
        victims = work.on_all_three()
    gone = chance.choice(victims)
    asked = beside(cluster, gone)
    before = work.told(asked)
    had = {
        kind: {replica["index"]: replica["attempt"] for replica in before[kind] if replica["node"] == gone.name}
        for kind in KINDS
    }
    began_at = time.time()
    gone.host.power_off()

    def started() -> dict[str, float]:
        """Return the latest start time for each job, once all replicas run elsewhere."""
        try:
            now = work.told(asked)
        except Answered:  # it was the leader, and the election is not over
            return {}
        times = {}
        for kind in KINDS:
            replicas = [now[kind][index] for index in had[kind]]
            if any(each["attempt"] == had[kind][each["index"]] or not each["started_at_utc"] for each in replicas):
                return {}
            times[kind] = max(each["started_at_utc"] for each in replicas)
        return times

    times = cluster.wait_for(started, seconds=REPLACED_SECONDS_MAX)
    for kind, at in times.items():
        found[f"seconds, {kind}"].append(at - began_at)
    after = work.told(asked)
    moved = [
        new
        for kind in KINDS
        for old, new in zip(before[kind], after[kind], strict=True)
        if old["attempt"] != new["attempt"] and old["index"] not in had[kind]
    ]
    found["others moved"].append(len(moved))
    cluster.mend()


def killed(cluster: Cluster, work: Work, chance: Random, found: Found) -> None:
    node = chance.choice(cluster.nodes)
    with unmoved(cluster, work, beside(cluster, node), found):
        node.kill9()
        time.sleep(AWAY_SECONDS)
        node.up()
        node.wait_until_ready()


def paused(cluster: Cluster, work: Work, chance: Random, found: Found) -> None:
    node = chance.choice(cluster.nodes)
    with unmoved(cluster, work, beside(cluster, node), found):
        pids = node.host.pids()
        for sent, seconds in ((signal.SIGSTOP, PAUSED_SECONDS), (signal.SIGCONT, 0.0)):
            for pid in pids:
                with suppress(ProcessLookupError):
                    os.kill(pid, sent)
            time.sleep(seconds)


def leader(cluster: Cluster, work: Work, chance: Random, found: Found) -> None:
    watching = next(node for node in reversed(cluster.nodes) if node.name not in _voters(cluster[1]))
    with unmoved(cluster, work, watching, found):
        for _ in range(LEADERS):
            next_at = time.monotonic() + LEADERS_SECONDS / LEADERS
            name = cluster.wait_for(lambda: watching.status()["leader"])
            leads = next(node for node in cluster.nodes if node.name == name)
            with leads.stopped():
                cluster.wait_for(lambda name=name: watching.status()["leader"] not in (None, name))
            time.sleep(max(0.0, next_at - time.monotonic()))


def stuck(cluster: Cluster, work: Work, chance: Random, found: Found) -> None:
    before = cluster[1].call("GET", "/v1/cluster")
    nodes = cluster.nodes

    def submit(number: int) -> str:
        node, began = nodes[number % len(nodes)], time.monotonic()
        while True:
            try:
                return node.batch(["true"], gpus=8)
            except Answered as answered:
                if answered.status != 503 or time.monotonic() - began > VOTERS_SECONDS_MAX:
                    raise

    began = time.monotonic()
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(submit, range(STUCK_JOBS)))
    found["submitted a second"].append(STUCK_JOBS / (time.monotonic() - began))
    queued = cluster[1].call("GET", "/v1/cluster")
    for number in range(200):
        node = nodes[number % len(nodes)]
        began = time.monotonic()
        node.call("GET", "/v1/status")
        found["status, ms"].append((time.monotonic() - began) * 1000)
    after = cluster[1].call("GET", "/v1/cluster")
    found["terms while they are submitted"].append(queued["term"] - before["term"])
    found["terms while they wait"].append(after["term"] - queued["term"])


def _voters(node: Node) -> list[str]:
    return list(node.call("GET", "/v1/cluster")["voters"])


ROWS: dict[str, Callable[[Cluster, Work, Random, Found], None]] = {
    "off": off,
    "killed": killed,
    "paused": paused,
    "leader": leader,
    "stuck": stuck,
}


def told(name: str, values: list[float]) -> Json:
    values = sorted(values)
    return {
        "what": name,
        "n": len(values),
        "p50": round(statistics.median(values), 2),
        "p99": round(values[math.ceil(0.99 * len(values)) - 1], 2),
        "least": round(values[0], 2),
        "most": round(values[-1], 2),
        "deviation": round(statistics.pstdev(values), 2),
    }


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("rows", nargs="*", choices=[*ROWS, []])
    parser.add_argument("--nodes", type=int, default=16)
    parser.add_argument("--runs", type=int, default=20)
    parser.add_argument("--seed", type=int, default=1)
    given = parser.parse_args()
    if reason := missing():
        print(reason, file=sys.stderr)
        return 1
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # clean up after an interrupt too
    chance, results = Random(given.seed), []
    with tempfile.TemporaryDirectory(prefix="gpulayer-loss-") as directory:
        cluster = Cluster(Path(directory), given.nodes)
        try:
            cluster.start()
            # The host of a sole voter must not fail.
            cluster.wait_for(lambda: len(_voters(cluster[1])) > 1, seconds=VOTERS_SECONDS_MAX)
            work = Work(cluster)
            work.renew()
            for name in [name for name in ROWS if name in given.rows or not given.rows]:
                found: Found = defaultdict(list)
                for number in range(1 if name == "stuck" else given.runs):
                    ROWS[name](cluster, work, chance, found)
                    last = ", ".join(f"{what} {values[-1]:.2f}" for what, values in found.items())
                    print(f"{name} {number + 1:3}  {last}", flush=True)
                results += [told(f"{name}: {what}", values) for what, values in found.items()]
        finally:
            cluster.close()
    for result in results:
        numbers = "  ".join(f"{key} {value}" for key, value in result.items() if key != "what")
        print(f"{result['what']:40} {numbers}")
    print(json.dumps({"nodes": given.nodes, "cpus": os.cpu_count(), "rows": results}))
    return 0


if __name__ == "__main__":
    sys.exit(main())

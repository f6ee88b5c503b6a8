"""Measure what the activity reports and the job series of 200 nodes cost the leader, in percent of a core.

    python -m tests.bench.bench_activity [--seconds 30]

One real follower stands in for all nodes, over real TLS links: it sends their reports, and the leader asks it once for
each of them. The series are the worst case: ten pages show ten different services, each of which has had replicas and
requests on every node for an hour.
"""

import argparse
import json
import random
import sys
import tempfile
import time
from pathlib import Path

import trio
from msgspec.structs import replace

from gpulayer.cli.app import main as run_command
from gpulayer.core.activity.history import STEP_SECONDS
from gpulayer.core.activity.rows import NO_TRAFFIC
from gpulayer.model.nodes.activity import Activity, GpuUse, ServiceRate
from gpulayer.node.activity.collector import REQUESTS_AT_ONCE_MAX, SeriesCollector
from gpulayer.node.activity.monitor import REPORT_SECONDS, ActivityMonitor
from gpulayer.node.rpc import peer_http
from tests.integration.local_cluster import Hosts

NODES = 200
PAGES = 10
GPUS = [f"GPU-{number:036}" for number in range(8)]


def patch_leader() -> None:
    real_init, real_sources = SeriesCollector.__init__, SeriesCollector._sources

    def init(self, history, *, ask, **more):
        real_init(self, history, ask=lambda node, head: ask(node.partition("/")[0], head), **more)

    def sources(self):
        follower = next(node for node, _ in real_sources(self) if not node.is_self)
        return [(replace(follower, id=f"{follower.id}/{number}"), None) for number in range(NODES)]

    SeriesCollector.__init__, SeriesCollector._sources = init, sources
    peer_http.KEPT_PER_NODE_MAX = REQUESTS_AT_ONCE_MAX


def patch_follower(switch: Path) -> None:
    """Send the reports of all nodes while `switch` exists, and have a row for every step of every job."""

    async def run(self):
        def rows_of(row):
            return lambda job, steps: ((step, row) for step in steps)

        self.history.services.rows = rows_of([1.0, 1.0, 87.0, 1.0, 70_000.0, 1.0])
        self.history.traffic.rows = rows_of([float(random.randrange(30)) for _ in NO_TRAFFIC])
        self.history.last_step = 2**31
        while True:
            await trio.sleep(REPORT_SECONDS / NODES - trio.current_time() % (REPORT_SECONDS / NODES))
            if switch.exists():  # noqa: ASYNC240
                gpus = tuple(GpuUse(uuid=uuid, percent=random.randrange(101), memory_used_mib=70_000) for uuid in GPUS)
                rate = ServiceRate(job="j-aaaaaaaaaa", requests_per_second=random.random(), errors_per_second=0.0)
                self.reporter.publish(Activity(gpus=gpus, services=(rate,) * 2))

    ActivityMonitor.run = run


def cpu_seconds(pid: int) -> float:
    return sum(int(task.read_text().split()[0]) for task in Path(f"/proc/{pid}/task").glob("*/schedstat")) / 1e9


def measure(hosts: Hosts, switch: Path, seconds: int) -> dict[str, float]:
    leader = hosts[1]
    jobs = [leader.submit(["true"], name=f"s{number}", cpus=100_000) for number in range(PAGES)]

    def poll() -> int:
        return min(leader.call("GET", f"/v1/jobs/{job}/series")["replicas"][-1] or 0 for job in jobs)

    def percent(each_step=lambda: None) -> float:
        before, begun = cpu_seconds(leader.pid), time.monotonic()
        for step in range(seconds // STEP_SECONDS):
            time.sleep(max(0, begun + (step + 1) * STEP_SECONDS - time.monotonic()))
            each_step()
        return 100 * (cpu_seconds(leader.pid) - before) / (time.monotonic() - begun)

    def poll_all_nodes() -> None:
        assert poll() == NODES

    idle = percent()
    switch.touch()
    reports = percent() - idle
    switch.unlink()
    before = cpu_seconds(leader.pid)
    while poll() < NODES:
        time.sleep(STEP_SECONDS)
    first = (cpu_seconds(leader.pid) - before) / PAGES
    pages = percent(poll_all_nodes) - idle
    found = {"idle_percent": idle, "reports_percent": reports, "pages_percent": pages, "first_view_cpu_seconds": first}
    return {name: round(value, 2) for name, value in found.items()}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=int, default=30, help="the duration of each phase")
    seconds = parser.parse_args().seconds
    with tempfile.TemporaryDirectory() as directory:
        hosts, switch = Hosts(Path(directory), 2), Path(directory) / "report"
        for daemon, role in zip(hosts.all, ("leader", str(switch)), strict=True):
            daemon.command = [sys.executable, "-m", __spec__.name, "daemon", role]
            daemon.env["PYTHONPATH"] = str(Path(__file__).parents[2])
        try:
            print(json.dumps(measure(hosts.start(), switch, seconds)))
        finally:
            hosts.end()


if __name__ == "__main__":
    if sys.argv[1:2] == ["daemon"]:
        patch_leader() if sys.argv[2] == "leader" else patch_follower(Path(sys.argv[2]))
        sys.exit(run_command(sys.argv[3:]))
    main()

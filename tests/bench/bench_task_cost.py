"""Measure the daemons' CPU time for a task as the cluster grows, and for a start, beside the latest release.

    python -m tests.bench.bench_task_cost [--nodes 12 32] [--tasks 300] [--starts 7] [--only now]

Two nodes have 8 GPUs each, and run a sweep of `sleep 1`. Whatever the others spend beyond idling is overhead.
"""

import argparse
import statistics
import sys
import tempfile
import time
from contextlib import contextmanager
from itertools import product
from pathlib import Path

import gpulayer
from tests.bench import beside
from tests.bench.many_nodes import Gpulayer, Release, cpu_seconds, join, until

IDLE_SECONDS = 10


@contextmanager
def cluster(system, count):
    with tempfile.TemporaryDirectory(prefix="cost", ignore_cleanup_errors=True) as home:
        nodes = system(Path(home))
        nodes.without_gpus = count - 2
        try:
            join(nodes, count)
            yield nodes
        finally:
            nodes.end()


def sweep(nodes, tasks):
    job = nodes.client(nodes.leader()).submit(gpulayer.batch(["sleep", "1"], gpus=1, completions=tasks))
    assert until(lambda: job.status()["state"] == "succeeded", 600, 2.0), job.status()
    time.sleep(2)


def cost_of_a_task(nodes, tasks):
    sweep(nodes, 32)
    time.sleep(8)
    idle_before = nodes.cores(IDLE_SECONDS)
    began = time.monotonic()
    before = [cpu_seconds(each.pid) for each in nodes.processes]
    sweep(nodes, tasks)
    spent = [cpu_seconds(each.pid) - was for each, was in zip(nodes.processes, before, strict=True)]
    seconds = time.monotonic() - began
    idle = map(statistics.mean, zip(idle_before, nodes.cores(IDLE_SECONDS), strict=True))
    ms = [1000 * (busy - cores * seconds) / tasks for busy, cores in zip(spent, idle, strict=True)]
    leader = nodes.leader()
    with_log = {int(each["name"][1:]) for each in nodes.client(leader).cluster()["members"]}
    others = set(range(nodes.without_gpus)) - {leader}
    print(f"  {tasks / seconds:.1f} tasks/s; ms per task: all {sum(ms):.0f}, leader {ms[leader]:.1f}")
    print(f"  the two nodes with tasks, of which {len(with_log - others - {leader})} have the log: {sum(ms[-2:]):.1f}")
    for name, group in (("with the log", others & with_log), ("without the log", others - with_log)):
        if group:
            print(f"  each of {len(group)} other nodes {name}: {statistics.mean(ms[each] for each in group):.2f}")


def cost_of_a_start(nodes):
    starts = nodes.count(nodes.ready)
    nodes.restart(0)
    assert until(lambda: nodes.count(nodes.ready) > starts, 60, 0.02)
    nodes.client(0).status()
    return cpu_seconds(nodes.processes[0].pid)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--nodes", type=int, nargs="*", default=[12, 32])
    parser.add_argument("--tasks", type=int, default=300)
    parser.add_argument("--starts", type=int, default=7)
    beside.add_option(parser)
    options = parser.parse_args()
    sys.stdout.reconfigure(line_buffering=True)
    systems = {name: each for name, each in (("release", Release), ("now", Gpulayer)) if options.only in (None, name)}
    for count, (name, system) in product(options.nodes, systems.items()):
        print(f"{name}, {count} nodes")
        with cluster(system, count) as nodes:
            cost_of_a_task(nodes, options.tasks)
    starts = {name: [] for name in systems}
    for _, (name, system) in product(range(options.starts), systems.items()):
        with cluster(system, 1) as nodes:
            starts[name].append(cost_of_a_start(nodes))
    for name, seconds in starts.items() if options.starts else ():
        print(f"{name}, a restart until the first status: {statistics.median(seconds):.2f} s of CPU")


if __name__ == "__main__":
    main()

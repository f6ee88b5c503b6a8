"""Measure the CPU time of idle daemons with replicas, beside earlier releases.

    python -m tests.bench.bench_idle [--nodes 20] [--replicas 80] [--releases 0.5.0 0.6.0]

All clusters run at the same time, because the speed of a shared machine changes by more than the releases differ.
"""

import argparse
import statistics
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

from tests.bench.bench_scale import place
from tests.bench.many_nodes import Gpulayer, cpu_seconds, join
from tests.compat import release


def start_cluster(stack, version, first_port, options):
    home = stack.enter_context(tempfile.TemporaryDirectory(prefix="idle", ignore_cleanup_errors=True))
    nodes = Gpulayer(Path(home))
    stack.callback(nodes.end)
    nodes.first_port = first_port
    if version != "now":
        nodes.program = release.extract(version).command
    print(version, flush=True)
    join(nodes, options.nodes)
    place(nodes, options.replicas)
    return nodes


def spent_by(clusters):
    return {version: sum(cpu_seconds(daemon.pid) for daemon in nodes.processes) for version, nodes in clusters.items()}


def cores_of(clusters, seconds):
    before = spent_by(clusters)
    time.sleep(seconds)
    return {version: (spent - before[version]) / seconds for version, spent in spent_by(clusters).items()}


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--releases", nargs="*", choices=release.COMMITS, default=[release.LATEST])
    for name, default in {"nodes": 20, "replicas": 80, "settle": 60, "rounds": 4, "seconds": 30}.items():
        parser.add_argument(f"--{name}", type=int, default=default)
    options = parser.parse_args()
    versions = [*options.releases, "now"]
    with ExitStack() as stack:
        clusters = {
            version: start_cluster(stack, version, Gpulayer.first_port + number * options.nodes, options)
            for number, version in enumerate(versions)
        }
        time.sleep(options.settle)
        rounds = [cores_of(clusters, options.seconds) for _ in range(options.rounds)]
    for version in versions:
        percent = 100 * statistics.mean(cores[version] for cores in rounds) / options.nodes
        ratios = " ".join(f"{cores[version] / cores[versions[0]]:.2f}" for cores in rounds)
        print(f"{version}: {percent:.3f} % of a core for each daemon; relative to {versions[0]}, by round: {ratios}")


if __name__ == "__main__":
    main()

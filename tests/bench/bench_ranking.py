"""Time `job list --all`, with and without `--sort`, beside the latest release.

    python -m tests.bench.bench_ranking [--jobs 10000] [--rounds 9] [--only now]

A daemon of each source runs the jobs, which each report a result. The commands then take turns, and write to a pipe.
"""

import argparse
import statistics
import tempfile
import time
from collections import deque
from contextlib import ExitStack
from pathlib import Path

from tests.bench import beside
from tests.integration.daemon import Daemon

IN_FLIGHT = 16
REPORT = 'echo "{\\"val_loss\\": 0.$0, \\"accuracy\\": 0.9, \\"epoch\\": 12}" > $GPULAYER_RESULT'
COMMANDS = {"--all": (), "--all --sort": ("--sort", "val_loss")}


def run_jobs(node, count):
    running = deque()
    for number in range(count):
        running.append(node.batch(["sh", "-c", REPORT, str(number * 7919 % count)], name=f"trial-{number}"))
        if len(running) >= IN_FLIGHT:
            node.wait_ended(running.popleft())
    for job in running:
        node.wait_ended(job)


def seconds_of(node, options, count):
    began = time.perf_counter()
    done = node.cli("job", "list", "--all", *options)
    assert len(done.stdout.splitlines()) == count + 1, done.stderr
    return time.perf_counter() - began


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--jobs", type=int, default=10_000)
    parser.add_argument("--rounds", type=int, default=9)
    beside.add_option(parser)
    given = parser.parse_args()
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        nodes = {}
        for source in stack.enter_context(beside.sources(given.only)):
            node = nodes[source.label] = Daemon(directory / source.label, command=source.command)
            stack.callback(node.end)
            run_jobs(node.start(), given.jobs)
        times = {(name, label): [] for name in COMMANDS for label in nodes}
        for _ in range(given.rounds):
            for (name, label), samples in times.items():
                samples.append(seconds_of(nodes[label], COMMANDS[name], given.jobs))
    for (name, label), samples in times.items():
        spread = f"from {min(samples):.2f} to {max(samples):.2f}"
        print(f"job list {name}, {label}: median {statistics.median(samples):.2f} s, {spread}")


if __name__ == "__main__":
    main()

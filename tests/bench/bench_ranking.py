"""Time `job list --all --sort` beside `job list --all`, over many ended jobs that have each reported a result.

python -m tests.bench.bench_ranking [--jobs 10000] [--rounds 9]
"""

import argparse
import statistics
import tempfile
import time
from collections import deque
from pathlib import Path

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
    given = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        node = Daemon(Path(directory))
        try:
            run_jobs(node.start(), given.jobs)
            rounds = [[seconds_of(node, each, given.jobs) for each in COMMANDS.values()] for _ in range(given.rounds)]
        finally:
            node.end()
    for name, times in zip(COMMANDS, zip(*rounds, strict=True), strict=True):
        print(f"job list {name}: median {statistics.median(times):.2f} s, from {min(times):.2f} to {max(times):.2f}")


if __name__ == "__main__":
    main()

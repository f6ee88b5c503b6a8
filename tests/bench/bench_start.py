"""Measure a daemon's start and `gpulayer status` beside the latest release: `python -m tests.bench.bench_start`.

The two alternate in each round. A start lasts until the daemon's socket has answered, with an existing data directory.
"""

import statistics
import subprocess
import tempfile
import time
from collections import defaultdict
from contextlib import ExitStack
from pathlib import Path

from tests.bench import beside
from tests.integration.daemon import Daemon

ROUNDS = 21
STATUSES = 5


def seconds_of(work):
    began = time.perf_counter()
    work()
    return time.perf_counter() - began


def main():
    seconds = defaultdict(list)
    with ExitStack() as stack:
        home = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        daemons = {}
        for source in stack.enter_context(beside.sources(None)):
            subprocess.run([*source.command[:3], "-m", "compileall", "-q", source.directory / "gpulayer"], check=True)
            (home / source.label).mkdir()
            daemons[source.label] = daemon = Daemon(home / source.label, command=source.command)
            stack.callback(daemon.end)
            daemon.start().stop()
        for _ in range(ROUNDS):
            for label, daemon in daemons.items():
                seconds["start", label].append(seconds_of(daemon.start))
                for _ in range(STATUSES):
                    seconds["status", label].append(seconds_of(lambda own=daemon: own.cli("status").check_returncode()))
                daemon.stop()
    for (what, label), found in sorted(seconds.items()):
        low, median, high = (each * 1000 for each in statistics.quantiles(found, n=4))
        print(f"{what}, {label}: {median:.0f} ms (quartiles: {low:.0f} to {high:.0f})")


if __name__ == "__main__":
    main()

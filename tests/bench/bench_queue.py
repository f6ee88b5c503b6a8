"""Measure how a long queue affects a daemon's CPU time.

    python -m tests.bench.bench_queue [--release] [--turns 10] [--queued 0 100 5000 10000] [--kinds 4]

One daemon runs for each queue length, and the turns alternate between them. A running job holds all GPUs, and the
queued jobs wait for one. They have `--kinds` different requirements, each of which a plan must try. The figures are
milliseconds of the daemon's CPU time per operation, averaged over all turns so that snapshots and garbage collections
count:

- submit: one more job that does not fit, with an idempotency key as the clients send it. It is cancelled afterwards.
- start: a job without GPUs, from its submission until a client that waits for it sees it end.
- metrics: one scrape after a commit.

`--release` adds the release in tests/compat, with 5,000 queued. The last line of output is JSON.
"""

from __future__ import annotations

import argparse
import json
import secrets
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import gpulayer as gl
from tests.bench.bench_cluster_api import CLIENTS, Caller, cpu_seconds
from tests.compat.release import extract
from tests.integration.daemon import GPULAYER, Daemon

RELEASE_QUEUED = 5000
CONFIG = '[[accelerators]]\nkind = "cuda"\nmodel = "Test A100"\nmemory = "40GiB"\ncount = 8\n'
# For the work that follows a response, such as planning.
SETTLE_SECONDS = 0.05


def waiting_job(kind: int = 0) -> bytes:
    return json.dumps({"command": ["true"], "gpus": 1, "gpu_memory_mib": 1024 + kind}).encode()


def fill(daemon: Daemon, count: int, kinds: int) -> None:
    daemon.wait_job(daemon.batch(["sleep", "86400"], gpus=8), lambda job: job["state"] == "running")
    callers = [Caller(daemon) for _ in range(CLIENTS)]
    for done in range(0, count, CLIENTS):
        for number, caller in enumerate(callers[: count - done], done):
            caller.send("/v1/jobs", waiting_job(number % kinds), secrets.token_hex(16))
        for caller in callers[: count - done]:
            assert caller.receive() == 201
    for caller in callers:
        caller.socket.close()


@contextmanager
def measured(daemon: Daemon, found: list[float], operations: int) -> Iterator[None]:
    time.sleep(SETTLE_SECONDS)
    before = cpu_seconds(daemon.pid)
    yield
    time.sleep(SETTLE_SECONDS)
    found.append(1000 * (cpu_seconds(daemon.pid) - before) / operations)


def submit(daemon: Daemon, found: list[float], count: int = 30) -> None:
    caller, jobs = Caller(daemon), []
    with measured(daemon, found, count):
        for _ in range(count):
            caller.send("/v1/jobs", waiting_job(), secrets.token_hex(16))
            assert caller.receive() == 201
            jobs.append(caller.last)
    for caller.last in jobs:
        caller.cancel_last()
    caller.socket.close()


def start(daemon: Daemon, found: list[float], count: int = 5) -> None:
    client = daemon.client()
    with measured(daemon, found, count):
        for _ in range(count):
            client.submit(gl.batch(["true"])).wait()


def metrics(daemon: Daemon, found: list[float]) -> None:
    submit(daemon, [], count=1)
    with measured(daemon, found, 1):
        assert daemon.request("GET", "/metrics")[0] == 200


MEASURES: dict[str, Callable[[Daemon, list[float]], None]] = {"submit": submit, "start": start, "metrics": metrics}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--queued", type=int, nargs="+", default=[0, 100, 5000, 10_000])
    parser.add_argument("--kinds", type=int, default=4)
    parser.add_argument("--turns", type=int, default=10)
    parser.add_argument("--release", action="store_true")
    given = parser.parse_args()
    with ExitStack() as stack:
        home = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        wanted = {str(count): (GPULAYER, count) for count in given.queued}
        if given.release:
            (home / "release").mkdir()
            wanted[f"release-{RELEASE_QUEUED}"] = extract("0.2.0", home / "release").command, RELEASE_QUEUED
        daemons = {name: Daemon(home / name, config=CONFIG, command=command) for name, (command, _) in wanted.items()}
        for name, daemon in daemons.items():
            stack.callback(daemon.end)
            stack.callback(daemon.start().kill9)  # first, because an orderly end would cancel every job
            fill(daemon, wanted[name][1], given.kinds)
            print(f"{name} queued: pid {daemon.pid}", file=sys.stderr)
        found: dict[str, dict[str, list[float]]] = {what: {name: [] for name in daemons} for what in MEASURES}
        for turn in range(1 + given.turns):
            for what, measure in MEASURES.items():
                for name, daemon in daemons.items():
                    measure(daemon, found[what][name] if turn else [])  # the first turn imports modules
    means = {
        f"{what}_cpu_ms": {name: round(sum(turns) / len(turns), 2) for name, turns in row.items()}
        for what, row in found.items()
    }
    print(json.dumps(means))
    return 0


if __name__ == "__main__":
    sys.exit(main())

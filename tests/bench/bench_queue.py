"""Measure how a long queue affects a daemon's CPU time.

    python -m tests.bench.bench_queue [--release] [--turns 10] [--queued 0 100 5000 10000] [--kinds 4 | --all-differ]

One daemon runs for each queue length, and the turns alternate between them. A running job holds all GPUs, and the
queued jobs wait for one. They have `--kinds` different requirements, each of which a plan must try. With
`--all-differ`, no two jobs ask for the same `--memory`. The figures are milliseconds of the daemon's CPU time per
operation, averaged over all turns so that snapshots and garbage collections count:

- submit: one more job that does not fit, with an idempotency key as the clients send it. It is cancelled afterwards.
- start: a job without GPUs, from its submission until a client that waits for it sees it end.
- metrics: one scrape after a commit.

`--release` adds a daemon of the latest release for each queue length. The last line of output is JSON.
"""

import argparse
import itertools
import json
import secrets
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple

import gpulayer as gl
from tests.bench.bench_cluster_api import CLIENTS, Caller, cpu_seconds
from tests.compat.release import LATEST, extract
from tests.integration.daemon import GPULAYER, Daemon

CONFIG = '[[accelerators]]\nkind = "cuda"\nmodel = "Test A100"\nmemory = "40GiB"\ncount = 8\n'
# For the work that follows a response, such as planning.
SETTLE_SECONDS = 0.05


class Queue(NamedTuple):
    daemon: Daemon
    bodies: Iterator[bytes]
    """Requests for further jobs that have to wait."""


def waiting_jobs(kinds: int) -> Iterator[bytes]:
    for number in itertools.count():
        yield json.dumps({"command": ["true"], "gpus": 1, "memory_mib": 1 + number % kinds}).encode()


def fill(queue: Queue, count: int) -> None:
    daemon = queue.daemon
    daemon.wait_job(daemon.batch(["sleep", "86400"], gpus=8), lambda job: job["state"] == "running")
    callers = [Caller(daemon) for _ in range(CLIENTS)]
    for done in range(0, count, CLIENTS):
        for caller in callers[: count - done]:
            caller.send("/v1/jobs", next(queue.bodies), secrets.token_hex(16))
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


def submit(queue: Queue, found: list[float], count: int = 30) -> None:
    caller, jobs = Caller(queue.daemon), []
    with measured(queue.daemon, found, count):
        for _ in range(count):
            caller.send("/v1/jobs", next(queue.bodies), secrets.token_hex(16))
            assert caller.receive() == 201
            jobs.append(caller.last)
    for caller.last in jobs:
        caller.cancel_last()
    caller.socket.close()


def start(queue: Queue, found: list[float], count: int = 5) -> None:
    client = queue.daemon.client()
    with measured(queue.daemon, found, count):
        for _ in range(count):
            client.submit(gl.batch(["true"])).wait()


def metrics(queue: Queue, found: list[float]) -> None:
    submit(queue, [], count=1)
    with measured(queue.daemon, found, 1):
        assert queue.daemon.request("GET", "/metrics")[0] == 200


MEASURES: dict[str, Callable[[Queue, list[float]], None]] = {"submit": submit, "start": start, "metrics": metrics}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--queued", type=int, nargs="+", default=[0, 100, 5000, 10_000])
    parser.add_argument("--kinds", type=int, default=4)
    parser.add_argument("--all-differ", dest="kinds", action="store_const", const=sys.maxsize)
    parser.add_argument("--turns", type=int, default=10)
    parser.add_argument("--release", action="store_true")
    given = parser.parse_args()
    with ExitStack() as stack:
        home = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        wanted = {str(count): (GPULAYER, count) for count in given.queued}
        if given.release:
            (home / "release").mkdir()
            released = extract(LATEST, home / "release").command
            wanted |= {f"{LATEST}-{count}": (released, count) for count in given.queued}
        daemons = {name: Daemon(home / name, config=CONFIG, command=command) for name, (command, _) in wanted.items()}
        queues = {name: Queue(daemon, waiting_jobs(given.kinds)) for name, daemon in daemons.items()}
        for name, daemon in daemons.items():
            stack.callback(daemon.end)
            stack.callback(daemon.start().kill9)  # first, because an orderly end would cancel every job
            fill(queues[name], wanted[name][1])
            print(f"{name} queued: pid {daemon.pid}", file=sys.stderr)
        found: dict[str, dict[str, list[float]]] = {what: {name: [] for name in daemons} for what in MEASURES}
        for turn in range(1 + given.turns):
            for what, measure in MEASURES.items():
                for name, queue in queues.items():
                    measure(queue, found[what][name] if turn else [])  # the first turn imports modules
    means = {
        f"{what}_cpu_ms": {name: round(sum(turns) / len(turns), 2) for name, turns in row.items()}
        for what, row in found.items()
    }
    print(json.dumps(means))
    return 0


if __name__ == "__main__":
    sys.exit(main())

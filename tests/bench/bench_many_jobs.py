"""Time `job list` and `job cancel --owner` on a long queue.

    python -m tests.bench.bench_many_jobs [--jobs 20000] [--release]

A running job holds all GPUs, and the other jobs wait for one. The figures are seconds from a command's start to its
exit. Each `job list` follows a submit, so that the daemon has cached nothing about the queue.

`--release` adds the latest release. Its `job cancel --owner` is interrupted after a minute, and the rate is reported.
"""

import argparse
import statistics
import subprocess
import tempfile
import time
from pathlib import Path

from tests.bench.bench_queue import CONFIG, Queue, fill, waiting_jobs
from tests.compat.release import LATEST, extract
from tests.integration.daemon import GPULAYER, Daemon
from tests.terminal_output import on_terminal

CANCEL_SECONDS_MAX = 60


def measure(daemon: Daemon, jobs: int, samples: int) -> None:
    fill(Queue(daemon, waiting_jobs(4)), jobs)
    environment = daemon.env | {"GPULAYER_DATA_DIR": str(daemon.data_dir)}

    def piped(*arguments: str) -> str:
        command = [*daemon.command, *arguments]
        return subprocess.check_output(command, env=environment, text=True, timeout=CANCEL_SECONDS_MAX)

    for label, run in (
        ("job list, on a terminal", lambda: on_terminal(daemon, "job", "list", lines=50)),
        ("job list, piped", lambda: piped("job", "list")),
        ("job list --json", lambda: piped("job", "list", "--json")),
    ):
        taken = []
        for _ in range(samples):
            daemon.batch(["true"], gpus=1)
            began = time.perf_counter()
            lines = run().count("\n")
            taken.append(time.perf_counter() - began)
        print(f"  {label}: median {statistics.median(taken):.2f} s, maximum {max(taken):.2f} s, {lines} lines")

    client = daemon.client()
    before, began = len(client.jobs()), time.perf_counter()
    try:
        piped("job", "cancel", "--owner", client.whoami()["name"])
        how = "done"
    except subprocess.TimeoutExpired:
        how = "interrupted"
    seconds, cancelled = time.perf_counter() - began, before - len(client.jobs())
    print(f"  job cancel --owner: {how} after {seconds:.1f} s, {cancelled} jobs, {cancelled / seconds:.0f} a second")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--jobs", type=int, default=20_000)
    parser.add_argument("--samples", type=int, default=3)
    parser.add_argument("--release", action="store_true")
    given = parser.parse_args()
    with tempfile.TemporaryDirectory() as home:
        commands = {LATEST: extract(LATEST, Path(home)).command} if given.release else {}
        for label, command in (commands | {"now": GPULAYER}).items():
            daemon = Daemon(Path(home, label), config=CONFIG, command=command)
            try:
                print(f"{label}: pid {daemon.start().pid}", flush=True)
                measure(daemon, given.jobs, given.samples)
            finally:
                daemon.kill9()  # an orderly end would cancel the remaining jobs one by one
                daemon.end()


if __name__ == "__main__":
    main()

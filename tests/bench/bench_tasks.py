"""Measure the rate of instant one-GPU tasks beside tuned Slurm, and a restart after many jobs beside release 0.2.0.

    python -m tests.bench.bench_tasks [rate] [restart] [--tasks 500] [--finished 5000] [--rounds 3] [--alone|--epilog]

- rate: `true` on one node with 8 declared GPUs, from the first submit until the last task has ended, as separate jobs
  and as one array. One client submits separate jobs in sequence: with HTTP requests here, and with sbatch for Slurm.
  The latest release runs too. Slurm needs root and Debian's slurm-wlm.
- restart: from the start of `gpulayer up` until it is ready and has run one more job, with the finished jobs'
  sandboxes on disk. Each version first runs those jobs itself, which takes minutes.
"""

import argparse
import json
import statistics
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

from gpulayer.runtime import timing
from tests.compat import release
from tests.hosts import network
from tests.integration.daemon import GPULAYER, Daemon, UnixConnection, read
from tests.real_slurm import slurm

GPUS = 8
CONFIG = f'[[accelerators]]\nkind = "cuda"\nmodel = "H100"\nmemory = "80GiB"\ncount = {GPUS}\n'
TASK = {"kind": "batch", "command": ["true"], "gpus": 1}
# The release slows down with a long queue, so the history is built in portions.
PORTION = 100
POLL_SECONDS = 0.01
# Frequent polls would take time from the tasks.
MANY_POLL_SECONDS = 0.1


@contextmanager
def node(home: Path, command: list[str] = GPULAYER) -> Iterator[Daemon]:
    daemon = Daemon(home, command=command, config=CONFIG, env={timing.VARIABLE: "production"})
    try:
        yield daemon
    finally:
        daemon.end()


def run_tasks(daemon: Daemon, count: int, *, as_array: bool = False) -> float:
    """Return the seconds from the first submit until all `count` tasks have ended."""
    body = json.dumps({**TASK, "completions": count} if as_array else TASK).encode()
    with closing(UnixConnection(daemon.socket, timeout=3600)) as connection:

        def call(method: str, path: str, body: bytes | None = None) -> bytes:
            connection.request(method, path, body, {"Content-Type": "application/json"})
            response = connection.getresponse()
            content = response.read()
            assert response.status < 300, content
            return content

        began = time.perf_counter()
        for _ in range(1 if as_array else count):
            call("POST", "/v1/jobs", body)
        while json.loads(call("GET", "/v1/jobs?state=live&limit=1"))["jobs"]:
            time.sleep(POLL_SECONDS if count == 1 else MANY_POLL_SECONDS)
        seconds = time.perf_counter() - began
        ended = json.loads(call("GET", "/v1/jobs?state=all&limit=500"))["jobs"]
    assert {job["state"] for job in ended} == {"succeeded"}, ended
    return seconds


def cpu_seconds(daemon: Daemon) -> float:
    """Return the CPU time of the daemon's event loop."""
    return int(read(f"/proc/{daemon.pid}/schedstat").split()[0]) / 1e9


def spread(samples: list[float], unit: str, digits: int = 0) -> str:
    low, median, high = (f"{pick(samples):.{digits}f}" for pick in (min, statistics.median, max))
    return f"{median}{unit} ({low} to {high})"


def slurm_rate(directory: Path, options: argparse.Namespace, *, as_array: bool) -> float:
    count, has_epilog = options.tasks, options.epilog
    with (
        closing(network.Lan(1)) as lan,
        closing(slurm.Slurm(directory, lan.hosts, GPUS, has_epilog=has_epilog)) as peer,
    ):
        peer.start()
        peer.run_tasks(1, as_array=False)
        return count / peer.run_tasks(count, as_array=as_array)


def rate(directory: Path, options: argparse.Namespace) -> None:
    absent = "--alone" if options.alone else network.missing() if slurm.is_here() else "slurm-wlm is not installed"
    latest = release.extract(release.LATEST)
    for name, as_array in (("separate jobs", False), ("one array", True)):
        ours, cpu, theirs, before_us = [], [], [], []
        for number in range(options.rounds):
            with node(directory / f"released-{as_array}-{number}", latest.command) as daemon:
                run_tasks(daemon.start(), 1)
                before_us.append(options.tasks / run_tasks(daemon, options.tasks, as_array=as_array))
            with node(directory / f"node-{as_array}-{number}") as daemon:
                run_tasks(daemon.start(), 1)
                before = cpu_seconds(daemon)
                ours.append(options.tasks / run_tasks(daemon, options.tasks, as_array=as_array))
                assert len(list((daemon.data_dir / "sandboxes").iterdir())) == options.tasks + 1
                cpu.append(1000 * (cpu_seconds(daemon) - before) / options.tasks)
            if not absent:
                theirs.append(slurm_rate(directory / f"slurm-{as_array}-{number}", options, as_array=as_array))
        print(f"{options.tasks} tasks on {GPUS} GPUs, as {name}")
        print(f"  gpulayer: {spread(ours, '/s')}; event loop CPU per task: {spread(cpu, ' ms', 1)}")
        print(f"  release {latest.version}: {spread(before_us, '/s')}")
        if absent:
            print(f"  Slurm: skipped ({absent})")
        else:
            ratio = statistics.median(ours) / statistics.median(theirs)
            print(f"  Slurm: {spread(theirs, '/s', 1)}; gpulayer is {ratio:.1f} times as fast", flush=True)


def restart_seconds(daemon: Daemon) -> tuple[float, float]:
    """Start and stop the daemon. Return the seconds until it was ready, and until it had also run a job."""
    began = time.perf_counter()
    process = daemon.spawn()
    while not daemon.is_ready():
        assert process.poll() is None, daemon.log_tail()
        time.sleep(POLL_SECONDS)
    ready = time.perf_counter() - began
    worked = ready + run_tasks(daemon, 1)
    assert daemon.stop() == 0, daemon.log_tail()
    return ready, worked


def restart(directory: Path, options: argparse.Namespace) -> None:
    (directory / "release").mkdir()
    commands = {"release": release.extract("0.2.0", directory / "release").command, "current": list(GPULAYER)}
    with ExitStack() as stack:
        daemons = {name: stack.enter_context(node(directory / f"{name}-node")) for name in commands}
        for name, daemon in daemons.items():
            daemon.command = commands[name]
            daemon.start()
            for done in range(0, options.finished, PORTION):
                run_tasks(daemon, min(PORTION, options.finished - done))
            daemon.wait_nothing_left()
            assert daemon.stop() == 0, daemon.log_tail()
        rounds = [{name: restart_seconds(daemon) for name, daemon in daemons.items()} for _ in range(options.rounds)]
    print(f"restart with {options.finished} finished jobs")
    for place, what in enumerate(("until ready", "until a job has run")):
        old, new = ([each[name][place] for each in rounds] for name in commands)
        ratio = statistics.median(new) / statistics.median(old)
        print(f"  {what}: {spread(new, ' s', 2)}; release: {spread(old, ' s', 2)}; {ratio:.2f} of the release's time")


def main() -> None:
    parts = {"rate": rate, "restart": restart}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("parts", nargs="*", help="rate, restart, or by default both")
    parser.add_argument("--tasks", type=int, default=500)
    parser.add_argument("--finished", type=int, default=5000)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--alone", action="store_true", help="skip Slurm")
    parser.add_argument("--epilog", action="store_true", help="give Slurm an empty epilog, which makes it faster")
    options = parser.parse_args()
    if unknown := set(options.parts) - parts.keys():
        parser.error(f"unknown part: {', '.join(sorted(unknown))}")
    for name in options.parts or parts:
        with tempfile.TemporaryDirectory() as directory:
            parts[name](Path(directory), options)


if __name__ == "__main__":
    main()

"""Measure what `run_as` costs: the rate of instant tasks, and the time of `job cp` for one small file. Needs root.

python -m tests.bench.bench_accounts [--tasks 300] [--rounds 3]
"""

import argparse
import time
from collections import defaultdict

from gpulayer.runtime import timing
from tests.accounts import Accounts, open_directory
from tests.bench.bench_tasks import CONFIG, cpu_seconds, run_tasks, spread
from tests.integration.daemon import Daemon

SETTINGS = {"as the daemon": "", "run_as": '[supervision]\nrun_as = "jobs"\n'}


def measure(daemon: Daemon, tasks: int) -> dict[str, float]:
    run_tasks(daemon.start(), 1)
    before = cpu_seconds(daemon)
    rate = tasks / run_tasks(daemon, tasks, as_array=True)
    cpu = (cpu_seconds(daemon) - before) / tasks
    job = daemon.client().job(daemon.batch(["touch", "file"]))
    job.wait()
    began = time.perf_counter()
    job.copy_from("file", daemon.home / "file")
    return {
        " tasks/s": rate,
        " µs of daemon CPU per task": cpu * 1e6,
        " ms per copy": (time.perf_counter() - began) * 1e3,
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tasks", type=int, default=300)
    parser.add_argument("--rounds", type=int, default=3)
    options, samples = parser.parse_args(), defaultdict(list)
    with open_directory() as home:
        (accounts := Accounts(home / "accounts")).add("jobs")
        for number, name in enumerate([*SETTINGS] * options.rounds):
            env, config = {timing.VARIABLE: "production"}, SETTINGS[name] + CONFIG
            daemon = Daemon(home / str(number), command=accounts.command(), config=config, env=env)
            try:
                for unit, value in measure(daemon, options.tasks).items():
                    samples[name, unit].append(value)
            finally:
                daemon.end()
    for (name, unit), values in samples.items():
        print(f"{name}: {spread(values, unit)}")


if __name__ == "__main__":
    main()

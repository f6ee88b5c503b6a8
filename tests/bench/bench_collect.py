"""Time `job cp 'JOB.*:out'` for arrays with 10 KB per task on three nodes, against `cp -r` of the result.

`python -m tests.bench.bench_collect [--tasks N …] [--samples N]`. The targets are 5 s for 1,000 tasks, and 12 times
that time for 10,000.
"""

import argparse
import statistics
import subprocess
import tempfile
import time
from pathlib import Path

from tests.integration.local_cluster import Hosts

COMMAND = ["sh", "-c", "mkdir out; head -c 10000 /dev/urandom > out/result"]


def timed(run):
    began = time.perf_counter()
    run().check_returncode()
    return time.perf_counter() - began


def measure(hosts, directory, tasks, samples):
    job = hosts[1].batch(COMMAND, completions=tasks, parallelism=min(tasks, 12))
    assert hosts[1].client().job(job).wait()["state"] == "succeeded"
    shares = [len(list((each.data_dir / "sandboxes").glob(f"{job}.*"))) for each in hosts.all]
    times = {"collect": [], "resume with nothing left": [], "cp -r": []}
    for sample in range(samples):
        target = str(directory / f"{job}-{sample}")
        for name in ("collect", "resume with nothing left"):
            times[name].append(timed(lambda to=target: hosts[2].cli("job", "cp", f"{job}.*:out", to)))
        times["cp -r"].append(timed(lambda to=target: subprocess.run(["cp", "-r", to, f"{to}-copy"], check=False)))
        assert len(list(Path(target).glob("*/out/result"))) == tasks
    for name, found in times.items():
        spread = f"{min(found):.2f} to {max(found):.2f}"
        print(f"{tasks} tasks {shares}, {name}: median {statistics.median(found):.2f} s ({spread})")


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tasks", type=int, nargs="+", default=[1000, 10_000])
    parser.add_argument("--samples", type=int, default=5)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        hosts = Hosts(Path(directory), 3)
        try:
            hosts.start()
            for tasks in options.tasks:
                measure(hosts, Path(directory), tasks, options.samples)
        finally:
            hosts.end()


if __name__ == "__main__":
    main()

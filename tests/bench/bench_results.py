"""Measure the time from the exit of a job with many files to `succeeded`, beside `sync -f` on an equal tree.

    python -m tests.bench.bench_results [--files 50000] [--rounds 3] [--directory /var/tmp]

The directory must be on a disk, not a tmpfs.
"""

import argparse
import os
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from tests.integration.daemon import ENDED, Daemon

WRITER = """
import os, sys, time
for number in range(int(sys.argv[1])):
    os.makedirs(str(number // 1000), exist_ok=True)
    with open(f"{number // 1000}/{number}", "wb") as file:
        file.write(os.urandom(4096))
print(time.time())
"""


def seconds_of_job(daemon, command):
    os.sync()
    job = daemon.batch(command)
    deadline = time.monotonic() + 1800
    while (state := daemon.job(job)["state"]) not in ENDED and time.monotonic() < deadline:
        time.sleep(0.02)
    seen = time.time()
    assert state == "succeeded", state
    return seen - float(daemon.output(job)[0])


def seconds_of_sync(directory, command):
    os.sync()
    exited = float(subprocess.check_output(command, cwd=directory))
    subprocess.run(["sync", "-f", directory], check=True)
    return time.time() - exited


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--files", type=int, default=50_000)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--directory", default="/var/tmp")
    options = parser.parse_args()
    command = [sys.executable, "-c", WRITER, str(options.files)]
    jobs, syncs = [], []
    with tempfile.TemporaryDirectory(prefix="results", dir=options.directory) as home:
        daemon = Daemon(Path(home) / "node")
        try:
            daemon.start()
            for _ in range(options.rounds):
                syncs.append(seconds_of_sync(tempfile.mkdtemp(dir=home), command))
                jobs.append(seconds_of_job(daemon, command))
                print(f"exit to succeeded {jobs[-1]:.2f} s, sync -f {syncs[-1]:.2f} s")
        finally:
            daemon.end()
    job, sync = statistics.median(jobs), statistics.median(syncs)
    print(f"medians: {job:.2f} s; sync -f {sync:.2f} s; twice that plus 1 s: {2 * sync + 1:.2f} s")


if __name__ == "__main__":
    main()

"""Measure the pause of `job files --save` for one file of 1 GB: `python -m tests.bench.bench_save [RUNS]`.

Limit: the pause takes at most 1.3 times as long as `cp` of that file on the same disk. The two are interleaved, and
each begins with a synced disk. It needs cgroups, and 3 GB of disk space.
"""

import os
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from tests.integration.daemon import Daemon

RATIO_MAX = 1.3
RUNS = 5
MEGABYTES = 1000


def cp_seconds(source: Path, target: Path) -> float:
    began = time.perf_counter()
    subprocess.run(["cp", source, target], check=True)
    seconds = time.perf_counter() - began
    target.unlink()
    return seconds


def main(runs: int) -> int:
    taken: dict[str, list[float]] = {"cp": [], "pause": []}
    with tempfile.TemporaryDirectory(prefix="gpulayer-bench-") as name:
        home = Path(name)
        daemon = Daemon(home / "node").start()
        try:
            job = daemon.submit(["sleep", "3600"], stateful=True)
            large = Path(daemon.wait_replica(job, lambda each: each["pid"])["sandbox"], "work", "large")
            with large.open("wb") as file:
                file.writelines(os.urandom(10**6) for _ in range(MEGABYTES))
            for _ in range(runs):
                os.sync()
                taken["cp"].append(cp_seconds(large, home / "copy"))
                os.sync()
                taken["pause"].append(daemon.client().job(job).save_directory(home / "save.tar")["paused_seconds"])
                (home / "save.tar").unlink()
        finally:
            daemon.end()
    for label, seconds in taken.items():
        print(f"{label}: median {statistics.median(seconds):.3f} s, from {min(seconds):.3f} to {max(seconds):.3f}")
    ratio = statistics.median(taken["pause"]) / statistics.median(taken["cp"])
    print(f"pause / cp: {ratio:.2f} (limit {RATIO_MAX:g})")
    return 0 if ratio <= RATIO_MAX else 1


if __name__ == "__main__":
    sys.exit(main(int(sys.argv[1]) if len(sys.argv) > 1 else RUNS))

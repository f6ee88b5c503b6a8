"""Run many short jobs on one node, and follow the daemon's memory and disk space.

    python -m tests.bench.bench_history [--jobs 50000]

Each job is submitted by itself, with an idempotency key as the clients send one, and prints one line.
"""

import argparse
import re
import subprocess
import tempfile
import time
from collections import deque
from pathlib import Path

from gpulayer.model.ids import RETRY_KEY_PREFIX
from gpulayer.runtime import timing
from tests.integration.daemon import Daemon

IN_FLIGHT = 16


def disk_mib(*paths):
    return int(subprocess.run(["du", "-smc", *paths], capture_output=True, text=True, check=False).stdout.split()[-2])


def report(node, count, seconds):
    memory_kib = int(re.search(r"VmRSS:\s+(\d+)", Path(f"/proc/{node.pid}/status").read_text())[1])
    sandboxes = node.data_dir / "sandboxes"
    rest = disk_mib(*(each for each in node.data_dir.iterdir() if each != sandboxes))
    print(
        f"{count} jobs, {seconds:.0f} s: memory {memory_kib // 1024} MiB, databases {rest} MiB, "
        f"{sum(1 for _ in sandboxes.iterdir())} sandboxes with {disk_mib(sandboxes)} MiB",
        flush=True,
    )


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--jobs", type=int, default=50_000)
    jobs = parser.parse_args().jobs
    with tempfile.TemporaryDirectory() as directory:
        node = Daemon(Path(directory), env={timing.VARIABLE: "production"})
        try:
            node.start()
            began, live = time.monotonic(), deque()
            for count in range(1, jobs + 1):
                body = {"kind": "batch", "command": ["echo", "done"], "name": f"job-{count}"}
                live.append(
                    node.call("POST", "/v1/jobs", body, headers={"Idempotency-Key": f"{RETRY_KEY_PREFIX}{count:032x}"})[
                        "id"
                    ]
                )
                if len(live) >= 2 * IN_FLIGHT:
                    node.wait_ended([live.popleft() for _ in range(IN_FLIGHT)][-1])
                if count % (jobs // 10) == 0:
                    report(node, count, time.monotonic() - began)
        finally:
            node.end()


if __name__ == "__main__":
    main()

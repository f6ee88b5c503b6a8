"""Measure what the disk budget costs with many sandboxes, and how long a real daemon's event loop is held up.

The first table times the pure decision. The second fills a tmpfs under a daemon that has that many sandboxes, and needs
root. Its baseline is the same daemon while it has room.
"""

import os
import shutil
import subprocess
import tempfile
import time
from pathlib import Path
from random import Random

from gpulayer.core.disk.budget import Shortage, choose
from gpulayer.core.disk.items import Size
from gpulayer.core.disk.ranks import FOR_A_JOB
from gpulayer.core.disk.results import EndedSandbox, Standing, Standings, result_of
from tests.integration.daemon import Daemon, wait_for
from tests.root import IS_ROOT

COUNTS = (10_000, 100_000)


def decision(count):
    random = Random(1)
    sandboxes = [
        EndedSandbox(
            name=f"j-{each // 20}.{each % 20}.1",
            job=f"j-{each // 20}",
            job_name="sweep",
            user="",
            ended_at_utc=random.uniform(0, 600_000),
            size=Size(random.randrange(2**16, 2**28), 20),
            logs=Size(2**15, 8),
        )
        for each in range(count)
    ]
    standings = Standings({each.job: Standing(keeps_no_files=True) for each in sandboxes})
    shortage = Shortage(unit="bytes", amount=sum(each.size.bytes for each in sandboxes) // 10)
    samples = []
    for _ in range(5):
        began = time.process_time()
        victims = choose([result_of(each, standings, 1e6) for each in sandboxes], [shortage], FOR_A_JOB).victims
        samples.append(time.process_time() - began)
    seconds = sorted(samples)[2]
    print(f"{count} sandboxes: {len(victims)} chosen in {seconds * 1000:.0f} ms, {seconds / count * 1e6:.1f} µs each")


def slowest_response(daemon, is_over):
    slowest = 0.0
    while not is_over():
        began = time.perf_counter()
        daemon.request("GET", "/healthz")
        slowest = max(slowest, time.perf_counter() - began)
        time.sleep(0.01)
    return slowest


def in_daemon(count, home):
    daemon = Daemon(home)
    daemon.data_dir.mkdir(parents=True)
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=1g,nr_inodes=2m", "tmpfs", daemon.data_dir], check=True)
    try:
        daemon.start().stop()
        for each in range(count):
            work = daemon.data_dir / "sandboxes" / f"j-{each // 20}.{each % 20}.1" / "work"
            work.mkdir(parents=True)
            (work.parent / "log").write_bytes(b"x")  # only a sandbox without files may go
        began = time.monotonic()
        daemon.start()
        first = slowest_response(daemon, lambda: daemon.client().node(daemon.name)["disks"])
        surveyed = time.monotonic()
        idle = slowest_response(daemon, lambda: time.monotonic() > surveyed + 3)

        room = int(1.25 * 64 * 2**20 + 0.03 * 2**30)
        with open(daemon.data_dir / "foreign", "wb") as file:
            os.posix_fallocate(file.fileno(), 0, shutil.disk_usage(daemon.data_dir).free - room + 4 * 2**20)
        filled = time.monotonic()
        short = slowest_response(daemon, lambda: shutil.disk_usage(daemon.data_dir).free >= room - 2**18)
        print(
            f"{count} sandboxes: first survey {surveyed - began:.1f} s after the start, room again "
            f"{time.monotonic() - filled:.1f} s after the shortage; slowest response {idle * 1000:.0f} ms with room, "
            f"{first * 1000:.0f} ms in the first survey, {short * 1000:.0f} ms in the shortage"
        )
        wait_for(daemon.is_ready)
    finally:
        daemon.end()
        subprocess.run(["umount", "-l", daemon.data_dir], check=True)


if __name__ == "__main__":
    for count in COUNTS:
        decision(count)
    for count in COUNTS if IS_ROOT else ():
        with tempfile.TemporaryDirectory() as directory:
            in_daemon(count, Path(directory))

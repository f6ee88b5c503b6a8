"""Fetch one file from a hub that limits each connection to 5 MB/s, beside the latest release."""

import argparse
import os
import tempfile
import time
from contextlib import closing

from tests.bench import beside
from tests.bench.bench_switch import daemon_of
from tests.fakes.hub import FakeHub
from tests.integration.daemon import wait_for

BYTES_PER_SECOND = 5e6


def seconds_to_fetch(source, hub, size):
    with tempfile.TemporaryDirectory() as home, daemon_of(source, env=hub.env(home)) as daemon:
        began = time.perf_counter()
        job = daemon.batch(["true"], weights=["hf://org/m"])
        wait_for(lambda: daemon.job(job)["state"] == "succeeded", 60 + 2 * size / BYTES_PER_SECOND)
        return time.perf_counter() - began


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--mb", type=int, default=500)
    beside.add_option(parser)
    given = parser.parse_args()
    with closing(FakeHub()) as hub, beside.sources(given.only) as sources:
        hub.add("org/m", {"weights.bin": os.urandom(10**6) * given.mb})
        hub.bytes_per_second = BYTES_PER_SECOND
        for source in sources:
            seconds = seconds_to_fetch(source, hub, given.mb * 10**6)
            print(f"{source.label}: {seconds:.1f} s, {given.mb / seconds:.1f} MB/s")


if __name__ == "__main__":
    main()

"""Measure the first request to a service at zero replicas: `python -m tests.bench.bench_wake [--samples N]`.

Three daemons run on this host, and the request enters at a follower. The baseline, measured in turns, is the time from
executing the same server until it has answered.
"""

from __future__ import annotations

import argparse
import os
import statistics
import subprocess
import tempfile
import time
from pathlib import Path

from tests.gateway.harness import request
from tests.integration.local_cluster import Hosts
from tests.integration.traffic import SERVER, gateway_port
from tests.own_ports import free_port


def own_start_seconds() -> float:
    port, began = free_port(), time.perf_counter()
    environment = os.environ | {"HOST": "127.0.0.1", "PORT": str(port), "GPULAYER_REPLICA": "0"}
    with subprocess.Popen(SERVER, env=environment) as server:
        try:
            while server.poll() is None:
                try:
                    request(port, "GET", "/")
                except ConnectionRefusedError:
                    time.sleep(0.005)
                else:
                    return time.perf_counter() - began
            raise RuntimeError(f"the server exited with {server.returncode}")
        finally:
            server.kill()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--samples", type=int, default=10)
    parser.add_argument("--load-seconds", default="2", help="how long the server waits before it listens")
    options = parser.parse_args()
    os.environ["LOAD_SECONDS"] = options.load_seconds
    own, woken = [], []
    with tempfile.TemporaryDirectory() as directory:
        hosts = Hosts(Path(directory), 3)
        try:
            leader = hosts.start().leader()
            entry = next(each for each in hosts.all if each is not leader)
            scaling = {"min_replicas": 0, "max_replicas": 1, "scale_down_after_seconds": 1}
            env = {"LOAD_SECONDS": options.load_seconds}
            entry.submit(SERVER, name="web", expose=True, public=True, env=env, **scaling)
            port = gateway_port(entry)
            for _ in range(options.samples):
                own.append(own_start_seconds())
                entry.wait_job("web", lambda status: status["state"] == "idle" and not status["replicas"])
                began = time.perf_counter()
                assert request(port, "GET", "/s/web/").status == 200
                woken.append(time.perf_counter() - began)
        finally:
            hosts.end()
    for name, seconds in (("the server's own start", own), ("the first request at zero", woken)):
        print(f"{name}: median {statistics.median(seconds):.2f} s, maximum {max(seconds):.2f} s")


if __name__ == "__main__":
    main()

"""Measure the first request to a service at zero replicas: `python -m tests.bench.bench_wake [--samples N]`.

Three daemons run on this host, and the request enters at a follower. The baseline, measured in turns, is the time from
executing the same server until it has answered.
"""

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
    options = parser.parse_args()
    extra = []
    with tempfile.TemporaryDirectory() as directory:
        hosts = Hosts(Path(directory), 3)
        try:
            leader = hosts.start().leader()
            entry = next(each for each in hosts.all if each is not leader)
            scaling = {"min_replicas": 0, "max_replicas": 1, "scale_down_after_seconds": 1}
            entry.submit(SERVER, name="web", expose=True, public=True, **scaling)
            port = gateway_port(entry)
            for sample in range(options.samples):
                entry.wait_job("web", lambda status: status["state"] == "idle" and not status["replicas"])
                # Different start times meet the periodic checks in different phases.
                os.environ["LOAD_SECONDS"] = seconds = str(2 + sample / options.samples)
                entry.call("POST", "/v1/jobs/web/update", {"changes": {"env": {"LOAD_SECONDS": seconds}}})
                own, began = own_start_seconds(), time.perf_counter()
                assert request(port, "GET", "/s/web/").status == 200
                extra.append(time.perf_counter() - began - own)
        finally:
            hosts.end()
    print(f"beyond the server's own start: median {statistics.median(extra):.2f} s, maximum {max(extra):.2f} s")


if __name__ == "__main__":
    main()

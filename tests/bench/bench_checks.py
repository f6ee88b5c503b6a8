"""Measure health checks: `python -m tests.bench.bench_checks [--only cpu|listing|thresholds] [--quick]`.

cpu         the daemon's CPU use with 100 replicas, in alternating windows without and with a check every 5 s
listing     from a model's first 200 to its endpoint being listed on all of 3 daemons (llama-server if it is on PATH)
thresholds  from SIGSTOP of the server until it is unlisted and restarted, with the default thresholds
"""

import argparse
import os
import shutil
import signal
import tempfile
import time
from contextlib import contextmanager, suppress
from pathlib import Path

from tests.bench.bench_services import REPLICAS, Row, cpu_seconds, running
from tests.integration.daemon import environment, wait_for
from tests.integration.local_cluster import Hosts
from tests.integration.programs import serve
from tests.serving.models import ask, listed, llama_server, stand_in

POLL_SECONDS = 0.01
CHECK = {"path": "/health"}


def cpu(quick):
    rounds, seconds = (1, 10) if quick else (3, 20)
    percent = {False: [], True: []}
    with running() as daemon:
        job = daemon.submit(serve(), replicas=REPLICAS, spread="any")
        daemon.wait_ready(job)
        for is_checked in (False, True) * rounds:
            daemon.call("POST", f"/v1/jobs/{job}/update", {"changes": {"check": CHECK if is_checked else None}})
            daemon.wait_job(job, lambda status: status["state"] == "running")
            time.sleep(2)
            before = cpu_seconds([daemon.pid])
            time.sleep(seconds)
            percent[is_checked].append((cpu_seconds([daemon.pid]) - before) / seconds * 100)
    extra = [checked - plain for plain, checked in zip(percent[False], percent[True], strict=True)]
    return [
        Row(f"daemon CPU, {REPLICAS} replicas without a check", "%", percent[False]),
        Row(f"daemon CPU, {REPLICAS} replicas checked every 5 s", "%", percent[True]),
        Row("difference", "%", extra, "target: at most 3"),
    ]


@contextmanager
def three_daemons():
    with tempfile.TemporaryDirectory(prefix="gpulayer-bench-") as home:
        hosts = Hosts(Path(home), 3)
        name = "llama-server" if shutil.which("llama-server") else "stand-in"
        try:
            yield hosts.start(), name, stand_in(Path(home)) if name == "stand-in" else llama_server()
        finally:
            hosts.end()


def time_of(predicate):
    while not predicate():
        time.sleep(POLL_SECONDS)
    return time.monotonic()


def is_loaded(endpoint):
    with suppress(OSError):
        return ask(endpoint, "/health")[0] == 200
    return False


def listing(quick):
    delays = []
    with three_daemons() as (hosts, name, server):
        for count in range(3 if quick else 15):
            # The delay moves the end of the load across the phases of the daemon's timers.
            command = ["/bin/sh", "-c", f'sleep {1 + count * 0.13}; exec "$@"', "sh", *server.command()]
            job = hosts[1].submit(command, check=CHECK)
            pid = hosts[1].wait_replica(job, lambda replica: replica["pid"])["pid"]
            port = wait_for(lambda pid=pid: [each for each in environment(pid) if each.startswith(b"PORT=")])[0]
            loaded = time_of(lambda port=port: is_loaded(f"127.0.0.1:{int(port[5:])}"))
            delays.append(time_of(lambda job=job: all(listed(node, job) for node in hosts.all)) - loaded)
            hosts[1].cancel(job)
            hosts[1].wait_ended(job)
    return [Row(f"{name} loaded -> listed on all 3 nodes", "s", delays, "target: at most 2")]


def thresholds(quick):
    unlisted, restarted = [], []
    with three_daemons() as (hosts, name, server):
        for _ in range(1 if quick else 2):
            job = hosts[1].submit(server.command(), check=CHECK)
            hosts[1].wait_ready(job)
            os.kill(hosts[1].replica(job)["pid"], signal.SIGSTOP)
            stopped = time.monotonic()
            unlisted.append(time_of(lambda job=job: not any(listed(node, job) for node in hosts.all)) - stopped)
            restarted.append(time_of(lambda job=job: hosts[1].replica(job)["state"] != "unready") - stopped)
            hosts[1].cancel(job)
            hosts[1].wait_ended(job)
    return [
        Row(f"SIGSTOP of {name} -> unlisted on all nodes", "s", unlisted, "configured: 30 to 35"),
        Row(f"SIGSTOP of {name} -> being restarted", "s", restarted, "configured: 60 to 65"),
    ]


def main():
    parts = {part.__name__: part for part in (cpu, listing, thresholds)}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", choices=parts)
    parser.add_argument("--quick", action="store_true")
    options = parser.parse_args()
    for name, part in parts.items():
        if options.only in (None, name):
            print(*part(options.quick), sep="\n", flush=True)


if __name__ == "__main__":
    main()

"""Measure the relay of `--uses` beside two HAProxy relays with TLS: `python -m tests.bench.bench_relay`.

    client ── n2's gateway ══ mutual TLS ══ n1's gateway ── Redis
    client ── HAProxy ═══════ mutual TLS ══ HAProxy ─────── Redis

    cpu       the CPU time of both relays per GET of a small value, with 1 and with 32 connections
    latency   the median latency that both relays add on one connection
    bytes     the bytes per second of GET and of SET, with values of 1 MiB and 4 connections

Both nodes are real daemons on loopback. The paths take turns in a shuffled order, and a line has the median and the
range of the rounds. This needs redis-server, redis-benchmark and haproxy.
"""

import argparse
import csv
import os
import signal
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

from tests.bench.bench_gateway import Bench, report
from tests.bench.proxies import Proxy, program
from tests.compat.release import COMMITS, extract
from tests.gateway.harness import make_trust
from tests.integration.daemon import refuses, wait_for
from tests.integration.local_cluster import Hosts
from tests.own_ports import free_port

MIB = 2**20
REDIS = "exec redis-server --bind $HOST --port $PORT --save ''"


@dataclass(frozen=True)
class Result:
    cpu_micros: float
    """The CPU time of the relays per request."""
    per_second: float
    median_ms: float


def load(path: Proxy, command: str, *, connections: int, requests: int, size: int = 16) -> Result:
    options = ["-p", path.port, "-t", command, "-c", connections, "-n", requests, "-d", size, "--csv"]
    before = path.cpu_seconds()
    done = subprocess.run(["redis-benchmark", *map(str, options)], capture_output=True, text=True, check=True)
    used = path.cpu_seconds() - before
    [row] = csv.DictReader(done.stdout.splitlines())
    return Result(used / requests * 1e6, float(row["rps"]), float(row["p50_latency_ms"]))


def start_gpulayer(stack: ExitStack, directory: Path, release: str = "") -> tuple[Proxy, Proxy]:
    """Start Redis on one node, and a job that uses it on another. Return the direct path and the relayed one."""
    hosts = Hosts(directory, 2)
    for node in hosts.all if release else ():
        node.command = extract(release).command
    stack.callback(hosts.end)
    first = hosts.start()[1]
    redis = first.submit(["sh", "-c", REDIS], name="redis", node="n1", private=True)
    [endpoint] = first.wait_ready(redis)
    caller = first.batch(["sh", "-c", "echo $REDIS_PORT; exec sleep 3600"], node="n2", uses=["redis"])
    [port] = wait_for(lambda: first.job(caller)["state"] == "running" and first.output(caller))
    near, far = (pid for node in hosts.all for pid in node.gateway_workers())
    direct = Proxy("no relay", int(endpoint.rpartition(":")[2]), os.getpid())
    return direct, Proxy(release or "gpulayer", int(port), near, other_pids=(far,))


def start_haproxy(stack: ExitStack, directory: Path, port: int, bind: str, server: str) -> int:
    """Start one relay, and return its pid."""
    lines = [
        *("global", "nbthread 1", "maxconn 1000"),
        *("defaults", "mode tcp", "timeout connect 5s", "timeout client 60s", "timeout server 60s"),
        *("listen redis", f"bind 127.0.0.1:{port} {bind}", f"server redis {server}"),
    ]
    config = directory / f"{port}.conf"
    config.write_text("\n".join(lines) + "\n")
    process = stack.enter_context(subprocess.Popen([program("haproxy"), "-db", "-q", "-f", config]))
    stack.callback(process.kill)
    wait_for(lambda: not refuses(f"127.0.0.1:{port}"))
    return process.pid


def start_haproxies(stack: ExitStack, directory: Path, redis_port: int) -> Proxy:
    certificate, key, authority = make_trust(directory)
    both = directory / "haproxy.pem"
    both.write_text(Path(certificate).read_text() + Path(key).read_text())
    tls = f"ssl crt {both} ca-file {authority} verify required"
    near_port, far_port = free_port(), free_port()
    far = start_haproxy(stack, directory, far_port, tls, f"127.0.0.1:{redis_port}")
    near = start_haproxy(stack, directory, near_port, "", f"127.0.0.1:{far_port} {tls}")
    return Proxy("HAProxy", near_port, near, other_pids=(far,))


def report_round_trips(bench: Bench, direct: Proxy, relays: list[Proxy], requests: int) -> None:
    load(direct, "set", connections=1, requests=1)
    alone = bench.in_turns([direct, *relays], lambda path: load(path, "get", connections=1, requests=requests))
    baseline = alone.pop(direct.name)
    many = bench.in_turns(relays, lambda path: load(path, "get", connections=32, requests=4 * requests))
    for connections, results in (("1 connection", alone), ("32 connections", many)):
        cpu = {name: [run.cpu_micros for run in runs] for name, runs in results.items()}
        report(f"CPU µs per round trip, {connections}", cpu)
    added = {
        name: [run.median_ms - base.median_ms for run, base in zip(runs, baseline, strict=True)]
        for name, runs in alone.items()
    }
    report("Added median latency in ms", added, 3)


def report_bytes(bench: Bench, paths: list[Proxy], command: str, requests: int) -> None:
    results = bench.in_turns(paths, lambda path: load(path, command, connections=4, requests=requests, size=MIB))
    rates = {name: [run.per_second for run in runs] for name, runs in results.items()}
    report(f"MiB per second, {command.upper()}", rates, 0)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="one short round, too little for figures")
    parser.add_argument("--release", choices=COMMITS, help="also measure the relay of this release")
    options = parser.parse_args()
    if missing := [name for name in ("redis-server", "redis-benchmark", "haproxy") if not program(name)]:
        parser.error(f"install {' and '.join(missing)} first")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # so that the servers are stopped
    print(f"{os.cpu_count()} cores, load average {os.getloadavg()[0]:.1f}")
    rounds, round_trips, mebibytes = (1, 3000, 200) if options.quick else (9, 10_000, 1000)
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="gpulayer-bench-")))
        direct, ours = start_gpulayer(stack, directory)
        relays = [ours, start_haproxies(stack, directory, direct.port)]
        if options.release:
            (directory / "release").mkdir()
            relays.append(start_gpulayer(stack, directory / "release", options.release)[1])
        bench = Bench(directory, rounds, seconds=0, sglang_python=None, trust=())
        report_round_trips(bench, direct, relays, round_trips)
        # SET comes first, because it stores the large value that GET reads.
        for command in ("set", "get"):
            report_bytes(bench, [direct, *relays], command, mebibytes)


if __name__ == "__main__":
    main()

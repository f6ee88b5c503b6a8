"""Measure the gateway beside other proxies: `python -m tests.bench.bench_gateway [--only ROW]`.

    request   the proxy's CPU time per 1 KB chat completion, with 32 connections
    chunk     its CPU time per SSE event, with 500 streams of 20 events a second
    latency   the median latency that it adds on one connection, also when another gateway chooses the replica
    streams   lost streams and peak memory of one worker, with 1,500 streams of 5 events a second

The gateway checks a key with all four limits, routes by model, balances two replicas by prefix, and counts tokens. The
latest release does the same. Every prompt is different. The proxies run in a shuffled order in each round; a line has
the median and the range of the rounds. A starved proxy merges events and so looks cheap: rounds with merged or late
events are not counted. This needs wrk and nginx.
"""

import argparse
import json
import os
import resource
import shlex
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from random import Random

import pytest
from msgspec import structs

from gpulayer.model.access.keys import Limits
from gpulayer.model.nodes.address import Address
from gpulayer.model.serving.gateway import Tunnel
from tests.bench.proxies import PATH, TOKEN_STREAM, Processes, Proxy, program
from tests.compat.release import LATEST, extract
from tests.gateway.harness import KEY, NODE, Gateway, key_of, make_trust, route
from tests.own_ports import free_port

EVENTS_PER_READ_MAX = 1.05
DELAY_MS_MAX = 100.0
WRK_SCRIPT = """
local headers = {["Content-Type"] = "application/json", ["Authorization"] = "Bearer " .. os.getenv("KEY")}
local start = '{"model":"m","messages":[{"role":"system","content":"' .. string.rep("rule ", 60) .. '"},'
local number = tonumber(os.getenv("FIRST"))
function request()
  number = number + 1
  local question = string.rep(string.format("%011d ", number), 52)
  return wrk.format("POST", nil, headers, start .. '{"role":"user","content":"' .. question .. '"}]}')
end
function done(summary, latency)
  local e = summary.errors
  print(summary.requests, e.connect + e.read + e.write + e.status + e.timeout, latency:percentile(50))
end
"""


@dataclass(frozen=True)
class Bench:
    directory: Path
    rounds: int
    seconds: int
    sglang_python: str | None
    trust: tuple[str, ...]

    def in_turns[T](self, proxies: Sequence[Proxy], measure: Callable[[Proxy], T]) -> dict[str, list[T]]:
        results: dict[str, list[T]] = {proxy.name: [] for proxy in proxies}
        for turn in range(self.rounds):
            for proxy in Random(turn).sample(proxies, len(proxies)):
                results[proxy.name].append(measure(proxy))
        return results

    def post(self, proxy: Proxy, connections: int) -> tuple[float, float]:
        """Send requests with wrk, and return the proxy's CPU µs per request and the median latency in ms."""
        script = self.directory / "post.lua"
        script.write_text(WRK_SCRIPT)
        url = f"http://127.0.0.1:{proxy.port}{PATH}"
        command = [program("wrk"), "-t1", f"-c{connections}", f"-d{self.seconds}s", "-s", script, url]
        environment = {"KEY": proxy.key, "FIRST": str(time.monotonic_ns() // 1000 % 10**11)}
        before = proxy.cpu_seconds()
        output = subprocess.run(command, env=environment, capture_output=True, check=True, timeout=60).stdout
        used = proxy.cpu_seconds() - before
        requests, errors, median_micros = map(float, output.splitlines()[-1].split())
        if errors or not requests:
            raise SystemExit(f"{proxy.name}: {errors:.0f} of {requests:.0f} requests failed")
        return used / requests * 1e6, median_micros / 1000

    def stream(self, proxy: Proxy, streams: int) -> dict[str, float]:
        """Read streams, and return the reader's statistics with the proxy's CPU µs per event."""
        command = [*TOKEN_STREAM, "read", str(proxy.port), str(streams), str(self.seconds)]
        environment = {"KEY": proxy.key}
        with subprocess.Popen(command, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as reader:
            reader.stdout.readline()
            before = proxy.cpu_seconds()
            result = json.loads(reader.stdout.readline())
            used = proxy.cpu_seconds() - before
        time.sleep(0.5)  # the proxy closes its upstream connections
        return result | {"cpu_micros": used / max(1, result["events"]) * 1e6}


def report(title: str, values: dict[str, list[float]], digits: int = 1) -> None:
    """Print each median with its range, and the gateway's ratio to it."""
    print(title)
    ours = values.get("gpulayer")
    for name, runs in values.items():
        if not runs:
            print(f"  {name:32} no valid round")
            continue
        median = statistics.median(runs)
        ratio = (
            f"  gpulayer/this {statistics.median(ours) / median:.2f}" if ours and runs is not ours and median else ""
        )
        spread = f"{min(runs):.{digits}f} to {max(runs):.{digits}f}, n={len(runs)}"
        print(f"  {name:32} {median:8.{digits}f}  ({spread}){ratio}")


def gateway(
    bench: Bench, processes: Processes, replicas: list[int], chooser: Address | None = None, *, is_remote: bool = False
) -> tuple[Proxy, Address]:
    """Start a worker as its daemon would. Return it, and the address at which it chooses for others."""
    directory = Path(tempfile.mkdtemp(dir=bench.directory))
    worker = Gateway(directory, trust=bench.trust)
    processes.callback(worker.end)
    worker.default_key = key_of(KEY, **dict.fromkeys(Limits.__struct_fields__[:4], 10**12))
    served = route("llm", *replicas, chooser=chooser, models=("m",), policy="prefix")
    if is_remote:
        far = Gateway(Path(tempfile.mkdtemp(dir=bench.directory)), trust=bench.trust)
        processes.callback(far.end)
        far.set_routes(own_runs={target.key: target.endpoint for target in served.targets})
        tunnelled = (
            structs.replace(target, tunnel=Tunnel(node=NODE, gateway=far.address, run=target.key))
            for target in served.targets
        )
        worker.set_routes(structs.replace(served, targets=tuple(tunnelled)))
        return Proxy(
            "gpulayer, both ends of a tunnel", worker.port, worker.process.pid, KEY, (far.process.pid,)
        ), worker.address
    worker.set_routes(served)
    name = "gpulayer" if chooser is None else "gpulayer, another chooses"
    return Proxy(name, worker.port, worker.process.pid, KEY), worker.address


def contenders(bench: Bench, processes: Processes, replicas: list[int]) -> list[Proxy]:
    python = bench.directory / "python-release"
    python.write_text(f'#!/bin/sh\nexec {shlex.join(extract(LATEST, bench.directory).python)} "$@"\n')
    python.chmod(0o755)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sys, "executable", str(python))
        released = [gateway(bench, processes, replicas, is_remote=each)[0] for each in (False, True)]
    ours = [gateway(bench, processes, replicas, is_remote=each)[0] for each in (False, True)]
    released = [replace(each, name=f"{LATEST}: {each.name}") for each in released]
    return [*ours, *released, *processes.peers(replicas, bench.sglang_python)]


def request_row(bench: Bench) -> None:
    with Processes(bench.directory, is_stream=False) as processes:
        processes.static_replicas(replicas := [free_port(), free_port()])
        proxies = contenders(bench, processes, replicas)
        proxies += processes.litellm(replicas, bench.sglang_python)
        results = bench.in_turns(proxies, lambda proxy: bench.post(proxy, 32)[0])
    report("CPU µs per request", results)


def chunk_row(bench: Bench) -> None:
    with Processes(bench.directory, is_stream=True) as processes:
        processes.streaming_replicas(replicas := [free_port(), free_port()], 20)
        proxies = contenders(bench, processes, replicas)
        results = bench.in_turns(proxies, lambda proxy: bench.stream(proxy, 500))
        for proxy in processes.litellm(replicas, bench.sglang_python):  # it cannot keep up with more streams
            print(f"LiteLLM, with 20 streams: {bench.stream(proxy, 20)['cpu_micros']:.0f} µs per event")
    valid: dict[str, list[float]] = {name: [] for name in results}
    for name, runs in results.items():
        for run in runs:
            is_complete = not run["lost"] and run["events"] >= 0.95 * 500 * 20 * bench.seconds
            if is_complete and run["events_per_read"] <= EVENTS_PER_READ_MAX and run["p99_ms"] <= DELAY_MS_MAX:
                valid[name].append(run["cpu_micros"])
            else:
                print(f"not counted: {name}: " + ", ".join(f"{key} {value:.6g}" for key, value in run.items()))
    report("CPU µs per SSE event", valid)


def latency_row(bench: Bench) -> None:
    with Processes(bench.directory, is_stream=False) as processes:
        direct = processes.static_replicas(replicas := [free_port(), free_port()])
        chooser, address = gateway(bench, processes, replicas)
        asker, _ = gateway(bench, processes, replicas, address)
        proxies = [direct, asker, *contenders(bench, processes, replicas)]
        before = chooser.cpu_seconds(), asker.cpu_seconds()
        results = bench.in_turns(proxies, lambda proxy: bench.post(proxy, 1)[1])
        if chooser.cpu_seconds() - before[0] < 0.1 * (asker.cpu_seconds() - before[1]):
            raise SystemExit("the gateway that should choose was idle, so the other one chose by itself")
    baseline = results.pop(direct.name)
    added = {name: [ms - base for ms, base in zip(runs, baseline, strict=True)] for name, runs in results.items()}
    report("Added median latency in ms", added, 3)


def streams_row(bench: Bench) -> None:
    with Processes(bench.directory, is_stream=True) as processes:
        processes.streaming_replicas(replicas := [free_port(), free_port()], 5)
        proxies = contenders(bench, processes, replicas)
        results = bench.in_turns(proxies, lambda proxy: (bench.stream(proxy, 1500)["lost"], proxy.peak_mib()))
    report("Lost of 1,500 streams", {name: [run[0] for run in runs] for name, runs in results.items()}, 0)
    report("Peak RSS in MiB", {name: [run[1] for run in runs] for name, runs in results.items()})


ROWS = {"request": request_row, "chunk": chunk_row, "latency": latency_row, "streams": streams_row}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", choices=ROWS, action="append")
    parser.add_argument("--quick", action="store_true", help="one short round, too little for figures")
    parser.add_argument(
        "--sglang-python",
        default=os.environ.get("GPULAYER_SGLANG_PYTHON"),
        help="a Python that has sglang-router, and perhaps litellm[proxy]; default: $GPULAYER_SGLANG_PYTHON",
    )
    options = parser.parse_args()
    if missing := [name for name in ("wrk", "nginx") if not program(name)]:
        parser.error(f"install {' and '.join(missing)} first")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # so that the servers are stopped
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    print(f"{os.cpu_count()} cores, load average {os.getloadavg()[0]:.1f}")
    for name in options.only or ROWS:
        with tempfile.TemporaryDirectory(prefix="gpulayer-bench-") as directory:
            rounds, seconds = (1, 1) if options.quick else (3 if name == "streams" else 9, 2)
            ROWS[name](Bench(Path(directory), rounds, seconds, options.sglang_python, make_trust(Path(directory))))


if __name__ == "__main__":
    main()

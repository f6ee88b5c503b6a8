"""Measure how a full cluster is shared: `python -m tests.bench.bench_pool MODE`.

waits [TRACE ...]   the mean wait with more models than GPUs, beside LRU. A trace is zipf, flat, drifting, ServeGen's
                    rates (.gz), or a CSV file with the columns time, model and seconds. Each model needs one GPU.
queue               GPU time that is idle while batch work waits, beside the rules of 0.2.0 (feature level 1)
plan                the CPU time of a plan on a large, full cluster, beside release 0.2.0
cold                real daemons: a request for which an idle model must yield
mixed               real daemons: 12 models and a sweep on 4 GPUs

The first two drive the product's cores through tests/sim/pool.py.
"""

import argparse
import heapq
import os
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter, defaultdict, deque
from contextlib import contextmanager
from pathlib import Path
from random import Random

from tests.bench import pool_traces
from tests.bench.bench_wake import own_start_seconds
from tests.compat.release import extract
from tests.core.cluster.states import batch
from tests.gateway.harness import request
from tests.integration.local_cluster import Hosts
from tests.integration.traffic import SERVER, gateway_port
from tests.sim.pool import World, model

STOP_SECONDS = 2.0
FROM_ZERO = {"gpus": 1, "expose": True, "public": True, "min_replicas": 0, "max_replicas": 1}


def lru_wait(rows, gpus):
    """Return the mean wait if the idle model that was used longest ago yields, with no overhead but its stop."""
    ready_at, busy_until, used_at, held, queue, waits = {}, {}, {}, defaultdict(list), deque(), []
    timeline = [(at, number, name, seconds) for number, (at, name, seconds) in enumerate(rows)]

    def serve(name, at, seconds):
        waits.append(max(0.0, ready_at[name] - at))
        busy_until[name] = max(busy_until[name], at + waits[-1] + seconds)
        heapq.heappush(timeline, (busy_until[name], -1, "", 0))

    while timeline:
        now, _, name, seconds = heapq.heappop(timeline)
        if name:
            used_at[name] = now
            if name in ready_at:
                serve(name, now, seconds)
            else:
                queue += [] if name in held else [name]
                held[name].append((now, seconds))
        while queue:
            idle, is_full = [each for each in ready_at if busy_until[each] <= now], len(ready_at) >= gpus
            if is_full and not idle:
                break
            if is_full:
                del ready_at[min(idle, key=used_at.get)]
            name = queue.popleft()
            ready_at[name] = busy_until[name] = now + STOP_SECONDS * is_full + pool_traces.start_seconds(name)
            for at, seconds in held.pop(name):
                serve(name, at, seconds)
    return statistics.mean(waits)


def replay(rows, gpus, *, keep_warm):
    world = World(*[4] * (gpus // 4), *[1] * (gpus % 4), stop_seconds=STOP_SECONDS, tick_seconds=60, checks=False)
    names = {name: f"m{number}" for number, name in enumerate(sorted({name for _, name, _ in rows}))}
    for name, job in names.items():
        world.submit(model(job, keep_warm=keep_warm, hold_timeout_seconds=36000), pool_traces.start_seconds(name))
        world.run(200)
    for at, name, seconds in rows:
        world.after(at, world.request, names[name], seconds)
    world.run(rows[-1][0] + 3600)
    return world.requests


def waits(given):
    print("trace        GPUs  mean wait  LRU's    ratio  p99 wait  not served")
    for name in given.traces or ["zipf"]:
        rows = pool_traces.load(name, given.seed)
        for gpus in given.gpus:
            requests = replay(rows, gpus, keep_warm=not given.cold)
            found = sorted(each.wait for each in requests if each.result == "served")
            mean, lru = statistics.mean(found), lru_wait(rows, gpus)
            figures = f"{mean:8.1f} s {lru:6.1f} s {mean / lru:6.2f} {found[int(len(found) * 0.99)]:7.0f} s"
            print(f"{Path(name).name[:12]:12} {gpus:4} {figures} {len(requests) - len(found):11}", flush=True)


def run_queue(seed, level):
    """Return the GPU-hours that were idle while a job waited, and the mean wait of the large and the other jobs."""
    random, world = Random(seed), World(8, 8, 8, 8, level=level, checks=False)
    at, arrivals, idle = 0.0, {}, Counter()
    for number in range(600):
        gpus = random.choices((1, 2, 4, 8), (60, 20, 10, 10))[0]
        seconds = min(random.lognormvariate(7, 1.2), 8 * 3600)
        # Users state a limit well above the run time.
        spec = batch(f"b{number}", gpus=gpus, timeout_seconds=60 * (seconds * random.uniform(1.1, 3) // 60 + 1))
        at += random.expovariate(1 / 165)
        arrivals[f"j-b{number}"] = at, gpus
        world.after(at, world.submit, spec, seconds, random.choice(("ann", "bob", "eve", "joe")))

    def account():
        idle["seconds"] += idle["gpus"] * (world.now - idle["since"])
        held = sum(len(each.copy.devices) for each in world.instances.values())
        is_waiting = len(world.state.jobs) > len(world.placed)
        idle["since"], idle["gpus"] = world.now, (32 - held) * is_waiting

    world.on_state = account
    while len(world.placed) < len(arrivals):
        world.run(3600)
    by_size = defaultdict(list)
    for placed_at, copy in world.placed:
        arrived_at, gpus = arrivals[copy.replica.job]
        by_size[gpus == 8].append(placed_at - arrived_at)
    return idle["seconds"] / 3600, statistics.mean(by_size[True]) / 60, statistics.mean(by_size[False]) / 60


def queue(given):
    print("rules  idle GPU-hours  mean wait in minutes: 8 GPUs  others")
    for label, level in (("0.2.0", 1), ("now", 2)):
        runs = [run_queue(seed, level) for seed in range(given.seed, given.seed + given.samples)]
        idle, large, others = map(statistics.mean, zip(*runs, strict=True))
        print(f"{label:6} {idle:14.1f} {large:29.1f} {others:7.1f}", flush=True)


def plan(given):
    script = str(Path(__file__).with_name("pool_plan.py"))
    with tempfile.TemporaryDirectory() as directory:
        for label, source in (("0.2.0", extract("0.2.0", Path(directory)).directory), ("now", Path.cwd())) * 2:
            print(label, flush=True)
            subprocess.run([sys.executable, script], env=os.environ | {"PYTHONPATH": str(source)}, check=True)


@contextmanager
def cluster(*gpus):
    with tempfile.TemporaryDirectory() as directory:
        hosts = Hosts(Path(directory), len(gpus))
        for node, count in zip(hosts.all, gpus, strict=True):
            table = f'[[accelerators]]\nkind = "cuda"\nmodel = "T"\nmemory = "8GiB"\nuuid = "{node.name}"\n'
            node.config_path.write_text(node.config_path.read_text() + f"{table}count = {count}\n" * bool(count))
        try:
            yield hosts.start()
        finally:
            hosts.end()


def cold(given):
    """The request enters at one follower, and the GPU is on the other. The victim exits at once on SIGTERM."""
    os.environ["LOAD_SECONDS"] = "1"
    with cluster(0, 0, 1) as hosts:
        entry, extra = hosts.all[1], []
        for name in "ab":
            entry.submit(SERVER, name=name, env={"LOAD_SECONDS": "1"}, **FROM_ZERO)
            entry.wait_ready(name)
        port = gateway_port(entry)
        for sample in range(given.samples * 4):
            if sample % 2 == 0:  # every other request follows the last one at once
                own = own_start_seconds()
            began = time.perf_counter()
            assert request(port, "GET", f"/s/{'ab'[sample % 2]}/").status == 200
            extra.append(time.perf_counter() - began - own)
    print(f"beyond the server's own start: median {statistics.median(extra):.2f} s, maximum {max(extra):.2f} s")


def mixed(given):
    results, waited, held = Counter(), [], []
    with cluster(2, 1, 1) as hosts:
        first, random = hosts.all[0], Random(given.seed)
        first.batch(["sleep", "20"], name="sweep", gpus=1, completions=10_000, preemptible=True, priority=10)
        for number in range(12):
            environment = {"LOAD_SECONDS": str(1 + number % 3)}
            first.submit(SERVER, name=f"m{number}", env=environment, scale_down_after_seconds=10, **FROM_ZERO)
        ports, until = [gateway_port(each) for each in hosts.all], time.monotonic() + given.seconds

        def session(port, name, count):
            for _ in range(count):
                began = time.monotonic()
                try:
                    results[request(port, "POST", f"/s/{name}/echo?pause=0.3", b"{}").status] += 1
                except OSError as error:
                    results[repr(error)] += 1
                waited.append(time.monotonic() - began - 0.3)

        time.sleep(2)
        sessions = []
        while time.monotonic() < until:
            if random.random() < 0.1:
                (number,) = random.choices(range(12), [1 / (rank + 1) for rank in range(12)])
                arguments = random.choice(ports), f"m{number}", random.randint(1, 6)
                sessions.append(threading.Thread(target=session, args=arguments))
                sessions[-1].start()
            held.append(sum(each["held_gpus"] for each in first.call("GET", "/v1/quotas")["quotas"]) / 4)
            time.sleep(0.25)
        for thread in sessions:
            thread.join()
        done = first.job("sweep")["tasks"]["succeeded"]
    print(f"responses {dict(results)}; GPU time held {statistics.mean(held):.1%}; sweep tasks done {done}")
    print(f"wait: mean {statistics.mean(waited):.2f} s, maximum {max(waited):.1f} s")


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    modes = {mode.__name__: mode for mode in (waits, queue, plan, cold, mixed)}
    parser.add_argument("mode", choices=modes)
    parser.add_argument("traces", nargs="*")
    parser.add_argument("--gpus", type=int, nargs="+", default=[4, 8, 16])
    parser.add_argument("--cold", action="store_true", help="without --keep-warm, so that unused models stop")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--samples", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=600)
    given = parser.parse_args()
    modes[given.mode](given)


if __name__ == "__main__":
    main()

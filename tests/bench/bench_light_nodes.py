"""Load a real leader, which has a core to itself, with light nodes (light_node.py) that run a sweep.

    python -m tests.bench.bench_light_nodes [--nodes 200] [--task-seconds 60] [--seconds 120] [--jobs] [--only now]

Two more real voters share the other core with the light nodes. A GPU counts as allocated from its assignment's arrival
at its node until its task's end. Tasks take from half to one and a half times `--task-seconds`. The voters
run the latest release first, and then the present source.
"""

import argparse
import logging
import os
import resource
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import structlog
import trio

import gpulayer
from gpulayer.node.config import Seed
from gpulayer.wire.peer.join_token import parse_join_token
from tests.bench import beside
from tests.bench.light_node import GPUS, HOST, LightNode
from tests.bench.many_nodes import Gpulayer, cpu_seconds, join, until

VOTERS = 3
STATUS_EVERY_SECONDS = 5


def pin(pid, core):
    for thread in Path(f"/proc/{pid}/task").iterdir():
        os.sched_setaffinity(int(thread.name), {core})


def submit(client, options):
    tasks = int(options.nodes * GPUS * (2.5 + options.seconds / options.task_seconds))
    for _ in range(tasks if options.jobs else 1):
        client.submit(gpulayer.batch(["true"], gpus=1, completions=None if options.jobs else tasks))


def time_status(real, number):
    """Return the seconds of the request, and of the whole command, which shares its core with the light nodes."""
    began = time.monotonic()
    request = ["curl", "-sf", "--unix-socket", real.home / str(number) / "gpulayer.sock", "http://localhost/v1/status"]
    subprocess.run(request, stdout=subprocess.DEVNULL, check=True)
    answered = time.monotonic()
    command = [*real.program, "status", "--data-dir", real.home / str(number)]
    subprocess.run(command, stdout=subprocess.DEVNULL, check=True, start_new_session=True)
    return answered - began, time.monotonic() - answered


async def keep_timing_status(real, samples):
    while True:
        for number, found in samples.items():
            found.append(await trio.to_thread.run_sync(time_status, real, number))
            await trio.sleep(STATUS_EVERY_SECONDS)


async def load(real, leader, options):
    client = real.client(leader)
    voters = {each["id"]: each["name"] for each in client.nodes()}
    token = parse_join_token((real.home / "token").read_text())
    members = options.nodes + VOTERS
    nodes = [LightNode(real.home / f"l{each}", voters, members, options.task_seconds) for each in range(options.nodes)]
    elections = real.count(rb'"leader.begun"')
    async with trio.open_nursery() as nursery:
        began = time.monotonic()
        for node in nodes:
            await nursery.start(node.run, Seed(host=HOST, port=Gpulayer.first_port + leader), token)
        assert await trio.to_thread.run_sync(until, lambda: real.alive_at(leader) == members, 120, 2.0)
        print(f"  {len(nodes)} light nodes joined in {time.monotonic() - began:.0f} s")
        await trio.to_thread.run_sync(submit, client, options)
        await trio.sleep(options.task_seconds / 2)

        allocated = []
        status_seconds = {leader: [], (leader + 1) % VOTERS: []}
        nursery.start_soon(keep_timing_status, real, status_seconds)
        pids = real.processes[leader].pid, os.getpid()
        before = list(map(cpu_seconds, pids))
        ended = sum(node.ended for node in nodes)
        with trio.move_on_after(options.seconds):
            while True:
                allocated.append(statistics.mean(node.running / GPUS for node in nodes))
                await trio.sleep(0.25)
        cores = [(cpu_seconds(pid) - was) / options.seconds for pid, was in zip(pids, before, strict=True)]
        rate = (sum(node.ended for node in nodes) - ended) / options.seconds
        print(f"  {statistics.mean(allocated):.1%} of {len(nodes) * GPUS} GPUs allocated, {rate:.1f} tasks/s")
        print(f"  cores: the leader {cores[0]:.2f}, the light nodes {cores[1]:.2f}")
        for where, samples in zip(("the leader", "another voter"), status_seconds.values(), strict=True):
            for what, seconds in zip(("request", "command"), zip(*samples, strict=True), strict=True):
                print(
                    f"  status at {where}, {what}: median {statistics.median(seconds):.2f} s, most {max(seconds):.2f} s"
                )
        print(f"  elections: {real.count(rb'leader.begun') - elections}; suspicions, deaths: {real.accusations()}")
        nursery.cancel_scope.cancel()


def measure(source, leaders_core, options):
    with tempfile.TemporaryDirectory(prefix="light", ignore_cleanup_errors=True) as home:
        real = Gpulayer(Path(home))
        real.program = source.command
        real.without_gpus = VOTERS
        try:
            join(real, VOTERS)
            assert until(lambda: len(real.client(0).cluster()["voters"]) == VOTERS, 60)
            leader = real.leader()
            pin(real.processes[leader].pid, leaders_core)
            trio.run(load, real, leader, options)
        finally:
            real.end()


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    for name, default in {"nodes": 200, "task-seconds": 60, "seconds": 120}.items():
        parser.add_argument(f"--{name}", type=int, default=default)
    parser.add_argument("--jobs", action="store_true", help="submit separate jobs instead of one array")
    beside.add_option(parser)
    options = parser.parse_args()
    sys.stdout.reconfigure(line_buffering=True)
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.ERROR))
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    leaders_core, other_core, *_ = sorted(os.sched_getaffinity(0))
    pin(os.getpid(), other_core)
    with beside.sources(options.only) as sources:
        for source in sources:
            print(source.label)
            measure(source, leaders_core, options)


if __name__ == "__main__":
    main()

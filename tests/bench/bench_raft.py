"""Measure the commit throughput and latency of three Raft processes, without HTTP or planning.

    python -m tests.bench.bench_raft [--seconds 5] [--clients 64] [--bytes 512]

Like a daemon, each process has its own log on disk and TLS links to the others. The last line of output is JSON.
"""

import argparse
import json
import multiprocessing
import os
import statistics
import sys
import tempfile
import time
from functools import partial
from pathlib import Path

import trio
from msgspec.structs import replace

from gpulayer.core.cluster.commands import AdmitNode, CreateCluster
from gpulayer.model.errors import GpulayerError
from gpulayer.model.history import OLDEST_LIVE_LEVEL
from gpulayer.model.ids import NodeId
from gpulayer.model.nodes.address import Address
from gpulayer.model.nodes.node import Capabilities
from gpulayer.node.raft.peers import RaftPeers
from gpulayer.node.raft.raft_server import RaftCallbacks, RaftServer
from gpulayer.runtime.net.frame_stream import FrameStream
from tests.own_ports import free_port
from tests.runtime.net.link_ends import contexts_of, end

NODES = tuple(NodeId(f"n{number}") for number in (1, 2, 3))


async def nothing() -> None:
    await trio.lowlevel.checkpoint()


def command(size: int, number: int) -> AdmitNode:
    """Return a command of `size` bytes that always changes the state without growing it."""
    text = f"{number:08}".ljust(max(8, size - 120), "x")
    capabilities = Capabilities(cpus_milli=1000, memory_mib=1, undetected=(text,))
    return AdmitNode(node=NODES[0], name="n1", advertise="127.0.0.1", capabilities=capabilities)


async def member(node: NodeId, directory: Path, ports: dict[NodeId, int], given: argparse.Namespace) -> None:
    """Run one member until its parent kills it. The first bootstraps the log, admits the others and measures."""
    voter = RaftServer(
        directory / node / "log.db",
        own=node,
        epoch=1,
        cluster_id="c-1",
        callbacks=RaftCallbacks(now_utc=time.time, on_events=lambda events: None, before_snapshot=nothing),
        snapshot_every=100_000,
        disk_free_min_mib=0,
    )

    async def open_stream(other: NodeId) -> FrameStream:
        return await here.links.open_stream(other, (Address("127.0.0.1", ports[other]),), use="raft")

    links = RaftPeers(
        voter,
        path=directory / node / "voters.json",
        open_stream=open_stream,
        note=lambda has_log, copies: None,
        has_leader=lambda: True,
    )
    voter.callbacks = replace(
        voter.callbacks, send=links.links.send, send_snapshot=links.send_snapshot, on_members=links.members_changed
    )
    contexts = contexts_of(directory / node, node)
    if node == NODES[0]:
        await voter.open(may_bootstrap=True)
    async with (
        end(directory, node, port=ports[node], contexts=contexts, on_bulk=links.links.serve) as here,
        trio.open_nursery() as nursery,
    ):
        nursery.start_soon(voter.run)
        await nursery.start(links.run)
        if node != NODES[0]:
            await trio.sleep(3600)
        print(json.dumps(await measured(voter, given)), flush=True)
        nursery.cancel_scope.cancel()


async def measured(voter: RaftServer, given: argparse.Namespace) -> dict[str, object]:
    await voter.status.wait_for(lambda status: status.is_settled)
    await voter.propose(CreateCluster(cluster_id="c-1", feature_level=OLDEST_LIVE_LEVEL))
    await voter.propose(command(given.bytes, 0))
    await voter.change_members(frozenset({NODES[0]}), frozenset(NODES[1:]))
    with trio.fail_after(30):
        while len(voter.state.value.voters) < 3 or voter.state.value.outgoing:
            try:
                await voter.change_members(frozenset(NODES), frozenset())
            except GpulayerError:
                await trio.sleep(0.2)  # they have not caught up yet
    alone = []
    for number in range(1, 400):
        began = time.perf_counter()
        await voter.propose(command(given.bytes, number))
        alone.append(time.perf_counter() - began)
        await trio.sleep(0.002)
    count, until = 0, time.perf_counter() + given.seconds

    async def client(client_number: int) -> None:
        nonlocal count
        number = 1_000_000 * client_number
        while time.perf_counter() < until:
            number += 1
            await voter.propose(command(given.bytes, number))
            count += 1

    async with trio.open_nursery() as nursery:
        for client_number in range(1, given.clients + 1):
            nursery.start_soon(client, client_number)
    alone.sort()
    return {
        "bytes": given.bytes,
        "one_client_p50": round(statistics.median(alone), 5),
        "one_client_p99": round(alone[int(0.99 * len(alone))], 5),
        "clients": given.clients,
        "per_second": round(count / given.seconds),
    }


def run(node: NodeId, directory: Path, ports: dict[NodeId, int], given: argparse.Namespace) -> None:
    if node != NODES[0]:
        sys.stdout = open(os.devnull, "w")  # noqa: SIM115
    trio.run(partial(member, node, directory, ports, given))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=5.0)
    parser.add_argument("--clients", type=int, default=64)
    parser.add_argument("--bytes", type=int, default=512)
    given = parser.parse_args()
    ports = {node: free_port() for node in NODES}
    # Fork, so that one CA issues all certificates.
    context = multiprocessing.get_context("fork")
    with tempfile.TemporaryDirectory(dir=os.environ.get("BENCH_DIRECTORY")) as name:
        directory = Path(name)
        others = [context.Process(target=run, args=(node, directory, ports, given), daemon=True) for node in NODES[1:]]
        for other in others:
            other.start()
        leader = context.Process(target=run, args=(NODES[0], directory, ports, given))
        leader.start()
        leader.join(120)
        for process in (leader, *others):
            process.kill()
            process.join()


if __name__ == "__main__":
    main()

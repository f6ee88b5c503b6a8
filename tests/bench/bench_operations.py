"""Time `job logs --tail` of a job that prints without a pause, and how soon the leader lists a node's new address.

    python -m tests.bench.bench_operations

Needs root, because each daemon runs in its own network namespace.
"""

import argparse
import time

from tests.bench.bench_cluster_api import cluster_of, leader_of
from tests.bench.bench_tasks import spread
from tests.integration.daemon import wait_for


def tail_seconds(node, command, rounds):
    job, found = node.batch(command), []
    wait_for(lambda: node.output(job, "tail=1"))
    time.sleep(2)
    for _ in range(rounds):
        began = time.perf_counter()
        assert len(node.cli("job", "logs", job, "--tail", "5").stdout.splitlines()) == 5
        found.append(time.perf_counter() - began)
    node.cancel(job)
    return found


def address_seconds(leader, node, address):
    """Restart a node at another address, and return the time from its first response until the leader lists that."""
    node.stop()
    node.host.run("ip", "address", "flush", "dev", "eth0")
    node.host.run("ip", "address", "add", f"{address}/16", "dev", "eth0")
    node.up("--bind", "0.0.0.0", "--advertise", address)
    node.wait_until_ready()
    began = time.perf_counter()
    wait_for(lambda: leader.nodes()[node.name]["address"] == address)
    return time.perf_counter() - began


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=7)
    rounds = parser.parse_args().rounds
    with cluster_of(3) as cluster:
        leader = leader_of(cluster)
        other = next(node for node in cluster.nodes if node is not leader)
        moves = [address_seconds(leader, other, f"10.77.9.{10 + turn}") for turn in range(rounds)]
        print("new address:", spread(moves, " s", 2))
        print("tail of a quiet job:", spread(tail_seconds(leader, ["sh", "-c", "seq 100; sleep 600"], rounds), " s", 2))
        print("tail of yes:", spread(tail_seconds(leader, ["yes"], rounds), " s", 2))


if __name__ == "__main__":
    main()

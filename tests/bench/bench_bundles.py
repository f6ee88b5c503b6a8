"""Measure bundles with hosts in network namespaces: `python -m tests.bench.bench_bundles [--only ROW]`. Needs root.

    fanout    200 MiB to 8 hosts, until a batch has run on each; beside 8 parallel rsync runs, without and with --fsync
    resubmit  `submit --detach` after changing one of 10,000 files of 2 KiB
    memory    the peak memory of the client and of each daemon, for 20 MiB and then 2 GiB

The client is a host of its own that connects over TLS. Its bytes are counted at its network interface. The baseline
uses rsync daemons, so it encrypts nothing. All hosts share one disk and the machine's cores.
"""

import argparse
import json
import os
import re
import shutil
import statistics
import subprocess
import tempfile
import time
from contextlib import contextmanager
from pathlib import Path

from tests.hosts.hosts import Cluster
from tests.integration.daemon import GPULAYER, wait_for

MIB = 2**20


class Laptop:
    """The last host of a cluster, which runs no daemon."""

    def __init__(self, cluster, *, mbit):
        self.cluster, self.host, entry = cluster, cluster.nodes[-1].host, cluster[1]
        token = entry.call("POST", "/v1/tokens", {"role": "submit"})["token"]
        authority = str(entry.data_dir / "trust" / "ca.pem")
        self._env = entry.env | {"GPULAYER_URL": entry.url, "GPULAYER_TOKEN": token, "GPULAYER_CA_FILE": authority}
        if mbit:
            shaping = ("tbf", "rate", f"{mbit}mbit", "burst", "256kb", "latency", "50ms")
            self.host.run("tc", "qdisc", "add", "dev", "eth0", "root", *shaping)

    def sent_bytes(self):
        return json.loads(self.host.run("ip", "-j", "-s", "link", "show", "eth0"))[0]["stats64"]["tx"]["bytes"]

    def submit(self, source, *options):
        """Return the seconds, the bytes sent and the client's peak memory in MiB."""
        command = self.host.inside(*GPULAYER, "submit", "--bundle", str(source), *options, "--", "true")
        before, began = self.sent_bytes(), time.perf_counter()
        with tempfile.TemporaryFile() as output:
            process = subprocess.Popen(command, env=self._env, stdin=subprocess.DEVNULL, stdout=output, stderr=output)
            _, status, usage = os.wait4(process.pid, 0)
            process.returncode = status
            output.seek(0)
            assert status == 0, output.read().decode()
        return time.perf_counter() - began, self.sent_bytes() - before, usage.ru_maxrss / 1024


@contextmanager
def laptop_of(nodes, mbit):
    with tempfile.TemporaryDirectory() as directory:
        cluster = Cluster(Path(directory), nodes + 1)
        try:
            yield Laptop(cluster.start(nodes), mbit=mbit), Path(directory) / "source"
        finally:
            cluster.close()


def fill(source, mib):
    source.mkdir(exist_ok=True)
    for number in range(mib // 4):
        (source / f"f{number}").write_bytes(os.urandom(4 * MIB))
    os.sync()


def spread(seconds):
    return f"median {statistics.median(seconds):.2f} s ({min(seconds):.2f} to {max(seconds):.2f})"


def fanout(options):
    with laptop_of(8, options.mbit) as (laptop, source):
        nodes = laptop.cluster.nodes[:8]
        for node in nodes:
            (config := node.home / "rsyncd.conf").write_text(f"[to]\npath = {node.home}\nread only = no\nuid = root\n")
            node.host.run(
                "sh", "-c", 'rsync --daemon --config "$0" --address "$1" </dev/null', str(config), node.address
            )
            wait_for(lambda node=node: ":873" in node.host.run("ss", "-ltn"))
        times, copies = {"bundle": [], "rsync": [], "rsync --fsync": []}, []
        for _ in range(options.samples):
            fill(source, 200)
            seconds, sent, _ = laptop.submit(source, "--replicas", "8")
            times["bundle"].append(seconds)
            copies.append(sent / (200 * MIB))
            for name in ("rsync", "rsync --fsync"):
                os.sync()
                began = time.perf_counter()
                commands = [(*name.split(), "-a", f"{source}/", f"rsync://{each.address}/to/copy") for each in nodes]
                runs = [subprocess.Popen(laptop.host.inside(*command)) for command in commands]
                assert [run.wait() for run in runs] == [0] * 8
                times[name].append(time.perf_counter() - began)
                for node in nodes:
                    shutil.rmtree(node.home / "copy")
            for node in nodes:
                for directory in (node.data_dir / "chunks", *node.data_dir.glob("sandboxes/*/work")):
                    shutil.rmtree(directory)
    print(f"fanout: the client sent at most {max(copies):.3f} copies")
    for name, seconds in times.items():
        print(f"fanout: {name}: {spread(seconds)}")


def resubmit(options):
    with laptop_of(3, options.mbit) as (laptop, source):
        paths = [source / f"d{number % 100}" / f"f{number}.py" for number in range(10_000)]
        for path in paths:
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(os.urandom(2048))
        (source / ".gitignore").write_text("".join(f"*.ext{number}\n" for number in range(50)))
        print(f"resubmit: the first submit, until its job has ended: {laptop.submit(source)[0]:.2f} s")
        results = []
        for sample in range(options.samples):
            paths[sample * 997 % len(paths)].write_bytes(os.urandom(2100))
            results.append(laptop.submit(source, "--detach", "--name", f"again{sample}"))
            laptop.cluster[1].wait_ended(f"again{sample}")
    seconds, sent, _ = zip(*results, strict=True)
    print(f"resubmit: {spread(seconds)}; sent {min(sent) // 1024} to {max(sent) // 1024} KiB")


def memory(options):
    with laptop_of(2, options.mbit) as (laptop, source):
        for mib in (20, 2048):
            fill(source, mib)
            seconds, _, client = laptop.submit(source)
            statuses = [Path(f"/proc/{node.pid}/status").read_text() for node in laptop.cluster.nodes[:2]]
            daemons = [int(re.search(r"VmHWM:\s*(\d+)", status)[1]) // 1024 for status in statuses]
            print(f"memory: {mib} MiB in {seconds:.1f} s: client {client:.0f} MiB, daemons {daemons} MiB")


def main():
    rows = {row.__name__: row for row in (fanout, resubmit, memory)}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", choices=rows)
    parser.add_argument("--samples", type=int, default=3)
    parser.add_argument("--mbit", type=int, default=0, help="limit the client's uplink; default: no limit")
    options = parser.parse_args()
    for name, row in rows.items():
        if options.only in (None, name):
            row(options)


if __name__ == "__main__":
    main()

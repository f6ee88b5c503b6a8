"""Measure `srun true` on 4 nodes beside Slurm's, and the memory that a step's output takes.

    python -m tests.bench.bench_steps [--rounds 30]

Each node is a network namespace, so it needs root, and Debian's slurm-wlm for the comparison.
"""

import argparse
import tempfile
import time
from contextlib import closing, suppress
from pathlib import Path

from tests.bench.bench_tasks import spread
from tests.hosts import network
from tests.hosts.hosts import Cluster
from tests.real_slurm import slurm
from tests.real_slurm.cluster import lines, sbatch, started_cluster

NODES = 4
MIB = 2**20
STEPS = """#!/bin/bash
#SBATCH --nodes={nodes} --ntasks-per-node=1
srun true
for _ in $(seq {rounds}); do
  sleep 0.2; began=$EPOCHREALTIME
  srun true || exit
  echo $began $EPOCHREALTIME
done
"""
# The reader begins late, so that everything on the way must hold the writer back.
OUTPUT = """#!/bin/bash
#SBATCH --nodes=2
srun -N1 -n1 -r1 head -c {size} /dev/zero | {{ sleep 2; echo $EPOCHREALTIME; wc -c; echo $EPOCHREALTIME; }}
"""


def milliseconds(printed: list[str]) -> list[float]:
    return [1000 * (float(ended) - float(began)) for began, ended in map(str.split, printed)]


def peaks_mib(cluster: Cluster) -> dict[int, int]:
    """Return the most memory that each process on the hosts has had."""
    peaks = {}
    for pid in (pid for host in cluster.lan.hosts for pid in host.pids()):
        with suppress(OSError, IndexError):
            peaks[pid] = int(Path(f"/proc/{pid}/status").read_text().split("VmHWM:")[1].split()[0]) // 1024
    return peaks


def relay_output(cluster: Cluster, project: Path, size_mib: int) -> None:
    (project / "job.sh").write_text(OUTPUT.format(size=size_mib * MIB))
    job, peaks = sbatch(cluster, project, "job.sh"), {}
    while job.status()["state"] not in ("succeeded", "failed"):
        peaks |= peaks_mib(cluster)
        time.sleep(0.25)
    began, count, ended = lines(job)
    assert int(count) == size_mib * MIB
    daemon = max(peaks.pop(node.pid) for node in cluster.nodes)
    rate = size_mib / (float(ended) - float(began))
    print(f"{size_mib} MiB at {rate:.0f} MiB/s: largest daemon {daemon} MiB, largest other {max(peaks.values())} MiB")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=30)
    script = STEPS.format(nodes=NODES, rounds=parser.parse_args().rounds)
    if reason := network.missing():
        parser.error(reason)
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        (project := directory / "project").mkdir()
        (project / "job.sh").write_text(script)
        if slurm.is_here():
            with closing(network.Lan(NODES)) as lan, closing(slurm.Slurm(directory / "slurm", lan.hosts, 2)) as peer:
                peer.start()
                peer.shell("sbatch --wait -o ../out job.sh", project).check_returncode()
            print(f"Slurm: {spread(milliseconds((directory / 'out').read_text().splitlines()), ' ms', 0)}")
        with started_cluster(directory, NODES) as cluster:
            job = sbatch(cluster, project, "--run-on=first-node", "job.sh")
            assert job.wait(600)["state"] == "succeeded", lines(job)
            print(f"gpulayer: {spread(milliseconds(lines(job)), ' ms', 0)}")
            for size_mib in (64, 1024):
                relay_output(cluster, project, size_mib)


if __name__ == "__main__":
    main()

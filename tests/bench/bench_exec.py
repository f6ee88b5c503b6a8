"""Compare `job exec -- true` with `job status`, through a node that does not run the replica.

`python -m tests.bench.bench_exec [--samples N]` puts each host in its own network namespace, so it needs root.
"""

import argparse
import statistics
import tempfile
import time
from pathlib import Path

from tests.hosts.hosts import Cluster


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--samples", type=int, default=20)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        cluster = Cluster(Path(directory), 3)
        try:
            cluster.start()
            job = cluster.serve_on(cluster[2])
            times = {("status", job): [], ("exec", job, "--", "true"): []}
            for _ in range(options.samples):
                for words, samples in times.items():
                    began = time.perf_counter()
                    cluster[3].cli("job", *words).check_returncode()
                    samples.append(1000 * (time.perf_counter() - began))
        finally:
            cluster.close()
    for (name, *_), samples in times.items():
        print(f"job {name}: median {statistics.median(samples):.0f} ms ({min(samples):.0f} to {max(samples):.0f})")


if __name__ == "__main__":
    main()

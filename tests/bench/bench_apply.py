"""Time `gpulayer apply` of unchanged services, from the start of the command to its exit.

    python -m tests.bench.bench_apply

The command talks to a follower of three nodes. Each service has a check, variables and a label that no node has.
"""

import argparse
import tempfile
import time
from pathlib import Path

from gpulayer.runtime import timing
from tests.bench.bench_tasks import spread
from tests.integration.local_cluster import Hosts

SERVICE = """[services.web-{0}]
command = ["python", "serve.py", "--shard", "{0}"]
gpus = 1
memory = "8GiB"
labels = {{ nowhere = "1" }}
env = {{ SHARD = "{0}", LEVEL = "info" }}
check = {{ path = "/health", interval = "5s" }}
"""


def timed(node, file):
    began = time.perf_counter()
    found = node.cli_json("apply", str(file))
    return time.perf_counter() - began, len(found["changes"])


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=7)
    rounds = parser.parse_args().rounds
    with tempfile.TemporaryDirectory() as directory:
        hosts, file = Hosts(Path(directory), 3), Path(directory) / "cluster.toml"
        for each in hosts.all:
            each.env[timing.VARIABLE] = "production"
        try:
            node = next(each for each in hosts.start().all if each is not hosts.leader())
            for count in (100, 1000):
                file.write_text("".join(map(SERVICE.format, range(count))))
                seconds, created = timed(node, file)
                samples, changes = zip(*(timed(node, file) for _ in range(rounds)), strict=True)
                assert not any(changes)
                print(f"{count} unchanged: {spread(samples, ' s', 2)}; creating {created} took {seconds:.1f} s")
        finally:
            hosts.end()


if __name__ == "__main__":
    main()

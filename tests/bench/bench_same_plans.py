"""Place the openb trace with this planner and the latest release's: `python -m tests.bench.bench_same_plans`.

It prints a digest of all placements and the CPU time of each run. The two sources take turns.
"""

import argparse
import hashlib
import os
import statistics
import subprocess
import sys
import time

from tests.bench import openb


def place_all(name):
    there, known = openb.hosts(), openb.tasks(name)
    all_milli = 1000 * sum(host.gpus for host in there)
    placements = []
    place = openb.ours(there, known, placements.append)
    arriving = openb.order(known, all_milli, seed=42)
    started = time.process_time()
    openb.replay(arriving, all_milli, place)
    seconds = time.process_time() - started
    print(hashlib.sha256(repr(placements).encode()).hexdigest()[:12], len(placements), seconds)


def compare(lists, rounds):
    from tests.bench import beside  # it needs modules that the release lacks

    with beside.sources(None) as sources:
        for name in lists:
            runs = {source.label: [] for source in sources}
            for source in sources * rounds:
                env = os.environ | {"PYTHONPATH": f"{source.directory}:{beside.ROOT}"}
                command = [sys.executable, "-P", __file__, "--one", name]
                runs[source.label].append(subprocess.check_output(command, env=env, text=True).split())
            for label, rows in runs.items():
                seconds = statistics.median(float(row[2]) for row in rows)
                least = min(float(row[2]) for row in rows)
                digest, count, _ = rows[0]
                times = f"median {seconds:.2f} s, least {least:.2f} s"
                print(f"{name:12} {label:6} {count} placements, digest {digest}, {times}", flush=True)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--lists", nargs="+", choices=list(openb.LISTS), default=list(openb.LISTS))
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--one", help=argparse.SUPPRESS)
    given = parser.parse_args()
    place_all(given.one) if given.one else compare(given.lists, given.rounds)

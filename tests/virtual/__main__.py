"""Run whole daemons on a virtual clock, through random events. Prints a line for each, and exits with 1 at a breach.

A seed fixes the events, but not the daemons' steps: threads, sockets and processes are real.
"""

import argparse
import ctypes
import gc
import json
import os
import random
import sys
import tempfile
import time
from pathlib import Path

import trio

from tests.forking.process import use_lent_server
from tests.virtual import edges

PR_SET_CHILD_SUBREAPER = 36


async def run(options, root):
    from tests.virtual.episodes import Plan, draw, episode_of
    from tests.virtual.lab import Lab

    rng = random.Random(options.seed)
    size = options.hosts or rng.choice([1, 2, 2, 2, 3, 3, 3, 4, 5])
    plans = [Plan(**each) for each in options.plan] or [draw(rng) for _ in range(options.events)]
    is_breached = False
    async with trio.open_nursery() as nursery:
        nursery.start_soon(edges.jump_over_waits)
        lab = Lab(size, root, nursery, has_stateful=not options.no_stateful)
        await lab.form()
        for plan in plans:
            print(f"--hosts {size} --plan '{json.dumps(plan._asdict())}'", flush=True)
            for breach in await episode_of(lab, plan).run():
                print("  BREACH", breach, flush=True)
                is_breached = True
        print(f"{len(plans)} events in {trio.current_time():.0f} virtual s and {time.process_time():.0f} s of CPU")
        nursery.cancel_scope.cancel()
    return is_breached


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.virtual", description=__doc__)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--events", type=int, default=10)
    parser.add_argument("--hosts", type=int, help="default: drawn")
    parser.add_argument("--plan", type=json.loads, action="append", default=[], help="an event, as it was printed")
    parser.add_argument("--no-stateful", action="store_true", help="for a product from before 0.7.0")
    options = parser.parse_args()

    for name in [name for name in os.environ if name.startswith("GPULAYER_")]:
        del os.environ[name]
    ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)  # shims stay descendants
    gc.set_threshold(100_000)  # few of the daemons' objects are in cycles
    use_lent_server()
    edges.install()
    from gpulayer.runtime.observe.logging_setup import configure_logs
    from gpulayer.shim import tree

    configure_logs("text")
    with tempfile.TemporaryDirectory(prefix="v", ignore_cleanup_errors=True) as root:
        os.environ["HOME"] = root
        os.environ["PYTHONPATH"] = str(Path(__file__).parents[2])  # for commands that run in other directories
        try:
            return trio.run(run, options, Path(root), clock=edges.CLOCK)
        finally:
            tree.kill_all(lambda: tree.descendants(os.getpid()))


if __name__ == "__main__":
    sys.exit(main())

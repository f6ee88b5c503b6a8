"""Run simulated lives, and report the breaches of the scheduler's properties.

python -m tests.sim.life --seeds 1 300      one line for each breach, and totals
python -m tests.sim.life --seed 17          a trace of each breach
"""

import argparse
import sys
import time
from collections import Counter

from tests.sim.life import live
from tests.sim.life.oracle import PROPERTIES
from tests.sim.life.trace import summary, trace


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    which = parser.add_mutually_exclusive_group(required=True)
    which.add_argument("--seed", type=int)
    which.add_argument("--seeds", type=int, nargs=2, metavar=("FIRST", "LAST"))
    parser.add_argument("--check", default="", help="show only the breaches of checks whose name contains this")
    parser.add_argument(
        "--infer-reservations", action="store_true", help="for a planner that does not replicate its reservations"
    )
    parser.add_argument("--teams", action="store_true", help="let teams own some of the hosts")
    given = parser.parse_args()
    first, last = given.seeds or (given.seed, given.seed)
    seeds = range(first, last + 1)
    by_property, by_check, exercised, failed = Counter(), Counter(), Counter(), 0
    for seed in seeds:
        world, oracle = live(seed, infers_reservations=given.infer_reservations, has_teams=given.teams)
        breaches = [each for each in oracle.breaches if given.check in each.check]
        for breach in breaches:
            print(f"seed {seed}: {summary(breach) if given.seeds else trace(world, breach)}", flush=True)
        failed += bool(breaches)
        by_property.update({each.property for each in breaches})
        by_check.update({(each.property, each.check) for each in breaches})
        exercised += oracle.exercised
    print(f"\n{failed} of {len(seeds)} lives have a breach; {time.process_time() / len(seeds):.1f} s of CPU for each")
    for name in PROPERTIES:
        checks = ", ".join(f"{check} {count}" for (of, check), count in sorted(by_check.items()) if of == name)
        print(f"{by_property[name]:7} {name}" + (f" ({checks})" if checks else ""))
    print("\nexercised:")
    for name, count in sorted(exercised.items()):
        print(f"{count:7} {name}")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())

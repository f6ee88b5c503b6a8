"""Compare this code with the two releases before it on generated sequences, and print what it has lost."""

import argparse
import sys
from concurrent.futures import ThreadPoolExecutor

from tests.against_releases.comparison import EARLIER, comparison, report
from tests.against_releases.sequences import STEPS, draw
from tests.compat.release import COMMITS

# A sequence mostly waits, so several run at once.
LANES = 4


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.against_releases", description=__doc__)
    parser.add_argument("--seed", type=int, default=1, help="the first seed")
    parser.add_argument("--count", type=int, default=1, help="the number of consecutive seeds")
    parser.add_argument("--steps", type=int, default=STEPS, help="the length of each sequence")
    parser.add_argument("--earlier", nargs="+", choices=COMMITS, default=EARLIER, help="the releases to compare with")
    parser.add_argument("--release", choices=COMMITS, help="test a release instead of this code")
    parser.add_argument("--show", action="store_true", help="print what happens, also if nothing is lost")
    arguments = parser.parse_args()
    seeds = range(arguments.seed, arguments.seed + arguments.count)

    def count_failures(own_seeds):
        failures = 0
        with comparison(arguments.earlier, arguments.release) as compare:
            for seed in own_seeds:
                lost, records = compare(draw(seed, arguments.steps))
                failures += bool(lost)
                details = f"{report(lost, records)}\n" if lost or arguments.show else ""
                kept = len(records[arguments.release].facts)
                print(f"{details}seed {seed}: {kept} facts hold, and {len(lost)} are lost", flush=True)
        return failures

    with ThreadPoolExecutor(LANES) as threads:
        failures = sum(threads.map(count_failures, filter(None, (seeds[lane::LANES] for lane in range(LANES)))))
    print(f"{failures} of {len(seeds)} sequences have lost something")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())

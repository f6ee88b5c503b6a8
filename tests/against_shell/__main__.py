"""Compare `gpulayer run` with the shell on generated scripts, and print each script that differs."""

import argparse
import sys
import tempfile
from pathlib import Path

from tests.against_shell.comparison import compare
from tests.against_shell.scripts import draw
from tests.compat.release import LEVELS

# Earlier releases have no `run`.
RELEASES = [version for version, level in LEVELS.items() if level >= 5]


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.against_shell", description=__doc__)
    parser.add_argument("--seed", type=int, default=1, help="the first seed")
    parser.add_argument("--count", type=int, default=1, help="the number of consecutive seeds")
    parser.add_argument("--release", choices=RELEASES, help="test a release instead of this code")
    parser.add_argument("--show", action="store_true", help="only print the scripts")
    arguments = parser.parse_args()
    seeds = range(arguments.seed, arguments.seed + arguments.count)
    if arguments.show:
        print(*(f"=== seed {seed}\n{draw(seed)}" for seed in seeds), sep="\n")
        return 0
    failures = 0
    with tempfile.TemporaryDirectory(prefix="shell") as place:
        for report in compare(Path(place), seeds, arguments.release):
            failures += 1
            print(report, end="\n\n", flush=True)
    print(f"{failures} of {len(seeds)} scripts differ from the shell")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())

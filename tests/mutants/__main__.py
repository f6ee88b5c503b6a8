"""Show that the gate catches planted bugs: `python -m tests.mutants [NAME ...]`. Exits 1 unless all are caught."""

import argparse
import sys
import time

from tests.mutants.catalog import MUTANTS
from tests.mutants.mutant import trial


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.mutants", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME", help=f"default: all of {', '.join(MUTANTS)}")
    names = parser.parse_args().names or list(MUTANTS)
    if unknown := [name for name in names if name not in MUTANTS]:
        parser.error(f"no mutant is named {unknown[0]}; --help lists them")
    caught = 0
    for name in names:
        began = time.monotonic()
        verdict = trial(MUTANTS[name])
        print(f"{verdict.result:12} {name:30} {time.monotonic() - began:3.0f} s  {MUTANTS[name].test}", flush=True)
        if verdict.result == "caught":
            caught += 1
        else:
            print(verdict.output, file=sys.stderr)
    print(f"{caught} of {len(names)} mutants caught")
    return 0 if caught == len(names) else 1


if __name__ == "__main__":
    sys.exit(main())

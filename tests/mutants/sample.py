"""Draw random mutants of the rules in rules.py, and list those that their tests in the gate miss.

A survivor is a gap in the tests, unless it changes no behaviour. Only a reader can tell which.
"""

import argparse
import os
import random
import re
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from functools import cache

from tests.mutants.mutant import ROOT, run_in_copy
from tests.mutants.operators import changes_in
from tests.mutants.rules import RULES


def source_of(rule):
    return (ROOT / "gpulayer" / rule.file).read_text()


def population(rules):
    return [(rule, change) for rule in rules for change in changes_in(source_of(rule), rule.functions.split())]


def result_of(rule, change):
    mutated = {rule.file: change.applied_to(source_of(rule))}
    done = run_in_copy(mutated, "-rfE", *(f"tests/{each}" for each in rule.tests.split()), has_short_waits=True)
    if done.returncode == 0:
        return "survived"
    failed = re.search(r"^(?:FAILED|ERROR) (tests/[^\s\[]+)", done.stdout, re.MULTILINE)
    return "caught" if failed and _passes_unchanged(failed[1]) else "inconclusive"


@cache
def _passes_unchanged(test):
    return run_in_copy({}, test).returncode == 0


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.mutants.sample", description=__doc__)
    parser.add_argument("files", nargs="*", metavar="FILE", help="a file of rules.py; default: all")
    parser.add_argument("--seed", type=int, default=random.randrange(10**6))
    parser.add_argument("--count", type=int, default=100)
    given = parser.parse_args()
    if unknown := set(given.files) - {rule.file for rule in RULES}:
        parser.error(f"tests/mutants/rules.py does not list {min(unknown)}")
    if given.count < 1:
        parser.error("--count must be at least 1")

    mutants = population(rule for rule in RULES if rule.file in given.files or not given.files)
    drawn = random.Random(given.seed).sample(mutants, min(given.count, len(mutants)))
    print(f"{len(drawn)} of {len(mutants)} mutants, with --seed {given.seed}", flush=True)
    counts = Counter()
    with ThreadPoolExecutor(min(8, os.cpu_count())) as pool:
        for (rule, change), result in zip(drawn, pool.map(lambda each: result_of(*each), drawn), strict=True):
            counts[result] += 1
            print(f"{result:12} {rule.file}:{change}", flush=True)
    print(", ".join(f"{count} {result}" for result, count in counts.most_common()))


if __name__ == "__main__":
    main()

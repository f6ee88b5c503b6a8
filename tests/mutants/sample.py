"""Draw random mutants from the source, in proportion to its lines, and list those that the gate's tests miss.

Each mutant faces only tests that execute its statement, according to `.ci/run coverage`. A survivor is a gap in the
tests, unless it changes no behaviour. Only a reader can tell which.
"""

import argparse
import os
import random
import re
from collections import Counter, defaultdict
from concurrent.futures import ThreadPoolExecutor
from functools import cache
from typing import NamedTuple

from tests.executed import choice
from tests.executed.record import checksums_of, layer_of, load
from tests.mutants.mutant import ROOT, run_in_copy
from tests.mutants.operators import Change, changes_in, optional_arguments

PACKAGE = ROOT / "gpulayer"
# pytest imports all the tests that it is given, and most mutants fail one of the first few.
FIRST_TESTS = 6
TESTS_MAX = 300
_PLUGINS = ("-p", "tests.mutants.hangs")


class Drawn(NamedTuple):
    file: str
    change: Change


def draw(sources, seed, count, optional):
    """Return at most `count` mutants, each of another statement. `sources` has the text of each file."""
    rng = random.Random(seed)
    files = sorted(sources)
    drawn = {}
    for file in rng.choices(files, [sources[file].count("\n") for file in files], k=20 * count):
        changes = [change for change in changes_in(sources[file], optional) if (file, change.statement) not in drawn]
        if not changes:
            continue
        line = rng.choice(sorted({change.old.lineno for change in changes}))
        change = rng.choice([change for change in changes if change.old.lineno == line])
        drawn[file, change.statement] = Drawn(file, change)
        if len(drawn) == count:
            break
    return list(drawn.values())


def result_of(mutant, tests):
    """Return the result, and the test that has failed."""
    if not tests:
        return "unexecuted", ""
    mutated = {mutant.file: mutant.change.applied_to((PACKAGE / mutant.file).read_text())}
    for batch in filter(None, (tests[:FIRST_TESTS], tests[FIRST_TESTS:])):
        done = run_in_copy(mutated, "-rfE", *_PLUGINS, *batch, has_short_waits=True)
        if done.returncode == 0:
            continue
        if "while loading conftest" in done.stderr and _passes_unchanged(batch[0]):
            return "caught", "the import"
        failed = re.search(r"^(?:FAILED|ERROR) (tests/[^\s\[]+)", done.stdout, re.MULTILINE)
        if failed is None:
            return "inconclusive", f"pytest exited with {done.returncode}"
        return "caught" if _passes_unchanged(failed[1]) else "inconclusive", failed[1]
    return "survived", ""


@cache
def _passes_unchanged(test):
    return run_in_copy({}, *_PLUGINS, test, has_short_waits=True).returncode == 0


def _trial(mutant, record, seconds):
    executing = choice.tests_of_line(record, mutant.file, mutant.change.statement)
    chosen = [run.name for run in choice.within(executing, seconds)][:TESTS_MAX]
    result, failed = result_of(mutant, chosen + choice.tests_of_program(mutant.file))
    return result, failed or f"{len(chosen)} of {len(executing)} tests"


def print_trials(mutants, record, seconds):
    """`mutants` are numbered."""
    counts = defaultdict(Counter)
    with ThreadPoolExecutor(min(8, os.cpu_count() + 1)) as pool:
        trials = pool.map(lambda mutant: _trial(mutant, record, seconds), mutants.values())
        for (number, mutant), (result, detail) in zip(mutants.items(), trials, strict=True):
            counts[layer_of(mutant.file)][result] += 1
            print(f"{number:3} {result:12} gpulayer/{mutant.file}:{mutant.change} ({detail})", flush=True)
    for layer, results in [*sorted(counts.items()), ("all", sum(counts.values(), Counter()))]:
        print(f"{layer}: {', '.join(f'{count} {result}' for result, count in results.most_common())}")


def _arguments():
    parser = argparse.ArgumentParser(prog="python -m tests.mutants.sample", description=__doc__)
    parser.add_argument("paths", nargs="*", metavar="PATH", default=["gpulayer"], help="such as gpulayer/api/jobs")
    parser.add_argument("--seed", type=int, default=random.randrange(10**6))
    parser.add_argument("--count", type=int, default=100)
    parser.add_argument("--seconds", type=float, default=60, help="how long one mutant's tests may take together")
    parser.add_argument("--only", type=int, nargs="+", metavar="N", help="try only these numbers of the draw")
    return parser.parse_args()


def main():
    given = _arguments()
    record = load()
    checksums = checksums_of(PACKAGE)
    sources = {file: (PACKAGE / file).read_text() for file in checksums}
    chosen = {file: text for file, text in sources.items() if f"gpulayer/{file}".startswith(tuple(given.paths))}
    if not chosen:
        raise SystemExit(f"no source file begins with {' or '.join(given.paths)}")
    if changed := [file for file in chosen if checksums[file] != record.checksums.get(file)]:
        raise SystemExit(f"gpulayer/{min(changed)} has changed since it was measured; run .ci/run coverage")

    drawn = draw(chosen, given.seed, given.count, optional_arguments(sources.values()))
    mutants = {number: mutant for number, mutant in enumerate(drawn, 1) if not given.only or number in given.only}
    print(f"{len(mutants)} mutants, with --seed {given.seed}", flush=True)
    print_trials(mutants, record, given.seconds)


if __name__ == "__main__":
    main()

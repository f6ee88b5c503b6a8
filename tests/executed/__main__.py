"""Show which statements of gpulayer's functions the gate does not execute. `.ci/run coverage` measures that."""

import argparse
import sys
from collections import Counter
from itertools import groupby

from tests.executed.record import ROOT, layer_of, load, measure


def print_layers(record):
    counts = Counter(layer_of(statement.file) for statement in record.statements)
    missed = Counter(layer_of(statement.file) for statement in record.unexecuted())
    rows = [(layer, counts[layer], missed[layer]) for layer in sorted(counts)]
    print("layer    statements  unexecuted  executed")
    for layer, count, unexecuted in [*rows, ("all", counts.total(), missed.total())]:
        print(f"{layer:8} {count:10} {unexecuted:11} {1 - unexecuted / count:9.1%}")


def print_unexecuted(record, prefixes):
    chosen = (statement for statement in record.unexecuted() if f"gpulayer/{statement.file}".startswith(prefixes))
    for file, statements in groupby(chosen, key=lambda statement: statement.file):
        lines = (ROOT / "gpulayer" / file).read_text().splitlines()
        for statement in statements:
            print(f"gpulayer/{file}:{statement.line}: {statement.function}: {lines[statement.line - 1].strip()}")


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.executed", description=__doc__)
    parser.add_argument("paths", nargs="*", metavar="PATH", help="list the statements, as for gpulayer/api/jobs")
    parser.add_argument("--measure", nargs=argparse.REMAINDER, help="first run this pytest command, with probes")
    given = parser.parse_args()
    code = 0
    if given.measure:
        record, code = measure(ROOT / "gpulayer", given.measure)
        record.save()
    if given.paths:
        print_unexecuted(load(), tuple(given.paths))
    else:
        print_layers(load())
    return code


if __name__ == "__main__":
    sys.exit(main())

"""Run the tests of a change, and name its lines that none of them executes. `.ci/run changed` calls this."""

import argparse
import ast
import random
import sys

from tests.executed.changed import changed_lines
from tests.executed.record import ROOT, measure
from tests.mutants.operators import changes_in, optional_arguments
from tests.mutants.sample import Drawn, print_trials

PACKAGE = ROOT / "gpulayer"
NO_TESTS = 5  # an exit code of pytest
PLANTED_MAX = 30
PLANTED_SECONDS_MAX = 60


def changed_statements(source, lines):
    """Return the first lines of the statements that have a changed line. That of a nested statement does not count."""
    owners = {}
    for node in ast.walk(ast.parse(source)):  # the outer statements come first
        if isinstance(node, ast.stmt):
            owners |= dict.fromkeys(range(node.lineno, node.end_lineno + 1), node.lineno)
    return {owners[line] for line in lines if line in owners}


def unexecuted(record, sources, lines):
    """`sources` has the text of each file, and `lines` the numbers of its changed lines."""
    changed = {file: changed_statements(sources[file], lines[file]) for file in lines}
    return [each for each in record.unexecuted() if each.line in changed[each.file]]


def bugs_in(sources, lines, optional):
    """Return one bug for each changed statement that can have one, or a sample of those."""
    rng = random.Random(0)
    by_statement = {}
    for file in sorted(lines):
        for change in changes_in(sources[file], optional):
            if change.old.lineno in lines[file]:
                by_statement.setdefault((file, change.statement), []).append(Drawn(file, change))
    chosen = rng.sample(list(by_statement), min(PLANTED_MAX, len(by_statement)))
    return [rng.choice(by_statement[key]) for key in sorted(chosen)]


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.executed.changed_lines", description=__doc__)
    parser.add_argument("--since", metavar="COMMIT")
    parser.add_argument("--plant", action="store_true", help="also name the bugs in those lines that no test notices")
    parser.add_argument("--measure", nargs=argparse.REMAINDER, required=True, help="the pytest command")
    given = parser.parse_args()
    lines = {file.removeprefix("gpulayer/"): each for file, each in changed_lines(ROOT, given.since).items()}
    sources = {file: (PACKAGE / file).read_text() for file in lines}
    record, code = measure(PACKAGE, given.measure, only=lines)
    if code not in (0, NO_TESTS):
        return code

    missed = unexecuted(record, sources, lines)
    for each in missed:
        print(f"gpulayer/{each.file}:{each.line}: {sources[each.file].splitlines()[each.line - 1].strip()}")
    print(f"changed statements that none of these tests executes: {len(missed)}", flush=True)
    if given.plant and code != NO_TESTS:
        optional = optional_arguments(path.read_text() for path in PACKAGE.rglob("*.py"))
        print_trials(dict(enumerate(bugs_in(sources, lines, optional), 1)), record, PLANTED_SECONDS_MAX)
    return code


if __name__ == "__main__":
    sys.exit(main())

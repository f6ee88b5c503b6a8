"""Print the test files that concern the changed files, for `.ci/run changed`."""

import argparse
import re
import subprocess
import sys
from itertools import chain, zip_longest
from pathlib import Path

from tests.executed import concerns
from tests.executed.choice import tests_of_program
from tests.executed.record import ROOT

# The tests' own times. Four run at once.
SECONDS_MAX = 200
UNMEASURED_SECONDS = 5
# These tests read files instead of executing them.
READERS = {
    r"gpulayer/.*\.py": ("tests/house/test_modules.py", "tests/formats"),
    r"gpulayer/ui/.*": ("tests/ui",),
    r".*\.md|[^/]*\.toml|\.ci/.*": ("tests/house",),
}


def changed_files(root, since=None):
    """Return the files that differ from `since`, or else from main. If there are none, return the last commit's."""
    return _differing(root, since or _base(root))


def changed_lines(root, since=None):
    """Return the numbers of the new and the edited lines, for each of those files that is a module of gpulayer."""
    base = since or _base(root)
    lines = {}
    for file in _differing(root, base):
        if re.fullmatch(r"gpulayer/.*\.py", file) and (root / file).exists():
            difference = _git(root, "diff", "--unified=0", "--no-renames", base, "--", file)
            hunks = re.findall(r"^@@ \S+ \+(\d+)(?:,(\d+))? @@", difference, re.MULTILINE)
            whole = [(1, (root / file).read_text().count("\n"))]  # Git does not know the file yet
            spans = [(int(first), int(count or 1)) for first, count in hunks] if difference else whole
            lines[file] = {line for first, count in spans for line in range(first, first + count)}
    return lines


def _base(root):
    has_main = bool(_git(root, "branch", "--list", "main"))
    base = _git(root, "merge-base", "HEAD", "main").strip() if has_main else "HEAD"
    return base if _differing(root, base) else "HEAD~"


def choose(root, changed, known):
    """Return the test files to run, and those for which there is no time. Each changed file gets at least one."""
    texts = {str(path.relative_to(root)): path.read_text() for path in root.glob("tests/**/test_*.py")}
    cheapest_first = dict(sorted(texts.items(), key=lambda item: (_seconds(item[0], known), item[0])))
    candidates = [_tests_of(file, cheapest_first, known) for file in changed]
    chosen = {tests[0] for tests in candidates if tests}
    in_turn = [test for test in chain.from_iterable(zip_longest(*candidates)) if test]
    for test in in_turn:
        if sum(_seconds(each, known) for each in chosen | {test}) <= SECONDS_MAX:
            chosen.add(test)
    return sorted(chosen), sorted(set(in_turn) - chosen)


def _tests_of(file, texts, known):
    """Return the test files for one file, the most important first."""
    if file in texts:
        return [file]
    path = Path(file)
    prefixes = [str(Path("tests", *path.parts[1:-1], f"test_{path.name}")), *known.tests.get(file, ())]
    prefixes += tests_of_program(file.removeprefix("gpulayer/"))
    prefixes += [reader for pattern, readers in READERS.items() if re.fullmatch(pattern, file) for reader in readers]
    mention = _import_of(path) if path.suffix == ".py" else re.compile(re.escape(path.name))
    prefixes += [test for test, text in texts.items() if path.stem in text and mention.search(text)]
    if path.name == "conftest.py":
        prefixes.append(f"{path.parent}/")
    return list(dict.fromkeys(test for prefix in prefixes for test in texts if test.startswith(prefix)))


def _import_of(path):
    package = re.escape(".".join(path.parent.parts))
    return re.compile(rf"{package}(\.| import .*\b){re.escape(path.stem)}\b")


def _seconds(test, known):
    return known.seconds.get(test, UNMEASURED_SECONDS)


def _differing(root, revision):
    tracked = _git(root, "diff", "--name-only", "--no-renames", "-z", revision, "--")
    untracked = _git(root, "ls-files", "--others", "--exclude-standard", "-z")
    return sorted(filter(None, (tracked + untracked).split("\0")))


def _git(root, *arguments):
    done = subprocess.run(["git", *arguments], cwd=root, capture_output=True, text=True)
    if done.returncode:
        raise SystemExit(f"cannot find the changed files: {done.stderr.strip()}")
    return done.stdout


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.executed.changed", description=__doc__)
    parser.add_argument("since", nargs="?", metavar="COMMIT")
    changed = changed_files(ROOT, parser.parse_args().since)
    chosen, left = choose(ROOT, changed, concerns.read())
    print(
        f"changed files: {len(changed)}; test files: {len(chosen)}, and {len(left)} left to the gate", file=sys.stderr
    )
    print("\n".join(chosen))


if __name__ == "__main__":
    main()

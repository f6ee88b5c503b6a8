"""Choose the tests that are most likely to notice a change, from the record of what each executes."""

import math
import re

# These files also run from their source or from a copy, as programs of their own, where the probes do not see them.
PROGRAMS = {
    "probes/": ("tests/probes", "tests/optional/doctor/test_gpu_doctor.py"),
    "runners/slurm": ("tests/runners", "tests/optional/slurm"),
    "runners/call.py": ("tests/optional/executor/test_executor.py",),
    "runtime/accelerators/nvml_child.py": ("tests/runtime/accelerators",),
    "runtime/accelerators/recorder_child.py": ("tests/optional/doctor/test_local_report.py",),
    "runtime/weights/conda_child.py": ("tests/serving/test_conda_builds.py",),
    "shim/__main__.py": ("tests/shim",),
}
# Even an instant test has to be imported.
_OVERHEAD_SECONDS = 0.3


def tests_of_program(file):
    return next((list(tests) for prefix, tests in PROGRAMS.items() if file.startswith(prefix)), [])


def tests_of_line(record, file, line):
    """Return the runs that execute the statement which begins on this line, the most promising first."""
    statements = record.statements_in(file)
    position = [statement.line for statement in statements].index(line)
    runs = record.runs_in(file)
    # Every daemon executes the main path of a module. A test that takes its rare branches is about that module.
    weights = []
    for number, statement in enumerate(statements):
        count = sum(run.statements >> number & 1 for run in runs)
        closeness = 4 if statement.function == statements[position].function else 1
        weights.append(closeness / max(1, count))
    subject = _words_in(f"{file} {statements[position].function}")

    def promise(run):
        rarity = sum(weight for number, weight in enumerate(weights) if run.statements >> number & 1)
        shared_words = len(subject & _words_in(run.name))
        return rarity * 3**shared_words / math.sqrt(run.seconds + _OVERHEAD_SECONDS)

    return sorted((run for run in runs if run.statements >> position & 1), key=promise, reverse=True)


def covering(runs, file):
    """Yield the runs that add the most statements for their time, until they execute as much as all runs do."""
    subject = _words_in(file)
    covered = 0

    def gain(run):
        shared_words = len(subject & _words_in(run.name))
        return (run.statements & ~covered).bit_count() * 3**shared_words / math.sqrt(run.seconds + 1)

    while runs := [run for run in runs if run.statements & ~covered]:
        best = max(runs, key=gain)
        covered |= best.statements
        yield best


def within(runs, seconds):
    """Return the first run, and each further one that fits into the time."""
    chosen = []
    for run in runs:
        if run.seconds <= seconds or not chosen:
            chosen.append(run)
            seconds -= run.seconds
    return chosen


def _words_in(name):
    """Five letters make `sandbox` and `sandboxes` the same word."""
    return {word.removesuffix("s")[:5] for word in re.findall(r"[a-z]{4,}", name)}

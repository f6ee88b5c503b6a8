"""Search for states and commands that show a bug which the other generated tests miss, and add them to found.jsonl.

    python -m tests.core.cluster.generated.search [--seed N] [--sequences N]

It plants each possible mutant of `apply` in turn, and keeps a small case whose effect the mutant changes.
"""

import argparse
import gc
import inspect
import signal
import tempfile
from contextlib import contextmanager
from pathlib import Path
from random import Random
from types import CodeType

from msgspec.structs import replace

from gpulayer.core.cluster.apply import apply
from gpulayer.wire.codec import encode
from tests.compat.release import COMMITS, LEVELS, ROOT
from tests.compat.stored import record, replay
from tests.compat.stored.logs import REFERENCE, read_file, read_logs
from tests.core.cluster.generated import sequences
from tests.core.cluster.generated.drawing import Corpus
from tests.core.cluster.generated.exploring import Branches, add_logs, explore, function_of
from tests.mutants.operators import changes_in, optional_arguments

TRIAL_SECONDS_MAX = 1.0


def checked_cases(random):
    """Return the cases whose whole effect the gate already checks."""
    branches = Branches(random)
    add_logs(branches, [*(log for version in COMMITS for log in read_logs(version)), *read_file(sequences.FOUND)])
    for sequence in filter(lambda each: each.suits_reference, map(sequences.generate, sequences.IN_GATE)):
        state = sequence.first
        for entry in sequence.entries:
            state = branches.add(state, entry, [])
    return branches


def logs_of_the_release():
    """Its tests reach states that random commands hardly would."""
    with tempfile.TemporaryDirectory() as home:
        logs = record.logs_of_tests(record.run_tests(REFERENCE, Path(home)), LEVELS[REFERENCE])
        return [log for log in record.small_first(logs) if sequences.is_usable(replay.first_state(log))]


def mutants():
    """Yield each function of core/cluster that is imported, with a description and the code of each of its mutants."""
    loaded = {function_of(each.__code__): each for each in gc.get_objects() if _is_outermost(each)}
    optional = optional_arguments(path.read_text() for path in (ROOT / "gpulayer").rglob("*.py"))
    for path in sorted((ROOT / "gpulayer/core/cluster").rglob("*.py")):
        source = path.read_text()
        spans = {name: _lines_of(each) for (file, name), each in loaded.items() if file == str(path)}
        for change in changes_in(source, optional):
            for name in (name for name, lines in spans.items() if change.statement in lines):
                module = compile(change.applied_to(source), str(path), "exec")
                yield loaded[str(path), name], f"{path.relative_to(ROOT)}:{change}", _code_named(name, module)


def _is_outermost(value):
    if not inspect.isfunction(value):
        return False
    code = value.__code__
    return "/core/cluster/" in code.co_filename and "<" not in code.co_qualname and "__annotate" not in code.co_qualname


def _lines_of(function):
    lines, first = inspect.getsourcelines(function)
    return range(first, first + len(lines))


def _code_named(name, code):
    if code.co_qualname == name:
        return code
    inner = (_code_named(name, each) for each in code.co_consts if isinstance(each, CodeType))
    return next(filter(None, inner), None)


@contextmanager
def planted(function, code):
    original, function.__code__ = function.__code__, code
    try:
        yield
    finally:
        function.__code__ = original


def effect_of(case):
    """Return what `replay.step` describes, without the cost of encoding it."""
    signal.setitimer(signal.ITIMER_VIRTUAL, TRIAL_SECONDS_MAX)
    try:
        applied = apply(case.state, case.entry)
        events = [replace(event, text="") for event in applied.events]
        return applied.state, getattr(applied.result, "code", applied.result), events
    except Exception as error:  # noqa: BLE001 - a mutant may raise anything
        return error
    finally:
        signal.setitimer(signal.ITIMER_VIRTUAL, 0)


def _give_up(*_):
    raise TimeoutError


def telling_cases(checked, explored):
    """Return cases that notice the mutants which none of `checked` notices, and the mutants that no case notices."""
    expected, sizes, kept, missed = {}, {}, {}, []
    checked, explored = checked.by_function(), explored.by_function()
    signal.signal(signal.SIGVTALRM, _give_up)
    for function, description, code in mutants():
        key = function_of(code)
        for case in (*checked[key], *explored[key]):
            if id(case) not in expected:
                expected[id(case)] = effect_of(case)
                sizes[id(case)] = len(encode(case.state))
        further = sorted(explored[key], key=lambda case: (id(case) not in kept, sizes[id(case)]))
        with planted(function, code):
            if any(effect_of(case) != expected[id(case)] for case in checked[key]):
                continue
            case = next((case for case in further if effect_of(case) != expected[id(case)]), None)
        if case is not None:
            kept.setdefault(id(case), (function.__qualname__, case))
        elif further:
            missed.append(description)
    return list(kept.values()), missed


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.core.cluster.generated.search", description=__doc__)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--sequences", type=int, default=50_000)
    given = parser.parse_args()
    random = Random(given.seed)
    checked = checked_cases(random)
    explored = Branches(random)
    commands = add_logs(explored, [*logs_of_the_release(), *read_file(sequences.FOUND)])
    commands += (command for source in sequences.sources() for command in source.commands)
    for breach in explore(explored, random, given.sequences, Corpus(commands)):
        print(f"breach: {breach}", flush=True)
    print(f"{len(checked.counts)} branches are checked, and {len(explored.counts.keys() - checked.counts)} more found")
    kept, missed = telling_cases(checked, explored)
    logs = [sequences.Sequence(case.state, [case.entry]).as_log(name) for name, case in kept]
    with open(sequences.FOUND, "a") as file:
        file.write(record.text_without_keys(logs))
    for description in missed:
        print(f"unnoticed: {description}")
    print(f"{len(kept)} cases are added; {len(missed)} mutants of executed functions change the effect of no case")


if __name__ == "__main__":
    main()

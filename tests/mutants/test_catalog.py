"""The mutants still fit the code and the gate, and the runner counts only the expected failure."""

import importlib
import inspect
from dataclasses import replace

import pytest

from tests.mutants.catalog import MUTANTS
from tests.mutants.mutant import ROOT, trial
from tests.mutants.operators import changes_in, optional_arguments
from tests.mutants.sample import Drawn, draw, result_of


@pytest.mark.parametrize("name", MUTANTS)
def test_a_mutant_changes_one_line_and_names_a_statement_of_a_test_in_the_gate(name):
    mutant = MUTANTS[name]
    assert "\n" not in mutant.old + mutant.new
    compile(mutant.source(), mutant.file, "exec")
    path, _, function = mutant.test.partition(".py::")
    module = importlib.import_module(f"tests.{path.replace('/', '.')}")
    test = getattr(module, function)
    assert mutant.fails_at in inspect.getsource(test)
    for owner in (module, test):
        marks = getattr(owner, "pytestmark", [])
        assert "full" not in [mark.name for mark in (marks if isinstance(marks, list) else [marks])]


@pytest.mark.full
@pytest.mark.parametrize(
    ("changes", "result"),
    [
        ({"new": MUTANTS["setup-is-skipped"].old}, "survived"),
        ({"new": "needs_setup=)"}, "inconclusive"),
        ({"fails_at": "another statement"}, "inconclusive"),
    ],
    ids=["no change", "syntax error", "failure elsewhere"],
)
def test_only_the_expected_failure_counts_as_caught(changes, result):
    verdict = trial(replace(MUTANTS["setup-is-skipped"], **changes))
    assert verdict.result == result, verdict.output


SOURCE = """
def stop(self, job, grace=10):
    log.info("stopping", hard=True)
    self.since = now
    return stop(job=job, grace=grace)
"""


def test_a_drawn_mutant_loses_a_reset_or_an_optional_argument():
    drawn = draw({"stop.py": SOURCE}, seed=1, count=5, optional=optional_arguments([SOURCE]))
    assert {mutant.change.statement: mutant.change.applied_to(SOURCE) for mutant in drawn} == {
        4: SOURCE.replace("self.since = now", "(None)"),
        5: SOURCE.replace("stop(job=job, grace=grace)", "(stop(job=job))"),
    }


@pytest.mark.full
def test_a_sampled_mutant_is_caught_only_by_a_test_that_it_breaks():
    mutant = Drawn("model/units.py", changes_in((ROOT / "gpulayer/model/units.py").read_text())[1])
    assert result_of(mutant, ["tests/model/test_values.py"])[0] == "caught"
    assert result_of(mutant, ["tests/core/test_fair_slots.py"])[0] == "survived"
    assert result_of(mutant, ["tests/core/missing.py"])[0] == "inconclusive"
    assert result_of(mutant, [])[0] == "unexecuted"

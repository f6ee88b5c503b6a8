"""The mutants still fit the code and the gate, and the runner counts only the expected failure."""

import importlib
import inspect
from dataclasses import replace

import pytest

from tests.mutants.catalog import MUTANTS
from tests.mutants.mutant import ROOT, trial
from tests.mutants.rules import RULES
from tests.mutants.sample import population, result_of, source_of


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


@pytest.mark.parametrize("rule", RULES, ids=lambda rule: rule.file)
def test_a_sampled_rule_names_functions_and_tests_that_exist(rule):
    _, change = population([rule])[-1]
    compile(change.applied_to(source_of(rule)), rule.file, "exec")
    assert all((ROOT / "tests" / each.partition("::")[0]).exists() for each in rule.tests.split())


@pytest.mark.full
def test_a_sampled_mutant_is_caught_only_by_a_test_that_it_breaks():
    rule, change = population(each for each in RULES if each.file == "core/job_rights.py")[0]
    assert result_of(rule, change) == "caught"
    assert result_of(rule._replace(tests="core/test_fair_slots.py"), change) == "survived"
    assert result_of(rule._replace(tests="core/missing.py"), change) == "inconclusive"

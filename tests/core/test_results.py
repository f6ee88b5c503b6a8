"""Which sandbox provides a task's result."""

import pytest

from gpulayer.core.results import CollectionPlan, Kept, Run, choose


@pytest.mark.parametrize(("placed", "attempt"), [({0: (1, "n-a")}, 1), ({0: (2, "n-b")}, 2), ({}, 2)])
def test_a_failed_task_provides_the_attempt_that_was_kept(placed, attempt):
    run = Run(job="j-train", workdir=None, succeeded=(), placed=placed)
    plan = CollectionPlan(name="train", is_single=True, runs=(run,), unsuccessful=(0, 1))
    kept = {"n-a": [Kept("j-train", 0, 1, False)], "n-b": [Kept("j-train", 0, 2, False)]}
    assert choose(plan, kept, any_outcome=True)[0].attempt.attempt == attempt
    assert choose(plan, kept, any_outcome=False) == {}

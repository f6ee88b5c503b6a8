"""Which sandbox provides a task's result."""

import pytest

from gpulayer.core.results import CollectionPlan, Gap, Kept, Run, choose, gaps_in


@pytest.mark.parametrize(("placed", "attempt"), [({0: (1, "n-a")}, 1), ({0: (2, "n-b")}, 2), ({}, 2)])
def test_a_failed_task_provides_the_attempt_that_was_kept(placed, attempt):
    run = Run(job="j-train", workdir=None, succeeded=(), placed=placed)
    plan = CollectionPlan(name="train", is_single=True, runs=(run,), unsuccessful=(0, 1))
    kept = {"n-a": [Kept("j-train", 0, 1, False)], "n-b": [Kept("j-train", 0, 2, False)]}
    assert choose(plan, kept, any_outcome=True)[0].attempt.attempt == attempt
    assert choose(plan, kept, any_outcome=False) == {}


@pytest.mark.parametrize(
    ("found", "silent", "any_outcome", "gaps"),
    [
        ({0, 1, 2}, {}, False, [([3], "unsuccessful")]),
        ({0, 1, 2, 3}, {}, True, []),
        ({1, 2}, {}, False, [([3], "unsuccessful"), ([0], "expired")]),
        (set(), {"n-b": "b is dead"}, False, [([3], "unsuccessful"), ([0], "expired"), ([1, 2], "unreachable")]),
        ({0, 1, 2}, {"n-b": "b is dead"}, True, [([3], "unreachable")]),
    ],
)
def test_a_missing_task_is_blamed_only_on_a_silent_node_that_may_have_it(found, silent, any_outcome, gaps):
    # Tasks 0 to 2 have succeeded, and the state no longer has the node of task 2.
    run = Run(job="j-train", workdir=None, succeeded=(0, 3), placed={0: (1, "n-a"), 1: (1, "n-b"), 3: (1, "n-b")})
    plan = CollectionPlan(name="train", is_single=False, runs=(run,), unsuccessful=(3, 4))
    problems = {
        "unsuccessful": "no attempt has succeeded",
        "expired": "no reachable node has the sandbox (it has expired, or its host has left)",
        "unreachable": "no reachable node has the sandbox (b is dead)",
    }
    assert gaps_in(plan, found, silent, any_outcome=any_outcome) == [
        Gap(tasks, problems[code], code) for tasks, code in gaps
    ]

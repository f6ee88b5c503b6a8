"""When the states of tasks are gossiped after a node has used up its budget."""

import pytest

from gpulayer.core.gossip.task_budget import BURST, TaskBudget


@pytest.mark.parametrize(
    ("ended", "has_leader", "seconds"),
    [(set(), False, 10), ({"task"}, False, 0), ({"task"}, True, 2), (set(), True, None)],
)
def test_only_an_uncommitted_outcome_or_a_long_election_exceeds_the_budget(ended, has_leader, seconds):
    budget = TaskBudget()
    assert sum(budget.spend(100, ended=set(), members=200, has_leader=True) for _ in range(10)) == BURST
    ages = (age for age in range(60) if budget.spend(100 + age, ended=ended, members=200, has_leader=has_leader))
    assert next(ages, None) == seconds

"""Run the gossip simulator over a fixed number of seeds, each a different mixture of faults."""

import pytest

from tests.sim.scenarios import draw, play, shrink
from tests.suite import simulator_seeds


@pytest.mark.randomized
@pytest.mark.parametrize("seed", simulator_seeds(gate=2, full=12))
def test_what_was_promised_holds_under_any_mixture_of_faults(seed: int) -> None:
    plan = draw(seed)
    outcome = play(plan)
    if outcome.broken:
        few = ",".join(map(str, shrink(plan, tries=20)))
        raise AssertionError(f"python -m tests.sim --seed {seed} --only {few}\n{plan.told()}\n{outcome.broken}")


def test_a_stall_does_not_let_a_node_that_cannot_send_declare_a_death() -> None:
    assert not play(draw(900585904), [23, 24, 25, 26, 27, 29]).broken


@pytest.mark.full
def test_a_killed_run_that_some_nodes_know_to_be_replaced_has_not_left() -> None:
    """A node that has not yet heard of the next run may declare the killed one dead."""
    assert not play(draw(3128944), [9, 10]).broken


@pytest.mark.full
def test_a_record_is_pulled_again_when_it_is_announced_after_the_last_try() -> None:
    """Every try went to a member that lacked the record too, and later announcements were ignored."""
    assert not play(draw(735029846)).broken

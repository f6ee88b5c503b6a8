"""An hour of mixed work on a small, full cluster, in which the scheduler's five properties are checked throughout."""

from tests.sim.life.oracle import Oracle
from tests.sim.life.story import LIFE_SECONDS, Story
from tests.sim.life.teams import TeamOracle


def live(seed, *, infers_reservations=False, has_teams=False):
    """Run the life of a seed, and return its world and its oracle."""
    story = Story(seed, has_teams=has_teams)
    oracle = (TeamOracle if has_teams else Oracle)(story.world, infers_reservations=infers_reservations)
    story.on_leader_change = oracle.excuse
    story.world.run(LIFE_SECONDS)
    return story.world, oracle

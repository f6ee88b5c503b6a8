"""The timing switch: production by default, and longer failure timeouts for test daemons."""

import pytest

from gpulayer.core.consensus.settings import Profile as ConsensusProfile
from gpulayer.core.gossip.settings import Profile as GossipProfile
from gpulayer.model.errors import InvalidRequest
from gpulayer.runtime.timing import VARIABLE, consensus_profile, gossip_profile
from tests.configs import clean_environment


@pytest.mark.parametrize("environ", [{}, {VARIABLE: ""}, {VARIABLE: "production"}])
def test_the_production_timing_is_the_default(environ: dict[str, str]) -> None:
    assert consensus_profile(ConsensusProfile(), environ) == ConsensusProfile()
    assert gossip_profile(environ) == GossipProfile()


def test_the_stable_timing_keeps_the_settings_that_are_not_failure_timeouts() -> None:
    production = ConsensusProfile(trailing=7)
    stable = consensus_profile(production, {VARIABLE: "stable"})
    assert stable.election_min > 10 * production.election_min
    assert (stable.trailing, stable.heartbeat) == (7, production.heartbeat)


def test_an_unknown_timing_is_rejected_by_name() -> None:
    with pytest.raises(InvalidRequest, match=f"{VARIABLE}: unknown timing 'stabel'"):
        gossip_profile({VARIABLE: "stabel"})


def test_test_daemons_get_the_stable_timing_by_default() -> None:
    assert clean_environment()[VARIABLE] == "stable"


@pytest.mark.production_timing
def test_the_marker_selects_the_production_timing() -> None:
    assert clean_environment()[VARIABLE] == "production"

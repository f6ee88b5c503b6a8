"""Select the timeouts for leader election and failure detection.

A daemon uses the production timing unless a test sets `GPULAYER_TEST_TIMING=stable`. The stable timing tolerates a
machine that stalls for several seconds: it lengthens only the timeouts that treat silence as a failure.

These events do not wait for such a timeout and stay fast: the first election of a new cluster, leadership transfer, and
the detection of a killed daemon whose host refuses connections. An election after a split vote, after a partition, or
after all voters restart takes one to two election timeouts.

The switch is an environment variable because tests also start older releases, which reject unknown configuration keys.
"""

import os
from collections.abc import Mapping

from msgspec.structs import replace

from gpulayer.core.consensus.settings import Profile as ConsensusProfile
from gpulayer.core.gossip.settings import Profile as GossipProfile
from gpulayer.model.errors import InvalidRequest

VARIABLE = "GPULAYER_TEST_TIMING"
PRODUCTION = "production"
STABLE = "stable"

# Two election timeouts must fit well into the 60 s that a test waits for a state.
STABLE_ELECTION_SECONDS = 10.0
STABLE_SUSPICION_SECONDS = 20.0


def consensus_profile(production: ConsensusProfile, environ: Mapping[str, str] = os.environ) -> ConsensusProfile:
    """Return `production`, with longer election and disk-stall timeouts if the stable timing is selected."""
    if not _is_stable(environ):
        return production
    return replace(
        production,
        election_min=STABLE_ELECTION_SECONDS,
        stall_quiet=STABLE_ELECTION_SECONDS,
        stall_resign=2 * STABLE_ELECTION_SECONDS,
    )


def gossip_profile(environ: Mapping[str, str] = os.environ) -> GossipProfile:
    """Return the gossip profile, with a longer suspicion timeout if the stable timing is selected."""
    return GossipProfile(suspicion_min=STABLE_SUSPICION_SECONDS) if _is_stable(environ) else GossipProfile()


def _is_stable(environ: Mapping[str, str]) -> bool:
    name = environ.get(VARIABLE) or PRODUCTION
    if name not in (PRODUCTION, STABLE):
        raise InvalidRequest(f"{VARIABLE}: unknown timing {name!r}", hint=f"use {PRODUCTION} or {STABLE}, or unset it")
    return name == STABLE

"""Test the local health score."""

from gpulayer.core.gossip.local_health import LocalHealth
from gpulayer.core.gossip.settings import Profile


def test_the_score_stays_between_nothing_and_its_most() -> None:
    health = LocalHealth(Profile())
    health.better()
    assert health.score == 0
    health.worse(100)
    assert health.score == 8
    health.check()


def test_a_worse_score_slows_probing() -> None:
    health = LocalHealth(Profile(probe_interval=0.5))
    assert health.probe_interval == 0.5
    health.worse(3)
    assert health.probe_interval == 2.0


def test_from_half_of_the_most_on_our_word_counts_for_nothing() -> None:
    health = LocalHealth(Profile())
    health.worse(3)
    assert health.is_reliable
    health.worse()
    assert not health.is_reliable

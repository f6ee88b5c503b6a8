"""Only repeated signs of overload stretch gossip's times, and they expire."""

from gpulayer.core.gossip.settings import Profile
from gpulayer.core.gossip.strain import Strain

LIFE = Profile().strain_life


def test_one_stall_one_slow_peer_and_a_wide_area_network_change_nothing():
    strain = Strain(Profile())
    strain.timer_ran(5.0, 0.0)
    for second in range(1, 20):
        strain.acked("slow", 3.0, second)
        strain.acked(f"far {second}", 0.09, second)
        strain.refuted("slow", second)
    assert (strain.lag, strain.factor) == (1, 1)


def test_slow_acks_keep_the_timeout_at_twice_their_delay_up_to_a_limit():
    strain = Strain(Profile())
    for peer in "ab":
        strain.acked(peer, 0.35, 0.0)
    assert (strain.lag, strain.factor) == (4, 4)
    for second in (1.0, 2.0):
        strain.timer_ran(60.0, second)
    assert strain.factor == Profile().strain_max
    strain.timer_ran(0.0, 2.0 + LIFE)
    assert (strain.lag, strain.factor) == (1, 1)


def test_false_suspicions_slow_the_probes_but_not_the_refutations():
    strain = Strain(Profile())
    for peer in range(500):
        strain.refuted(str(peer), 0.0)
    assert (strain.lag, strain.factor) == (1, Profile().strain_max)


def test_one_stall_of_the_leader_counts_only_in_a_large_cluster():
    def factor_after(node, seconds, members, later=0.0, since_election=5.0):
        strain = Strain(Profile())
        for leader in ("deposed", None, "next"):
            strain.led_by(leader, -since_election)
        strain.returned(node, seconds, members, 0.0)
        strain.timer_ran(0.0, later)
        return strain.factor

    assert factor_after("deposed", 2.0, 100) == factor_after("next", 2.0, 100, LIFE + 1) == Profile().strain_max
    assert factor_after("deposed", 2.0, 100, Profile().slow_leader_life) == 1
    assert [factor_after(each, 2.0, 100, since_election=3600.0) > 1 for each in ("deposed", "next")] == [False, True]
    assert [factor_after("deposed", 2.0, 8), factor_after("deposed", 0.1, 100), factor_after("x", 2.0, 100)] == [1] * 3

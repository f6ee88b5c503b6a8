"""Expiry and replacement of a node's warnings."""

import math

from gpulayer.node.active_warnings import LASTS_SECONDS, WARNINGS_MAX, ActiveWarnings


def test_what_is_not_said_any_more_is_over() -> None:
    warnings = ActiveWarnings()
    assert warnings.set("udp", "3 members", 0.0)
    assert warnings.set("clone", "for good", 0.0, lasts=float("inf"))
    assert not warnings.set("udp", "4 members", 300.0)
    assert warnings.texts(LASTS_SECONDS) == ("4 members", "for good")
    assert warnings.texts(300.0 + LASTS_SECONDS) == ("for good",)
    assert warnings.set("udp", "5 members", 2000.0)


def test_what_two_say_is_told_once() -> None:
    """For example, the same address may be tried both as a known node's and as a seed."""
    warnings = ActiveWarnings()
    warnings.set("n1", "that is another cluster", 0.0)
    warnings.set("10.0.0.5", "that is another cluster", 0.0)
    assert warnings.texts(0.0) == ("that is another cluster",)


def test_warnings_are_bounded() -> None:
    warnings = ActiveWarnings()
    for number in range(3 * WARNINGS_MAX):
        warnings.set(number, str(number), 0.0)
    assert len(warnings.texts(0.0)) == WARNINGS_MAX


def test_what_is_said_only_once_is_not_pushed_out_by_what_is_said_again_and_again() -> None:
    """Refused hosts must not displace the warning that explains why the node gets no replicas."""
    warnings = ActiveWarnings()
    warnings.set("duplicate", "two say that they are this node", 0.0, lasts=math.inf)
    for host in range(WARNINGS_MAX):
        warnings.set(host, f"{host} is refused", 1.0)
    assert "two say that they are this node" in warnings.texts(2.0)


def test_what_was_over_is_news_again_though_nobody_has_looked_meanwhile() -> None:
    warnings = ActiveWarnings()
    warnings.set("duplicate", "two say that they are n2", 0.0)
    assert warnings.set("duplicate", "two say that they are n2", LASTS_SECONDS + 1)

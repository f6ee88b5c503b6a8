"""The client of release 0.3.0 with limits that it does not know."""

import pytest

pytestmark = pytest.mark.parametrize("version", ["0.3.0"])


def test_the_released_client_shows_a_policy_with_limits_that_it_does_not_know(release, make_daemon):
    daemon = make_daemon().start()
    for owner in (None, "ann"):
        daemon.client().set_policy(limits={"max_gpus": 2, "max_kept_mib": 1024, "max_cpus": 8}, owner=owner)
    shown = release.cli(daemon, "policy", "show")
    assert shown.stdout.splitlines()[2:] == ["limits of everyone: max-cpus 8", "limits of owner ann: max-cpus 8"]
    assert "ann = 2" in release.cli(daemon, "export").stdout

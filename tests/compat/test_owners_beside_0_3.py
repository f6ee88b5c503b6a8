"""An owner's limits and jobs, with a client, a daemon or a member of release 0.3.0."""

import pytest

import gpulayer as gl
from tests.compat.release import upgrade
from tests.integration.daemon import GPULAYER
from tests.integration.local_cluster import Hosts
from tests.terminal_output import on_terminal

pytestmark = pytest.mark.parametrize("version", ["0.3.0"])


def test_the_released_client_shows_a_policy_with_limits_that_it_does_not_know(release, make_daemon):
    daemon = make_daemon().start()
    for owner in (None, "ann"):
        daemon.client().set_policy(limits={"max_gpus": 2, "max_kept_mib": 1024, "max_cpus": 8}, owner=owner)
    shown = release.cli(daemon, "policy", "show")
    assert shown.stdout.splitlines()[2:] == ["limits of everyone: max-cpus 8", "limits of owner ann: max-cpus 8"]
    assert "ann = 2" in release.cli(daemon, "export").stdout


@pytest.mark.full
def test_the_present_client_lists_and_cancels_an_owners_jobs_on_the_released_daemon(release, make_daemon):
    daemon = release.start(make_daemon())
    daemon.command = list(GPULAYER)
    for _ in range(22):
        daemon.batch(["true"], labels={"nowhere": "1"})
    assert "the newest 20 jobs" in on_terminal(daemon, "job", "list", lines=24)
    cancelled = daemon.cli_json("job", "cancel", "--owner", daemon.client().whoami()["name"])
    assert [each["state"] for each in cancelled] == ["cancelled"] * 22


@pytest.mark.full
def test_a_new_leader_sets_an_owners_gpus_and_cancels_their_jobs_at_the_released_level(release, tmp_path):
    hosts = Hosts(tmp_path, 2)
    for daemon in hosts.all:
        daemon.command = list(release.command)
    try:
        leader, _ = hosts.start().all
        job, client = leader.batch(["true"], labels={"nowhere": "1"}), upgrade(leader).client()
        assert client.set_policy(limits={"max_gpus": 2}, owner="ann")["owners"] == {"ann": {"max_gpus": 2}}
        with pytest.raises(gl.Refused, match="feature level 3 is required"):
            client.set_policy(limits={"max_gpus": 2})
        assert leader.cli("job", "cancel", "--owner", client.whoami()["name"]).returncode == 0
        assert leader.job(job)["state"] == "cancelled"
    finally:
        hosts.end()

"""The disk budget of a current node beside one of release 0.3.0."""

import pytest

import gpulayer as gl
from tests.compat.release import upgrade
from tests.integration.daemon import wait_for
from tests.integration.small_disks import events, has_files, leave_free, result, small_disks  # noqa: F401

pytestmark = [pytest.mark.parametrize("version", ["0.3.0"]), pytest.mark.full]


def test_an_old_sandbox_stays_on_a_full_disk(release, small_disks):  # noqa: F811
    leader, node = small_disks(2, command=release.command).all
    job = result(leader.client(), "model", 15, node="n2")
    upgrade(node)
    wait_for(lambda: 'use="results"} 15' in node.request("GET", "/metrics")[1].decode())
    assert has_files(node, job)
    leave_free(node, 10)
    wait_for(lambda: "disk_low" in leader.client().node("n2")["conditions"])
    assert has_files(node, job)


def test_a_new_leader_applies_older_limits_and_refuses_the_new_features(release, small_disks, tmp_path):  # noqa: F811
    leader, _ = small_disks(2, command=release.command).all
    job = result(leader.client(), "model", 1)
    upgrade(leader)
    (file := tmp_path / "cluster.toml").write_text("[policy]\nmax-cpus = 8\n")
    assert leader.cli("apply", str(file)).returncode == 0
    for refused in (job.keep, lambda: leader.client().set_policy(limits={"max_kept_mib": 1})):
        with pytest.raises(gl.Refused, match="feature level 3 is required for keeping results"):
            refused()

"""Weights move between the previous release and this version."""

import pytest

from gpulayer.model.state.features import SUPPORTED_LEVEL
from tests.compat.release import LATEST, upgrade
from tests.integration.daemon import wait_for
from tests.integration.local_cluster import Hosts, once_led
from tests.integration.programs import sh

pytestmark = [pytest.mark.full, pytest.mark.parametrize("version", [LATEST])]


def directory_with(path, names):
    path.mkdir()
    for name in names:
        (path / name).write_text(path.name)
    return path


def test_weights_move_both_ways(release, tmp_path):
    hosts = Hosts(tmp_path, 2)
    for each in hosts.all:
        each.command = list(release.command)
    try:
        old, new = hosts.start().all
        stored = new.client().pull_weights(
            source := directory_with(tmp_path / "stored", ["a", *map(str, range(300))]), new.name
        )["reference"]
        upgrade(new)
        hosts.leader()
        other = directory_with(tmp_path / "other", "a")
        on_old = once_led(lambda: old.client().pull_weights(other, old.name))
        for node, reference in ((new, stored), (old, stored), (new, on_old["reference"])):
            job = node.batch(sh("cat $GPULAYER_WEIGHTS/a; echo"), weights=[reference], node=node.name)
            assert node.wait_ended(job)["state"] == "succeeded"
            assert f"/{node.output(job)[0]}@" in reference
        upgrade(old)
        wait_for(lambda: hosts.leader().call("GET", "/v1/cluster")["feature_level"] == SUPPORTED_LEVEL)
        assert new.client().pull_weights(source)["reference"] == stored
    finally:
        hosts.end()

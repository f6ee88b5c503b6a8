"""`job prune` with nodes that know nothing of its files."""

import pytest

import gpulayer as gl
from tests.compat.release import upgrade
from tests.integration.local_cluster import Hosts, once_led
from tests.integration.small_disks import has_files, result

pytestmark = [pytest.mark.full, pytest.mark.parametrize("version", ["0.5.0"])]


def test_an_old_leader_refuses_to_free_and_an_old_node_is_named(release, tmp_path):
    hosts = Hosts(tmp_path, 2)
    leader, node = hosts.all
    leader.command = node.command = list(release.command)
    try:
        hosts.start()
        client = leader.client()
        second, third = (result(client, name, 0, node="n2") for name in "bc")
        with pytest.raises(gl.InvalidRequest, match=r"needs gpulayer 0\.6\.0"):
            client.prune(free=True)

        leader.kill9()  # an orderly stop could lend its vote to the old node
        upgrade(leader)
        once_led(hosts.status)
        assert [job["unanswered"] for job in client.prune(second, free=True)] == [["n2"]]
        assert has_files(node, second)
        assert release.cli(leader, "job", "prune").stdout == f"{third.id} c\n"
    finally:
        hosts.end()

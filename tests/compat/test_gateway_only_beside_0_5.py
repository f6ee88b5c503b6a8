"""An old node's gateway knows no tunnels, so the ports stay open until it is upgraded."""

import pytest

from tests.compat.release import upgrade
from tests.integration.daemon import wait_for
from tests.integration.local_cluster import Hosts, once_led

pytestmark = [pytest.mark.full, pytest.mark.parametrize("version", ["0.5.0"])]


def test_closing_waits_for_the_last_old_node(release, tmp_path):
    hosts = Hosts(tmp_path, 2)
    leader, node = hosts.all
    leader.command = node.command = list(release.command)
    try:
        hosts.start()
        leader.kill9()  # an orderly stop could lend its vote to the old node
        upgrade(leader)
        once_led(hosts.status)
        refused = leader.cli("policy", "set", "--gateway-only")
        assert (refused.returncode != 0, node.name in refused.stderr) == (True, True), refused.stderr
        assert not leader.client().policy()["gateway_only"]

        upgrade(node)
        wait_for(lambda: leader.cli("policy", "set", "--gateway-only").returncode == 0)
        assert release.cli(node, "policy", "show").returncode == 0
    finally:
        hosts.end()

"""A node of release 0.8.0 cannot enforce the memory policy."""

import pytest

from tests.compat.release import upgrade
from tests.integration.local_cluster import Hosts, once_led
from tests.integration.preempting import running

pytestmark = [pytest.mark.parametrize("version", ["0.8.0"]), pytest.mark.full]


def test_the_policy_is_refused_and_the_older_node_is_named(release, tmp_path):
    hosts = Hosts(tmp_path, 2)
    for node in hosts.all:
        node.command = list(release.command)
    with running(hosts):
        hosts[1].kill9()  # an orderly stop could lend its vote to the other node
        upgrade(hosts[1])
        once_led(hosts.status)
        refused = hosts[1].cli("policy", "set", "--limit-memory", "--max-priority", "50")
        assert refused.returncode != 0
        assert hosts[2].name in refused.stderr
        (tmp_path / "lab.toml").write_text("[policy]\nlimit-memory = true\nmax-priority = 50\n")
        assert hosts[2].name in hosts[1].cli("apply", str(tmp_path / "lab.toml")).stderr
        assert not hosts[1].client().policy()["limits"]

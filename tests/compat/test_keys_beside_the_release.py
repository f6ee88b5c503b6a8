"""A new key works at the gateways of both releases, and its use is counted."""

import pytest

from tests.compat.release import LATEST, upgrade
from tests.integration.daemon import wait_for
from tests.integration.inference import ENGINE, ENV, ask, row_of
from tests.integration.local_cluster import Hosts, once_led
from tests.integration.preempting import running
from tests.integration.traffic import gateway_port

pytestmark = [pytest.mark.parametrize("version", [LATEST]), pytest.mark.full]


@pytest.mark.parametrize("upgraded", [1, 2], ids=["leader", "follower"])
def test_keys_work_and_tokens_are_counted_in_a_mixed_cluster(release, tmp_path, upgraded):
    hosts = Hosts(tmp_path, 2)
    for node in hosts.all:
        node.command = list(release.command)
    with running(hosts):
        hosts[upgraded].kill9()  # an orderly stop could lend its vote to the other node
        upgrade(hosts[upgraded])
        once_led(hosts.status)
        leader = hosts[1]
        leader.wait_ready(leader.submit(ENGINE, name="llm", model="org/old", shared=True, env=ENV))
        ports = [gateway_port(node) for node in hosts.all]
        key = leader.client().create_token("invoke")
        assert key["notes"] == []
        for port in ports:
            wait_for(lambda port=port: ask(port, key).status == 200)
        wait_for(lambda: row_of(leader, key).get("requests") == 2)

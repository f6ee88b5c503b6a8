"""A new key works at once at every gateway, and its owner's limits leave web apps alone."""

import time

import pytest

from tests.gateway.harness import request
from tests.integration.daemon import standing_still, wait_for
from tests.integration.local_cluster import Hosts
from tests.integration.team import ENGINE, ENV, ask, headers_of
from tests.integration.traffic import gateway_port


@pytest.fixture(scope="module")
def hosts(tmp_path_factory):
    hosts = Hosts(tmp_path_factory.mktemp("hosts"), 2)
    try:
        node = hosts.start()[1]
        model = node.submit(ENGINE, name="team", model="team", shared=True, env=ENV)
        app = node.submit(ENGINE, name="app", expose=True, env=ENV)
        node.wait_ready(model)
        node.wait_ready(app)
        yield hosts
    finally:
        hosts.end()


def test_a_key_works_at_every_gateway_as_soon_as_it_is_created(hosts):
    ports = [gateway_port(node) for node in hosts.all]
    confirmed = 0
    for node in hosts.all * 10:
        key = node.call("POST", "/v1/tokens", {"role": "invoke"})
        ports.reverse()
        if not key["notes"]:  # a machine that stalls gets a note
            assert [ask(port, key, "team").status for port in ports] == [200, 200]
            confirmed += 1
    assert confirmed > 10


def test_an_owners_limits_count_only_calls_of_models(hosts):
    node = hosts[1]
    port = gateway_port(node)
    assert node.cli("policy", "set", "--owner", "alice", "--rpm", "2", "--daily-budget", "5").returncode == 0
    key = node.client().create_token("invoke", user="alice")
    limited = node.client().create_token("invoke", user="alice", requests_per_minute=1)
    wait_for(lambda: request(port, "GET", "/v1/key", None, headers_of(limited)).status == 200)

    def use_app(key, size=0):
        return request(port, "POST", "/s/app/v1/chat/completions", {"pad": "x" * size}, headers_of(key)).status

    assert {use_app(key) for _ in range(72)} == {200}
    assert [ask(port, key, "team").status for _ in range(2)] == [200, 429]
    assert [use_app(key), use_app(key, size=2**21)] == [200, 200]
    assert [use_app(limited), use_app(limited)] == [200, 429]


@pytest.mark.full
@pytest.mark.parametrize("part", ["daemon", "worker"])
def test_a_gateway_that_stands_still_is_named_and_does_not_hold_up_a_key(hosts, part):
    port, _ = (gateway_port(node) for node in hosts.all)
    with standing_still({hosts[2].pid} if part == "daemon" else hosts[2].gateway_workers()):
        began = time.monotonic()
        key = hosts[1].client().create_token("invoke")
        assert time.monotonic() - began < 10
        assert ask(port, key, "team").status == 200
    assert hosts[2].name in key["notes"][0]

"""`gpulayer doctor` names the firewall rule that a host is missing."""

from __future__ import annotations

import json

import pytest

from tests.hosts.hosts import PEER_PORT


@pytest.fixture(scope="module")
def pair(make_cluster):
    return make_cluster(2).start()


def network_findings(node):
    done = node.cli("doctor", "--json", "--config", str(node.config_path))
    found = [each for each in json.loads(done.stdout)["findings"] if each["check"] == "network"]
    return done.returncode, [each["status"] for each in found], "".join(each["hint"] or "" for each in found)


def test_an_open_host_passes_every_test(pair):
    assert network_findings(pair[2]) == (0, ["ok", "ok", "ok"], "")


@pytest.mark.full
@pytest.mark.parametrize(
    ("rule", "statuses", "hint"),
    [
        (f"tcp dport {PEER_PORT} tcp flags syn drop", ["error", "ok", "ok"], f"TCP port {PEER_PORT}"),
        # Like a stateful firewall, this lets gossip through, because gossip answers this host's own packets.
        (f"udp dport {PEER_PORT} udp sport != {PEER_PORT} drop", ["ok", "error", "ok"], f"UDP port {PEER_PORT}"),
        (f"tcp dport != {PEER_PORT} tcp flags syn reject", ["ok", "ok", "error"], "TCP ports "),
    ],
    ids=["peer-tcp", "peer-udp", "service-ports"],
)
def test_a_closed_port_is_an_error_that_names_the_port(pair, rule, statuses, hint):
    pair[2].host.rule(f"incoming {rule.replace('tcp flags syn', 'tcp flags & (syn|ack) == syn')}")
    try:
        code, found, hints = network_findings(pair[2])
    finally:
        pair[2].host.heal()
    assert (code, found) == (1, statuses)
    assert hint in hints


@pytest.mark.full
def test_a_peer_that_does_not_respond_is_not_taken_for_a_closed_port(pair):
    with pair[1].stopped():
        (peer,) = pair[2].call("POST", "/v1/connectivity", {})["peers"]
    assert peer["error"]
    assert (peer["peer_tcp"], peer["peer_udp"], peer["service_ports"]) == (None, None, None)

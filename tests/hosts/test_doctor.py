"""`gpulayer doctor` names the firewall rule that a host is missing."""

import json

import pytest

from gpulayer.model.jobs.batch import MASTER_PORTS
from tests.hosts.hosts import PEER_PORT

pytestmark = pytest.mark.root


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


def gang_findings(node):
    report = json.loads(node.cli("doctor", "--gpus", "--all", "--json").stdout)
    return [each for each in report["findings"] if each["check"] == "network"]


@pytest.mark.full
def test_a_gang_reports_its_interface_and_reaches_the_other_ranks(pair):
    # It is listed after eth0, but NCCL prefers it by its name. It is no network card, so gpulayer overrides that.
    pair[2].host.add_address("10.78.0.1", device="ibridge")
    first, second, paths = gang_findings(pair[1])
    assert all("meet on eth0" in each["text"] and each["text"].endswith("NCCL uses eth0") for each in (first, second))
    assert (paths["status"], paths["text"]) == ("ok", "2 connections between 2 ranks worked")


@pytest.mark.full
@pytest.mark.parametrize(
    ("rule", "hint"),
    [
        ("tcp dport 32768-65535 tcp flags & (syn|ack) == syn drop", "allow all TCP"),
        ("tcp dport 32768-65535 tcp sport 32768-65535 meta length > 1000 drop", "MTU"),
        (f"tcp dport {MASTER_PORTS[0]}-{MASTER_PORTS[-1]} drop", f"TCP ports {MASTER_PORTS[0]}"),
    ],
    ids=["ephemeral-ports", "mtu", "master-port"],
)
def test_a_path_that_a_gang_cannot_use_is_an_error(pair, rule, hint):
    for node in (pair[1], pair[2]):
        node.host.rule(f"incoming {rule}")
    try:
        errors = [each["hint"] for each in gang_findings(pair[1]) if each["status"] == "error"]
    finally:
        pair.mend()
    assert errors
    assert all(hint in each for each in errors)

"""A host's address changes under a running daemon, as when DHCP gives it a new lease."""

import json
from contextlib import nullcontext

import pytest

from tests.hosts.hosts import stays_so
from tests.integration.daemon import wait_for

pytestmark = pytest.mark.root

NEW_ADDRESS = "10.77.9.10"


def change_address(node, address):
    # A probe in the moment without any address would cause a warning of its own, which lasts for minutes.
    with node.stopped() if node.is_running else nullcontext():
        node.host.run("ip", "address", "flush", "dev", "eth0")
        node.host.add_address(address)


def reason_code(node, job):
    return (node.replica(job)["reason"] or {}).get("code")


@pytest.mark.full
@pytest.mark.production_timing
def test_services_are_unlisted_and_every_node_gives_the_true_cause(make_cluster):
    cluster = make_cluster(3).start(2)
    first, _, moved = cluster.nodes
    # Without --advertise, the daemon would follow its host to the new address.
    moved.up(*moved.join_words(first.address, first.new_token()), "--bind", "0.0.0.0", "--advertise", moved.address)
    moved.wait_until_ready()
    cluster.wait_for_one_view()
    plain, checked = cluster.serve_on(moved), cluster.serve_on(moved, check={"path": "/"})
    portless = first.submit(["sleep", "600"], port=False, labels={"host": moved.name})
    cluster.wait_for(lambda: first.job(portless)["ready"] == 1)
    pid, cause = first.replica(plain)["pid"], f"no longer has its advertised address {moved.address}"

    change_address(moved, NEW_ADDRESS)
    cluster.wait_for(lambda: reason_code(first, plain) == reason_code(first, checked) == "address_lost")
    assert [first.job(each)["ready"] for each in (plain, checked, portless)] == [0, 0, 1]
    for node in cluster.nodes:
        cluster.wait_for(lambda node=node: any(cause in text for text in node.warnings()))
        assert node.endpoints(plain) == []
        assert "address_lost" in node.cli("node", "list").stdout
    for node in (first, moved):
        report = json.loads(node.cli("doctor", "--json").stdout)  # it exits with 1 for an error
        findings = [each for each in report["findings"] if each["check"] == "network"]
        assert (cause in str(findings), "firewall" in str(findings), "open on" in str(findings)) == (True, False, False)
    # The warnings about connections take up to half a minute to appear.
    assert stays_so(lambda: not any("firewall" in str(node.warnings()) for node in cluster.nodes), 40)

    change_address(moved, moved.address)
    cluster.wait_for(lambda: first.job(plain)["ready"] == 1 and first.endpoints(plain))
    assert first.replica(plain)["pid"] == pid
    for node in cluster.nodes:
        wait_for(lambda node=node: not node.warnings(), what=node.warnings)


def test_a_service_is_not_ready_at_an_address_that_its_host_has_lost(make_cluster):
    cluster = make_cluster(1).start()
    job = cluster.serve_on(cluster[1])
    change_address(cluster[1], NEW_ADDRESS)
    cluster.wait_for(lambda: reason_code(cluster[1], job) == "address_lost")
    assert (cluster[1].job(job)["ready"], cluster[1].endpoints(job)) == (0, [])

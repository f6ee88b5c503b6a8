"""Joining and leaving a cluster: advertised addresses, tokens, clones and rejections."""

import json
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from gpulayer.core.membership.removal import LEAVE_GRACE_SECONDS
from gpulayer.model.locations import API_PORT
from gpulayer.runtime import timing
from tests.hosts.conftest import ClusterMaker
from tests.hosts.hosts import PEER_PORT, Cluster, Node, Watched, stays_so
from tests.integration.daemon import GPULAYER, wait_for

pytestmark = pytest.mark.root

BRIDGE_ADDRESS = "172.30.0.1"
# For a test's second extra node. Otherwise both would become voters after two seconds, and stopping them would cost n1
# its quorum.
NO_VOTE = ("--voter", "no")


@pytest.fixture(scope="module")
def clusters_by_timing() -> dict[str, Cluster]:
    return {}


@pytest.fixture
def cluster(make_cluster: ClusterMaker, clusters_by_timing: dict[str, Cluster]) -> Cluster:
    """Provide a cluster in which only n1 runs, with spare hosts that can join. Tests with one timing share it."""
    name = os.environ[timing.VARIABLE]
    if name not in clusters_by_timing:
        clusters_by_timing[name] = make_cluster(40).start(1)
    return clusters_by_timing[name]


@pytest.fixture
def first(cluster: Cluster) -> Node:
    return cluster[1]


@pytest.fixture
def host(cluster: Cluster) -> Node:
    """Provide a host that has never run a daemon."""
    return next(node for node in cluster.nodes if node.process is None)


@pytest.fixture(autouse=True)
def no_more_than_before(cluster: Cluster) -> Iterator[None]:
    """Stop the daemons that a test added, so that no test waits for another test's nodes."""
    before = cluster.running()
    yield
    for node in cluster.running():
        if node not in before:
            node.kill9()


def joins(node: Node, first: Node, *more: str, token: str | None = None) -> Node:
    node.up(*more, *node.join_words(first.address, token or first.new_token()))
    return node.wait_until_ready()


def refused(node: Node, first: Node, *more: str, token: str) -> str:
    """Return the output of a daemon whose join is rejected."""
    node.up(*more, *node.join_words(first.address, token))
    assert node.wait_until_ended() != 0
    return node.log_tail()


def two_see_each_other(one: Node, other: Node) -> None:
    for here, there in ((one, other), (other, one)):
        wait_for(lambda: here.states().get(there.name) == "alive", what=lambda: f"{here.nodes()}")  # noqa: B023


def stays_there(node: Node, *, by: Node) -> bool:
    """Return whether the node stays a member. On a busy machine it may be suspected briefly."""
    return stays_so(lambda: by.states()[node.name] in ("alive", "suspect"), 3.0)


# Admission


@pytest.mark.full
@pytest.mark.production_timing
def test_a_host_that_was_removed_while_it_was_cut_off_ends_what_it_runs_and_joins_again(
    cluster: Cluster, first: Node, host: Node
) -> None:
    """This test must run first: later, most nodes are down, and the failover brake keeps any from being declared
    lost."""
    joins(host, first)
    two_see_each_other(first, host)
    job = cluster.serve_on(host, by=first)
    (pid,) = [run["pid"] for run in host.runs_of(job)]
    cluster.lan.cut([host.host], [node.host for node in cluster.nodes if node is not host])
    wait_for(lambda: "lost" in first.nodes()[host.name]["marks"], what=lambda: f"{first.nodes()}")
    removed = first.cli("node", "remove", host.name)
    assert removed.returncode == 0, removed.stderr
    host.kill9()
    time.sleep(LEAVE_GRACE_SECONDS + 2)  # during the grace period it would still receive its (empty) assignments
    cluster.lan.heal()
    host.up()
    host.wait_until_ready()
    wait_for(lambda: any("no longer a member" in text for text in host.warnings()))
    told = host.cli("job", "cancel", job)
    assert (told.returncode, "gpulayer leave --stop-all" in told.stderr) == (3, True)
    refused = host.cli("leave")
    assert (refused.returncode, "1 replica " in refused.stderr) == (5, True), refused.stderr
    assert pid in host.runs_on_host()
    left = host.cli("leave", "--stop-all")
    assert left.returncode == 0, left.stderr
    host.wait_nothing_left()
    assert host.wait_until_ended() == 0

    joins(host, first)
    two_see_each_other(first, host)
    first.cancel(job)
    first.wait_ended(job)


def test_the_command_that_is_printed_on_a_node_makes_the_next_host_one(first: Node, host: Node) -> None:
    printed = first.cli("token", "create", "--join")
    assert printed.returncode == 0, printed.stderr
    # The environment sets only the data directory, the name and the path to gpulayer.
    host.process = subprocess.Popen(
        host.host.inside("/bin/sh", "-c", f"exec env {printed.stdout.strip()}"),
        env=os.environ
        | {
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            "GPULAYER_DATA_DIR": str(host.data_dir),
            "GPULAYER_NAME": host.name,
        },
        stdin=subprocess.DEVNULL,
        stdout=host.log_path.open("ab"),
        stderr=subprocess.STDOUT,
    )
    host.wait_until_ready()
    two_see_each_other(first, host)
    seen = first.nodes()[host.name]
    assert seen["address"] == host.address, "the route to the seed decides, despite the wildcard bind"
    assert seen["peer_address"] == f"{host.address}:{PEER_PORT}"


def test_a_second_node_on_a_host_that_others_reach_is_not_sent_to_loopback(first: Node) -> None:
    """The printed join command must work on the host that runs it."""
    printed = first.cli("token", "create", "--join", "--advertise", "127.0.0.1")
    assert printed.returncode == 5
    assert printed.stdout == ""
    assert "--data-dir" in printed.stderr


@pytest.mark.full
def test_who_comes_is_logged_by_name(first: Node, host: Node) -> None:
    joins(host, first)
    for here, there in ((first, host), (host, first)):
        seen = wait_for(
            lambda: [each for each in here.log_events("member.alive") if each["id"] == there.id],  # noqa: B023
            what=here.log_tail,
        )
        assert {each["member"] for each in seen} == {there.name}
    host.stop()
    kept = json.loads((host.data_dir / "peers.json").read_text())["peers"]
    assert [each["name"] for each in kept if each["id"] == first.id] == [first.name], "the name must survive an outage"


@pytest.mark.full
def test_of_two_addresses_that_on_the_way_to_the_seed_is_advertised(first: Node, host: Node) -> None:
    """As on a host with containers, where the default route uses another interface."""
    host.host.add_address(BRIDGE_ADDRESS, device="containers")
    host.host.run("ip", "route", "replace", "default", "dev", "containers", "src", BRIDGE_ADDRESS)
    joins(host, first, "--bind", "0.0.0.0")
    two_see_each_other(first, host)
    assert first.nodes()[host.name]["address"] == host.address
    host.stop()
    host.up("--bind", "0.0.0.0")
    host.wait_until_ready()
    two_see_each_other(first, host)
    assert first.nodes()[host.name]["address"] == host.address, "the address must not follow the default route"


@pytest.mark.full
def test_a_node_on_a_network_without_a_way_out_starts_again(first: Node, host: Node) -> None:
    """A node that has joined must restart without --advertise."""
    host.host.run("ip", "route", "delete", "default")
    joins(host, first, "--bind", "0.0.0.0")
    host.stop()
    host.up("--bind", "0.0.0.0")
    host.wait_until_ready()
    two_see_each_other(first, host)


@pytest.mark.full
def test_a_node_that_was_told_its_address_once_keeps_it(first: Node, host: Node) -> None:
    """A restart must not switch to the address of the route to the peers, which they do not know."""
    host.host.add_address("10.77.9.9")
    joins(host, first, "--bind", "0.0.0.0", "--advertise", "10.77.9.9")
    host.stop()
    host.up("--bind", "0.0.0.0")
    host.wait_until_ready()
    two_see_each_other(first, host)
    assert first.nodes()[host.name]["address"] == "10.77.9.9"


@pytest.mark.full
@pytest.mark.production_timing
def test_a_host_that_loses_its_address_says_so_and_is_found_at_the_new_one_after_a_restart(
    first: Node, host: Node
) -> None:
    """Established links can hide the change, so that the node looks alive while its services are unreachable."""
    joins(host, first, "--bind", "0.0.0.0")
    two_see_each_other(first, host)
    host.host.run("ip", "address", "add", "10.77.9.10/16", "dev", "eth0")
    host.host.run("ip", "address", "delete", f"{host.address}/16", "dev", "eth0")
    host.host.run("ip", "address", "replace", "10.77.9.10/16", "dev", "eth0")  # it was removed with the first address
    wait_for(lambda: any(host.address in text for text in host.warnings()))
    wait_for(lambda: "impaired" in first.nodes()[host.name]["conditions"])
    host.stop()
    host.up("--bind", "0.0.0.0")
    host.wait_until_ready()
    wait_for(lambda: first.nodes()[host.name]["address"] == "10.77.9.10")
    wait_for(lambda: not first.nodes()[host.name]["conditions"])
    assert not host.warnings()


@pytest.mark.full
def test_a_host_that_has_no_network_looks_after_what_it_runs(host: Node) -> None:
    """The daemon must restart even though it cannot determine an address to advertise."""
    host.up("--bind", "0.0.0.0")
    host.wait_until_ready()
    host.stop()
    host.host.run("ip", "address", "flush", "dev", "eth0")
    host.up("--bind", "0.0.0.0")
    host.wait_until_ready()
    wait_for(lambda: any(host.address in text for text in host.warnings()))


@pytest.mark.full
def test_what_advertise_says_wins(first: Node, host: Node) -> None:
    other = host.address.replace("10.77.0.", "10.77.1.")
    host.host.add_address(other)
    joins(host, first, "--bind", "0.0.0.0", "--advertise", other)
    two_see_each_other(first, host)
    assert first.nodes()[host.name]["peer_address"] == f"{other}:{PEER_PORT}"
    job = first.submit(["/bin/sh", "-c", "exec sleep 60"], labels={"host": host.name}, port=False)
    first.wait_ready(job)
    first.cancel(job)
    first.wait_ended(job)


def test_a_host_that_advertises_what_nobody_else_reaches_is_refused(first: Node, host: Node) -> None:
    said = refused(host, first, "--bind", "127.0.0.1", token=first.new_token())
    assert "127.0.0.1" in said
    assert "--advertise" in said
    assert host.name not in first.nodes()


@pytest.mark.full
def test_a_host_behind_a_firewall_joins_and_is_warned_of_it(cluster: Cluster, first: Node, host: Node) -> None:
    host.host.rule(f"incoming ip saddr {first.address} tcp dport {PEER_PORT} drop")
    joins(host, first)
    warnings = host.log_events("join.warned")
    assert any(f"{host.address}:{PEER_PORT}" in each["text"] and "firewall" in each["text"] for each in warnings)
    two_see_each_other(first, host)


def test_who_joins_at_the_port_of_the_api_is_told_the_right_one(first: Node, host: Node) -> None:
    """The error must not report a frame of 1213486160 bytes, which is "HTTP" read as a length."""
    host.up(*host.join_words(f"{first.address}:{API_PORT}", first.new_token()))
    (said,) = wait_for(lambda: host.log_events("join.no_answer"), what=host.log_tail)
    assert str(PEER_PORT) in str(said["tried"])


@pytest.mark.skipif(not Path("/proc/net/if_inet6").exists(), reason="this kernel has no IPv6")
@pytest.mark.full
def test_hosts_that_have_only_ipv6_are_a_cluster_as_any_other(cluster: Cluster) -> None:
    one, other, *_ = (node for node in cluster.nodes if node.process is None)
    for number, node in enumerate((one, other), 1):
        node.host.run("ip", "-4", "address", "flush", "dev", "eth0")
        node.host.run("ip", "address", "add", f"fd77::{number}/64", "dev", "eth0", "nodad")
    one.up("--bind", "fd77::1")
    one.wait_until_ready()
    other.up("--bind", "::", *other.join_words(f"[fd77::1]:{PEER_PORT}", one.new_token()))
    other.wait_until_ready()
    (endpoint,) = other.wait_ready(cluster.serve_on(other, by=one))
    assert endpoint.startswith("[fd77::2]:")
    assert one.fetch(endpoint) == "hello"
    other.kill9()
    wait_for(lambda: one.states()[other.name] == "unsupervised")


# Tokens


def test_a_token_that_is_used_up_lets_nobody_else_in(cluster: Cluster, first: Node, host: Node) -> None:
    token = first.new_token(uses=1)
    joins(host, first, token=token)
    late = next(node for node in cluster.nodes if node.process is None)
    said = refused(late, first, token=token)
    assert "has no uses left" in said
    assert "gpulayer token create --join" in said
    assert late.name not in first.nodes()
    joins(late, first, *NO_VOTE)
    assert late.name in first.nodes(), "a new token must admit the same data directory"


def test_a_token_that_has_expired_lets_nobody_in(first: Node, host: Node) -> None:
    token = first.new_token(seconds=1)
    time.sleep(1.2)
    said = refused(host, first, token=token)
    assert "expired" in said
    assert host.name not in first.nodes()


def test_a_token_that_nobody_gave_lets_nobody_in_and_is_not_shown(first: Node, host: Node) -> None:
    token = first.new_token()
    # gpj_SECRET.PIN with a wrong secret and the right cluster.
    forged = token[:10] + token[10:20].swapcase() + token[20:]
    said = refused(host, first, token=forged)
    assert "token" in said
    assert forged[-20:] not in said
    assert host.name not in first.nodes()


def test_a_foreign_cluster_s_address_is_not_shown_the_token(cluster: Cluster, first: Node, host: Node) -> None:
    """As when an address is reassigned to another cluster. Neither cluster accepts anything from the other."""
    foreign = next(node for node in cluster.nodes if node.process is None and node is not host)
    foreign.up()
    foreign.wait_until_ready()
    said = refused(host, foreign, token=first.new_token())
    assert f"{foreign.address}:{PEER_PORT} " in said
    assert "not sent" in said
    assert foreign.log_events("join.rejected", "join.accepted") == []
    assert list(foreign.states()) == [foreign.name]


@pytest.mark.full
def test_a_member_does_not_join_another_cluster(cluster: Cluster, first: Node, host: Node) -> None:
    joins(host, first)
    foreign = next(node for node in cluster.nodes if node.process is None)
    foreign.up()
    foreign.wait_until_ready()
    host.stop()
    said = refused(host, foreign, token=foreign.new_token())
    assert "belongs to cluster" in said
    assert "--abandon-state" in said
    host.up()
    host.wait_until_ready()
    two_see_each_other(first, host)


# Clones


@pytest.mark.full
def test_a_copied_data_directory_is_refused(cluster: Cluster, first: Node, host: Node) -> None:
    joins(host, first)
    copy = next(node for node in cluster.nodes if node.process is None)
    host.copy_data_dir(copy.data_dir)
    copy.up()
    assert copy.wait_until_ended() == 5
    assert "is a copy" in copy.log_tail()
    assert host.id in copy.log_tail()
    assert "--abandon-state" in copy.log_tail()


@pytest.mark.full
def test_a_cloned_host_is_told_apart_and_the_original_is_not_harmed(cluster: Cluster, first: Node, host: Node) -> None:
    joins(host, first)
    copy = next(node for node in cluster.nodes if node.process is None)
    host.clone_data_dir(copy.data_dir)
    watched = Watched(cluster)
    job = cluster.serve_on(host)
    pid = host.runs_of(job)[0]["pid"]

    copy.up()
    assert copy.wait_until_ended() == 5
    said = copy.log_tail()
    assert "is a clone" in said
    assert "--abandon-state" in said

    assert any(f"two daemons claim to be node {host.name}" in each for each in first.warnings())
    assert stays_there(host, by=first)
    assert host.runs_of(job)[0]["pid"] == pid
    assert watched.deaths(of=host) == []
    assert host.is_running
    first.cancel(job)
    first.wait_ended(job)

    joins(copy, first, "--abandon-state", *NO_VOTE)
    two_see_each_other(first, copy)
    assert copy.id != host.id


@pytest.mark.full
def test_a_clone_is_refused_also_where_it_advertises_the_address_of_the_original(
    cluster: Cluster, first: Node, host: Node
) -> None:
    """An image's configuration includes the address. The clone must not pass for a restart and rerun the batch jobs."""
    words = ("--bind", "0.0.0.0", "--advertise", host.address)
    joins(host, first, *words)
    two_see_each_other(first, host)
    copy = next(node for node in cluster.nodes if node.process is None)
    host.clone_data_dir(copy.data_dir)
    copy.up(*words)
    assert copy.wait_until_ended() == 5
    assert "is a clone" in copy.log_tail()
    assert stays_there(host, by=first)


@pytest.mark.full
@pytest.mark.production_timing
def test_a_clone_that_starts_cut_off_ends_when_it_meets_a_member_and_the_original_stays(
    cluster: Cluster, first: Node, host: Node
) -> None:
    """The clone has the higher epoch. While it is partitioned, it must start nothing and contact no peer."""
    joins(host, first)
    copy = next(node for node in cluster.nodes if node.process is None)
    host.clone_data_dir(copy.data_dir)
    job = cluster.serve_on(host)
    pid, epoch = host.runs_of(job)[0]["pid"], first.nodes()[host.name]["epoch"]
    watched = Watched(cluster)
    cluster.lan.cut([copy.host], [node.host for node in cluster.nodes if node is not copy])
    copy.up()
    copy.wait_until_ready()
    assert any("isolated" in each["conditions"] for each in copy.nodes().values() if each["is_self"])
    assert copy.runs_on_host() == set()

    cluster.lan.heal()
    assert copy.wait_until_ended() == 5
    assert "--abandon-state" in copy.log_tail()

    assert stays_there(host, by=first)
    assert first.nodes()[host.name]["epoch"] == epoch
    assert host.is_running
    assert host.runs_of(job)[0]["pid"] == pid
    assert watched.deaths(of=host) == []
    first.cancel(job)
    first.wait_ended(job)


@pytest.mark.full
@pytest.mark.production_timing
def test_a_clone_of_the_node_with_the_log_that_starts_cut_off_ends_when_it_meets_a_member(
    cluster: Cluster, first: Node, host: Node
) -> None:
    joins(host, first)
    copy = next(node for node in cluster.nodes if node.process is None)
    two_see_each_other(first, host)
    peers = first.data_dir / "peers.json"
    wait_for(lambda: host.id in peers.read_text(), what=peers.read_text)
    first.clone_data_dir(copy.data_dir)
    epoch = host.nodes()[first.name]["epoch"]
    cluster.lan.cut([copy.host], [node.host for node in cluster.nodes if node is not copy])
    copy.up()
    copy.wait_until_ready()
    cluster.lan.heal()
    assert copy.wait_until_ended() == 5
    assert "--abandon-state" in copy.log_tail()
    assert stays_there(first, by=host)
    assert host.nodes()[first.name]["epoch"] == epoch
    job = cluster.serve_on(host)
    first.cancel(job)
    first.wait_ended(job)


# Host names


@pytest.mark.full
def test_a_seed_whose_name_is_not_known_yet_is_joined_soon_after_it_is(first: Node, host: Node) -> None:
    hosts, resolver = host.home / "hosts", host.home / "resolv.conf"
    hosts.write_text("127.0.0.1 localhost\n")
    resolver.write_text("")
    named = Node(
        host.host,
        host.home,
        command=host.host.inside_with({"/etc/hosts": hosts, "/etc/resolv.conf": resolver}, *GPULAYER),
    )
    host.process = named.up(*named.join_words("first.cluster.test", first.new_token()))
    wait_for(lambda: named.log_events("join.no_answer"), what=named.log_tail)
    time.sleep(5)  # let several lookups fail
    assert named.is_running
    hosts.write_text(f"127.0.0.1 localhost\n{first.address} first.cluster.test\n")
    wait_for(lambda: named.log_events("join.joined"), what=named.log_tail)
    named.wait_until_ready()
    two_see_each_other(first, named)


# Leaving


@pytest.mark.full
@pytest.mark.production_timing
def test_a_node_that_leaves_is_not_taken_for_dead_and_joins_again_with_a_new_token(
    cluster: Cluster, first: Node, host: Node
) -> None:
    joins(host, first)
    third = next(node for node in cluster.nodes if node.process is None)
    joins(third, first, *NO_VOTE)
    two_see_each_other(third, host)
    watched = Watched(cluster)
    job = cluster.serve_on(host)

    refused_ = host.cli("leave")
    assert refused_.returncode == 5, refused_.stderr
    assert host.is_running

    done = host.cli("leave", "--stop-all")
    assert done.returncode == 0, done.stderr
    assert host.wait_until_ended() == 0
    assert host.all_on_host() == set()
    assert not (host.data_dir / "peers.json").exists()
    assert first.job(job)["state"] == "cancelled"
    wait_for(lambda: first.states().get(host.name) in (None, "left"))
    wait_for(lambda: third.states().get(host.name) in (None, "left"), what=lambda: third.states())
    assert stays_so(lambda: not watched.deaths(of=host), 5.0), watched.deaths(of=host)

    joins(host, first)
    two_see_each_other(first, host)
    two_see_each_other(third, host)
    assert cluster.serve_on(host)


@pytest.mark.parametrize("voter", ["goes on", "restarts"])
@pytest.mark.full
@pytest.mark.production_timing
def test_a_node_that_was_removed_while_it_was_away_does_not_come_back_by_itself(
    cluster: Cluster, first: Node, host: Node, voter: str
) -> None:
    """Its certificate is still valid, but the cluster's registry decides membership."""
    joins(host, first)
    two_see_each_other(first, host)
    backup = host.copy_data_dir(host.home / "backup")
    assert host.cli("leave").returncode == 0
    assert host.wait_until_ended() == 0
    for name in ("cluster.json", "trust", "peers.json"):
        there = backup / name
        if there.is_dir():
            shutil.copytree(there, host.data_dir / name, dirs_exist_ok=True)
        else:
            shutil.copy(there, host.data_dir / name)
    time.sleep(LEAVE_GRACE_SECONDS)  # a removed node's messages are accepted during the grace period
    if voter == "restarts":
        first.kill9()
        first.up()
        first.wait_until_ready()
    host.up()
    assert stays_so(lambda: first.states().get(host.name) in (None, "left"), 4.0), first.nodes()
    cluster.wait_for(
        lambda: any("not in the registry" in each["reason"] for each in host.log_events("peer.refused")), what="refused"
    )
    host.kill9()

"""A node catches up with the changes that the cluster made while it was down."""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from gpulayer.runtime.pki import x509
from tests.integration.daemon import SECONDS_MAX, Daemon, UnixConnection, standing_still, wait_for
from tests.integration.local_cluster import (
    SLEEP,
    Hosts,
    add,
    once_led,
    stale_jobs_of,
    wait_for_copy,
    wait_until_caught_up,
)
from tests.integration.programs import sh

pytestmark = pytest.mark.production_timing


@pytest.mark.full
def test_a_standby_takes_the_log_from_a_leader_that_joined_while_it_was_away(cluster: Callable[[int], Hosts]) -> None:
    """The leader is not a member according to the standby's log, which must still accept the entry that admits it."""
    hosts = cluster(2)
    first, away = hosts.all
    away.stop()
    new = hosts.join(first)
    wait_for(lambda: first.cli("leave").returncode == 0, what=first.log_tail)
    away.start("--join", f"127.0.0.1:{new.peer_port}")
    wait_until_caught_up(away)


@pytest.mark.full
def test_a_node_with_a_new_address_gets_its_certificate_when_somebody_leads_again(
    cluster: Callable[[int], Hosts],
) -> None:
    """A request that fails at startup must be retried well before the next regular one, six hours later."""
    leader, moved = cluster(2).all
    moved.stop()
    leader.stop()
    moved.start("--bind", "127.0.0.2")
    leader.start()
    certificate = moved.data_dir / "trust" / "node.pem"
    wait_for(lambda: "127.0.0.2" in x509.names_of(certificate.read_text()), what=moved.log_tail)


@pytest.mark.full
def test_who_follows_the_events_goes_on_with_those_of_the_next_leader(cluster: Callable[[int], Hosts]) -> None:
    """The stream must not stay with the former leader, which receives no more events."""
    hosts = cluster(3)
    led = hosts.leader()
    other = next(each for each in hosts.all if each is not led)
    wait_for(lambda: led.cli("node", "cordon", led.name).returncode == 0)
    events = led.client().events(follow=True)
    next(events)
    with standing_still({led.pid}):
        add(other, "meanwhile")
    job = other.submit(SLEEP, port=False)
    pool = ThreadPoolExecutor(1)
    told = pool.submit(any, ((event["job"], event["kind"]) == (job, "replica.ready") for event in events))
    pool.shutdown(wait=False)
    assert told.result(SECONDS_MAX)
    events.close()


@pytest.mark.full
def test_a_voter_that_returns_makes_a_majority_with_one_that_joined_meanwhile(cluster: Callable[[int], Hosts]) -> None:
    """The voter must accept a peer that its log does not know, since there is no leader to introduce it."""
    hosts = cluster(3)
    dies, away, leaves = hosts.all
    away.stop()
    new = hosts.join(dies)
    wait_for(lambda: not leaves.is_running or leaves.cli("leave").returncode == 0, what=leaves.log_tail)
    wait_for_copy(new, {add(dies, "before")})
    assert new.by_leader()["voters"] == ["n1", "n2", "n4"]
    dies.kill9()
    away.start()
    add(new, "after")


@pytest.mark.full
def test_who_led_last_does_not_disown_a_node_that_joined_after_its_end(cluster: Callable[[int], Hosts]) -> None:
    """The new node would otherwise recommend `leave`, which deletes the newest log."""
    hosts = cluster(3)
    led = hosts.leader()
    others = [each for each in hosts.all if each is not led]
    led.kill9()
    new = hosts.join(others[0])
    for each in others:
        each.kill9()
    led.start("--join", f"127.0.0.1:{new.peer_port}")
    wait_for(lambda: new.name in [each["name"] for each in led.call("GET", "/v1/nodes")], what=led.log_tail)
    assert "no longer a member" not in str(new.call("GET", "/v1/status")["warnings"])


def remove(node: Daemon, *, by: Daemon) -> None:
    node.kill9()
    wait_for(lambda: by.request("POST", f"/v1/nodes/{node.name}/remove", {})[0] in (200, 404))
    wait_for(lambda: node.name not in [each["name"] for each in by.call("GET", "/v1/nodes")])


@pytest.mark.full
def test_a_removed_node_is_refused_also_by_one_that_was_restarted_since_and_can_leave(
    cluster: Callable[[int], Hosts],
) -> None:
    """Every member must reject a removed node. A valid certificate is not enough to be a member or to distribute
    keys."""
    hosts = cluster(3)
    *others, removed = hosts.all
    remove(removed, by=others[0])
    hosts.wait_for_members(voters=1, standbys=1)
    leader = hosts.leader()
    restarted = next(each for each in others if each is not leader)
    once_led(lambda: leader.call("POST", f"/v1/nodes/{leader.name}/cordon"))
    leader.wait_ended(add(leader, "there"))  # the other node now has assignments from after the removal on disk
    restarted.kill9()
    leader.kill9()
    restarted.start()
    removed.start()
    wait_for(lambda: "no longer a member" in str(removed.call("GET", "/v1/status")["warnings"]), what=removed.log_tail)
    assert removed.request("GET", "/readyz")[0] == 503
    assert removed.name not in [each["name"] for each in restarted.call("GET", "/v1/nodes")]
    done = removed.cli("leave", "--stop-all")
    assert done.returncode == 0, done.stderr


@pytest.mark.full
def test_the_last_node_does_not_miss_one_that_was_removed(cluster: Callable[[int], Hosts]) -> None:
    last, removed = cluster(2).all
    remove(removed, by=last)
    last.stop()
    assert last.start().call("GET", "/v1/nodes/n1")["conditions"] == []


@pytest.mark.full
def test_who_follows_a_job_gets_its_last_lines_from_a_daemon_that_is_just_back(cluster: Callable[[int], Hosts]) -> None:
    """While the node is in reconnect backoff, the stream must not end as if it were complete."""
    asked, runs = cluster(2).all
    asked.call("POST", "/v1/nodes/n1/cordon")
    go = runs.home / "go"
    job = asked.batch(sh(f"echo begun; while [ ! -e {go} ]; do sleep 0.2; done; echo result"))
    lines = asked.client().job(job).logs(follow=True)
    assert any(line.text == "begun" for line in lines)
    runs.kill9()
    assert any(line.kind == "gap" for line in lines)
    runs.start()
    wait_for(lambda: asked.call("GET", "/v1/nodes/n2")["state"] == "alive")
    go.touch()
    assert "result" in [line.text for line in lines]


@pytest.mark.full
def test_the_first_that_is_back_after_all_were_down_tells_what_it_knows(cluster: Callable[[int], Hosts]) -> None:
    """Until there is a leader, the node must not report "no job" as if all jobs were lost."""
    hosts = cluster(3)
    first = hosts[1]
    job = first.submit(sh("echo begun; sleep 300"), port=False, replicas=3)
    first.wait_ready(job)
    wait_for(lambda: first.output(job) == ["begun"] * 3)
    wait_until_caught_up(first)
    for each in hosts.all:
        each.kill9()
    first.start()
    assert job in stale_jobs_of(first)
    assert first.output(job) == ["begun"]
    assert first.call("GET", "/v1/cluster")["voters"] == ["n1", "n2", "n3"]


@pytest.mark.full
def test_a_daemon_that_stops_while_it_waits_for_the_leader_says_so(cluster: Callable[[int], Hosts]) -> None:
    """A bare 500 would end a command that could have waited for the daemon."""
    leader, asked = cluster(2).all
    with standing_still({leader.pid}), closing(UnixConnection(asked.socket, SECONDS_MAX)) as connection:
        connection.request("GET", "/v1/events?follow=1")
        assert all(asked.is_ready() for _ in range(3))  # and has read the earlier request
        asked.stop()
        assert connection.getresponse().status == 503

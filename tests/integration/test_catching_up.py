"""A node that was away while the cluster went on."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from gpulayer.runtime import trust
from tests.integration.daemon import SECONDS_MAX, Daemon, standing_still, wait_for
from tests.integration.several import SLEEP, Hosts, add
from tests.own_ports import free_port


def test_a_standby_takes_the_log_from_a_leader_that_joined_while_it_was_away(
    cluster: Callable[[int], Hosts], tmp_path: Path
) -> None:
    """By its own log that one was no member, and so it never got the entry that says otherwise."""
    hosts = cluster(2)
    first, away = hosts.all
    away.stop()
    new = Daemon(tmp_path / "n3", name="n3", peer_port=free_port())
    hosts.all.append(new)
    token = first.call("POST", "/v1/join-tokens", {"advertise": "127.0.0.1"})["token"]
    new.start("--join", f"127.0.0.1:{first.peer_port}", env={"GPULAYER_JOIN_TOKEN": token})

    def has_caught_up(node: Daemon) -> bool:
        return (node.name, 0) in {(each["name"], each["lag"]) for each in new.by_leader()["members"]}

    wait_for(lambda: has_caught_up(new))
    wait_for(lambda: first.cli("leave").returncode == 0, what=first.log_tail)
    away.start("--join", f"127.0.0.1:{new.peer_port}")
    wait_for(lambda: has_caught_up(away), what=away.log_tail)


def test_a_node_with_a_new_address_gets_its_certificate_when_somebody_leads_again(
    cluster: Callable[[int], Hosts],
) -> None:
    """It asked once, at its start, and then after six hours."""
    leader, moved = cluster(2).all
    moved.stop()
    leader.stop()
    moved.start("--bind", "127.0.0.2")
    leader.start()
    certificate = moved.data_dir / "trust" / "node.pem"
    wait_for(lambda: "127.0.0.2" in trust.names_of(certificate.read_text()), what=moved.log_tail)


def test_who_follows_the_events_goes_on_with_those_of_the_next_leader(cluster: Callable[[int], Hosts]) -> None:
    """The stream stayed with the one before, to which nobody tells anything any more."""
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

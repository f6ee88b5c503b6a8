"""Raft with several daemons on one host: the next command works whichever daemon dies."""

import json
import os
import signal
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from tests.integration.daemon import SECONDS_MAX, Answered, UnixConnection, is_alive, wait_for
from tests.integration.local_cluster import SLEEP, Hosts, add, jobs_of, wait_for_copy


@pytest.mark.production_timing
def test_when_the_leader_is_killed_the_next_command_works_and_nothing_is_lost(
    cluster: Callable[[int], Hosts],
) -> None:
    hosts = cluster(3)
    led = hosts.leader()
    service = led.submit(SLEEP, name="stays")
    pid = led.wait_replica(service, lambda replica: replica["pid"] is not None)["pid"]
    done = {add(led, f"before-{number}") for number in range(5)}
    other = next(each for each in hosts.all if each is not led)
    led.kill9()
    # A request with an idempotency key is forwarded again until a leader responds.
    done.add(add(other, "after"))
    assert add(other, "after") in done
    assert hosts.leader(other_than=led) is not led
    assert done | {service} <= jobs_of(other)
    assert is_alive(pid)
    wait_for(lambda: f"node {hosts.leader().name} is the leader" in other.cli("events").stdout)
    led.start()
    wait_for(lambda: hosts.wait_for_members(voters=3)["leader"])
    wait_for_copy(led, done | {service})
    other.cancel(service)
    wait_for(lambda: not is_alive(pid))


@pytest.mark.full
@pytest.mark.production_timing
def test_all_killed_at_once_have_everything_that_was_acknowledged(cluster: Callable[[int], Hosts]) -> None:
    hosts = cluster(3)
    done: set[str] = set()
    for turn in range(int(os.environ.get("GPULAYER_TEST_TURNS", "3"))):
        done |= {add(hosts.all[number % 3], f"j{turn}-{number}") for number in range(6)}
        for each in hosts.all:
            each.process.kill()  # type: ignore[union-attr]
        for each in hosts.all:
            each.process.wait(60)  # type: ignore[union-attr]
        for each in hosts.all:
            each.spawn()
        for each in hosts.all:
            wait_for(each.is_ready, what=each.log_tail)
        for each in hosts.all:
            missing = done - jobs_of(each)
            assert not missing, (turn, each.name, missing)
            wait_for_copy(each, done)


@pytest.mark.full
@pytest.mark.production_timing
def test_a_read_of_the_own_copy_is_answered_while_nobody_leads_and_says_its_age(
    cluster: Callable[[int], Hosts],
) -> None:
    hosts = cluster(3)
    led = hosts.leader()
    last, *others = (each for each in hosts.all if each is not led)
    # A job's output is on its node, so the job must run on the one that stays up.
    job = led.batch(["true"], node=last.name)
    led.wait_ended(job)
    wait_for(lambda: job in {each["id"] for each in last.call("GET", "/v1/jobs?state=all&stale=ok")["jobs"]})
    for each in (led, *others):
        each.kill9()

    def refusal() -> Answered:
        with pytest.raises(Answered) as refused:
            last.call("GET", "/v1/jobs")
        assert (refused.value.status, refused.value.code) == (503, "no_leader")
        return refused.value

    wait_for(lambda: "2 of 3 voters" in refusal().message)
    assert job in {each["id"] for each in last.call("GET", "/v1/jobs?state=all&stale=ok")["jobs"]}
    logs = last.cli("job", "logs", job)
    assert logs.returncode == 0, logs.stderr
    told = last.cli("cluster", "status")
    assert told.returncode == 0
    assert "leader=none" in told.stdout
    assert "log replica" in told.stdout
    assert last.cli("job", "list").returncode == 3


@pytest.mark.full
def test_whoever_leads_hands_over_before_it_leaves_and_the_rest_go_on(cluster: Callable[[int], Hosts]) -> None:
    hosts = cluster(3)
    led = hosts.leader()
    job = add(led, "kept")
    led.wait_ended(job)
    left = led.cli("leave")
    assert left.returncode == 0, left.stderr
    assert led.process is not None
    led.process.wait(60)
    rest = [each for each in hosts.all if each is not led]
    status = wait_for(
        lambda: (found := rest[0].call("GET", "/v1/cluster"))["nodes"] == 2 and len(found["voters"]) == 1 and found
    )
    assert led.name not in status["voters"] + status["standbys"]
    assert job in jobs_of(rest[1])
    assert not (led.data_dir / "log.db").exists()


@pytest.mark.full
@pytest.mark.production_timing
def test_a_node_leaves_although_the_leader_dies_while_it_is_asked(cluster: Callable[[int], Hosts]) -> None:
    hosts = cluster(3)
    led = hosts.leader()
    leaving, staying = (each for each in hosts.all if each is not led)
    os.kill(led.pid, signal.SIGSTOP)
    with closing(UnixConnection(leaving.socket, timeout=SECONDS_MAX)) as connection:
        connection.request("POST", "/v1/leave", b"{}", {"Content-Type": "application/json"})
        leaving.call("GET", "/v1/nodes")  # earlier requests have been forwarded by now
        led.kill9()
        assert json.loads(connection.getresponse().read().splitlines()[-1]) == {"state": "left"}
    assert add(staying, "afterwards") in jobs_of(staying)


@pytest.mark.parametrize("count", [2, 3])
@pytest.mark.full
@pytest.mark.production_timing
def test_all_may_leave_at_the_same_time(cluster: Callable[[int], Hosts], count: int) -> None:
    """Nodes must not hand their votes to others that are leaving too, which would strand the last without a leader."""
    hosts = cluster(count)
    with ThreadPoolExecutor(count) as pool:
        left = list(pool.map(lambda each: each.cli("leave"), hosts.all))
    assert [done.returncode for done in left] == [0] * count, [done.stderr for done in left]
    assert [each.process is not None and each.process.wait(60) for each in hosts.all] == [0] * count


@pytest.mark.full
@pytest.mark.production_timing
def test_who_is_left_alone_is_not_called_isolated(cluster: Callable[[int], Hosts]) -> None:
    hosts = cluster(2)
    assert hosts[2].cli("leave").returncode == 0
    wait_for(lambda: [each["name"] for each in hosts[1].call("GET", "/v1/nodes") if each["state"] != "left"] == ["n1"])
    time.sleep(4)  # until then, a peer may still count as reachable
    assert [each["conditions"] for each in hosts[1].call("GET", "/v1/nodes") if each["is_self"]] == [[]]


@pytest.mark.full
@pytest.mark.production_timing
def test_a_leader_that_stood_still_finds_another_and_does_nothing_of_its_own(cluster: Callable[[int], Hosts]) -> None:
    hosts = cluster(3)
    led = hosts.leader()
    other = next(each for each in hosts.all if each is not led)
    os.kill(led.pid, signal.SIGSTOP)
    try:
        job = add(other, "meanwhile")
    finally:
        os.kill(led.pid, signal.SIGCONT)
    assert led.call("GET", f"/v1/jobs/{job}/spec")["name"] == "meanwhile", "served from its own log replica"
    assert job in jobs_of(led)
    assert add(led, "meanwhile") == job

"""Failover: replicas move when their host is unreachable and stay when it responds, and lost hosts can return."""

import re
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from random import Random

import pytest

from tests.hosts.conftest import ClusterMaker
from tests.hosts.hosts import Cluster, Node, stays_so
from tests.integration.daemon import Answered, is_alive
from tests.integration.local_cluster import once_led
from tests.integration.programs import python, serve, sh
from tests.wording import pin

pytestmark = [pytest.mark.root, pytest.mark.production_timing]

# Longer than a daemon's downtime during an upgrade.
AWAY_SECONDS = 20.0
PAUSED_SECONDS = 2.0


@pytest.fixture(scope="module")
def whole(make_cluster: ClusterMaker) -> Cluster:
    return make_cluster(4).start()


@pytest.fixture
def cluster(whole: Cluster) -> Iterator[Cluster]:
    yield whole
    whole.mend()


def node_of(cluster: Cluster, job: str, replica: int = 0) -> Node:
    name = cluster[1].job(job)["replicas"][replica]["node"]
    return next(node for node in cluster.nodes if node.name == name)


def listed(node: Node, job: str) -> set[str]:
    return {each["endpoint"] for each in node.endpoints(job)}


def wait_until_all_list(cluster: Cluster, job: str) -> None:
    """Wait until every node lists the job's endpoints. The leader knows them first."""
    ready = set(cluster[1].wait_ready(job))
    cluster.wait_for(lambda: all(listed(node, job) == ready for node in cluster.running()))


def attempts(cluster: Cluster, job: str) -> list[int]:
    return [replica["attempt"] for replica in cluster[1].job(job)["replicas"]]


def test_a_service_runs_elsewhere_when_its_host_is_off_and_only_what_was_there_moves(cluster: Cluster) -> None:
    job = cluster[1].submit(serve(), name="web", replicas=3)
    cluster[1].wait_ready(job)
    gone = next(node for node in (cluster[4], cluster[3], cluster[2]) if node.runs_of(job))
    kept = {node.name: node.runs_of(job)[0]["pid"] for node in cluster.nodes if node is not gone and node.runs_of(job)}
    dead = gone.runs_of(job)[0]["endpoint"]
    gone.host.power_off()
    cluster.wait_for(lambda: sorted(attempts(cluster, job)) == [1, 1, 2])
    cluster[1].wait_ready(job)
    cluster.wait_for(
        lambda: all(dead not in listed(node, job) for node in cluster.running()),
        what="the dead node's endpoint to be unlisted",
    )
    cluster.wait_for(lambda: [each["verified"] for each in cluster[1].endpoints(job)] == [True] * 3)
    for node in cluster.running():
        if node.name in kept:
            assert node.runs_of(job)[0]["pid"] == kept[node.name]

    gone.host.power_on()
    gone.up()
    gone.wait_until_ready()
    cluster.wait_for_one_view()
    assert all(dead not in listed(node, job) for node in cluster.running())
    # The node becomes schedulable again once it reports that its old replicas are gone.
    cluster[1].cancel(job)
    cluster[1].wait_ended(job)
    assert cluster[1].wait_ended(cluster[1].batch(["/bin/true"], labels={"host": gone.name}))["state"] == "succeeded"


@pytest.mark.full
def test_a_batch_is_not_lost_to_a_host_that_has_gone_and_is_not_missed_yet(cluster: Cluster) -> None:
    """The job has one attempt and needs all GPUs, so placing it on the dead host would lose it."""
    led = cluster[1].by_leader()["leader"]
    gone = next(node for node in cluster.nodes[1:] if node.name != led)
    gone.host.power_off()
    job = cluster[1].batch(["/bin/true"], replicas=8, gpus=1, spread="any")
    ended = cluster[1].wait_ended(job)
    assert (ended["state"], attempts(cluster, job)) == ("succeeded", [1] * 8)


@pytest.mark.full
def test_nothing_moves_while_a_daemon_is_away_for_a_moment_or_its_host_stands_still(cluster: Cluster) -> None:
    job = cluster[1].submit(serve(), name="stays", replicas=4)
    wait_until_all_list(cluster, job)
    pids = {node.name: node.runs_of(job)[0]["pid"] for node in cluster.nodes}
    voters = cluster.wait_for(lambda: len(found := cluster[1].call("GET", "/v1/cluster")["voters"]) == 3 and found)
    # Two of the three voters remain, which is a quorum.
    killed = next(node for node in cluster.nodes if node.name not in voters)
    first, second, paused = (node for node in cluster.nodes if node is not killed)
    killed.kill9()
    back_at = time.monotonic() + AWAY_SECONDS
    with paused.stopped():
        assert stays_so(lambda: len(listed(first, job)) == 4, PAUSED_SECONDS), "a suspect node must stay listed"
        # The host's kernel still answers probes. The leader detects that and informs the other nodes.
        cluster.wait_for(lambda: {node.nodes()[paused.name]["state"] for node in (first, second)} == {"unsupervised"})
    cluster.wait_for(lambda: len(first.endpoints(job)) == 4)
    time.sleep(max(0.0, back_at - time.monotonic()))
    killed.up()
    killed.wait_until_ready()
    cluster.wait_for_one_view()
    cluster[1].wait_ready(job)
    assert attempts(cluster, job) == [1, 1, 1, 1]
    assert {node.name: node.runs_of(job)[0]["pid"] for node in cluster.nodes} == pids
    cluster[1].cancel(job)
    cluster[1].wait_ended(job)


@pytest.mark.full
def test_what_must_not_run_twice_stops_itself_without_its_daemon_before_it_is_placed_again(cluster: Cluster) -> None:
    lease_seconds = 8.0  # a busy machine may stall for half of this time
    job = cluster[1].submit(
        serve(), name="one", stop_after_seconds=lease_seconds, stop_grace_seconds=1, lost_after_seconds=lease_seconds
    )
    cluster[1].wait_ready(job)
    time.sleep(2 * lease_seconds)
    assert cluster[1].replica(job)["restarts"] == 0, "its lease is renewed"
    first = node_of(cluster, job)
    asked = next(node for node in cluster.nodes if node is not first)
    pid = first.runs_of(job)[0]["pid"]
    first.kill9()

    def is_placed_again() -> bool:
        attempt = once_led(lambda: asked.replica(job))["attempt"]
        assert attempt == 1 or not is_alive(pid)
        return bool(attempt == 2)

    cluster.wait_for(is_placed_again)
    asked.wait_ready(job)
    asked.cancel(job)


@pytest.mark.full
def test_a_drained_service_is_ready_elsewhere_before_it_is_stopped(cluster: Cluster) -> None:
    job = cluster[1].submit(serve(), name="moves", replicas=2)
    wait_until_all_list(cluster, job)
    drained = node_of(cluster, job)
    asked = next(node for node in cluster.nodes if node is not drained)
    slow = asked.batch(sh("trap 'sleep 2; exit 0' TERM; sleep 1000 & wait"), labels={"host": drained.name})
    pid = asked.wait_replica(slow, lambda replica: replica["pid"] is not None)["pid"]
    cluster.wait_for(lambda: asked.cli("node", "drain", drained.name).returncode == 0)

    def has_moved() -> bool:
        assert len(cluster[1].endpoints(job)) == 2
        return not drained.runs_of(job)

    cluster.wait_for(has_moved)
    assert is_alive(pid), "a batch runs to its end, or to the deadline"
    at_once = ("node", "drain", drained.name, "--deadline", "0s", "--wait")
    done = cluster.wait_for(lambda: (asking := asked.cli(*at_once)).returncode == 0 and asking)
    assert not is_alive(pid), "--wait must cover the two seconds that the stop takes"
    pin(done.stdout, drained.name)
    assert asked.job(slow)["state"] == "waiting"
    cluster.wait_for(lambda: all(node.nodes()[drained.name]["marks"] == ["drained"] for node in cluster.nodes))
    cluster.wait_for(lambda: asked.cli("node", "uncordon", drained.name).returncode == 0)
    cluster.wait_for(lambda: all(node.nodes()[drained.name]["marks"] == [] for node in cluster.nodes))
    asked.wait_replica(slow, lambda replica: replica["pid"] is not None and replica["attempt"] == 2)
    asked.cancel(slow)
    cluster[1].cancel(job)
    cluster[1].wait_ended(job)


@pytest.mark.full
def test_an_update_loses_no_request_and_outlives_its_leader(cluster: Cluster, tmp_path: Path) -> None:
    """A client sends requests continuously, and looks up the endpoints five times per second."""
    job = cluster[1].submit(serve(), name="changed", replicas=3, gpus=1, env={"VERSION": "one"})
    wait_until_all_list(cluster, job)
    name = cluster[1].by_leader()["leader"]
    leader = next(node for node in cluster.nodes if node.name == name)
    node = next(node for node in cluster.nodes if node is not leader)
    addresses, is_over = tmp_path / "addresses", threading.Event()

    def look_up() -> None:
        fresh = tmp_path / "fresh"
        fresh.write_text(" ".join(each["endpoint"] for each in node.endpoints(job)))
        fresh.replace(addresses)

    def keep_looking_up() -> None:
        """Refresh the endpoints, even while the test waits for an election."""
        try:
            while not is_over.wait(0.2):
                look_up()
        finally:
            addresses.write_text("")

    def is_updated() -> bool:
        with suppress(Answered):  # an election is in progress
            return bool(node.job(job)["rollout"] is None)
        return False

    look_up()
    with ThreadPoolExecutor(2) as pool:
        answers = pool.submit(node.host.run, *python(ASK_ON), str(addresses), "/env/VERSION")
        looking = pool.submit(keep_looking_up)
        try:
            changes = {"changes": {"env": {"VERSION": "two"}}, "min_healthy_seconds": 1}
            assert node.call("POST", f"/v1/jobs/{job}/update", changes)["revision"] == 2
            cluster.wait_for(lambda: is_updated() or any(each["revision"] == 2 for each in node.job(job)["replicas"]))
            leader.kill9()
            leader.up()
            cluster.wait_for(is_updated)
            time.sleep(1.0)
        finally:
            is_over.set()
        looking.result()
        told = answers.result()
    leader.wait_until_ready()
    assert set(told.split()) == {"one", "two"}, told[-2000:]
    assert [each["attempt"] for each in node.job(job)["replicas"]] == [2, 2, 2]
    cluster.wait_for_one_view()
    node.cancel(job)
    node.wait_ended(job)


# Sends requests to the addresses in a file in turn, until the file is empty.
ASK_ON = """
import http.client, sys
while addresses := open(sys.argv[1]).read().split():
    for address in addresses:
        try:
            connection = http.client.HTTPConnection(address, timeout=5)
            connection.request("GET", sys.argv[2])
            print(connection.getresponse().read().decode())
        except OSError as error:
            print("failed:", address, error)
"""


@pytest.mark.full
def test_a_host_that_was_cut_off_keeps_its_copy_and_the_one_that_took_its_place_is_stopped(cluster: Cluster) -> None:
    job = cluster[1].submit(serve(), name="back")
    cluster[1].wait_ready(job)
    first = node_of(cluster, job)
    asked = next(node for node in cluster.nodes if node is not first)
    pid = first.runs_of(job)[0]["pid"]
    cluster.lan.cut([first.host], [node.host for node in cluster.nodes if node is not first])
    cluster.wait_for(lambda: once_led(lambda: asked.replica(job))["attempt"] == 2)
    asked.wait_ready(job)
    taken = next(node for node in cluster.nodes if node is not first and node.runs_of(job))
    assert is_alive(pid), "the stop cannot reach the partitioned node"

    cluster.lan.heal()
    cluster.wait_for_one_view()
    cluster.wait_for(lambda: taken.runs_of(job) == [], what="the replacement to stop")
    assert first.runs_of(job)[0]["pid"] == pid
    cluster.wait_for(lambda: [each["node"] for each in asked.endpoints(job)] == [first.name])
    assert asked.job(job)["state"] == "running"


@pytest.mark.full
def test_scaling_while_network_and_daemons_come_and_go_leaves_what_was_agreed_and_nothing_else(
    cluster: Cluster,
) -> None:
    """No stale process may survive and keep its GPUs, and no node may stop following the leader after a restart."""
    chance = Random(56)
    job = cluster[1].submit(serve(), name="scaled", gpus=1, spread="any")
    cluster[1].wait_ready(job)
    for node, replicas in zip(cluster.nodes, (6, 2, 5, 3), strict=True):
        asked = next(other for other in cluster.nodes if other is not node)
        path, body = f"/v1/jobs/{job}/scale", {"replicas": replicas}
        cluster.wait_for(lambda asked=asked, path=path, body=body: asked.request("POST", path, body)[0] == 202)
        node.stop()
        for _ in range(3):
            away = chance.choice(cluster.nodes)
            cluster.lan.cut([away.host], [other.host for other in cluster.nodes if other is not away])
            time.sleep(chance.uniform(0.1, 1.0))
            cluster.lan.heal()
            time.sleep(chance.uniform(0.0, 0.3))
        node.up()
        node.wait_until_ready()
    cluster.wait_for_one_view()
    cluster.wait_for(lambda: sum(len(node.runs_of(job)) for node in cluster.nodes) == 3)
    cluster.wait_for(lambda: all(node.differences() == [] for node in cluster.nodes), what="differences")
    cluster[1].wait_ready(job)
    assert len(cluster[1].job(job)["replicas"]) == 3
    cluster[1].cancel(job)
    ended = [cluster[1].batch(["/bin/true"], labels={"host": node.name}) for node in cluster.nodes]
    assert {cluster[1].wait_ended(each)["state"] for each in ended} == {"succeeded"}


@pytest.mark.full
def test_hundreds_of_jobs_that_fit_nowhere_cost_no_leader_its_place(cluster: Cluster) -> None:
    """The jobs stay queued, because cancelling takes as long as submitting. bench_loss uses a thousand."""
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(lambda number: cluster[1 + number % 4].batch(["/bin/true"], gpus=8), range(300)))

    def leads_on() -> bool:
        before = cluster[2].by_leader()
        for node in cluster.nodes:
            assert node.by_leader("/v1/status")["jobs"]["waiting"] >= 300
        assert cluster[1].wait_ended(cluster[1].batch(["/bin/true"]))["state"] == "succeeded"
        after = cluster[2].by_leader()
        return bool((after["leader"], after["term"]) == (before["leader"], before["term"]))

    # A stalled machine can cause an occasional election. A slow queue would cause one on every attempt.
    assert any(leads_on() for _ in range(3))


@pytest.mark.full
def test_job_logs_fails_for_a_replica_on_a_dead_host(cluster: Cluster) -> None:
    leader = cluster[1].by_leader()["leader"]
    gone = next(node for node in cluster.nodes[1:] if node.name != leader)
    job = cluster.serve_on(gone, name="unread", lost_after_silent_seconds=600)
    gone.host.power_off()
    for state in ("suspect", "silent"):
        cluster.wait_for(lambda state=state: cluster[1].states()[gone.name] in (state, "silent"))
        began = time.monotonic()
        done = cluster[1].cli("job", "logs", job)
        print(f"{state}: job logs took {time.monotonic() - began:.1f} s")
        assert (done.returncode, done.stdout) == (3, ""), done.stderr
        assert gone.name in done.stderr
    cluster[1].cancel(job)


@pytest.mark.parametrize("seconds", [0, pytest.param(310, marks=pytest.mark.full)])
def test_a_batch_goes_on_after_its_node_was_declared_lost(cluster: Cluster, tmp_path, seconds) -> None:
    led = cluster[1].by_leader()["leader"]
    away = next(node for node in cluster.nodes[1:] if node.name != led)
    job = cluster[1].batch(["sh", "-c", f"until test -e {tmp_path}/done; do sleep 0.5; done"], node=away.name)
    cluster[1].wait_ready(job)

    away.host.rule("incoming drop", "outgoing drop")
    cluster.wait_for(lambda: "lost" in cluster[1].call("GET", f"/v1/nodes/{away.name}")["marks"])
    time.sleep(seconds)
    status = cluster[1].job(job)
    assert (status["state"], status["warning"]["code"]) == ("running", "node_unreachable" if seconds else "node_silent")

    away.host.heal()
    cluster.wait_for(lambda: "lost" not in cluster[1].call("GET", f"/v1/nodes/{away.name}")["marks"])
    (tmp_path / "done").touch()
    assert (cluster[1].wait_ended(job)["state"], attempts(cluster, job)) == ("succeeded", [1])


# Keep this test last: it removes a node from the shared cluster.
@pytest.mark.full
def test_a_node_that_is_gone_for_good_is_forgotten_with_its_vote(whole: Cluster) -> None:
    """This test must run last, because the node does not return."""
    voters = whole.wait_for(lambda: len(found := whole[1].call("GET", "/v1/cluster")["voters"]) == 3 and found)
    gone = next(node for node in whole.nodes if node.name in voters)
    asked = next(node for node in whole.nodes if node is not gone)
    job = asked.submit(serve(), labels={"host": gone.name})
    one = asked.submit(serve(), name="one", replicas=4, on_worker_loss="service")
    asked.wait_ready(job)
    asked.wait_ready(one)
    refused = asked.cli("node", "remove", gone.name)
    assert (refused.returncode, "gpulayer leave" in refused.stderr) == (5, True)
    gone.host.power_off()
    whole.wait_for(lambda: "lost" in asked.nodes()[gone.name]["marks"])
    # The removal is refused until the node's replicas are released, including any that an earlier test left stopping.
    removed = whole.wait_for(lambda: (done := asked.cli("node", "remove", gone.name)).returncode == 0 and done)
    pin(removed.stdout, gone.name)
    whole.wait_for(lambda: gone.name not in asked.nodes())
    assert asked.job(job)["state"] == "waiting"

    # A gang of four does not fit on three nodes, so no replica runs until the job is scaled down.
    asked.wait_job(one, lambda status: {replica["state"] for replica in status["replicas"]} == {"waiting"})
    asked.wait_replica(one, lambda each: re.search(r"4 replicas .*together.* 3 ", each["reason"]["text"]))
    whole.wait_for(lambda: all(node.runs_of(one) == [] for node in whole.running()))
    once_led(lambda: asked.call("POST", f"/v1/jobs/{one}/scale", {"replicas": 3}))
    asked.wait_ready(one)

    # A removed node that returns shows a warning with instructions.
    gone.host.power_on()
    gone.up()
    gone.wait_until_ready()
    whole.wait_for(lambda: any("no longer a member" in text for text in gone.warnings()))
    refused = gone.cli("job", "list")
    assert (refused.returncode, "gpulayer leave --stop-all" in refused.stderr) == (3, True)

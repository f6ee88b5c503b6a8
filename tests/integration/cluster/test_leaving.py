"""A node leaves its cluster during an update, a crash or a storage failure."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.integration.daemon import Daemon, wait_for
from tests.integration.local_cluster import Hosts, jobs_of, wait_for_copy
from tests.integration.programs import serve


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[Hosts]:
    two = Hosts(tmp_path, 2)
    try:
        yield two.start()
    finally:
        two.end()


def kill_after_goodbye(node: Daemon) -> None:
    node.kill9()
    node.start(env={"GPULAYER_FAILPOINTS": "leave.after_goodbye=kill"})
    jobs_of(node)  # it has found the leader
    node.cli("leave")
    assert node.process is not None
    assert node.process.wait(60) == -9


@pytest.mark.full
def test_the_new_copy_of_an_update_counts_as_what_runs_there(hosts: Hosts) -> None:
    """`leave` must be refused, and `leave --stop-all` must stop the new instance instead of waiting for it forever."""
    first, second = hosts.all
    first.call("POST", "/v1/nodes/n2/cordon")
    job = first.submit(serve())
    first.wait_ready(job)
    first.call("POST", "/v1/nodes/n2/uncordon")
    first.call("POST", "/v1/nodes/n1/cordon")
    first.call("POST", f"/v1/jobs/{job}/update", {"changes": {"command": serve("--delay", "600")}})
    wait_for(second.runs_on_host)
    assert second.cli("leave").returncode == 5
    assert second.cli("leave", "--stop-all").returncode == 0
    assert first.wait_ended(job)["state"] == "cancelled"


@pytest.mark.full
def test_a_daemon_that_is_killed_after_its_goodbye_has_left_at_its_next_start(hosts: Hosts) -> None:
    """Otherwise it would keep the log and the CA key, know no peers, and be unable to leave or join."""
    first, second = hosts.all
    job = first.submit(serve(), gpus=1, env={"PASSWORD": "hunter2"})
    wait_for(lambda: first.call("GET", "/v1/cluster")["members"][1]["lag"] == 0)
    wait_for_copy(second, {job})
    kill_after_goodbye(second)

    second.start()
    assert second.call("GET", "/v1/status")["cluster_id"] != first.call("GET", "/v1/status")["cluster_id"]
    assert second.stop() == 0
    assert not [file for file in second.data_dir.rglob("*") if file.is_file() and b"hunter2" in file.read_bytes()]


def test_who_has_left_keeps_nothing_of_the_cluster(hosts: Hosts) -> None:
    second = hosts[2]
    assert second.cli("leave").returncode == 0
    for pattern in ("log.db*", "trust/*", "cluster*", "peers.json", "voters.json", "orders"):
        assert not list(second.data_dir.glob(pattern))


@pytest.mark.full
def test_what_is_made_of_the_directory_of_one_killed_while_it_left_outlasts_the_next_start(hosts: Hosts) -> None:
    """The next start must not delete a log that `cluster recover` has just recovered."""
    first, second = hosts.all
    job, backup = first.submit(serve(), gpus=1), str(first.home / "backup")
    assert first.cli("cluster", "backup", backup).returncode == 0
    kill_after_goodbye(second)
    first.kill9()

    recovered = second.cli("cluster", "recover", "--yes")
    assert recovered.returncode == 5, recovered.stderr
    assert "has left its cluster" in recovered.stderr
    as_another = second.cli("cluster", "restore", backup, "--name", "n1")
    assert as_another.returncode == 5, "the directory still belongs to n2"
    restored = second.cli("cluster", "restore", backup, "--name", "n2")
    assert restored.returncode == 0, restored.stderr
    assert job in jobs_of(second.start())


@pytest.mark.parametrize("in_the_way", ["cluster-left.json", "log.db-journal"])
@pytest.mark.full
def test_who_leaves_is_told_when_the_secrets_of_the_cluster_stay_on_the_host(hosts: Hosts, in_the_way: str) -> None:
    """A line in the daemon's log is not enough on a host that is about to be given away."""
    second = hosts[2]
    (second.data_dir / in_the_way).mkdir()  # can be neither replaced nor unlinked
    done = second.cli("leave")
    assert done.returncode == 1, done.stderr
    assert f"{second.data_dir} manually" in done.stderr
    assert not second.is_running


def test_a_lone_host_with_a_url_route_leaves_nothing_running(make_daemon) -> None:
    node = make_daemon().start()
    node.wait_ready(node.submit(serve()))
    node.cli_json("route", "set", "chat", "http://127.0.0.1:1/v1")
    wait_for(lambda: node.call("GET", "/v1/status").get("gateway_url"))
    assert node.cli("leave", "--stop-all").returncode == 0
    wait_for(lambda: not node.is_running and not node.gateway_workers(), 10)
    assert "keep running" not in node.log_tail()

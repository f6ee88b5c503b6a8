"""Recovery from the loss of quorum or of a voter's log: `cluster recover`, backups and restores."""

import json
import os
import shutil
import signal
import sqlite3
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.integration.daemon import SECONDS_MAX, Daemon, is_alive, standing_still, wait_for
from tests.integration.local_cluster import SLEEP, Hosts, add, jobs_of, stale_jobs_of, wait_for_copy
from tests.wording import pin


@pytest.mark.production_timing
def test_of_two_nodes_one_votes_and_the_other_goes_on_alone_by_a_persons_word(
    cluster: Callable[[int], Hosts],
) -> None:
    hosts = cluster(2)
    first, second = hosts.all
    second.kill9()
    add(first, "without-the-standby")
    second.start()
    hosts.wait_for_members(voters=1)
    job = add(second, "kept")
    wait_for(lambda: hosts.status()["members"][1]["lag"] == 0)
    refused = second.cli("cluster", "recover", "--yes")
    assert refused.returncode == 5
    pin(refused.stderr)

    first.kill9()
    assert second.cli("job", "list").returncode == 3
    asked = second.cli("cluster", "recover")
    assert (asked.returncode, "missing: n1" in asked.stderr, "--yes" in asked.stderr) == (2, True, True), asked.stderr
    done = second.cli("cluster", "recover", "--yes")
    assert done.returncode == 0, done.stderr
    assert "in generation " in done.stderr
    assert job in jobs_of(second)
    later = add(second, "later")

    first.start()
    status = wait_for(lambda: (found := first.by_leader())["standbys"] == ["n1"] and found, what=first.log_tail)
    assert status["leader"] == "n2"
    assert status["generation"] > 1
    wait_for_copy(first, {job, later})


@pytest.mark.full
@pytest.mark.production_timing
def test_who_is_asked_to_confirm_a_recovery_is_told_how_long_the_others_have_been_away(
    cluster: Callable[[int], Hosts],
) -> None:
    """The report must give the node's real downtime, not the three seconds for which recovery queried it."""
    first, second = cluster(2).all
    with standing_still({first.pid}):
        wait_for(lambda: second.call("GET", "/v1/nodes/n1")["state"] == "silent")
        assert second.call("POST", "/v1/cluster/recover", {})["missing"]["n1"].startswith("is silent: ")


@pytest.mark.full
@pytest.mark.production_timing
def test_a_node_that_is_said_not_to_lag_has_everything_on_its_disk(cluster: Callable[[int], Hosts]) -> None:
    """Entries that are received but not synced must count as lag, or recovery from that node would lose the last
    jobs."""
    hosts = cluster(2)
    first, second = hosts.all
    second.kill9()
    # Longer than the heartbeat interval, but short enough that the node keeps responding.
    second.start(env={"GPULAYER_FAILPOINTS": "log.before_commit=sleep:0.48"})
    jobs = set()
    for _ in range(2):  # the first write also waits for the link
        jobs.add(first.batch(["true"], gpus=1))
        wait_for(lambda: hosts.status()["members"][1]["lag"] == 0)
    second.kill9()
    first.kill9()
    assert second.cli("cluster", "recover", "--yes").returncode == 0
    assert jobs_of(second.start()) == jobs


@pytest.mark.full
@pytest.mark.production_timing
def test_a_stopped_node_is_recovered_by_its_data_directory(cluster: Callable[[int], Hosts]) -> None:
    hosts = cluster(3)
    job = add(hosts[1], "kept")
    wait_for(lambda: all(member["lag"] == 0 for member in hosts.status()["members"]))
    for each in hosts.all:
        each.kill9()
    asked = hosts[2].cli("cluster", "recover")
    assert asked.returncode == 2
    pin(asked.stderr, numbers=False)
    done = hosts[2].cli("cluster", "recover", "--yes")
    assert done.returncode == 0, done.stderr
    hosts[2].start()
    assert job in jobs_of(hosts[2])
    assert hosts[2].by_leader()["leader"] == "n2"
    for each in (hosts[1], hosts[3]):
        each.start()
    wait_for(lambda: hosts.wait_for_members(voters=3)["generation"] > 1)


@pytest.mark.parametrize("loss", ["gone", "damaged"])
@pytest.mark.full
@pytest.mark.production_timing
def test_a_voter_whose_log_is_lost_votes_no_more_until_it_has_been_given_it_again(
    cluster: Callable[[int], Hosts], loss: str
) -> None:
    hosts = cluster(3)
    job = add(hosts[1], "kept")
    follower = next(each for each in hosts.all if each is not hosts.leader())
    follower.kill9()
    if loss == "gone":
        for path in follower.data_dir.glob("log.db*"):
            path.unlink()
    else:
        with sqlite3.connect(follower.data_dir / "log.db") as log:
            log.execute("UPDATE log SET payload = x'00' WHERE \"index\" = 3")
        log.close()
    follower.start()
    assert (follower.data_dir / "log-given-up.db").exists() == (loss == "damaged")
    assert "voter.log_lost" in follower.log_path.read_text()
    assert job in jobs_of(follower)
    add(follower, "goes-on")
    own = "/v1/jobs?state=all&stale=ok"
    wait_for(lambda: job in {each["id"] for each in follower.call("GET", own)["jobs"]})
    hosts.wait_for_members(voters=3)
    wait_for(lambda: all(not each["remark"] for each in hosts.status()["members"]), what=hosts.status)


@pytest.mark.full
@pytest.mark.production_timing
def test_a_standby_whose_log_is_gone_is_given_it_again_by_the_node_that_leads_on(
    cluster: Callable[[int], Hosts],
) -> None:
    """The leader must not assume that the standby is up to date, or the only other log replica would stay empty."""
    hosts = cluster(2)
    first, second = hosts.all
    job = add(first, "kept")

    def logs_begun() -> int:
        return second.log_path.read_text().count("voter.follows_the_log")

    wait_for(lambda: logs_begun() == 1)
    wait_for(lambda: hosts.status()["members"][1]["lag"] == 0)
    second.kill9()
    for path in second.data_dir.glob("log.db*"):
        path.unlink()
    second.start()
    wait_for(lambda: logs_begun() == 2)  # from then on it responds from its own log replica
    own = "/v1/jobs?state=all&stale=ok"
    wait_for(lambda: job in {each["id"] for each in second.call("GET", own)["jobs"]})
    assert hosts.status()["leader"] == "n1"


@pytest.mark.full
@pytest.mark.production_timing
def test_what_the_disk_of_the_only_voter_has_lost_is_with_the_node_that_stands_by(
    cluster: Callable[[int], Hosts],
) -> None:
    hosts = cluster(2)
    first, second = hosts.all
    first.kill9()
    older = first.log_on_disk()
    first.start()
    job = add(first, "kept")
    wait_for(lambda: hosts.status()["members"][1]["lag"] == 0)
    first.kill9()
    first.set_log_back(older)
    first.spawn()
    wait_for((first.data_dir / "log-given-up.db").exists)
    assert "gpulayer cluster recover on a standby" in first.log_path.read_text()
    wait_for(lambda: second.cli("cluster", "recover", "--yes").returncode == 0)
    assert job in jobs_of(second)
    wait_for(lambda: hosts.status()["standbys"] == ["n1"], what=first.log_tail)


@pytest.mark.full
def test_a_cluster_of_which_no_node_is_left_comes_back_from_its_backup(tmp_path: Path) -> None:
    old, new = Daemon(tmp_path / "old"), Daemon(tmp_path / "new")
    backup = tmp_path / "backup.json"
    try:
        old.start()
        job = add(old, "kept")
        old.wait_ended(job)
        written = old.cli("cluster", "backup", str(backup))
        assert written.returncode == 0, written.stderr
        assert backup.stat().st_mode & 0o777 == 0o600
        pin(old.cli("cluster", "backup", str(backup)).stderr)
        cluster_id = old.call("GET", "/v1/status")["cluster_id"]
        old.end()

        damaged = tmp_path / "damaged.json"
        document = json.loads(backup.read_bytes())
        damaged.write_text(json.dumps(document | {"state": document["state"][:-8] + "AAAAAAA="}))
        assert "is damaged" in new.cli("cluster", "restore", str(damaged)).stderr
        assert not (new.data_dir / "log.db").exists()
        restored = new.cli("cluster", "restore", "--name", "n1", str(backup))
        assert restored.returncode == 0, restored.stderr
        pin(new.cli("cluster", "restore", str(backup)).stderr)
        new.start()
        status = new.call("GET", "/v1/cluster")
        assert (status["cluster_id"], status["generation"], status["voters"]) == (cluster_id, 1_000_001, ["n1"])
        assert job in jobs_of(new)
        new.wait_ended(add(new, "next"))
    finally:
        old.end()
        new.end()


@pytest.mark.full
@pytest.mark.production_timing
def test_where_the_only_voter_was_set_back_the_other_node_goes_on_with_what_it_has(
    cluster: Callable[[int], Hosts], tmp_path: Path
) -> None:
    """The voter's machine is restored from a snapshot. If it became leader again, the standby could not recover."""
    hosts = cluster(2)
    first, second = hosts.all
    first.kill9()
    first.copy_data_dir(tmp_path / "snapshot")
    first.start()
    job = add(first, "kept")
    wait_for(lambda: hosts.status()["members"][1]["lag"] == 0)
    first.kill9()
    for file in first.data_dir.iterdir():  # keep the directory itself, so that it is not detected as a copy
        shutil.rmtree(file) if file.is_dir() else file.unlink()
    subprocess.run(["cp", "-a", f"{tmp_path}/snapshot/.", first.data_dir], check=True)
    first.spawn()
    wait_for((first.data_dir / "log-given-up.db").exists)
    done = second.cli("cluster", "recover", "--yes")
    assert done.returncode == 0, done.stderr
    assert job in jobs_of(second)


@pytest.mark.parametrize("kind", ["backup", "copy"])
@pytest.mark.full
@pytest.mark.production_timing
def test_a_backup_that_is_restored_beside_its_living_cluster_takes_nothing_from_it(
    cluster: Callable[[int], Hosts], tmp_path: Path, kind: str
) -> None:
    """When one of three hosts is restored from a backup, the others must not discard their newer state."""
    hosts = cluster(3)
    lost, asked = hosts[1], hosts[2]
    assert asked.cli("cluster", "backup", str(tmp_path / "backup")).returncode == 0
    lost.kill9()
    lost.copy_data_dir(lost.home / "copy")
    wait_for(lambda: hosts.leader(other_than=lost))
    late = asked.submit(SLEEP, name="late", port=False)
    asked.wait_ready(late)
    lost.place(lost.home / ("copy" if kind == "copy" else "new"))
    words = ("recover", "--yes") if kind == "copy" else ("restore", str(tmp_path / "backup"), "--name", lost.name)
    restored = lost.cli("cluster", *words)
    assert restored.returncode == 0, restored.stderr
    assert lost.spawn().wait(SECONDS_MAX) == 5
    assert "still running" in lost.log_tail()
    assert late in jobs_of(asked)
    add(asked, "next")


@pytest.mark.production_timing
def test_a_copy_of_a_data_directory_that_is_gone_becomes_the_node_by_a_persons_word(tmp_path: Path) -> None:
    """If the original is gone, `cluster recover` must accept the copy, or the only option would be to abandon all
    jobs."""
    daemon = Daemon(tmp_path / "n1")
    try:
        daemon.start()
        job = add(daemon, "kept")
        daemon.wait_ended(job)
        assert daemon.stop() == 0
        record = daemon.data_dir / "node.json"  # as if it came from another host; within one, it has only moved
        record.write_text(json.dumps(json.loads(record.read_text()) | {"machine_id": "0" * 32}))
        assert daemon.spawn().wait(SECONDS_MAX) == 5
        assert "gpulayer cluster recover" in daemon.log_tail()
        asked = daemon.cli("cluster", "recover")
        assert (asked.returncode, "ends at entry" in asked.stderr) == (2, True), asked.stderr
        assert daemon.spawn().wait(SECONDS_MAX) == 5, "the recovery was not confirmed"
        assert daemon.cli_json("cluster", "recover", "--yes")["generation"] > 1
        daemon.start()
        assert job in jobs_of(daemon)
        daemon.wait_ended(add(daemon, "next"))
    finally:
        daemon.end()


@pytest.mark.full
@pytest.mark.production_timing
def test_those_who_stood_still_during_a_recovery_give_up_what_they_had(cluster: Callable[[int], Hosts]) -> None:
    """The paused nodes resume with their old quorum intact, but must adopt the recovered log."""
    hosts = cluster(3)
    led = hosts.leader()
    alone = next(each for each in hosts.all if each is not led)
    others = [each for each in hosts.all if each is not alone]
    kept = add(led, "before")
    wait_for(lambda: all(member["lag"] == 0 for member in hosts.status()["members"]))
    for each in others:
        os.kill(each.pid, signal.SIGSTOP)
    try:
        done = wait_for(lambda: (tried := alone.cli("cluster", "recover", "--yes")).returncode == 0 and tried)
        assert "in generation " in done.stderr
        job = add(alone, "after")
    finally:
        for each in others:
            os.kill(each.pid, signal.SIGCONT)
    wait_for(lambda: all({kept, job} <= stale_jobs_of(each) for each in hosts.all), what=hosts.status)
    assert hosts.wait_for_members(voters=3)["generation"] > 1
    wait_for(lambda: all(stale_jobs_of(each) == {kept, job} for each in hosts.all))


@pytest.mark.full
@pytest.mark.production_timing
def test_a_cluster_that_is_between_two_leaders_loses_nothing_to_a_restored_node(
    cluster: Callable[[int], Hosts],
) -> None:
    """No voter may discard its log, or accept that node's assignments and stop its replicas."""
    lost, asked, busy = cluster(3).all
    lost.kill9()
    lost.copy_data_dir(lost.home / "copy")
    lost.place(lost.home / "copy")
    assert lost.cli("cluster", "recover", "--yes").returncode == 0
    add(asked, "once-led")
    late = asked.submit(SLEEP, port=False, replicas=2)
    asked.wait_ready(late)
    pids = [replica["pid"] for replica in asked.job(late)["replicas"]]
    with standing_still({busy.pid}):
        wait_for(lambda: asked.call("GET", "/v1/cluster")["leader"] is None)
        with standing_still({asked.pid}):
            lost.start()
        assert lost.process is not None
        assert lost.process.wait(SECONDS_MAX) == 5
        with standing_still({asked.pid}):
            assert lost.spawn().wait(SECONDS_MAX) == 5, "any other exit code would make systemd retry"
    assert late in jobs_of(asked)
    assert all(map(is_alive, pids))
    assert not [text for text in asked.call("GET", "/v1/status")["warnings"] if "has no vote" in text]

    for each in (asked, busy):
        each.kill9()
    assert lost.cli("cluster", "recover", "--yes").returncode == 0
    lost.start()

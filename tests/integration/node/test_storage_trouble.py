"""When the log cannot be written, errors are accurate and actionable, and replicas are unaffected (P10)."""

import json
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from gpulayer.runtime.process.shim_link import lock_holders
from tests.fakes.nvml import FakeNvml
from tests.integration.conftest import DaemonMaker
from tests.integration.daemon import Daemon, is_alive, standing_still, wait_for
from tests.integration.full_disk import fill
from tests.integration.full_disk import small_disk as small_disk
from tests.integration.local_cluster import Hosts
from tests.integration.programs import serve
from tests.own_ports import free_port
from tests.wording import pin


@pytest.fixture
def broken(make_daemon: DaemonMaker) -> Iterator[Daemon]:
    """Provide a daemon whose disk fails after a service and a batch job are submitted, and recovers after the test."""
    daemon = make_daemon(config="[resources]\ncpus = 1\n").start()
    daemon.wait_ready(daemon.submit(serve(), name="web"))
    daemon.kill9()
    # The writes are its own vote, the first entry of its term, the job, and then the plan.
    daemon.start(env={"GPULAYER_FAILPOINTS": "log.before_commit=error:4"})
    assert daemon.request("POST", "/v1/jobs", {"command": ["true"], "name": "late", "cpus": 1})[0] == 201
    wait_for(lambda: daemon.request("GET", "/readyz")[0] == 503, what="the plan's commit to fail")
    yield daemon
    daemon.restart9()
    assert daemon.wait_ended("late")["state"] == "succeeded"


@pytest.mark.full
def test_what_waits_behind_a_broken_disk_says_so(broken: Daemon) -> None:
    reason = broken.job("late")["replicas"][0]["reason"]
    pin(reason["text"])
    assert "storage has failed" in str(broken.call("GET", "/v1/jobs/late/explain"))
    assert broken.call("GET", "/v1/status")["leader"] is None


@pytest.mark.full
def test_leave_stop_all_behind_a_broken_disk_is_refused_and_stops_nothing(broken: Daemon) -> None:
    pid = broken.replica("web")["pid"]
    status, body = broken.request("POST", "/v1/leave", {"stop_all": True})
    assert status == 507, body
    done = broken.cli("leave", "--stop-all")
    assert done.returncode == 1, done.stderr
    assert "storage failed" in done.stderr
    assert broken.is_running
    assert (broken.replica("web")["pid"], broken.replica("web")["state"]) == (pid, "ready")
    broken.restart9()
    assert broken.replica("web")["pid"] == pid


@pytest.mark.full
def test_a_host_that_is_alone_goes_on_without_what_its_disk_has_lost_and_says_so(make_daemon: DaemonMaker) -> None:
    """A disk that lost or corrupted acknowledged writes must not shorten the log silently."""
    daemon = make_daemon().start()
    web = daemon.submit(serve(), name="web")
    daemon.wait_ready(web)
    pid = daemon.replica(web)["pid"]
    daemon.kill9()
    older = daemon.log_on_disk()
    daemon.start()
    late = daemon.batch(["sleep", "1000"], name="late")
    lost = daemon.wait_replica(late, lambda replica: replica["pid"] is not None)["pid"]
    daemon.kill9()
    daemon.set_log_back(older)

    daemon.start()
    assert "disk has lost" in daemon.cli("status").stdout
    assert "disk has lost" in daemon.cli("events").stdout
    assert daemon.request("GET", f"/v1/jobs/{late}")[0] == 404
    wait_for(lambda: not is_alive(lost), what="the run of the lost job to stop")
    assert daemon.replica(web)["pid"] == pid
    assert daemon.wait_ended(daemon.batch(["true"]))["state"] == "succeeded", (
        "new assignments must supersede the lost ones"
    )
    daemon.restart9()
    assert "disk has lost" not in daemon.cli("status").stdout


@pytest.mark.root
def test_a_disk_that_is_too_small_from_the_start_is_refused_with_words(
    small_disk: Path, make_daemon: DaemonMaker
) -> None:
    daemon = make_daemon()  # the daemon requires 64 MiB free
    daemon.place(small_disk / "data")
    assert daemon.spawn().wait(60) == 1
    said = daemon.log_tail()
    assert "Traceback" not in said
    assert "MiB free" in said
    assert "hint: free up" in said


@pytest.mark.full
def test_a_daemon_starts_on_a_nearly_full_disk_or_says_that_it_is_full(
    small_disk: Path, make_daemon: DaemonMaker
) -> None:
    daemon = make_daemon(config='[storage]\nfree_min = "1MiB"\n')
    daemon.place(small_disk / "data")
    daemon.start()
    job = daemon.submit(serve())
    endpoints = daemon.wait_ready(job)
    pid = daemon.replica(job)["pid"]
    daemon.kill9()
    (small_disk / "data" / "reserve").unlink(missing_ok=True)
    filler = small_disk / "filler"
    page = os.sysconf("SC_PAGESIZE")
    for pages in (0, 1, 2, 3, 4, 6, 8, 16):
        fill(filler)
        os.truncate(filler, filler.stat().st_size - pages * page)
        process = daemon.spawn()
        ready = wait_for(lambda process=process: process.poll() is not None or daemon.is_ready())  # type: ignore[misc]
        assert ready
        if process.poll() is None:
            assert [each["endpoint"] for each in daemon.call("GET", f"/v1/jobs/{job}/endpoints")] == endpoints
            daemon.kill9()
        else:
            assert process.returncode == 1
            assert "disk space" in daemon.log_tail(5)
        assert "Traceback" not in daemon.log_tail(1000), f"{pages} pages free"
    filler.unlink()
    daemon.start()
    assert daemon.wait_ready(job) == endpoints
    assert daemon.replica(job)["pid"] == pid


@contextmanager
def hosts_with(disk: Path, *, count: int, at: int) -> Iterator[Hosts]:
    """Start a cluster in which node number `at` has its data directory on this disk."""
    hosts = Hosts(disk.parent, count, config='[storage]\nfree_min = "12MiB"\n')
    hosts[at].place(disk / "data")
    try:
        yield hosts.start()
    finally:
        hosts.end()


@pytest.mark.production_timing
@pytest.mark.full
def test_a_leader_whose_disk_is_full_leaves_it_to_another_one(small_disk: Path) -> None:
    """The leader refuses jobs before any write fails, and must still step down."""
    with hosts_with(small_disk, count=3, at=1) as hosts:

        def first_leads() -> bool:
            if (led := hosts.leader()) is not hosts[1]:  # a busy machine caused an election
                with standing_still({led.pid}):
                    hosts.leader(other_than=led)
            return hosts.leader() is hosts[1]

        wait_for(first_leads)
        fill(small_disk / "filler")
        assert hosts.leader(other_than=hosts[1]) in hosts.all
        hosts[2].wait_ended(hosts[2].batch(["true"]))


@pytest.mark.full
@pytest.mark.production_timing
def test_a_leader_that_nobody_can_follow_says_whose_disk_is_full(small_disk: Path) -> None:
    """The error must name the leader, because the same path exists on the node that forwarded the request."""
    with hosts_with(small_disk, count=2, at=1) as hosts:
        fill(small_disk / "filler")
        done = hosts[2].cli("submit", "--", "true")
        assert f"n1: the disk of {hosts[1].data_dir}" in done.stderr


@pytest.mark.full
def test_a_node_whose_disk_is_full_can_leave_and_keeps_no_secret(small_disk: Path) -> None:
    with hosts_with(small_disk, count=2, at=2) as hosts:
        (small_disk / "data" / "reserve").unlink(missing_ok=True)  # otherwise the daemon frees this reserve
        fill(small_disk / "filler")
        done = hosts[2].cli("leave")
        assert done.returncode == 0, done.stderr
        assert not [*small_disk.glob("data/log.db*"), *small_disk.glob("data/trust/*")]


@pytest.mark.full
def test_a_job_that_fills_the_disk_can_be_cancelled(small_disk: Path, make_daemon: DaemonMaker) -> None:
    daemon = make_daemon(config='[storage]\nfree_min = "12MiB"\n')
    daemon.place(small_disk / "data")
    daemon.start()
    big = small_disk / "big"  # in its sandbox, the file would get the job stopped
    filled = daemon.home / "filled"  # the daemon may free a few blocks before a poll sees none
    script = f"cat /dev/zero > {big}; touch {filled}; exec sleep 1000"
    greedy = daemon.submit(["sh", "-c", script], name="greedy", port=False)
    wait_for(filled.exists, what="the disk fills up")
    assert daemon.request("POST", "/v1/jobs", {"command": ["true"]})[0] == 507
    daemon.cancel(greedy)
    assert daemon.wait_ended(greedy)["state"] == "cancelled"
    big.unlink()
    wait_for(
        lambda: daemon.request("POST", "/v1/jobs", {"command": ["true"]})[0] == 201, what="a submit to succeed again"
    )


@pytest.mark.full
def test_a_device_that_is_well_again_while_the_disk_was_full_is_used_when_there_is_room(
    small_disk: Path, tmp_path: Path, make_daemon: DaemonMaker
) -> None:
    """The device produces no further event, so the failed commit must be retried on a timer."""
    nvml = FakeNvml(tmp_path, gpus=1)
    daemon = make_daemon(env=nvml.env(), config='[storage]\nfree_min = "12MiB"\n')
    daemon.place(small_disk / "data")
    daemon.start()
    nvml.fault(0, "lost")
    wait_for(lambda: "lost" in str(daemon.call("GET", "/v1/events")))
    waiting = daemon.batch(["true"], gpus=1)
    filler = small_disk / "filler"
    fill(filler)
    wait_for(lambda: daemon.request("POST", "/v1/jobs", {"command": ["true"]})[0] == 507)
    nvml.well(0)
    wait_for(lambda: daemon.call("GET", "/v1/nodes")[0]["devices"][0]["unhealthy"] is None)
    wait_for(lambda: "plan.not_committed" in daemon.log_tail(1000))
    filler.unlink()
    assert daemon.wait_ended(waiting)["state"] == "succeeded"


@pytest.mark.full
def test_nothing_is_placed_on_a_node_whose_disk_is_nearly_full(small_disk: Path, make_daemon: DaemonMaker) -> None:
    """A batch job that cannot be prepared fails permanently, so one full disk could fail the whole queue."""
    first = make_daemon(peer_port=free_port()).start()
    made = first.call("POST", "/v1/join-tokens", {"uses": 1, "lasts_seconds": 600, "advertise": "127.0.0.1"})
    second = make_daemon(name="n2", config='[storage]\nfree_min = "12MiB"\n')
    second.place(small_disk / "data")
    second.start("--join", made["seed"], "--token", made["token"], "--label", "disk=small")

    def conditions() -> list[str]:
        return [word for node in first.call("GET", "/v1/nodes") if node["name"] == "n2" for word in node["conditions"]]

    filler = small_disk / "filler"
    fill(filler)
    wait_for(lambda: conditions() == ["disk_low"], what=conditions)
    assert "nearly full" in str(second.call("GET", "/v1/status")["warnings"])
    job = first.batch(["true"], labels={"disk": "small"})
    first.wait_replica(job, lambda replica: "disk is too full" in str(replica["reason"]))
    filler.unlink()
    assert first.wait_ended(job)["state"] == "succeeded"
    assert conditions() == []


@pytest.mark.parametrize("loss", ["removed", "emptied", "of another cluster"])
@pytest.mark.full
def test_a_log_that_is_lost_is_refused_and_ends_no_replica(make_daemon: DaemonMaker, loss: str) -> None:
    """Starting with an empty log would forget every job and stop every replica as a stray."""
    daemon = make_daemon().start()
    job = daemon.submit(serve())
    endpoints = daemon.wait_ready(job)
    pid = daemon.replica(job)["pid"]
    assert daemon.stop() == 0
    log = daemon.data_dir / "log.db"
    kept = log.read_bytes()
    if loss == "removed":
        log.unlink()
    elif loss == "emptied":
        log.write_bytes(b"")
    else:
        known = daemon.data_dir / "cluster.json"
        known.write_text(known.read_text().replace("c-", "c-0"))
    assert daemon.spawn().wait(60) == 1
    said = daemon.log_tail(3)
    assert "lost the Raft log" in said
    assert "--abandon-state" in said
    assert is_alive(pid)
    if loss == "of another cluster":
        known.write_text(known.read_text().replace("c-0", "c-"))
    else:
        log.write_bytes(kept)
    daemon.start()
    assert daemon.wait_ready(job) == endpoints
    assert daemon.replica(job)["pid"] == pid


@pytest.mark.full
def test_what_ran_for_a_state_that_is_given_up_ends_with_it(make_daemon: DaemonMaker) -> None:
    """A leftover shim would hold the GPU's lock forever."""
    daemon = make_daemon(config='[supervision]\ncgroups = "off"\n').start()
    job = daemon.submit(serve())
    daemon.wait_ready(job)
    pid = daemon.replica(job)["pid"]
    supervisors = lock_holders(daemon.data_dir / "sandboxes")
    assert daemon.stop() == 0
    daemon.start("--abandon-state")
    assert not is_alive(pid)
    assert not any(is_alive(holder.shim.pid) for holder in supervisors)
    assert daemon.call("GET", "/v1/jobs")["jobs"] == []


@pytest.mark.parametrize("umask", [0o000, 0o777])
def test_the_callers_umask_opens_and_closes_nothing(make_daemon: DaemonMaker, tmp_path: Path, umask: int) -> None:
    daemon = make_daemon()
    above = tmp_path / "made"
    daemon.place(above / "on the way" / "data")
    before = os.umask(umask)
    try:
        daemon.spawn()
    finally:
        os.umask(before)
    wait_for(lambda: daemon.is_ready() or not daemon.is_running)
    assert daemon.is_running, daemon.log_tail()
    assert daemon.wait_ended(daemon.batch(["true"]))["state"] == "succeeded"
    with daemon.files_at_rest():
        places = [above, *above.rglob("*")]
        open_ones = [str(place) for place in places if place.lstat().st_mode & 0o077 and "work" not in place.parts]
    assert not open_ones


@pytest.mark.full
def test_a_daemon_that_cannot_write_its_own_messages_goes_on_and_says_how_many_are_lost(
    small_disk: Path, make_daemon: DaemonMaker
) -> None:
    """With `gpulayer up > daemon.log` on a full disk, a failed log write must not end the daemon."""
    daemon = make_daemon()
    daemon.log_path = small_disk / "daemon.log"
    daemon.start("--log-format", "json")
    page = os.sysconf("SC_PAGESIZE")
    with standing_still({daemon.pid}), open(daemon.log_path, "ab", buffering=0) as file:
        file.write(b"\n" * (-(file.tell() + 10) % page))  # the next line is truncated
        fill(small_disk / "filler")
    assert daemon.wait_ended(daemon.batch(["true"]))["state"] == "succeeded"
    (small_disk / "filler").unlink()
    assert daemon.stop() == 0
    whole = [json.loads(line) for line in daemon.log_path.read_text().splitlines() if len(line) > 10]
    (told,) = [each for each in whole if "lines_lost" in each]
    assert told["lines_lost"] >= 1


@pytest.mark.full
def test_what_replicas_may_ask_for_follows_what_others_write_to_the_disk(
    small_disk: Path, make_daemon: DaemonMaker
) -> None:
    daemon = make_daemon()
    daemon.config_path.write_text('[storage]\nfree_min = "1MiB"\n')  # and no disk capacity is declared
    daemon.place(small_disk / "data")
    daemon.start()

    def room_mib() -> int:
        return int(daemon.call("GET", "/v1/nodes/n1")["disk_usable_mib"])

    before, index = room_mib(), daemon.call("GET", "/v1/status")["index"]
    (small_disk / "filler").write_bytes(bytes(before // 2 * 2**20))
    wait_for(lambda: room_mib() < before and daemon.call("GET", "/v1/status")["index"] > index)

"""What a cluster meets in a year: jumping clocks, full disks, and nodes and people that leave."""

import os
import shutil
import subprocess
import sys

import pytest

import gpulayer as gl
from tests.integration.commands import as_user, run
from tests.integration.conftest import ONE_GPU
from tests.integration.counting import COUNTER, wait_line
from tests.integration.daemon import wait_for
from tests.integration.local_cluster import SLEEP, Hosts

# A daemon whose wall clock is ahead by the size of a file, and which doubts a jump for the given time.
SHIFTED = """
import os, runpy, sys, time
real, file, doubt = time.time, sys.argv.pop(1), float(sys.argv.pop(1))
time.time = lambda: real() + os.stat(file).st_size
import gpulayer.core.steady_clock as clock
clock.DOUBT_SECONDS = doubt
runpy.run_module("gpulayer", run_name="__main__")
"""


@pytest.mark.full
@pytest.mark.parametrize("doubt_seconds", [600, 0])
def test_time_that_did_not_pass_is_not_charged(make_daemon, tmp_path, doubt_seconds):
    (shift := tmp_path / "shift").touch()
    node = make_daemon(config=ONE_GPU, command=[sys.executable, "-c", SHIFTED, str(shift), str(doubt_seconds)]).start()
    node.wait_replica(node.batch(SLEEP, gpus=1), lambda each: each["pid"])
    for seconds in (8 * 3600, 0):
        os.truncate(shift, seconds)
        node.wait_ended(node.batch(["true"]))
        assert 0 < node.client().usage()["gpu_hours"] < 0.1
    assert any(each["kind"] == "clock.jumped" for each in node.client().events()) == (not doubt_seconds)


def test_a_job_above_its_sandbox_limit_fails_and_an_owner_can_be_removed(make_daemon):
    node = make_daemon().start()
    run(node, "policy", "set", "--max-sandbox", "4MiB")
    quiet = node.submit(["sh", "-c", "head -c 3000000 /dev/zero > f; yes | head -c 5000000; sleep 300"], port=False)
    large = node.submit(["sh", "-c", "trap '' TERM; sleep 1; head -c 9000000 /dev/zero > f; sleep 300"], port=False)
    ended = node.wait_ended(large)
    assert (ended["state"], ended["reason"]["code"], node.job(quiet)["ready"]) == ("failed", "sandbox_full", 1)
    assert "its owner's limit is 4" in ended["reason"]["text"]

    alice, waiting = as_user(node, "alice"), gl.batch(["true"], labels={"nowhere": "1"})
    first = alice.submit_document(waiting)["id"]
    alice.submit_document(gl.batch(["true"], after=first))
    alice.schedule(waiting, "@yearly")
    alice.create_token("invoke")
    assert "revoked 2 tokens of alice" in node.cli("token", "revoke", "--user", "alice").stderr
    assert [each["state"] for each in node.cli_json("job", "cancel", "--owner", "alice")] == ["cancelled"] * 2
    assert (node.client().tokens(), node.client().schedules()[0]["paused"], node.job(quiet)["ready"]) == ([], True, 1)


@pytest.mark.full
@pytest.mark.shared_daemon
def test_a_name_that_two_other_owners_use_cancels_nothing(daemon):
    waiting = {"name": "web", "labels": {"nowhere": "1"}}
    exposed = as_user(daemon, "alice").submit_document(gl.service(["true"], expose=True, **waiting))["id"]
    bob = as_user(daemon, "bob")
    other = bob.submit_document(gl.batch(["true"], **waiting))["id"]
    assert "2 owners have a job named web" in daemon.cli("job", "cancel", "web").stderr
    assert (daemon.job("web")["id"], daemon.job("web")["state"]) == (exposed, "waiting")
    bob.job("web").cancel()
    assert daemon.wait_ended(other)["state"] == "cancelled"
    run(daemon, "job", "cancel", "web")


@pytest.mark.root
def test_the_job_that_fills_the_disk_is_stopped_while_there_is_room(make_daemon):
    node = make_daemon()
    node.data_dir.mkdir()
    if subprocess.run(["mount", "-t", "tmpfs", "-o", "size=400m", "tmpfs", str(node.data_dir)], check=False).returncode:
        pytest.skip("cannot mount a file system")
    try:
        large = node.start().batch(["sh", "-c", "head -c 200000000 /dev/zero > f; echo full; sleep 300"], disk_mib=200)
        wait_line(node, large, "full")
        filler = node.batch(["sh", "-c", "while :; do head -c 2000000 /dev/zero >> f; sleep 0.1; done"])
        assert node.wait_ended(filler)["reason"]["code"] == "sandbox_full"
        assert (node.job(large)["state"], shutil.disk_usage(node.data_dir).free > 32 * 2**20) == ("running", True)
    finally:
        node.end()
        subprocess.run(["umount", "-l", str(node.data_dir)], check=True)


@pytest.mark.root
def test_a_job_whose_save_fits_on_a_small_disk_is_not_stopped(make_daemon):
    node = make_daemon()
    node.data_dir.mkdir()
    if subprocess.run(["mount", "-t", "tmpfs", "-o", "size=400m", "tmpfs", str(node.data_dir)], check=False).returncode:
        pytest.skip("cannot mount a file system")
    try:
        save = "for part in $(seq 25); do head -c 8M /dev/zero >> f; sleep 0.1; done; sleep 1"
        assert node.wait_ended(node.start().batch(["sh", "-c", save]))["state"] == "succeeded"
    finally:
        node.end()
        subprocess.run(["umount", "-l", str(node.data_dir)], check=True)


@pytest.mark.full
def test_nodes_leave_one_after_another_and_the_last_has_the_bundle_and_the_checkpoint(tmp_path):
    hosts = Hosts(tmp_path, 3, config=ONE_GPU)
    try:
        node = hosts.start()[1]
        (code := tmp_path / "code").mkdir()
        (code / "count.sh").write_text(COUNTER)
        request = gl.batch(["sh", "count.sh"], bundle=code, checkpoint="ckpt", gpus=1, preemptible=True, priority=1)
        job = node.client().submit(request).id
        wait_line(node, job, "start 1")
        first = next(each for each in hosts.all if each.name == node.replica(job)["node"])
        node.client().set_quota(node.job(job)["owner"], 0)
        run(node, "node", "drain", first.name, "--deadline", "0", "--wait")
        run(first, "leave")
        rest = [each for each in hosts.all if each is not first]
        copy_node = wait_for(lambda: rest[0].replica(job)["checkpoint"]["copy_node"])
        second, last = sorted(rest, key=lambda each: each.name != copy_node)
        assert "another node has the checkpoint of" in second.cli("leave").stderr
        last.client().remove_quota(last.job(job)["owner"])
        assert wait_line(last, job, "start 2").startswith("start 2 stopped=1")
    finally:
        hosts.end()


def test_leave_waits_until_the_only_bundle_has_a_copy(tmp_path):
    hosts = Hosts(tmp_path, 1)
    try:
        (code := tmp_path / "code").mkdir()
        (code / "word").write_text("kept")
        hosts.start()[1].client().schedule(gl.batch(["cat", "word"], bundle=code), "@yearly")
        new = hosts.join(hosts[1])
        shutil.rmtree(new.data_dir / "chunks", ignore_errors=True)
        run(hosts[1], "leave")
        job = new.client().run_schedule("cat")["id"]
        assert (new.wait_ended(job)["state"], new.output(job)) == ("succeeded", ["kept"])
    finally:
        hosts.end()

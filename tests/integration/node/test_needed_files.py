"""Real daemons on small disks: files that something needs stay, and the admin learns when that holds up new work."""

import os
from contextlib import closing

import pytest

import gpulayer as gl
from tests.fakes.webhook import Receiver
from tests.integration.daemon import wait_for
from tests.integration.small_disks import has_files, leave_free, result
from tests.integration.small_disks import small_disks as small_disks


@pytest.fixture
def receiver():
    with closing(Receiver()) as receiver:
        yield receiver


def notify(node, receiver):
    node.client().set_secret("KEY", "secret")
    done = node.cli("notification", "set", "ops", "--webhook", receiver.url, "--signing-secret", "KEY")
    assert done.returncode == 0, done.stderr


@pytest.mark.root
def test_a_result_is_not_removed_to_make_room_for_its_own_copy(small_disks, receiver):
    node = small_disks()[1]
    notify(node, receiver)
    train = result(node.client(), "train", 30)
    leave_free(node, 26)
    report = node.wait_ended(node.batch(["true"], after=["train:model"]))
    assert has_files(node, train)
    assert (report["state"], "no room" in report["reason"]["text"]) == ("failed", True), report["reason"]
    (notice,) = wait_for(lambda: receiver.events("node.cannot_free_space"))
    assert (notice["node"], "refuses new work" in notice["text"]) == ("n1", True)


@pytest.mark.root
def test_the_only_host_reports_its_low_disk_and_the_recovery(small_disks, receiver):
    node = small_disks()[1]
    notify(node, receiver)
    leave_free(node, 5)
    (notice,) = wait_for(lambda: receiver.events("node.disk_low"))
    assert notice["node"] == "n1"
    os.unlink(node.data_dir / "foreign")
    wait_for(lambda: receiver.events("node.disk_recovered"))
    kinds = sorted(each["kind"] for each in receiver.events())
    assert kinds == ["node.cannot_free_space", "node.disk_low", "node.disk_recovered"]


@pytest.mark.full
def test_the_input_of_a_queued_job_outlasts_a_prune_until_that_job_is_cancelled(small_disks, receiver):
    leader, node = small_disks(2).all
    notify(leader, receiver)
    prepare = result(leader.client(), "prepare", 30, node="n2")
    queued = leader.client().submit_document(gl.batch(["true"], after="prepare:model", labels={"nowhere": "1"}))
    leave_free(node, 5)
    wait_for(lambda: receiver.events("node.disk_low") and receiver.events("node.cannot_free_space"))
    leader.client().prune(free=True, node="n2")
    assert has_files(node, prepare)
    assert leader.cli("job", "cancel", queued["id"]).returncode == 0
    leader.client().prune(free=True, node="n2")
    wait_for(lambda: receiver.events("node.disk_recovered"))
    assert not has_files(node, prepare)


def test_a_prune_by_name_leaves_the_input_of_a_queued_job_and_says_so(daemon):
    result(daemon.client(), "prepare", 0)
    other = result(daemon.client(), "other", 0)
    daemon.client().cordon("n1")
    report = daemon.batch(["sh", "-c", "ls $GPULAYER_INPUTS/prepare/model"], name="report", after=["prepare:model"])
    done = daemon.cli("job", "prune", "prepare", "other")
    assert (done.returncode, done.stdout) == (0, f"{other.id} other\n")
    assert "prepare stays listed, because report needs its files" in done.stderr
    daemon.client().uncordon("n1")
    assert daemon.wait_ended(report)["state"] == "succeeded"


@pytest.mark.full
def test_reuse_does_not_take_the_directory_that_a_live_job_reads(daemon):
    client = daemon.client()
    result(client, "prepare", 0, reuse="env")
    read = ["sh", "-c", "ls $GPULAYER_INPUTS/prepare/model"]
    report = daemon.batch(read, after=["prepare:model"], reuse="env")
    assert daemon.wait_ended(report)["state"] == "succeeded"
    # Once nothing needs them, both directories are passed on again.
    both = client.submit(gl.batch(["true"], reuse="env", replicas=2, spread="any")).wait()
    assert [each["sandbox_state"] for each in both["replicas"]] == ["reused", "reused"]
